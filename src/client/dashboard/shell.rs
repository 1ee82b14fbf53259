//! A shell in a container: exec with a terminal, whose output the page receives as the frames of a [`Screen`].
//!
//! The page sends [`Input`]. The last message to it is `{"end": TEXT}`.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::json::text;
use coracle_apimachinery::names;
use coracle_apimachinery::status::Status;
use coracle_common::cluster_client::refusal;
use coracle_common::query::Query;
use coracle_http::websocket::Socket;
use futures::{SinkExt, StreamExt};
use http::{Request, StatusCode, header};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_util::task::AbortOnDropHandle;

use crate::Dashboard;
use crate::screen::Screen;
use crate::sessions::Session;
use crate::shares::{Resource, Share};
use crate::socket::{self, HEARTBEAT};

/// bash where the image has it, else sh.
const SCRIPT: &str = "export TERM=xterm-256color; command -v bash >/dev/null 2>&1 && exec bash; exec sh";
/// The least time between two frames.
const FRAME_INTERVAL: Duration = Duration::from_millis(25);
/// Messages that wait for a program that does not read its input.
const INPUT_QUEUE: usize = 64;
/// Two bytes can clear the whole screen, so output is drawn in pieces, and other tasks run after each time slice.
const DRAW_PIECE: usize = 32;
const TIME_SLICE: Duration = Duration::from_millis(2);
/// Bytes of replies to the queries in one message.
const REPLIES_MAX: usize = 4096;
/// The channels of `v4.channel.k8s.io`.
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const OUTCOME: u8 = 3;
const RESIZE: u8 = 4;

/// The path of the exec request.
pub(crate) struct Target(String);

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Input {
    Text(String),
    /// Rows and columns.
    Size(NonZeroU16, NonZeroU16),
}

impl Target {
    pub(crate) fn parse(query: &str) -> Result<Target, Status> {
        let query = Query::parse(query);
        let name = |key: &str| match query.get(key).unwrap_or_default() {
            name if names::dns1123_subdomain(name).is_empty() => Ok(name),
            name => Err(Status::bad_request(format!("{key}: {name:?} is not a valid name"))),
        };
        let (namespace, pod, container) = (name("namespace")?, name("pod")?, name("container")?);
        let script: String = SCRIPT.bytes().map(|byte| format!("%{byte:02X}")).collect();
        Ok(Target(format!(
            "/api/v1/namespaces/{namespace}/pods/{pod}/exec?container={container}&stdin=true&stdout=true&tty=true\
             &command=sh&command=-c&command={script}"
        )))
    }
}

pub(crate) async fn serve(dashboard: Arc<Dashboard>, session: Arc<Session>, target: Target, mut page: Socket) {
    let outcome = match connect(&dashboard, &session, target).await {
        Ok((container, _share)) => {
            Box::pin(relay(container, &mut page)).await.unwrap_or_else(|error| explain(error.as_ref()))
        }
        Err(refusal) => refusal.message().to_owned(),
    };
    // The page may be gone.
    let _ = page.send(Message::text(json!({ "end": outcome }).to_string())).await;
    let _ = page.close().await;
}

async fn connect(dashboard: &Dashboard, session: &Session, Target(path): Target) -> Result<(Socket, Share), Status> {
    let share = session.owner.take(Resource::Shells, 1)?;
    let request = Request::get(path)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_KEY, generate_key())
        .header(header::SEC_WEBSOCKET_PROTOCOL, "v4.channel.k8s.io");
    let request = request.body(Bytes::new()).map_err(Status::internal)?;
    let response = dashboard.cluster.send(request, &session.caller).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(refusal(response.map(Body::new)).await);
    }
    let upgraded = hyper::upgrade::on(response).await.map_err(|error| Status::unavailable(explain(&error)))?;
    Ok((socket::wrap(upgraded, Role::Client).await, share))
}

