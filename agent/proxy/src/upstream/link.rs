//! One connection to a backend, which hyper runs in a task of its own.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use coracle_http::client::{self, Http1Options, Http1Sender, Http2Sender};
use coracle_http::{Executor, Io, Lenient};
use tokio::net::TcpStream;
use tokio::task::AbortHandle;

use super::Failure;
use super::pool::Key;
use super::registry::TlsClient;
use super::watched::{Control, Watched};
use crate::gauge::Gauge;
use crate::options::{MAX_BUFFER, MAX_HEAD, MAX_STREAMS, STREAM_WINDOW};
use crate::paced::Paced;
use crate::server::keep_alive;

/// The headers of an HTTP/1.1 response.
pub(crate) const MAX_FIELDS: usize = 1000;

pub(super) enum Link {
    /// It is in a pool or in one lease.
    Http1(Http1),
    /// It is in a pool and in any number of leases, which the reference count counts.
    Http2(Http2Sender, Arc<Streams>),
}

pub(super) struct Http1 {
    pub sender: Http1Sender,
    pub control: Arc<Control>,
    /// After a response in HTTP/1.0, hyper sends that version too, and omits a body that has no length.
    pub is_downgraded: bool,
    task: AbortHandle,
}

/// What the users of an HTTP/2 connection share.
pub(super) struct Streams {
    control: Arc<Control>,
    /// hyper cannot reset a stream whose upload is stuck, so its connection gets no more requests and ends after the others.
    pub is_retired: AtomicBool,
}

impl Link {
    pub(super) async fn new(io: Io, key: Key, control: Arc<Control>) -> hyper::Result<Self> {
        if key.is_http2 {
            let mut options = client::http2_options(Executor::default());
            // Streams of different clients share the connection, so a slow client must not exhaust its window.
            options
                .initial_stream_window_size(STREAM_WINDOW)
                .initial_connection_window_size(MAX_STREAMS * STREAM_WINDOW);
            options.max_header_list_size(MAX_HEAD as u32).max_send_buf_size(MAX_BUFFER);
            let (sender, connection) = client::http2(options, io).await?;
            tokio::spawn(connection);
            return Ok(Self::Http2(sender, Arc::new(Streams { control, is_retired: AtomicBool::new(false) })));
        }
        let mut options = Http1Options::new();
        options.max_header_size(MAX_HEAD).max_headers(MAX_FIELDS).max_buf_size(MAX_BUFFER);
        options.title_case_headers(true).preserve_header_case(key.keeps_case);
        // Traefik accepts these mistakes of old servers.
        options
            .allow_obsolete_multiline_headers_in_responses(true)
            .allow_spaces_after_header_name_in_responses(true)
            .ignore_invalid_headers_in_responses(true);
        let (sender, task) = client::http1(options, io).await?;
        Ok(Self::Http1(Http1 { sender, control, is_downgraded: false, task: task.abort_handle() }))
    }

    pub(super) fn is_closed(&self) -> bool {
        match self {
            Self::Http1(link) => link.sender.is_closed(),
            Self::Http2(sender, streams) => sender.is_closed() || streams.is_retired.load(Relaxed),
        }
    }

    pub(super) fn share(&self) -> Option<Self> {
        match self {
            Self::Http1(_) => None,
            Self::Http2(sender, streams) => Some(Self::Http2(sender.clone(), streams.clone())),
        }
    }

    /// The leases of a link that is in a pool.
    pub(super) fn leases(&self) -> usize {
        match self {
            Self::Http1(_) => 0,
            Self::Http2(_, streams) => Arc::strong_count(streams) - 1,
        }
    }
}

impl Drop for Http1 {
    /// hyper closes an idle connection in order once its sender is gone, but it would continue an upload.
    fn drop(&mut self) {
        if !self.sender.is_ready() {
            self.task.abort();
        }
    }
}

impl Drop for Streams {
    fn drop(&mut self) {
        if *self.is_retired.get_mut() {
            self.control.sever();
        }
    }
}

/// Opens a connection, and offers `protocol` in its TLS handshake.
pub(super) async fn dial(
    address: SocketAddr,
    tls: Option<&TlsClient>,
    protocol: Option<&[u8]>,
    timeout: Duration,
    control: Arc<Control>,
    gauge: &Arc<Gauge>,
) -> Result<Io, Failure> {
    let failed = |error| Failure::Connect(address, error);
    let connecting = async {
        let stream = TcpStream::connect(address).await.map_err(failed)?;
        stream.set_nodelay(true).and_then(|()| keep_alive(&stream)).map_err(failed)?;
        let local = stream.local_addr().map_err(failed)?;
        let stream = Watched::new(stream, control);
        let Some(tls) = tls else { return Ok(Box::new(Paced::new(Lenient::new(stream), gauge)) as Io) };
        let mut config = tls.config(local.ip(), address.ip()).clone();
        config.alpn_protocols = protocol.into_iter().map(<[u8]>::to_vec).collect();
        let name = tls.name.clone().unwrap_or_else(|| address.ip().into());
        match coracle_http::tls::connect(Arc::new(config), name, Box::new(stream)).await {
            Ok(stream) => Ok(Box::new(Paced::new(Lenient::new(stream), gauge)) as Io),
            Err(error) => Err(Failure::Tls(address, Box::new(error.into()))),
        }
    };
    tokio::time::timeout(timeout, connecting).await.unwrap_or_else(|_| Err(failed(io::ErrorKind::TimedOut.into())))
}
