//! One exchange on a connection, and what becomes of the connection afterwards.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, TRANSFER_ENCODING};
use http::{Request, Response, StatusCode, Version};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;

use super::link::Link;
use super::pool::Key;
use super::{Failure, Payload, Pool};
use crate::headers;
use crate::upload::{RequestBody, Upload};

/// How long a backend that has ended its response may take nothing of the upload, unless the route allows less.
pub(super) const DETACHED_SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection in use, and the body of its response. Unless it is released, an HTTP/1 connection is closed, which cancels its request.
pub(crate) struct Lease {
    /// Where the connection returns. It is `None` if no other request may follow.
    pool: Option<Arc<Pool>>,
    key: Key,
    link: Option<Link>,
    body: Option<Incoming>,
    /// The upload, if the response began before its end.
    upload: Option<Arc<Upload>>,
    /// It applies after the response. Without it, the upload ends there.
    send_timeout: Option<Duration>,
}

impl Lease {
    pub(super) fn new(pool: Option<Arc<Pool>>, key: Key, link: Link) -> Self {
        Self { pool, key, link: Some(link), body: None, upload: None, send_timeout: None }
    }

    /// An HTTP/2 backend always reads its socket.
    pub(super) fn allow_stall(&self, is_allowed: bool) {
        if let Some(Link::Http1(link)) = &self.link {
            link.control.has_timeout.store(!is_allowed, Relaxed);
        }
    }

    /// Returns the head of the response. The error says whether the request is known not to have been sent.
    pub(super) async fn send(&mut self, request: Request<RequestBody>) -> Result<Response<()>, (Failure, bool)> {
        let result = match &mut self.link {
            Some(Link::Http1(link)) => link.sender.try_send_request(request.map(Into::into)).await,
            Some(Link::Http2(sender, _)) => sender.try_send_request(request.map(Into::into)).await,
            None => return Err((Failure::NoBackend, true)),
        };
        let response = result.map_err(|error| {
            let is_withdrawn = matches!(&self.link, Some(Link::Http1(link)) if link.control.withdraw_request());
            let is_unsent = is_withdrawn || error.message().is_some() || was_refused(error.error());
            (Failure::from(error.into_error()), is_unsent)
        })?;
        if let Some(Link::Http1(link)) = &mut self.link {
            link.is_downgraded = response.version() == Version::HTTP_10;
        }
        // hyper hides the length of such a response, and would wait for the end of a connection that stays open.
        let names =
            |name, word: &[u8]| headers::list(response.headers(), &name).any(|it| it.eq_ignore_ascii_case(word));
        let is_lasting = response.version() == Version::HTTP_11 && !response.body().is_end_stream();
        if is_lasting && names(TRANSFER_ENCODING, b"identity") && !names(CONNECTION, b"close") {
            return Err((Failure::IdentityCoding, false));
        }
        Ok(response.map(|body| self.body = Some(body)))
    }

    /// Keeps the connection for one visitor in that client's pool, or for nobody.
    pub(super) fn bind(&mut self, owner: Option<(Arc<Pool>, u64)>) {
        if self.pool.is_some() {
            (self.pool, self.key.visitor) = owner.unzip();
        }
    }

    /// Decides from the response whether the upload continues, and whether the backend can be trusted to have read it.
    pub(super) fn settle_upload(&mut self, payload: &Payload, status: StatusCode, send_timeout: Duration) {
        // The next step of a login needs this connection, and servers read the body that they challenge.
        let is_challenge = status == StatusCode::UNAUTHORIZED && self.key.visitor.is_some();
        let is_refused = status.as_u16() >= 300 && !is_challenge;
        self.upload = payload.upload().filter(|upload| upload.is_being_sent()).cloned();
        // A refused body may lie unread in the backend's socket, where it would pass for the next request.
        let may_be_unread = status == StatusCode::PAYLOAD_TOO_LARGE || (is_refused && payload.is_large());
        if may_be_unread || (self.upload.is_some() && !is_challenge) {
            self.pool = None;
        }
        if !is_refused || self.key.is_http2 {
            self.send_timeout = Some(send_timeout.min(DETACHED_SEND_TIMEOUT));
        }
    }

    /// Allows another request, after a complete response.
    pub(crate) fn release(&mut self) {
        let Some(link) = self.link.take() else { return };
        let upload = self.upload.take().filter(|upload| upload.is_being_sent());
        let pool = self.pool.take();
        let is_sending = match &link {
            Link::Http1(http1) if http1.sender.is_ready() => {
                if let Some(pool) = pool {
                    pool.put(self.key, link);
                }
                return;
            }
            Link::Http1(_) => !link.is_closed(),
            Link::Http2(..) => upload.is_some(),
        };
        if is_sending
            && let Some(timeout) = self.send_timeout
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let owner = if self.key.visitor.is_some() && !self.key.is_http2 { pool } else { None };
            let task = runtime.spawn(finish_upload(link, upload, timeout, owner.clone(), self.key));
            if let Some(owner) = owner {
                owner.set_returning(task);
            }
        }
    }
}

/// Holds a connection while its backend keeps taking the rest of the request, and then returns it to `pool`.
async fn finish_upload(
    mut link: Link,
    upload: Option<Arc<Upload>>,
    timeout: Duration,
    pool: Option<Arc<Pool>>,
    key: Key,
) {
    let is_stuck = match upload {
        Some(upload) => upload.gets_stuck(timeout).await,
        None => false,
    };
    match &mut link {
        Link::Http2(_, streams) => _ = streams.is_retired.fetch_or(is_stuck, Relaxed),
        Link::Http1(_) if is_stuck => {}
        Link::Http1(http1) => {
            // hyper still has the last parts in its buffer.
            let flushed = tokio::time::timeout(timeout, http1.sender.ready()).await;
            if let (Ok(Ok(())), Some(pool)) = (flushed, pool) {
                pool.put(key, link);
            }
        }
    }
}

impl Body for Lease {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        let Some(body) = &mut self.get_mut().body else { return Poll::Ready(None) };
        Pin::new(body).poll_frame(cx).map_err(Failure::from)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Incoming::size_hint).unwrap_or_default()
    }
}

/// Whether an HTTP/2 server stated that it did not process the request (RFC 9113, 8.7).
fn was_refused(error: &hyper::Error) -> bool {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<h2::Error>());
    cause.is_some_and(|cause| {
        let expected = if cause.is_go_away() { h2::Reason::NO_ERROR } else { h2::Reason::REFUSED_STREAM };
        cause.is_remote() && cause.reason() == Some(expected)
    })
}
