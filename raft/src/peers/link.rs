//! One connection to a peer: dialled when it is needed, HTTP/2 on top, greeted once, dialled anew when it breaks.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_http::client::{self, Http2Sender};
use coracle_http::{Executor, Io};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use tokio_util::sync::CancellationToken;

use super::{Peers, Refused, heartbeat, keep_alive, latency};
use crate::Peer;
use crate::holder::gate::{Fenced, Summary};
use crate::holder::task::SUMMARY_PATH;

/// After a failed attempt the next one waits a random part of this, doubled each time up to the last.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(800);
/// Bytes that may be under way unread: snapshots and entries should fill a network with some delay.
const STREAM_WINDOW: u32 = 2 << 20;
const CONNECTION_WINDOW: u32 = 4 << 20;
/// Longest answer that is read whole.
const MAX_ANSWER: usize = 1 << 20;
/// The responses to these requests wait for no disk and no other member.
const IMMEDIATE: [&str; 4] = [heartbeat::PATH, "/raft/pre-vote", "/peers", SUMMARY_PATH];

/// A request to a peer failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// It was not sent: the peer can't be reached.
    #[error("the peer can't be reached: {0}")]
    NotSent(String),
    /// It was sent, and there is no answer; the peer may have acted on it.
    #[error("the connection was lost: {0}")]
    Lost(String),
    /// The peer refused.
    #[error("the peer refused: {status} {text}")]
    Refused { status: StatusCode, text: String },
}

/// A connection that is made when needed.
pub(crate) struct Link {
    peer: u64,
    /// Held by the task that connects, so that callers that time out don't end the attempt.
    state: Arc<tokio::sync::Mutex<State>>,
}

#[derive(Default)]
struct State {
    connection: Option<Connection>,
    failures: u32,
    /// Not before this is another attempt made; and what the last one ended with.
    not_before: Option<(Instant, String)>,
}

struct Connection {
    requests: Http2Sender,
    /// Ends all tasks of the connection. Its open streams would otherwise keep it alive.
    scope: CancellationToken,
    /// See [`crate::holder::Holders::epoch`].
    epoch: u64,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.scope.cancel();
    }
}

impl Link {
    pub fn new(peer: u64) -> Link {
        Link { peer, state: Arc::default() }
    }

    /// Closes the connection; the next request makes a new one at once.
    pub async fn reset(&self) {
        *self.state.lock().await = State::default();
    }

    /// Sends a request; returns the head of the answer.
    pub async fn send(
        &self,
        peers: &Arc<Peers>,
        path: &'static str,
        body: Body,
    ) -> Result<Response<Incoming>, CallError> {
        let mut requests = self.requests(peers).await?;
        // An address that openraft or the network never sees: the connection is authenticated, the path names the call.
        let uri = format!("http://peer{path}");
        let request = Request::post(uri).body(body).map_err(|e| CallError::NotSent(e.to_string()))?;
        if let Err(error) = requests.ready().await {
            return Err(CallError::NotSent(error.to_string()));
        }
        let sent = Instant::now();
        let answer = match requests.try_send_request(request).await {
            Ok(answer) => answer,
            Err(error) if error.message().is_some() => return Err(CallError::NotSent(error.error().to_string())),
            Err(error) => return Err(CallError::Lost(describe(&error.into_error()))),
        };
        peers.record_contact(self.peer);
        if IMMEDIATE.contains(&path) {
            peers.record_round_trip(self.peer, sent.elapsed());
        }
        if answer.status().is_success() {
            peers.read_report(self.peer, answer.headers());
            return Ok(answer);
        }
        let refused = Refused::read(answer).await;
        peers.note_refusal(self.peer, &refused, true);
        Err(CallError::Refused { status: refused.status, text: refused.text })
    }

    /// Sends a request and reads all of the answer.
    pub async fn call(&self, peers: &Arc<Peers>, path: &'static str, body: Bytes) -> Result<Bytes, CallError> {
        let answer = self.send(peers, path, Body::full(body)).await?;
        read_all(answer.into_body()).await.map_err(|error| CallError::Lost(error.to_string()))
    }

    /// Connects unless the connection is open.
    pub async fn requests(&self, peers: &Arc<Peers>) -> Result<Http2Sender, CallError> {
        let mut state = self.state.clone().lock_owned().await;
        if let Some(connection) = &state.connection
            && !connection.requests.is_closed()
            && connection.epoch == peers.holders.epoch()
        {
            return Ok(connection.requests.clone());
        }
        state.connection = None;
        if let Some((not_before, reason)) = &state.not_before
            && Instant::now() < *not_before
        {
            return Err(CallError::NotSent(reason.clone()));
        }
        let (peer, peers) = (self.peer, peers.clone());
        let attempt = coracle_tasks::spawn(async move {
            let connected = connect(peer, &peers).await;
            state.note(peer, connected)
        });
        attempt.await.unwrap_or_else(|error| Err(CallError::NotSent(error.to_string())))
    }
}

