//! The header names of a WebSocket handshake as RFC 6455 spells them, since some devices compare them by case.

use coracle_apimachinery::body::Body;
use coracle_http::client::{self, Http1Options};
use http::{Extensions, Request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::OnceCell;

const SAMPLE: &[u8] = b"HTTP/1.1 204 No Content\r\nSec-WebSocket-Key:\r\nSec-WebSocket-Version:\r\n\
    Sec-WebSocket-Protocol:\r\nSec-WebSocket-Extensions:\r\n\r\n";

/// The extensions that make hyper write those names.
pub(super) async fn of_websocket() -> Extensions {
    static SPELLING: OnceCell<Extensions> = OnceCell::const_new();
    SPELLING.get_or_init(|| async { parse_sample().await.unwrap_or_default() }).await.clone()
}

/// hyper's record of a spelling is private, and only its parser makes one.
async fn parse_sample() -> hyper::Result<Extensions> {
    let (near, mut far) = tokio::io::duplex(SAMPLE.len());
    let mut options = Http1Options::new();
    options.preserve_header_case(true);
    let responding = async {
        far.read_u8().await?;
        far.write_all(SAMPLE).await
    };
    let (exchange, _) =
        tokio::join!(client::http1_once(options, Box::new(near), Request::new(Body::empty())), responding);
    Ok(exchange?.0.into_parts().0.extensions)
}
