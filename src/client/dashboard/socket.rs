//! The browser's end of a WebSocket.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_http::places::ConnectionSlot;
use coracle_http::websocket::{self, Socket};
use http::{Request, Response};
use hyper::upgrade::Upgraded;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

use crate::sessions::Session;

/// A write at this interval lets TCP notice a browser that has vanished, and lets the page notice a dead tunnel.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(10);
/// The largest message of the cluster and of the page, in bytes. The page sends a paste in pieces.
const CLUSTER_MESSAGE_MAX: usize = 1 << 20;
const PAGE_MESSAGE_MAX: usize = 32 << 10;

pub(crate) async fn wrap(upgraded: Upgraded, role: Role) -> Socket {
    let most = Some(if role == Role::Client { CLUSTER_MESSAGE_MAX } else { PAGE_MESSAGE_MAX });
    let config = WebSocketConfig::default().read_buffer_size(8 << 10).max_message_size(most);
    websocket::open(upgraded, role, Some(config.max_frame_size(most))).await
}

/// Switches protocols and runs `serve` until it returns or the session ends. The socket keeps the place of its connection.
pub(crate) fn accept<F: Future<Output = ()> + Send + 'static>(
    request: Request<Body>,
    slot: Arc<ConnectionSlot>,
    session: Arc<Session>,
    serve: impl FnOnce(Socket) -> F + Send + 'static,
) -> Result<Response<Body>, Status> {
    let response = websocket::switch(request.headers(), Some("coracle"));
    let response = response.ok_or_else(|| Status::bad_request("expected a WebSocket handshake"))?;
    coracle_tasks::spawn(async move {
        let Ok(upgraded) = hyper::upgrade::on(request).await else { return };
        let served = Box::pin(serve(wrap(upgraded, Role::Server).await));
        slot.evicted().run_until_cancelled(session.ended.run_until_cancelled(served)).await;
    });
    Ok(response)
}
