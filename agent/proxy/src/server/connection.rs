//! One connection of a client: what it carries, and when it ends.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use coracle_http::server::{self, Serving};
use http::HeaderValue;
use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::framing::{Framing, Signals};
use super::listener::Slot;
use super::opening::{self, Content, Opened};
use super::passing::{self, Links};
use super::socket::Socket;
use super::tls::Session;
use crate::batch::{Batched, Closer};
use crate::gauge::Level;
use crate::memory::Share;
use crate::metrics::Event;
use crate::options::{MAX_BUFFER, MAX_HEAD, MAX_STREAMS, STREAM_WINDOW};
use crate::proxy::Shared;
use crate::record::Record;
use crate::upstream::{Failure, Pool};
use crate::{request, tunnel};

/// Closing an HTTP/1 connection fails the request that is on its way. During a drain, a client that is active gets this long to send
/// one more, whose response announces the end. It is also the time for a GOAWAY to be acknowledged.
const GRACE: Duration = Duration::from_secs(1);

/// What the requests of a connection share.
pub(crate) struct Connection {
    slot: Slot,
    /// The socket's peer, or the client that its PROXY protocol header names.
    pub peer: IpAddr,
    /// Always the socket's.
    pub peer_port: u16,
    pub peer_header: HeaderValue,
    pub local: SocketAddr,
    /// Whether the peer's forwarding headers count.
    pub is_trusted: bool,
    /// Those of the node that has passed it on.
    trusted_proxies: Option<Box<[IpNet]>>,
    /// How often it has been passed on.
    pub(super) passes: u8,
    pub(super) links: Links,
    pub is_tls: bool,
    pub server_name: Option<String>,
    pub session: Option<Session>,
    /// Stays set after a large response, whose end may wait in the buffers.
    pub has_download: AtomicBool,
    pub closer: Closer,
    draining: CancellationToken,
    signals: Arc<Signals>,
    activity: Mutex<Activity>,
}

struct Activity {
    /// Requests whose own timeouts apply. Without any, the connection waits for the client.
    busy: u32,
    since: Instant,
    has_served: bool,
}

impl Connection {
    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.slot.listener.shared
    }

    pub(crate) fn pool(&self) -> &Arc<Pool> {
        &self.slot.worker.pool
    }

    /// The key in the table.
    pub(crate) fn port(&self) -> u16 {
        self.slot.port
    }

    /// The proxies in front of the node that the client has connected to.
    pub(crate) fn trusted_proxies(&self) -> &[IpNet] {
        self.trusted_proxies.as_deref().unwrap_or(&self.shared().options.forwarded_headers_from)
    }

    /// As it was when the connection began.
    pub(crate) fn entrance(&self) -> &crate::entrance::Entrance {
        &self.slot.entrance
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.is_cancelled() || self.entrance().is_replaced.load(Relaxed)
    }

    /// Completes when a drain has run out of time.
    pub(crate) async fn closing(&self) {
        self.slot.listener.closing.child_token().cancelled().await;
    }

    pub(crate) fn saw_fragment(&self) -> bool {
        self.signals.fragment.load(Relaxed)
    }

    pub(crate) fn saw_two_lengths(&self) -> bool {
        self.signals.ambiguous.load(Relaxed)
    }

    pub(crate) fn mark_upgraded(&self) {
        self.signals.upgraded.store(true, Relaxed);
    }

    /// Records progress of a request, and whether it waited and now waits for something other than the client's reading.
    pub(crate) fn progress(&self, was_busy: bool, is_busy: bool, now: Instant) {
        let mut activity = self.activity.lock();
        let busy = activity.busy + u32::from(is_busy) - u32::from(was_busy);
        *activity = Activity { busy, since: now, has_served: true };
    }

    /// How long the client may take for the rest of its responses, if `limit` applies between requests.
    fn reading_limit(&self, limit: Duration) -> Duration {
        let (shared, limits) = (self.shared(), &self.shared().options.limits);
        let has_room = || shared.admission.open() < limits.connections / 2 && shared.gauge.level() == Level::Ample;
        let may_pause = self.has_download.load(Relaxed) && has_room();
        GRACE + if may_pause { limits.download.max(limit) } else { limit }
    }

    /// How long it has waited for the client, and how long it may.
    fn idleness(&self) -> (Duration, Duration) {
        let (activity, limits) = (self.activity.lock(), &self.shared().options.limits);
        let idle = if activity.busy == 0 { activity.since.elapsed() } else { Duration::ZERO };
        (idle, if activity.has_served { limits.idle } else { limits.first_request })
    }
}

