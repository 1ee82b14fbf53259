//! Passes on the requests whose routes need a password or a client certificate that this node lacks.
//!
//! One connection of a client can carry the requests of many routes and hosts, so its first bytes cannot decide this. A request
//! goes on as it has arrived, over a link that belongs to this client.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_http::Executor;
use coracle_http::client::{self, Http1Options, Http1Sender, Http2Sender};
use coracle_routes::table::Name;
use http::header::CONNECTION;
use http::{HeaderValue, Request, Response, StatusCode, Version};
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{Error, link};
use crate::options::{MAX_BUFFER, MAX_HEAD, STREAM_WINDOW};
use crate::record::Record;
use crate::request::Exchange;
use crate::server::Connection;
use crate::tunnel::{self, Upgraded};
use crate::upstream::{DEFAULT_READ_TIMEOUT, MAX_FIELDS, Payload};
use crate::{headers, response};

/// Links of one client's connection that are kept for further requests.
const LINKS_MAX: usize = 4;
/// A link that has had no request for this long takes no more, since the other proxy may be closing it for idleness.
const REUSE_PERIOD: Duration = Duration::from_secs(20);
/// Between two pings of a link with HTTP/2 and open requests.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// By the Secrets for which they were opened.
pub(in crate::server) type Links = Mutex<BTreeMap<Vec<Name>, Link>>;

pub(in crate::server) struct Link {
    sender: Sender,
    address: SocketAddr,
    used: Instant,
}

enum Sender {
    Http1(Http1Sender),
    Http2(Http2Sender),
}

/// The body of another proxy's response.
struct Download {
    body: Incoming,
    record: Record,
}

/// Returns the request if this proxy can respond to it itself.
pub(crate) async fn divert(
    connection: &Arc<Connection>,
    request: Request<Incoming>,
) -> ControlFlow<Response<Body>, Request<Incoming>> {
    let (parts, body) = request.into_parts();
    let mut trial = Record::uncounted(connection.clone());
    let routed = Exchange::new(connection, Arc::default(), parts.clone(), Payload::None, &mut trial).await;
    let secrets = routed.map(|(_, route)| route.withheld.to_vec()).unwrap_or_default();
    drop(trial);
    let request = Request::from_parts(parts, body);
    if secrets.is_empty() {
        return ControlFlow::Continue(request);
    }
    ControlFlow::Break(Box::pin(pass(connection, secrets, request)).await)
}

async fn pass(connection: &Arc<Connection>, secrets: Vec<Name>, mut request: Request<Incoming>) -> Response<Body> {
    let mut record = Record::of_passing(connection.clone());
    let (is_http1, is_grpc) = (request.version() < Version::HTTP_2, headers::is_grpc(request.headers()));
    let client = request.extensions_mut().remove::<OnUpgrade>();
    let (mut response, must_close) = match send(&connection.links, secrets, request.map(Body::new), &mut record).await {
        Ok(mut response) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
            if let (Some(client), Ok(holder)) = (client, hyper::upgrade::on(&mut response).await) {
                let backend = Box::new(TokioIo::new(holder));
                let upgraded = Upgraded { client, backend, idle: DEFAULT_READ_TIMEOUT };
                connection.mark_upgraded();
                tokio::spawn(tunnel::forward_upgraded(upgraded, record));
            }
            return response.map(|_| Body::empty());
        }
        Ok(response) => {
            record.progress(false);
            (response.map(|body| Body::new(Download { body, record })), connection.is_draining())
        }
        Err(error) => {
            record.fail_to_pass(&error);
            let mut response = response::status(StatusCode::BAD_GATEWAY);
            if is_grpc && !is_http1 {
                response::adapt_to_grpc(&mut response);
            }
            (response.map(Body::new), true)
        }
    };
    if is_http1 && must_close {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

async fn send(
    links: &Links,
    secrets: Vec<Name>,
    request: Request<Body>,
    record: &mut Record,
) -> Result<Response<Incoming>, Error> {
    // Concurrent requests wait here, so that they share one link.
    let mut links = links.lock().await;
    links.retain(|_, link| link.used.elapsed() < REUSE_PERIOD);
    let mut known = links.remove(&secrets);
    if let Some(link) = &mut known
        && link.sender.ready().await.is_err()
    {
        known = None;
    }
    let mut link = match known {
        Some(link) => link,
        None => Box::pin(Link::open(&record.connection, &secrets, request.version())).await?,
    };
    link.used = Instant::now();
    record.backend = Some(link.address);
    let response = match &mut link.sender {
        Sender::Http1(sender) => futures::future::Either::Left(sender.send_request(request)),
        Sender::Http2(sender) => futures::future::Either::Right(sender.send_request(request)),
    };
    if links.len() >= LINKS_MAX {
        links.pop_first();
    }
    links.insert(secrets, link);
    drop(links);
    Ok(response.await?)
}

impl Link {
    async fn open(connection: &Connection, secrets: &[Name], version: Version) -> Result<Self, Error> {
        let (io, address) = link::open(connection, secrets, false).await?;
        let mut sender = if version == Version::HTTP_2 {
            let mut options = client::http2_options(Executor::default());
            options.initial_stream_window_size(STREAM_WINDOW).initial_connection_window_size(2 * STREAM_WINDOW);
            options.max_send_buf_size(MAX_BUFFER).max_header_list_size(MAX_HEAD as u32);
            options.keep_alive_interval(PING_INTERVAL);
            let (sender, driver) = client::http2(options, io).await?;
            tokio::spawn(driver);
            Sender::Http2(sender)
        } else {
            let mut options = Http1Options::new();
            options.max_buf_size(MAX_BUFFER).max_headers(MAX_FIELDS).preserve_header_case(true);
            Sender::Http1(client::http1(options, io).await?.0)
        };
        sender.ready().await?;
        Ok(Self { sender, address, used: Instant::now() })
    }
}

impl Sender {
    async fn ready(&mut self) -> hyper::Result<()> {
        match self {
            Self::Http1(sender) => sender.ready().await,
            Self::Http2(sender) => sender.ready().await,
        }
    }
}

impl http_body::Body for Download {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        self.record.progress(polled.is_pending());
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            self.record.count_sent(frame);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
