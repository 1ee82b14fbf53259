//! `/exec` and `/attach`: the streams of a process over a WebSocket, or over SPDY (`stream_exec`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_common::query::Query;
use coracle_http::websocket::Socket;
use coracle_runtime::{
    AttachRequest, BoxRead, BoxWrite, ExecRequest, RuntimeError, StreamServer, StreamSession, TerminalSize,
};
use futures::future::{join, join3, ready};
use futures::stream::{self, BoxStream};
use futures::{SinkExt, StreamExt};
use http::{Request, Response};
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::Container;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Mutex, mpsc};

use super::channel::{self, CLOSE, Protocol};
use super::stream_setup::Client;
use super::{Body, Refusal, spdy, stream_exec};

/// How long the client may take to confirm the end of a WebSocket.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

const STDIN: u8 = 0;
pub(super) const STDOUT: u8 = 1;
pub(super) const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
/// Bytes per frame.
const CHUNK: usize = 32 * 1024;

/// What to connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// A new process.
    Exec,
    /// The container's own.
    Attach,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Wanted {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
    /// The end of the client's input does not reach the process, so it ends the session.
    detaches: bool,
}

/// Switches protocols and connects.
///
/// # Errors
/// When the request names no stream or cannot be upgraded.
pub fn answer(
    streams: Arc<dyn StreamServer>,
    request: Request<Incoming>,
    id: String,
    query: &Query,
    mode: Mode,
    container: &Container,
) -> Result<Response<Body>, Refusal> {
    // The kubelet's own spelling, and the API's.
    let either = |a: &str, b: &str| query.is_set(a) || query.is_set(b);
    let tty = if mode == Mode::Attach { container.tty == Some(true) } else { query.is_set("tty") };
    let wanted = Wanted {
        stdin: either("input", "stdin"),
        stdout: either("output", "stdout"),
        stderr: either("error", "stderr") && !tty,
        tty,
        detaches: mode == Mode::Attach && (tty || container.stdin_once != Some(true)),
    };
    if !(wanted.stdin || wanted.stdout || wanted.stderr) {
        return Err(Refusal::bad_request("you must specify at least 1 of stdin, stdout, stderr"));
    }
    let command: Vec<String> = query.all("command").map(ToOwned::to_owned).collect();
    let session = Session { streams, id, command, wanted, mode };
    if spdy::is_wanted(request.headers()) {
        // The client opens the streams that it asked for, whether or not the container has a terminal.
        let asks_tty = query.is_set("tty");
        let asked = Wanted { stderr: either("error", "stderr") && !asks_tty, tty: asks_tty, ..wanted };
        return stream_exec::answer(request, asked, session);
    }
    let client = Client::of(request.headers());
    let (response, protocol, socket) = channel::upgrade(request)?;
    coracle_tasks::spawn(async move {
        match socket.await {
            Ok(socket) => over_websocket(socket, protocol, client, session).await,
            Err(error) => tracing::debug!(%error, "failed to upgrade an exec connection"),
        }
    });
    Ok(response)
}

