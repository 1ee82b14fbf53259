//! The agent's end of a tunnel: after the handshake roles are reversed, the agent is the HTTP/2 server.

use std::convert::Infallible;
use std::future::Future;

use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError};
use coracle_http::progress::{PING_TIMEOUT, Progress};
use coracle_http::{Io, server};
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::ext::Protocol;
use tower::Service;

use super::{MAX_STREAMS, PING, WINDOW};

/// Bytes of a response that wait for the stream's window.
const SEND_BUFFER: usize = 64 << 10;
/// Bytes of headers, the path included: twice what the API server takes, since the command of an exec may grow by encoding.
const MAX_HEADERS: u32 = 128 * 1024;

/// Answers the server's requests until the connection ends. `service` sees upgrades as in HTTP/1.1.
///
/// # Errors
/// How the connection ended, unless cleanly.
pub async fn serve<S, B>(stream: Io, progress: Progress, service: S) -> Result<(), hyper::Error>
where
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Future<Output = Result<Response<B>, Infallible>> + Send,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let service = server::Service::new(move |request| {
        let mut service = service.clone();
        async move {
            let switches = request.method() == Method::CONNECT;
            let Ok(response) = service.call(to_http1(request)).await;
            let response = response.map(Body::new);
            if switches { to_http2(response) } else { response }
        }
    });
    let ping = progress.keep_alive(PING);
    let mut options = server::http2_options();
    options
        .enable_connect_protocol()
        .keep_alive_interval(ping.interval)
        .keep_alive_timeout(PING_TIMEOUT)
        .max_concurrent_streams(MAX_STREAMS)
        .max_send_buf_size(SEND_BUFFER)
        .max_header_list_size(MAX_HEADERS)
        .initial_stream_window_size(WINDOW.0)
        .initial_connection_window_size(WINDOW.1);
    server::http2(&options, stream, service).await
}

/// Extended CONNECT as the upgrade that it stands for.
fn to_http1(mut request: Request<Incoming>) -> Request<Incoming> {
    if request.method() != Method::CONNECT {
        return request;
    }
    let protocol = request.extensions().get::<Protocol>().and_then(|it| HeaderValue::from_bytes(it.as_ref()).ok());
    *request.method_mut() = Method::GET;
    if let Some(protocol) = protocol {
        let headers = request.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, protocol);
    }
    request
}

/// The answer to CONNECT: 200 where HTTP/1.1 has 101.
fn to_http2<B>(mut response: Response<B>) -> Response<B> {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        *response.status_mut() = StatusCode::OK;
    } else if response.status() == StatusCode::OK {
        // The service has answered without switching; 200 would promise a stream.
        *response.status_mut() = StatusCode::BAD_REQUEST;
    }
    super::strip_connection_headers(response.headers_mut());
    response
}
