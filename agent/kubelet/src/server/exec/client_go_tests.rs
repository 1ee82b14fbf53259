//! A command that ends at once, and a model of client-go before 1.34, in paused time.

use std::pin::Pin;
use std::task::{Context, Poll};

use coracle_http::websocket::Messages;
use coracle_runtime::{PortConnection, RuntimeResult};
use futures::future::BoxFuture;
use futures::{FutureExt, Sink, Stream};
use tokio::time::{Instant, sleep_until};
use tokio_tungstenite::tungstenite::Error;
use tokio_tungstenite::tungstenite::protocol::Message;

use super::super::stream_setup::{PONG_TIMEOUT, PONGS, SETUP_TIME};
use super::*;

const V5: Protocol = Protocol { name: "v5.channel.k8s.io", base64: false, status: true, close: true };
const SECOND: Duration = Duration::from_secs(1);

/// Its processes write `out` and `err`, and exit with 7.
struct Runtime;

fn process() -> BoxFuture<'static, RuntimeResult<StreamSession>> {
    let (stdout, stderr): (BoxRead, BoxRead) = (Box::pin(&b"out"[..]), Box::pin(&b"err"[..]));
    let (resize, exit) = (mpsc::channel(1).0, ready(Ok(7)).boxed());
    ready(Ok(StreamSession { stdin: None, stdout: Some(stdout), stderr: Some(stderr), resize, exit })).boxed()
}

impl StreamServer for Runtime {
    fn exec<'a>(&'a self, _: &'a ExecRequest) -> BoxFuture<'a, RuntimeResult<StreamSession>> {
        process()
    }

    fn attach<'a>(&'a self, _: &'a AttachRequest) -> BoxFuture<'a, RuntimeResult<StreamSession>> {
        process()
    }

    fn port_forward<'a>(&'a self, _: &'a str, _: u16) -> BoxFuture<'a, RuntimeResult<PortConnection>> {
        panic!("a session forwards no port")
    }
}

/// The server's end of the connection.
struct Wire(mpsc::UnboundedSender<Message>, mpsc::UnboundedReceiver<Message>);

impl Messages for Wire {}

impl Stream for Wire {
    type Item = Result<Message, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.1.poll_recv(context).map(|message| message.map(Ok))
    }
}

impl Sink<Message> for Wire {
    type Error = Error;

    fn poll_ready(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn start_send(self: Pin<&mut Self>, message: Message) -> Result<(), Error> {
        self.0.send(message).map_err(|_| Error::ConnectionClosed)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.poll_ready(context)
    }

    fn poll_close(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.poll_ready(context)
    }
}

/// What the client does, and how long after the handshake.
#[derive(Default)]
struct Script {
    starts_reading: Duration,
    creates_error_stream: Duration,
    creates_other_streams: Duration,
    /// It takes this long to log a discarded message.
    logs: Duration,
    /// The whole process stands still from its first pong until this time.
    resumes: Duration,
    closes_stdin: bool,
    ignores_pings: bool,
}

#[derive(Debug, Default)]
struct Outcome {
    /// The messages of each channel.
    channels: [Vec<String>; 4],
    discarded: usize,
    took: Duration,
}

impl Outcome {
    fn status(&self) -> serde_json::Result<Value> {
        serde_json::from_str(&self.channels[usize::from(ERROR)].concat())
    }

