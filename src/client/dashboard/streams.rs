//! Watches and logs on one WebSocket, because a browser opens at most six connections to a server.
//!
//! The page sends [`Command`]s. It receives data as binary messages that begin with the stream's number (four bytes, big-endian), and
//! JSON: `{"open": N}`, `{"end": N, "status": Status or null}`, and `{}` as a heartbeat. A browser cannot slow a WebSocket down, so
//! the page acknowledges each piece of data, and a stream pauses while [`WINDOW`] pieces are unacknowledged.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::status::Status;
use coracle_common::cluster_client::refusal;
use coracle_http::websocket::Socket;
use futures::{SinkExt, StreamExt};
use http::{HeaderMap, HeaderValue, Method, header};
use http_body_util::BodyExt;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{Semaphore, mpsc};
use tokio_tungstenite::tungstenite::Message;
use tokio_util::task::AbortOnDropHandle;

use crate::sessions::Session;
use crate::shares::{Resource, Share};
use crate::socket::HEARTBEAT;
use crate::{Dashboard, forward};

const STREAMS_MAX: usize = 64;
const WINDOW: usize = 4;
/// Data that follows within this time joins a piece, up to [`PIECE_SIZE`] bytes.
const GATHER: Duration = Duration::from_millis(10);
const PIECE_SIZE: usize = 64 << 10;

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Command {
    Open { id: u32, path: String, accept: String },
    Ack(u32),
    Close(u32),
}

struct Stream {
    dashboard: Arc<Dashboard>,
    session: Arc<Session>,
    id: u32,
    window: Arc<Semaphore>,
    output: mpsc::Sender<Message>,
    _share: Share,
}

pub(crate) async fn serve(dashboard: Arc<Dashboard>, session: Arc<Session>, mut socket: Socket) {
    let (output, mut pending) = mpsc::channel(8);
    let mut streams: HashMap<u32, (Arc<Semaphore>, AbortOnDropHandle<()>)> = HashMap::new();
    let mut heartbeat = tokio::time::interval(HEARTBEAT);
    loop {
        let message = tokio::select! {
            Some(message) = pending.recv() => message,
            _ = heartbeat.tick() => Message::text("{}"),
            received = socket.next() => {
                let Some(Ok(received)) = received else { return };
                let Message::Text(text) = received else { continue };
                streams.retain(|_, (_, task)| !task.is_finished());
                match serde_json::from_str(&text) {
                    Ok(Command::Open { id, .. }) if streams.len() >= STREAMS_MAX => {
                        end(id, Err(Status::too_many_requests(format!("a page has at most {STREAMS_MAX} streams"), 1)))
                    }
                    Ok(Command::Open { id, path, accept }) => match session.owner.take(Resource::Streams, 1) {
                        Ok(share) => {
                            let window = Arc::new(Semaphore::new(WINDOW));
                            let (dashboard, session, output) = (dashboard.clone(), session.clone(), output.clone());
                            let stream = Stream { dashboard, session, id, window: window.clone(), output, _share: share };
                            streams.insert(id, (window, AbortOnDropHandle::new(coracle_tasks::spawn(stream.run(path, accept)))));
                            continue;
                        }
                        Err(refusal) => end(id, Err(refusal)),
                    },
                    Ok(Command::Ack(id)) => {
                        streams.get(&id).inspect(|(window, _)| window.add_permits(1));
                        continue;
                    }
                    Ok(Command::Close(id)) => {
                        streams.remove(&id);
                        continue;
                    }
                    Err(_) => return,
                }
            }
        };
        if socket.send(message).await.is_err() {
            return;
        }
    }
}

fn end(id: u32, outcome: Result<(), Status>) -> Message {
    Message::text(json!({ "end": id, "status": outcome.err().map(|status| status.to_value()) }).to_string())
}

impl Stream {
    async fn run(self, path: String, accept: String) {
        let outcome = Box::pin(self.copy(&path, accept)).await;
        self.send(end(self.id, outcome)).await;
    }

    async fn copy(&self, path: &str, accept: String) -> Result<(), Status> {
        let accept = HeaderValue::try_from(accept).map_err(|error| Status::bad_request(error.to_string()))?;
        let headers = HeaderMap::from_iter([(header::ACCEPT, accept)]);
        let response = forward::send(&self.dashboard, &self.session, Method::GET, path, &headers, Bytes::new()).await?;
        if !response.status().is_success() {
            return Err(refusal(response).await);
        }
        self.send(Message::text(json!({ "open": self.id }).to_string())).await;
        let mut body = response.into_body().into_data_stream().fuse();
        let interrupted = |error: coracle_apimachinery::body::BoxError| Status::unavailable(explain(error.as_ref()));
        while let Some(first) = body.next().await {
            self.window.acquire().await.map_err(Status::internal)?.forget();
            let mut piece = [&self.id.to_be_bytes()[..], &first.map_err(interrupted)?].concat();
            let (deadline, mut outcome) = (tokio::time::Instant::now() + GATHER, Ok(()));
            while piece.len() < PIECE_SIZE
                && outcome.is_ok()
                && let Ok(Some(next)) = tokio::time::timeout_at(deadline, body.next()).await
            {
                outcome = next.map(|data| piece.extend_from_slice(&data)).map_err(interrupted);
            }
            self.send(Message::binary(piece)).await;
            outcome?;
        }
        Ok(())
    }

    async fn send(&self, message: Message) {
        // The receiver is dropped together with this task.
        let _ = self.output.send(message).await;
    }
}
