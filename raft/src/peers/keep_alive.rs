//! Detects a dead connection without cutting off a slow one.
//!
//! A ping of HTTP/2 waits behind the data that its sender has queued, which can take minutes on a thin link. Large messages travel
//! only from the dialling member to its peer, so the peer sends the signs of life, in the direction that is free.

use std::sync::Weak;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_http::client::Http2Sender;
use http_body_util::BodyExt;
use hyper::Request;
use parking_lot::Mutex;

use super::Peers;

pub(super) const PATH: &str = "/keep-alive";
const INTERVAL: Duration = Duration::from_millis(1500);

/// The peer's response, which never ends.
pub(super) fn response() -> Body {
    Body::stream(futures::stream::unfold((), |()| async {
        tokio::time::sleep(INTERVAL).await;
        Some((Ok(Bytes::from_static(b".")), ()))
    }))
}

/// Requests the signs of life at once, so that the request precedes all data. The future ends when the connection has failed.
pub(super) fn watch(mut requests: Http2Sender, peers: Weak<Peers>, peer: u64) -> impl Future<Output = ()> + Send {
    let request = Request::post(format!("http://peer{PATH}")).body(Body::full(Bytes::new()));
    let sent = request.map(|request| requests.send_request(request));
    async move {
        let received = Mutex::new(Instant::now());
        let receive = async {
            let Ok(sent) = sent else { return };
            let Ok(mut response) = sent.await else { return };
            loop {
                *received.lock() = Instant::now();
                let Some(Ok(_)) = response.body_mut().frame().await else { return };
            }
        };
        let silence = async {
            loop {
                // The timeout can grow during the wait.
                let Some(timeout) = peers.upgrade().map(|peers| peers.timeout(peer)) else { return };
                let silent_for = received.lock().elapsed();
                let Some(left) = timeout.checked_sub(silent_for) else { return };
                tokio::time::sleep(left).await;
            }
        };
        tokio::select! {
            () = receive => {}
            () = silence => tracing::debug!(peer, "closing a silent connection"),
        }
    }
}