async fn over_websocket(mut socket: Socket, protocol: Protocol, client: Client, session: Session) {
    let first = if session.wanted.stdout {
        STDOUT
    } else if session.wanted.stderr {
        STDERR
    } else {
        ERROR
    };
    let opening = async {
        let early = client.wait(&mut socket).await;
        // An empty frame signals the client that the connection is established. client-go has no use for it.
        if client != Client::Go {
            let _ = socket.send(protocol.encode(first, &[])).await;
        }
        early
    };
    let (early, started) = join(opening, session.start()).await;
    let (sink, mut source) = socket.split();
    let (sink, is_status_begun) = (&Mutex::new(sink), &AtomicBool::new(false));
    let send = |channel: u8, mut data: Bytes| async move {
        let mut sink = sink.lock().await;
        // The opening brace of the Status precedes the output; `stream_setup` gives the reason.
        if channel == ERROR {
            data = data.slice(usize::from(is_status_begun.load(Ordering::Relaxed))..);
        } else if client == Client::Go && !is_status_begun.swap(true, Ordering::Relaxed) {
            let _ = sink.feed(protocol.encode(ERROR, b"{")).await;
        }
        sink.send(protocol.encode(channel, &data)).await.is_ok()
    };
    let messages = stream::iter(early).chain(source.by_ref());
    let messages = messages.take_while(|message| ready(message.as_ref().is_ok_and(|message| !message.is_close())));
    let input = messages.filter_map(move |message| {
        ready(match message.ok().and_then(|message| protocol.decode(&message)) {
            Some((STDIN, data)) => Some(Input::Stdin(data)),
            Some((RESIZE, data)) => Some(Input::Resize(data)),
            Some((CLOSE, data)) if protocol.close && data.first() == Some(&STDIN) => Some(Input::StdinClosed),
            _ => None,
        })
    });
    started.run(input.boxed(), send, protocol.status).await;
    let mut sink = sink.lock().await;
    let _ = sink.send(coracle_http::websocket::goodbye()).await;
    let _ = sink.close().await;
    // Closing with unread input resets the connection, and the client would lose the output and the exit code.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, async { while let Some(Ok(_)) = source.next().await {} }).await;
}

/// What a client sends.
pub(super) enum Input {
    Stdin(Bytes),
    StdinClosed,
    /// A size as JSON.
    Resize(Bytes),
}

/// A command to run or a container to attach to, whatever carries the streams.
pub(super) struct Session {
    streams: Arc<dyn StreamServer>,
    id: String,
    command: Vec<String>,
    wanted: Wanted,
    mode: Mode,
}

/// A session whose process runs, or has failed to start.
pub(super) struct Started {
    process: Result<StreamSession, RuntimeError>,
    wanted: Wanted,
    mode: Mode,
}

impl Session {
    /// Starts the command, or connects to the container. Its output waits in the runtime until [`Started::run`] reads it.
    pub(super) async fn start(self) -> Started {
        let Session { streams, id: container_id, command, wanted, mode } = self;
        let Wanted { stdin, stdout, stderr, tty, .. } = wanted;
        let process = match mode {
            Mode::Exec => streams.exec(&ExecRequest { container_id, command, tty, stdin, stdout, stderr }).await,
            Mode::Attach => streams.attach(&AttachRequest { container_id, stdin, stdout, stderr }).await,
        };
        Started { process, wanted, mode }
    }
}

impl Started {
    /// Runs until the process ends, or `input` because the client has gone. `send` writes to a channel, and says whether the client
    /// is still there. With `status` the error channel carries a Status.
    pub(super) async fn run<F: Future<Output = bool>>(
        self,
        input: BoxStream<'_, Input>,
        send: impl Fn(u8, Bytes) -> F,
        status: bool,
    ) {
        let Started { process, wanted, mode } = self;
        let outcome = match process {
            Err(error) => Err(error),
            Ok(StreamSession { stdin, stdout, stderr, resize, exit }) => {
                let output = join3(copy(stdout, STDOUT, &send), copy(stderr, STDERR, &send), exit);
                tokio::select! {
                    ((), (), result) = output => result,
                    end = read_client(input, stdin, resize, wanted) => match end {
                        InputEnd::Detached => Ok(0),
                        // Dropping the session ends the process (exec) or disconnects (attach).
                        InputEnd::ClientGone => return,
                    },
                }
            }
        };
        if let Some(last) = error_frame(status, outcome, mode) {
            send(ERROR, last.into()).await;
        }
    }
}

async fn copy<F: Future<Output = bool>>(stream: Option<BoxRead>, channel: u8, send: &impl Fn(u8, Bytes) -> F) {
    let Some(mut stream) = stream else { return };
    let mut buffer = vec![0; CHUNK];
    while let Ok(read @ 1..) = stream.read(&mut buffer).await {
        if !send(channel, Bytes::copy_from_slice(&buffer[..read])).await {
            return;
        }
    }
}

