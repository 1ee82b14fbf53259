//! Keeps the first output of exec and attach from reaching a WebSocket client before its streams exist.
//!
//! Before 1.34, client-go starts its read loop first, then creates its streams, and discards the messages of those that do not exist
//! yet (kubernetes/kubernetes#131189). It sends input and terminal sizes only afterwards, so either proves that they exist. Without
//! input the protocol has no such proof, because the read loop also answers pings. Two measures replace it:
//!
//! - Output waits for a pong, which shows that the client has got as far as the race, and then for [`SETUP_TIME`]. Both are repeated,
//!   because a CPU limit may stop the whole client right after a pong, and the second one shows that it runs again.
//! - The first byte of the final Status precedes the output. The read loop blocks on that byte until all streams exist. If it
//!   discards the byte instead, the Status is invalid, so the client fails and does not report success with output missing.
//!   Only a client that discards every message, and creates its streams just before it reads the close frame, notices nothing.

use std::time::Duration;

use bytes::Bytes;
use coracle_http::websocket::{self, Socket};
use futures::{SinkExt, StreamExt};
use http::{HeaderMap, header};
use tokio::time::{Instant, timeout_at};
use tokio_tungstenite::tungstenite::Error;
use tokio_tungstenite::tungstenite::protocol::Message;

/// The only protocol that client-go offers by default.
const V5: &str = "v5.channel.k8s.io";
/// The first minor version of client-go that creates its streams before it reads.
const FIXED_MINOR: u32 = 34;
/// The wait after each pong. The setup takes microseconds, but on a busy machine its thread may wait for several time slices.
pub(super) const SETUP_TIME: Duration = Duration::from_millis(15);
/// How many pongs precede the output.
pub(super) const PONGS: u32 = 2;
/// How long a client that answers no ping delays its output.
pub(super) const PONG_TIMEOUT: Duration = Duration::from_secs(5);

/// What a handshake reveals about the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Client {
    /// It loses no message.
    Ready,
    /// It may be client-go under another name. Other libraries decode each message of the error channel alone, so its Status stays whole.
    MaybeGo,
    /// It is client-go, and its version is old or unknown.
    Go,
}

impl Client {
    pub fn of(headers: &HeaderMap) -> Client {
        let offers = websocket::offers(headers);
        // client-go always sends a User-Agent, and never an Origin.
        let Some(agent) = headers.get(header::USER_AGENT) else { return Client::Ready };
        let agent = agent.to_str().unwrap_or_default();
        if !offers.contains(&V5) || headers.contains_key(header::ORIGIN) || is_fixed_kubectl(agent) {
            Client::Ready
        } else if agent.contains(") kubernetes/") {
            Client::Go
        } else if offers == [V5] || agent.starts_with("Go-http-client/") {
            Client::MaybeGo
        } else {
            Client::Ready
        }
    }

    /// Waits until output can be sent. Returns the message that has ended the wait, which is part of the client's input.
    pub async fn wait(self, socket: &mut Socket) -> Option<Result<Message, Error>> {
        if self == Client::Ready {
            return None;
        }
        let limit = Instant::now() + PONG_TIMEOUT;
        for _ in 0..PONGS {
            socket.send(Message::Ping(Bytes::new())).await.ok()?;
            let mut deadline = limit;
            while let Ok(message) = timeout_at(deadline, socket.next()).await {
                match message? {
                    Ok(Message::Ping(_) | Message::Pong(_)) => deadline = deadline.min(Instant::now() + SETUP_TIME),
                    input => return Some(input),
                }
            }
        }
        None
    }
}

/// Only kubectl's version is that of its client-go. Other programs report their own, or `v0.0.0`.
fn is_fixed_kubectl(agent: &str) -> bool {
    let Some((program, version)) = agent.split_once("/v1.") else { return false };
    let minor = version.split('.').next().and_then(|minor| minor.parse::<u32>().ok());
    program.starts_with("kubectl") && !program.starts_with("kubectl-") && minor >= Some(FIXED_MINOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clients_that_may_be_an_old_client_go_wait() {
        let go = |name: &str| Some(format!("{name} (linux/amd64) kubernetes/4cb5f07"));
        let named = |name: &str| Some(name.to_owned());
        let both = "v5.channel.k8s.io, v4.channel.k8s.io";
        for (agent, offers, origin, expected) in [
            (go("kubectl/v1.32.4"), V5, false, Client::Go),
            (go("manager/v0.0.0"), both, false, Client::Go),
            (go("operator/v1.40.0"), V5, false, Client::Go),
            (go("kubectl-plugin/v1.40.0"), V5, false, Client::Go),
            (named("my-operator"), V5, false, Client::MaybeGo),
            (named("Go-http-client/1.1"), both, false, Client::MaybeGo),
            (go("kubectl/v1.34.0"), V5, false, Client::Ready),
            (go("kubectl.exe/v1.37.1"), V5, false, Client::Ready),
            (go("e2e.test/v1.32.0"), "channel.k8s.io", false, Client::Ready),
            (named("Mozilla/5.0"), V5, true, Client::Ready),
            (named("OpenAPI-Generator/34.1.0/python"), both, false, Client::Ready),
            (None, V5, false, Client::Ready),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, offers.parse().unwrap());
            headers.extend(agent.as_ref().map(|agent| (header::USER_AGENT, agent.parse().unwrap())));
            headers.extend(origin.then(|| (header::ORIGIN, "https://example.com".parse().unwrap())));
            assert_eq!(Client::of(&headers), expected, "{agent:?} {offers}");
        }
    }
}