impl State {
    fn note(&mut self, peer: u64, connected: Result<Connection, CallError>) -> Result<Http2Sender, CallError> {
        match connected {
            Ok(connection) => {
                let requests = connection.requests.clone();
                *self = State { connection: Some(connection), ..State::default() };
                Ok(requests)
            }
            Err(error) => {
                let pause = MIN_RETRY_DELAY.saturating_mul(1 << self.failures.min(8)).min(MAX_RETRY_DELAY);
                self.failures += 1;
                let reason = match &error {
                    CallError::NotSent(reason) => reason.clone(),
                    other => other.to_string(),
                };
                let pause = pause.mul_f64(rand::random_range(0.5..1.0));
                self.not_before = Some((Instant::now() + pause, reason));
                tracing::debug!(peer, %error, "connecting failed");
                Err(error)
            }
        }
    }
}

fn not_sent(error: &dyn std::fmt::Display) -> CallError {
    CallError::NotSent(error.to_string())
}

async fn connect(peer: u64, peers: &Arc<Peers>) -> Result<Connection, CallError> {
    if !peers.holders.is_active() {
        return Err(not_sent(&Fenced::Inactive));
    }
    let begun = Instant::now();
    let stream = peers.dial(peer).await.map_err(|e| not_sent(&e))?;
    let greeted = tokio::time::timeout(latency::timeout(begun.elapsed()), greet(peer, peers, stream)).await;
    let connection = greeted.map_err(|_| not_sent(&"timed out"))??;
    let failed = keep_alive::watch(connection.requests.clone(), Arc::downgrade(peers), peer);
    let scope = connection.scope.clone();
    coracle_tasks::spawn(async move {
        failed.await;
        scope.cancel();
    });
    Ok(connection)
}

async fn greet(peer: u64, peers: &Peers, stream: Io) -> Result<Connection, CallError> {
    // Before the summary, which must contain every tenure of this epoch.
    let epoch = peers.holders.epoch();
    let cluster = peers.identity.cluster();
    let (connection, response) = open(stream, epoch, "/hello", peers.hello_to(peer, cluster)).await?;
    if !response.status().is_success() {
        let refused = Refused::read(response).await;
        peers.note_refusal(peer, &refused, cluster.is_some());
        return Err(CallError::Refused { status: refused.status, text: refused.text });
    }
    let body = read_all(response.into_body()).await.map_err(|e| not_sent(&e))?;
    let summary: Summary = serde_json::from_slice(&body).map_err(|e| not_sent(&e))?;
    peers.holders.check_peer(peer, &summary).map_err(|e| not_sent(&e))?;
    peers.holders.note_connection();
    peers.record_contact(peer);
    Ok(connection)
}

/// One request on a connection of its own, without a handshake. On a fast link, the response may take `limit`.
pub(crate) async fn call_once(
    peers: &Peers,
    to: &Peer,
    path: &str,
    body: &[u8],
    limit: Duration,
) -> Result<Bytes, CallError> {
    let begun = Instant::now();
    let stream = peers.dial_at(to).await.map_err(|e| not_sent(&e))?;
    // TCP and TLS have taken one round trip each.
    let limit = limit + coracle_http::progress::slack(begun.elapsed() / 2);
    let response = tokio::time::timeout(limit, exchange(stream, peers.holders.epoch(), path, body)).await;
    response.map_err(|_| CallError::Lost("timed out".to_owned()))?
}

async fn exchange(stream: Io, epoch: u64, path: &str, body: &[u8]) -> Result<Bytes, CallError> {
    let (_connection, response) = open(stream, epoch, path, body.to_vec()).await?;
    if response.status().is_success() {
        return read_all(response.into_body()).await.map_err(|error| CallError::Lost(error.to_string()));
    }
    let Refused { status, text, .. } = Refused::read(response).await;
    Err(CallError::Refused { status, text })
}

/// Starts HTTP/2 and sends the first request.
async fn open(
    stream: Io,
    epoch: u64,
    path: &str,
    body: Vec<u8>,
) -> Result<(Connection, Response<Incoming>), CallError> {
    let scope = CancellationToken::new();
    let mut options = client::http2_options(Executor::scoped(scope.clone()));
    options.initial_stream_window_size(STREAM_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
    let (mut requests, driver) = client::http2(options, stream).await.map_err(|e| not_sent(&describe(&e)))?;
    // Its end shows at the requests.
    coracle_tasks::spawn(scope.clone().run_until_cancelled_owned(driver));
    let connection = Connection { requests: requests.clone(), scope, epoch };
    let request = Request::post(format!("http://peer{path}")).body(Body::full(body));
    let request = request.map_err(|e| not_sent(&e))?;
    let answer = requests.send_request(request).await.map_err(|e| not_sent(&describe(&e)))?;
    Ok((connection, answer))
}

/// hyper's errors say little by themselves.
fn describe(error: &hyper::Error) -> String {
    match std::error::Error::source(error) {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}

/// All of a short body.
pub(crate) async fn read_all(body: Incoming) -> io::Result<Bytes> {
    let limited = http_body_util::Limited::new(body, MAX_ANSWER);
    Ok(limited.collect().await.map_err(io::Error::other)?.to_bytes())
}