/// Returns why the shell has ended; empty after a normal exit.
async fn relay(container: Socket, page: &mut Socket) -> Result<String, BoxError> {
    let (mut sink, mut output) = container.split();
    // A task of its own writes, so that the echo of a long paste is read while the paste is sent.
    let (input, mut queued) = mpsc::channel(INPUT_QUEUE);
    let _writer = AbortOnDropHandle::new(coracle_tasks::spawn(async move {
        while let Some(message) = queued.recv().await
            && sink.send(message).await.is_ok()
        {}
    }));
    let send = |channel: u8, data: &[u8]| input.try_send(Message::binary([&[channel][..], data].concat()));
    let mut screen = Screen::default();
    let (mut frames, mut heartbeat) = (tokio::time::interval(FRAME_INTERVAL), tokio::time::interval(HEARTBEAT));
    frames.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut is_changed = true;
    let outcome = loop {
        tokio::select! {
            _ = frames.tick(), if is_changed => {
                is_changed = false;
                page.send(Message::text(screen.frame())).await?;
            }
            _ = heartbeat.tick() => page.send(Message::Ping(Bytes::new())).await?,
            received = page.next(), if input.capacity() > 0 => {
                let Message::Text(text) = received.ok_or("the page was closed")?? else { continue };
                match serde_json::from_str(&text)? {
                    Input::Text(text) => send(STDIN, text.as_bytes())?,
                    Input::Size(rows, columns) => {
                        let (rows, columns) = screen.resize(rows, columns);
                        is_changed = true;
                        send(RESIZE, json!({ "Width": columns, "Height": rows }).to_string().as_bytes())?;
                    }
                }
            }
            received = output.next() => {
                let Some(Ok(message)) = received else { break "the connection to the container was lost".to_owned() };
                let Message::Binary(data) = message else { continue };
                match data.split_first() {
                    Some((&STDOUT, data)) => {
                        let replies = draw(&mut screen, data).await;
                        is_changed = true;
                        // A program that sends queries without reading the replies loses them.
                        let _ = (!replies.is_empty()).then(|| send(STDIN, replies.as_bytes()));
                    }
                    Some((&OUTCOME, data)) if !data.is_empty() => {
                        break text(&serde_json::from_slice::<Value>(data)?, "message").to_owned();
                    }
                    _ => {}
                }
            }
        }
    };
    page.send(Message::text(screen.frame())).await?;
    Ok(outcome)
}

/// Returns the terminal's replies.
async fn draw(screen: &mut Screen, mut output: &[u8]) -> String {
    let (mut replies, mut resumed) = (String::new(), Instant::now());
    while !output.is_empty() {
        // A piece ends between characters, because the parser can lose the one that follows a split one.
        let continuation = output.iter().skip(DRAW_PIECE).take(3).take_while(|byte| **byte & 0xc0 == 0x80).count();
        let (piece, rest) = output.split_at(output.len().min(DRAW_PIECE + continuation));
        let reply = screen.process(piece);
        output = rest;
        if replies.len() < REPLIES_MAX {
            replies += &reply;
        }
        if resumed.elapsed() > TIME_SLICE {
            tokio::task::yield_now().await;
            resumed = Instant::now();
        }
    }
    replies
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn output_in_pieces_looks_like_the_whole() {
        let text = "é ü \x1b[1m語\x1b[m ".repeat(100);
        let (mut whole, mut pieces) = (Screen::default(), Screen::default());
        whole.process(text.as_bytes());
        draw(&mut pieces, text.as_bytes()).await;
        assert_eq!(pieces.frame(), whole.frame());
    }

    #[test]
    fn names_cannot_change_the_request() {
        assert!(Target::parse("namespace=a&pod=b.c&container=d").unwrap().0.contains("/a/pods/b.c/exec?container=d&"));
        for query in ["namespace=a&pod=b&container=c%26command%3Dx", "namespace=..&pod=b&container=c", "pod=b"] {
            assert_eq!(Target::parse(query).err().unwrap().code(), 400, "{query}");
        }
    }
}
