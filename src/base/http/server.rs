//! The server side of one connection. Callers set their limits on hyper's builders.
#![allow(clippy::disallowed_methods, reason = "the one instantiation")]

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use futures::FutureExt;
use futures::future::{BoxFuture, NeverError};
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::server::conn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::AsyncReadExt;

use crate::io::Transport;
use crate::{Executor, Io};

/// RFC 9113, 3.4.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub type Http1Options = conn::http1::Builder;
pub type Http2Options = conn::http2::Builder<Executor>;

type Responding = BoxFuture<'static, Response<Body>>;

/// Handles the requests of one connection. Its futures are boxed, so an idle connection does not hold their memory.
pub struct Service(Box<dyn Fn(Request<Incoming>) -> Responding + Send>);

impl Service {
    pub fn new<F>(handle: impl Fn(Request<Incoming>) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Response<Body>> + Send + 'static,
    {
        Self(Box::new(move |request| Box::pin(handle(request))))
    }
}

impl hyper::service::Service<Request<Incoming>> for Service {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = NeverError<Responding>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        (self.0)(request).never_error()
    }
}

/// Serves a connection while it is polled, and ends when that is closed or upgraded.
pub trait Serving: Future<Output = hyper::Result<()>> + Send {
    /// Accepts no further requests. Those in progress complete if polling continues.
    fn shut_down(self: Pin<&mut Self>);
}

impl Serving for conn::http1::UpgradeableConnection<TokioIo<Transport>, Service> {
    fn shut_down(self: Pin<&mut Self>) {
        self.graceful_shutdown();
    }
}

impl Serving for conn::http2::Connection<TokioIo<Transport>, Service, Executor> {
    fn shut_down(self: Pin<&mut Self>) {
        self.graceful_shutdown();
    }
}

/// hyper's defaults. Without `head_timeout` the caller must bound the wait for a request.
pub fn http1_options(head_timeout: Option<Duration>) -> Http1Options {
    let mut options = Http1Options::new();
    if head_timeout.is_some() {
        options.timer(TokioTimer::new());
    }
    options.header_read_timeout(head_timeout);
    options
}

/// hyper's defaults, with the timer that keep-alive pings need.
pub fn http2_options() -> Http2Options {
    let mut options = Http2Options::new(Executor::default());
    options.timer(TokioTimer::new());
    options
}

/// Serves HTTP/1.1 with upgrades.
pub fn http1(options: &Http1Options, io: Io, service: Service) -> Pin<Box<dyn Serving>> {
    Box::pin(options.serve_connection(TokioIo::new(Transport::new(io)), service).with_upgrades())
}

/// Serves HTTP/2.
pub fn http2(options: &Http2Options, io: Io, service: Service) -> Pin<Box<dyn Serving>> {
    Box::pin(options.serve_connection(TokioIo::new(Transport::new(io)), service))
}

/// Chooses the version by the client's first bytes, for which it waits without a timeout.
pub fn detect(
    http1: Http1Options,
    http2: Http2Options,
    mut io: Io,
    service: Service,
) -> BoxFuture<'static, io::Result<Pin<Box<dyn Serving>>>> {
    Box::pin(async move {
        let (mut first, mut length) = ([0; HTTP2_PREFACE.len()], 0);
        while length < first.len() && HTTP2_PREFACE.starts_with(&first[..length]) {
            match io.read(&mut first[length..]).await? {
                0 => break,
                count => length += count,
            }
        }
        let io = TokioIo::new(Transport { unread: Bytes::copy_from_slice(&first[..length]), ..Transport::new(io) });
        let serving: Pin<Box<dyn Serving>> = match first == HTTP2_PREFACE {
            true => Box::pin(http2.serve_connection(io, service)),
            false => Box::pin(http1.serve_connection(io, service).with_upgrades()),
        };
        Ok(serving)
    })
}

/// A response with a content type, not to be cached.
pub fn respond(code: StatusCode, media_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;
    use crate::client;

    /// A connection that carries `capacity` bytes at a time to a server that responds with the request's version.
    fn connection(capacity: usize) -> Io {
        let ((from_client, to_server), (from_server, to_client)) = (duplex(capacity), duplex(4096));
        let service = Service::new(|request| async move { Response::new(format!("{:?}", request.version()).into()) });
        let io = Box::new(tokio::io::join(from_client, to_client));
        let detected = detect(http1_options(None), http2_options(), io, service);
        tokio::spawn(async move { detected.await.unwrap().await });
        Box::new(tokio::io::join(from_server, to_server))
    }

    #[tokio::test]
    async fn the_version_is_detected_however_the_first_bytes_are_split() {
        for capacity in [1, 7, 4096] {
            let request = Request::get("http://a/").body(Body::empty()).unwrap();
            let (response, _connection) = client::http2_once(connection(capacity), request).await.unwrap();
            assert_eq!(Body::new(response.into_body()).collect(16).await.unwrap(), "HTTP/2.0");

            // It begins like the preface, and is shorter.
            let (mut io, mut response) = (connection(capacity), String::new());
            io.write_all(b"PUT / HTTP/1.0\r\n\r\n").await.unwrap();
            io.read_to_string(&mut response).await.unwrap();
            assert!(response.ends_with("\r\n\r\nHTTP/1.0"), "{response}");
        }
    }
}
