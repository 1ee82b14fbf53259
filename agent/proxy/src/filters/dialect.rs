//! What Traefik and ingress-nginx do to every request, and on which their users rely.

use coracle_apimachinery::body::Body;
use coracle_http::client::{self, Http1Options};
use coracle_routes::filter::Dialect;
use http::uri::PathAndQuery;
use http::{Extensions, HeaderName, HeaderValue};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::OnceCell;

use crate::path;
use crate::request::Exchange;

pub(super) fn apply(dialect: Dialect, exchange: &mut Exchange) {
    exchange.outgoing.dialect = Some(dialect);
    if dialect == Dialect::Traefik {
        exchange.outgoing.target = sanitized(&exchange.outgoing.target);
        return;
    }
    let (scheme, headers) = (HeaderValue::from_static(exchange.scheme()), &mut exchange.outgoing.headers);
    headers.insert(const { HeaderName::from_static("x-forwarded-scheme") }, scheme.clone());
    headers.insert(const { HeaderName::from_static("x-scheme") }, scheme);
    if let Ok(id) = HeaderValue::try_from(format!("{:032x}", rand::random::<u128>())) {
        headers.entry(const { HeaderName::from_static("x-request-id") }).or_insert(id);
    }
}

/// Traefik does this before any Middleware, so those that judge the path need it in every class.
pub(super) fn sanitized(target: &PathAndQuery) -> PathAndQuery {
    let escaped = path::encode(target.path());
    if path::is_plain(&escaped) {
        return target.clone();
    }
    let query = target.as_str().get(target.path().len()..).unwrap_or_default();
    PathAndQuery::try_from(path::canonical(&escaped) + query).unwrap_or_else(|_| target.clone())
}

/// The header names of RFC 6455, which some devices compare by case. Only hyper's parser can create its record of a spelling.
pub(crate) async fn websocket_spelling() -> Extensions {
    const SAMPLE: &[u8] = b"HTTP/1.1 204 \r\nSec-WebSocket-Key:\r\nSec-WebSocket-Version:\r\n\
        Sec-WebSocket-Protocol:\r\nSec-WebSocket-Extensions:\r\n\r\n";
    static SPELLING: OnceCell<Extensions> = OnceCell::const_new();
    let parse = || async {
        let ((near, mut far), mut options) = (tokio::io::duplex(SAMPLE.len()), Http1Options::new());
        options.preserve_header_case(true);
        let parsing = client::http1_once(options, Box::new(near), http::Request::new(Body::full(bytes::Bytes::new())));
        let responding = async {
            far.read_u8().await?;
            far.write_all(SAMPLE).await
        };
        tokio::join!(parsing, responding).0.map(|(response, _)| response.into_parts().0.extensions).unwrap_or_default()
    };
    SPELLING.get_or_init(parse).await.clone()
}