pub(super) async fn serve(slot: Slot, stream: TcpStream, peer: IpAddr) {
    let listener = slot.listener.clone();
    let shared = &listener.shared;
    let opening = tokio::time::timeout(shared.options.limits.first_request, Box::pin(open(slot, stream, peer)));
    let opened = tokio::select! {
        biased;
        opened = opening => opened,
        () = listener.closing.cancelled() => return,
    };
    let (connection, mut socket, content) = match opened {
        Ok(Ok(opened)) => opened,
        // Health checks connect and leave.
        Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => return,
        Ok(Err(error)) => {
            tracing::debug!(%peer, %error, "failed to open a connection");
            return shared.metrics.count(Event::HandshakeFailed);
        }
        Err(_) => return shared.metrics.count(Event::ClientTimeout),
    };
    let service = request::service(connection.clone());
    match content {
        Content::Stream(stream, preamble) if !stream.terminate && !stream.tcp.is_plain => {
            let name = connection.server_name.as_deref();
            let Some(_open) = shared.passthroughs.enter(connection.port(), name, &socket.pending) else {
                return Record::of_stream(connection.clone(), stream.stats.clone()).fail(&Failure::Loop);
            };
            Box::pin(tunnel::forward_stream(connection, Box::new(socket), stream, preamble)).await;
        }
        Content::Stream(stream, preamble) => {
            Box::pin(tunnel::forward_stream(connection, Box::new(socket), stream, preamble)).await
        }
        Content::Withheld { secrets, starttls } => {
            Box::pin(passing::forward(connection, socket, secrets, starttls)).await;
        }
        Content::Http1 => {
            socket.framing = Some(Framing::new(connection.signals.clone()));
            let mut builder = server::http1_options(None);
            builder.max_header_size(MAX_HEAD).max_buf_size(MAX_BUFFER);
            // Some clients compare names by case, and both Traefik and most backends capitalize them.
            builder.title_case_headers(true).preserve_header_case(shared.keeps_case.load(Relaxed));
            let http = server::http1(&builder, Box::new(socket), service);
            supervise(&connection, http, GRACE).await;
        }
        Content::Http2 => {
            let mut builder = server::http2_options();
            builder.max_concurrent_streams(MAX_STREAMS).max_header_list_size(MAX_HEAD as u32);
            builder.initial_stream_window_size(STREAM_WINDOW).initial_connection_window_size(2 * STREAM_WINDOW);
            builder.max_send_buf_size(MAX_BUFFER);
            let http = server::http2(&builder, Box::new(socket), service);
            supervise(&connection, http, Duration::ZERO).await;
        }
    }
}

async fn open(mut slot: Slot, stream: TcpStream, peer: IpAddr) -> io::Result<(Arc<Connection>, Socket, Content)> {
    let since = Instant::now();
    let stream = Batched::new(stream);
    let closer = stream.closer();
    let Opened { arrival, socket, content } = opening::read(&mut slot, stream, peer).await?;
    let connection = Connection {
        peer: arrival.client.ip(),
        peer_port: arrival.client.port(),
        peer_header: HeaderValue::try_from(arrival.client.ip().to_string()).map_err(io::Error::other)?,
        local: arrival.local,
        is_trusted: arrival.is_trusted,
        trusted_proxies: arrival.trusted_proxies,
        passes: arrival.passes,
        links: Links::default(),
        is_tls: arrival.is_tls,
        server_name: arrival.server_name,
        session: arrival.session,
        // A token of its own, because each poll locks it.
        draining: slot.listener.draining.child_token(),
        has_download: AtomicBool::new(false),
        closer,
        signals: Arc::default(),
        activity: Mutex::new(Activity { busy: 0, since, has_served: false }),
        slot,
    };
    Ok((Arc::new(connection), socket, content))
}

/// Runs `http` until it ends, the client is too slow, or a drain ends it after `drain_idle` without a request.
///
/// One timer serves the whole connection, and requests do not touch it.
async fn supervise(connection: &Connection, mut http: Pin<Box<dyn Serving>>, drain_idle: Duration) {
    let (mut draining, mut closing) = (pin!(connection.draining.cancelled()), pin!(connection.closing()));
    let mut timer = pin!(tokio::time::sleep(GRACE));
    let (mut is_draining, mut is_shut_down, mut pause) = (false, false, None);
    loop {
        let (idle, limit) = connection.idleness();
        let reading_limit = connection.reading_limit(limit);
        let is_paused = idle >= GRACE + limit;
        pause = if is_paused { pause.or_else(|| Share::for_pause(connection.shared())) } else { None };
        if idle >= reading_limit || is_paused && pause.is_none() {
            return connection.shared().metrics.count(Event::ClientTimeout);
        }
        let allowed = if is_draining { drain_idle.min(limit) } else { limit };
        if idle >= allowed && !is_shut_down {
            is_shut_down = true;
            http.as_mut().shut_down();
        }
        let remaining = if is_shut_down { reading_limit - idle } else { allowed - idle };
        timer.as_mut().reset(Instant::now() + remaining.min(connection.shared().options.limits.idle));
        tokio::select! {
            biased;
            _ = &mut http => return,
            () = &mut timer => {}
            () = &mut draining, if !is_draining => is_draining = true,
            () = &mut closing, if is_draining => return,
        }
    }
}
