//! The client side of one connection. Callers set their limits on hyper's builders.
#![allow(clippy::disallowed_methods, reason = "the one instantiation")]

use coracle_apimachinery::body::Body;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

use crate::io::Transport;
use crate::{Executor, Io};

pub type Http1Options = conn::http1::Builder;
pub type Http2Options = conn::http2::Builder<Executor>;
pub type Http1Sender = conn::http1::SendRequest<Body>;
pub type Http2Sender = conn::http2::SendRequest<Body>;
/// Dispatches the requests of an HTTP/2 connection while it is polled, and ends with the connection.
pub type Driver = BoxFuture<'static, hyper::Result<()>>;
/// Closes a connection when it is dropped, so it must outlive the reading of the response.
pub type ConnectionGuard = AbortOnDropHandle<hyper::Result<()>>;

type Pending<T> = BoxFuture<'static, hyper::Result<T>>;

/// hyper's defaults, with the timer that keep-alive pings need.
pub fn http2_options(executor: Executor) -> Http2Options {
    let mut options = Http2Options::new(executor);
    options.timer(TokioTimer::new());
    options
}

/// Starts HTTP/1.1 with upgrades. The returned task ends when the sender and the last response are gone.
pub fn http1(options: Http1Options, io: Io) -> Pending<(Http1Sender, JoinHandle<hyper::Result<()>>)> {
    Box::pin(async move {
        let (sender, connection) = options.handshake(TokioIo::new(Transport::new(io))).await?;
        let driver =
            connection.with_upgrades().inspect_err(|error| tracing::debug!(%error, "a client connection failed"));
        Ok((sender, tokio::spawn(driver.boxed())))
    })
}

/// Starts HTTP/2.
pub fn http2(options: Http2Options, io: Io) -> Pending<(Http2Sender, Driver)> {
    Box::pin(async move {
        let (sender, connection) = options.handshake(TokioIo::new(Transport::new(io))).await?;
        Ok((sender, connection.boxed()))
    })
}

/// Sends the only request of an HTTP/1.1 connection.
pub fn http1_once(
    options: Http1Options,
    io: Io,
    request: Request<Body>,
) -> Pending<(Response<Incoming>, ConnectionGuard)> {
    Box::pin(async move {
        let (mut sender, task) = http1(options, io).await?;
        let guard = AbortOnDropHandle::new(task);
        Ok((sender.send_request(request).await?, guard))
    })
}

/// Sends the only request of an HTTP/2 connection.
pub fn http2_once(io: Io, request: Request<Body>) -> Pending<(Response<Incoming>, ConnectionGuard)> {
    Box::pin(async move {
        let (mut sender, driver) = http2(http2_options(Executor::default()), io).await?;
        let guard = AbortOnDropHandle::new(tokio::spawn(driver));
        Ok((sender.send_request(request).await?, guard))
    })
}