    #[track_caller]
    fn assert_complete(&self) {
        assert_eq!(self.discarded, 0, "{self:?}");
        assert_eq!([STDOUT, STDERR].map(|channel| self.channels[usize::from(channel)].concat()), ["out", "err"]);
        assert!(self.status().is_ok(), "{self:?}");
    }
}

async fn run(client: Client, mode: Mode, script: Script) -> Outcome {
    let ((to_client, mut received), (to_server, sent)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
    let wanted = Wanted { stdin: script.closes_stdin, stdout: true, stderr: true, tty: false, detaches: false };
    let session = Session { streams: Arc::new(Runtime), id: "c".to_owned(), command: Vec::new(), wanted, mode };
    let begin = Instant::now();
    let read_loop = async move {
        let mut outcome = Outcome::default();
        sleep_until(begin + script.starts_reading).await;
        if script.closes_stdin {
            to_server.send(V5.encode(CLOSE, &[STDIN])).unwrap();
        }
        while let Some(message) = received.recv().await.filter(|message: &Message| !message.is_close()) {
            let Some((channel, data)) = V5.decode(&message) else {
                if !script.ignores_pings {
                    to_server.send(Message::Pong(message.into_data())).unwrap();
                }
                sleep_until(begin + script.resumes).await;
                continue;
            };
            let created = if channel == ERROR { script.creates_error_stream } else { script.creates_other_streams };
            if begin.elapsed() < created {
                outcome.discarded += 1;
                tokio::time::sleep(script.logs).await;
            } else {
                // A stream is an unbuffered pipe, whose reader starts when all streams exist.
                sleep_until(begin + script.creates_other_streams).await;
                outcome.channels[usize::from(channel)].push(String::from_utf8(data.to_vec()).unwrap());
            }
        }
        Outcome { took: begin.elapsed(), ..outcome }
    };
    tokio::join!(over_websocket(Box::new(Wire(to_client, sent)), V5, client, session), read_loop).1
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reads_before_it_has_streams_loses_nothing() {
    // A delay that began with the handshake would be over before this client reads.
    let created = SECOND + SETUP_TIME / 2;
    let script = || Script {
        starts_reading: SECOND,
        creates_error_stream: created,
        creates_other_streams: created,
        ..Script::default()
    };
    assert_eq!(run(Client::Ready, Mode::Exec, script()).await.discarded, 4, "without the wait, everything is lost");
    for client in [Client::Go, Client::MaybeGo] {
        for mode in [Mode::Exec, Mode::Attach] {
            let outcome = run(client, mode, script()).await;
            outcome.assert_complete();
            assert_eq!(outcome.status().unwrap()["status"], if mode == Mode::Exec { "Failure" } else { "Success" });
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_is_throttled_after_its_first_pong_loses_nothing() {
    let created = SECOND + SETUP_TIME / 2;
    for client in [Client::Go, Client::MaybeGo] {
        let script = Script {
            resumes: SECOND,
            creates_error_stream: created,
            creates_other_streams: created,
            ..Script::default()
        };
        run(client, Mode::Exec, script).await.assert_complete();
    }
}

#[tokio::test(start_paused = true)]
async fn client_go_may_stall_for_any_time_after_its_first_stream() {
    let script = || Script { creates_other_streams: 100 * SECOND, ..Script::default() };
    assert_eq!(run(Client::MaybeGo, Mode::Exec, script()).await.discarded, 3, "the wait alone is too short");
    let outcome = run(Client::Go, Mode::Exec, script()).await;
    outcome.assert_complete();
    assert_eq!(outcome.status().unwrap()["details"]["causes"][0]["message"], "7");
}

#[tokio::test(start_paused = true)]
async fn client_go_fails_if_it_has_discarded_output() {
    // The streams exist just in time for the last message.
    let created = PONGS * SETUP_TIME + 3 * SECOND;
    let script =
        Script { creates_error_stream: created, creates_other_streams: created, logs: SECOND, ..Script::default() };
    let outcome = run(Client::Go, Mode::Exec, script).await;
    assert_eq!(outcome.channels.each_ref().map(Vec::len), [0, 0, 0, 1], "{outcome:?}");
    assert!(outcome.status().is_err(), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn the_wait_ends_with_input_and_has_a_bound() {
    for (client, script, expected) in [
        (Client::Ready, Script::default(), Duration::ZERO),
        (Client::Go, Script { closes_stdin: true, ..Script::default() }, Duration::ZERO),
        (Client::MaybeGo, Script::default(), PONGS * SETUP_TIME),
        (Client::MaybeGo, Script { ignores_pings: true, ..Script::default() }, PONG_TIMEOUT),
    ] {
        let outcome = run(client, Mode::Exec, script).await;
        outcome.assert_complete();
        assert_eq!(outcome.took, expected, "{client:?}");
        if client != Client::Go {
            assert_eq!(outcome.channels[usize::from(STDOUT)], ["", "out"]);
            assert_eq!(outcome.channels[usize::from(ERROR)].len(), 1, "the Status is one message");
        }
    }
}
