//! One HTTP/2 connection to one server. Closing it ends all that runs on it, so that watches go on elsewhere.
//!
//! When a probe is late, a second connection is opened for probes and lease renewals, so that they do not queue behind data.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_http::Executor;
use coracle_http::client::{self, Http2Sender};
use coracle_http::progress::{KeepAlive, PING_TIMEOUT, Progress};
use futures::FutureExt;
use http::{Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::dial::{DialError, Dialer, Protocol};

/// How often an idle server is asked whether it lives, and how long it may take to answer.
const PING: KeepAlive = KeepAlive { interval: Duration::from_secs(5), timeout: Duration::from_secs(4) };
/// On a metered link the renewals of the lease come sooner, so no ping is sent while they succeed.
const METERED_PING: KeepAlive = KeepAlive { interval: Duration::from_secs(28), ..PING };
/// How long `/readyz` may take.
pub(super) const READY_TIMEOUT: Duration = Duration::from_secs(3);
/// A heartbeat without a response after this time may be waiting behind data.
const LATE: Duration = Duration::from_millis(500);
/// An idle radio often takes longer than that to wake, and a second connection would need pings of its own.
const METERED_LATE: Duration = Duration::from_millis(1500);
/// Bytes in flight per stream and per connection.
const WINDOW: (u32, u32) = (1 << 20, 4 << 20);

/// Why a server cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    /// No connection.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The exchange broke.
    #[error("HTTP/2")]
    Http(#[source] hyper::Error),
    /// Silence.
    #[error("timed out waiting for a response")]
    Timeout,
}

/// A connection. Clones are one connection.
#[derive(Clone)]
pub struct Channel {
    /// `host:port` as dialed.
    pub address: String,
    /// Tells connections apart.
    id: u64,
    sender: Http2Sender,
    /// Cancelled when the connection takes no more requests.
    ended: CancellationToken,
    /// Ends everything on the connection.
    kill: CancellationToken,
    pub(super) progress: Progress,
    /// The time after which a heartbeat is late.
    pub(super) late: Duration,
    /// The second connection, once it has been needed.
    heartbeats: Arc<Mutex<Option<Channel>>>,
}

impl Channel {
    /// Connects.
    ///
    /// # Errors
    /// See [`ChannelError`].
    pub async fn open(dialer: &Dialer, address: &str) -> Result<Channel, ChannelError> {
        Self::connect(dialer, address, CancellationToken::new()).await
    }

    async fn connect(dialer: &Dialer, address: &str, kill: CancellationToken) -> Result<Channel, ChannelError> {
        let (stream, progress) = dialer.dial(address, Protocol::Api).await?;
        let ping = progress.keep_alive(if dialer.is_metered() { METERED_PING } else { PING });
        let ended = CancellationToken::new();
        let mut options = client::http2_options(Executor::scoped(kill.clone()));
        options
            .keep_alive_interval(ping.interval)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(WINDOW.0)
            .initial_connection_window_size(WINDOW.1);
        let (sender, connection) = client::http2(options, stream).await.map_err(ChannelError::Http)?;
        let (killed, over, name) = (kill.clone(), ended.clone(), address.to_owned());
        coracle_tasks::spawn(async move {
            if let Some(Err(error)) = killed.run_until_cancelled(connection).await {
                tracing::debug!(%error, server = name, "connection to a server ended");
            }
            over.cancel();
        });
        Ok(Channel {
            address: address.to_owned(),
            id: rand::random(),
            sender,
            ended,
            kill,
            progress,
            late: if dialer.is_metered() { METERED_LATE } else { LATE },
            heartbeats: Arc::default(),
        })
    }

    /// The connection for probes and lease renewals, if there is one.
    pub(super) fn for_heartbeats(&self) -> Option<Channel> {
        self.heartbeats.lock().clone().filter(|channel| !channel.is_ended())
    }

    /// As [`Channel::is_ready`], for a connection that is in use.
    pub(super) async fn probe(&self, dialer: &Dialer) -> Result<bool, ChannelError> {
        let heartbeats = self.for_heartbeats();
        let mut first = pin!(heartbeats.as_ref().unwrap_or(self).request_readiness());
        if let Ok(status) = tokio::time::timeout(self.late, &mut first).await {
            return Ok(status? == StatusCode::OK);
        }
        let second = async {
            if heartbeats.is_none()
                && let Ok(channel) = Self::connect(dialer, &self.address, self.kill.child_token()).await
            {
                *self.heartbeats.lock() = Some(channel.clone());
                return channel.request_readiness().await;
            }
            first.as_mut().await
        };
        // On a slow link a transfer also delays other connections, and another server would have to repeat it.
        let progress = if self.progress.slack().is_zero() { Progress::default() } else { self.progress.clone() };
        let status = progress.unless_stalled(READY_TIMEOUT - LATE, second).await;
        let status = status.or_else(|| first.now_or_never()).ok_or(ChannelError::Timeout)?;
        Ok(status? == StatusCode::OK)
    }

    /// Whether it takes no more requests.
    #[must_use]
    pub fn is_ended(&self) -> bool {
        self.ended.is_cancelled() || self.sender.is_closed()
    }

    /// Whether both are the same connection.
    #[must_use]
    pub fn is_same(&self, other: &Channel) -> bool {
        self.id == other.id
    }

    /// Waits until it takes no more requests.
    pub async fn ended(&self) {
        self.ended.cancelled().await;
    }

    /// Ends everything on the connection.
    pub fn close(&self) {
        self.kill.cancel();
    }

    /// Sends a request, whose target is completed.
    ///
    /// # Errors
    /// The request comes back when nothing of it was sent.
    #[expect(clippy::result_large_err, reason = "a response is nearly as large as the request that comes back")]
    pub async fn send(
        &self,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, (hyper::Error, Option<Request<Body>>)> {
        let path = request.uri().path_and_query().map_or("/", http::uri::PathAndQuery::as_str);
        if let Ok(uri) = format!("https://{}{path}", coracle_common::join::protocol::SERVER_NAME).parse() {
            *request.uri_mut() = uri;
        }
        *request.version_mut() = Version::HTTP_2;
        let mut sender = self.sender.clone();
        if let Err(error) = sender.ready().await {
            return Err((error, Some(request)));
        }
        sender.try_send_request(request).await.map_err(|mut error| {
            let message = error.take_message();
            (error.into_error(), message)
        })
    }

    /// Whether the server calls itself ready.
    ///
    /// # Errors
    /// No answer at all.
    pub async fn is_ready(&self) -> Result<bool, ChannelError> {
        Ok(self.readiness().await? == StatusCode::OK)
    }

    /// The status of `/readyz`: 401 when the server refuses this node's certificate.
    ///
    /// # Errors
    /// No response at all.
    pub async fn readiness(&self) -> Result<StatusCode, ChannelError> {
        self.progress.within(READY_TIMEOUT, self.request_readiness()).await.ok_or(ChannelError::Timeout)?
    }

    async fn request_readiness(&self) -> Result<StatusCode, ChannelError> {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = http::Uri::from_static("/readyz");
        let answer = self.send(request).await.map_err(|(error, _)| ChannelError::Http(error))?;
        Ok(answer.status())
    }
}