enum InputEnd {
    ClientGone,
    Detached,
}

/// Feeds the process.
async fn read_client(
    mut source: BoxStream<'_, Input>,
    stdin: Option<BoxWrite>,
    resize: mpsc::Sender<TerminalSize>,
    wanted: Wanted,
) -> InputEnd {
    let (feed, input) = mpsc::channel::<Bytes>(4);
    let mut feed = stdin.is_some().then_some(feed);
    // A process that does not read must not keep us from noticing that the client has gone.
    let writer = async {
        if let Some(stdin) = stdin {
            write_stdin(stdin, input).await;
            if wanted.detaches {
                return;
            }
        }
        std::future::pending::<()>().await;
    };
    let reader = async {
        while let Some(sent) = source.next().await {
            match sent {
                Input::Stdin(data) if !data.is_empty() => {
                    if let Some(open) = &feed
                        && open.send(data).await.is_err()
                    {
                        feed = None;
                    }
                }
                Input::Resize(data) if wanted.tty => {
                    if let Some(size) = terminal_size(&data) {
                        let _ = resize.try_send(size);
                    }
                }
                Input::StdinClosed => feed = None,
                Input::Stdin(_) | Input::Resize(_) => {}
            }
        }
    };
    tokio::select! {
        () = reader => InputEnd::ClientGone,
        () = writer => InputEnd::Detached,
    }
}

async fn write_stdin(mut stdin: BoxWrite, mut input: mpsc::Receiver<Bytes>) {
    while let Some(data) = input.recv().await {
        if stdin.write_all(&data).await.is_err() || stdin.flush().await.is_err() {
            // The process has closed it; what comes is dropped.
            return;
        }
    }
    let _ = stdin.shutdown().await;
}

fn terminal_size(data: &[u8]) -> Option<TerminalSize> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Size {
        width: u16,
        height: u16,
    }
    let size: Size = serde_json::from_slice(data).ok()?;
    (size.width > 0 && size.height > 0).then_some(TerminalSize { width: size.width, height: size.height })
}

/// What the error channel says at the end; the oldest protocols say nothing when all went well.
fn error_frame(as_status: bool, outcome: Result<i32, RuntimeError>, mode: Mode) -> Option<Vec<u8>> {
    let status: Value = match outcome {
        Ok(0) => json!({"metadata": {}, "status": "Success"}),
        Ok(_) if mode == Mode::Attach => json!({"metadata": {}, "status": "Success"}),
        Ok(code) => json!({
            "metadata": {}, "status": "Failure", "reason": "NonZeroExitCode",
            "message": format!("command terminated with non-zero exit code: exit status {code}"),
            "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
        }),
        Err(error) => {
            let verb = if mode == Mode::Exec { "executing command in" } else { "attaching to" };
            let message = format!("Internal error occurred: error {verb} container: {error}");
            json!({
                "metadata": {}, "status": "Failure", "reason": "InternalError", "code": 500, "message": message,
                "details": {"causes": [{"message": format!("error {verb} container: {error}")}]},
            })
        }
    };
    if as_status {
        return Some(status.to_string().into_bytes());
    }
    let failed = status["status"] == "Failure";
    failed.then(|| status["message"].as_str().unwrap_or_default().as_bytes().to_vec())
}

#[cfg(test)]
mod client_go_tests;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_channel_carries_the_exit_code() {
        let frame: Value = serde_json::from_slice(&error_frame(true, Ok(7), Mode::Exec).unwrap()).unwrap();
        assert_eq!(frame["details"]["causes"][0], json!({"reason": "ExitCode", "message": "7"}));
        let ok: Value = serde_json::from_slice(&error_frame(true, Ok(0), Mode::Exec).unwrap()).unwrap();
        assert_eq!(ok["status"], "Success");
        assert_eq!(error_frame(false, Ok(0), Mode::Exec), None);
    }
}
