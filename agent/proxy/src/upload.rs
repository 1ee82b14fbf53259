//! The body of a request: streamed, limited, and repeatable while it is small.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::memory::Share;
use crate::timer::{FOREVER, LINGER, Stall};

/// What is kept of a body for another attempt, in bytes.
const MAX_REPLAY: usize = 64 << 10;
/// A buffered body is copied into blocks of this size, because each part that hyper returns holds a whole buffer.
const BLOCK: usize = 32 << 10;

/// Shared by the attempts of one request. Trailers are dropped, since filters have not seen them.
pub(crate) struct Upload {
    /// As the client declared it, or as it was buffered.
    length: OnceLock<u64>,
    state: Mutex<State>,
    /// Signals that an attempt has dropped its body.
    dropped: Notify,
}

struct State {
    /// `None` after its end.
    source: Option<Incoming>,
    /// Precedes `source`.
    buffered: VecDeque<Bytes>,
    /// Set once the body has been buffered.
    share: Option<Share>,
    /// All that was read, unless it outgrew `keep`.
    kept: Option<Vec<u8>>,
    keep: usize,
    received: u64,
    limit: u64,
    /// Only the body of the last attempt may read.
    attempt: u32,
    /// Whether that body still exists.
    is_being_sent: bool,
    /// How long an unread rest is discarded instead of being refused.
    linger: Option<Duration>,
    failure: Option<StatusCode>,
    /// When the backend last took a part; `None` while the client owes one.
    progress: Option<Instant>,
    timeout: Duration,
    stall: Stall,
}

impl Upload {
    /// `timeout` applies between two parts. With `lingers`, an unread rest is discarded for a while instead of being refused.
    pub(crate) fn new(source: Incoming, timeout: Duration, lingers: bool) -> Arc<Self> {
        let length = source.size_hint().exact().map_or_else(OnceLock::new, OnceLock::from);
        let state = State {
            source: Some(source),
            buffered: VecDeque::new(),
            share: None,
            kept: Some(Vec::new()),
            keep: MAX_REPLAY,
            received: 0,
            limit: u64::MAX,
            attempt: 0,
            is_being_sent: false,
            linger: lingers.then_some(LINGER),
            failure: None,
            progress: Some(Instant::now()),
            timeout,
            stall: Stall::default(),
        };
        Arc::new(Self { length, state: Mutex::new(state), dropped: Notify::new() })
    }

    pub(crate) fn length(&self) -> Option<u64> {
        self.length.get().copied()
    }

    /// Before the first attempt, reads as much as `share` has room for. Returns whether that is all.
    pub(crate) async fn buffer(self: Arc<Self>, mut share: Share) -> Result<bool, StatusCode> {
        if self.state.lock().share.is_some() {
            return Ok(self.state.lock().source.is_none());
        }
        let (mut blocks, mut block, mut part) = (VecDeque::new(), Vec::new(), Bytes::new());
        loop {
            if part.is_empty() {
                let Some(next) = poll_fn(|cx| self.state.lock().poll_data(cx)).await? else { break };
                part = next;
            }
            if block.len() == block.capacity() {
                if !share.grow(BLOCK) {
                    break;
                }
                blocks.push_back(Bytes::from(std::mem::replace(&mut block, Vec::with_capacity(BLOCK))));
            }
            block.extend_from_slice(&part.split_to(part.len().min(block.capacity() - block.len())));
        }
        blocks.extend([block.into(), part]);
        blocks.retain(|block| !block.is_empty());
        let mut state = self.state.lock();
        if state.source.is_none() {
            self.length.get_or_init(|| state.received);
        }
        (state.buffered, state.share, state.kept, state.received) = (blocks, Some(share), Some(Vec::new()), 0);
        Ok(state.source.is_none())
    }

    /// A copy of what [`Self::buffer`] has read, if its share has room for that too.
    pub(crate) fn buffered(&self) -> Option<Bytes> {
        let mut state = self.state.lock();
        let length = state.buffered.iter().map(Bytes::len).sum();
        state.share.as_mut()?.grow(length).then(|| state.buffered.make_contiguous().concat().into())
    }

    /// Returns whether the declared length is within the limit.
    pub(crate) fn limit(&self, bytes: u64) -> bool {
        let mut state = self.state.lock();
        state.limit = state.limit.min(bytes);
        self.length().is_none_or(|length| length <= bytes)
    }

    /// Whether all of it can be sent again.
    pub(crate) fn is_repeatable(&self) -> bool {
        self.length().is_some_and(|length| length <= MAX_REPLAY as u64)
    }

    /// Keeps more than retries need.
    pub(crate) fn keep(&self, bytes: usize) {
        self.state.lock().keep = bytes;
    }

    /// Ends the keeping, and returns the body if it is complete.
    pub(crate) fn take_kept(&self) -> Option<Bytes> {
        let mut state = self.state.lock();
        state.kept.take().filter(|_| state.has_ended()).map(Bytes::from)
    }

    pub(crate) fn received(&self) -> u64 {
        self.state.lock().received
    }

    /// The status for a client whose body was too large, too slow or malformed.
    pub(crate) fn failure(&self) -> Option<StatusCode> {
        self.state.lock().failure
    }

    /// When a backend that has not responded to an attempt since `started` is overdue.
    pub(crate) fn backend_deadline(&self, started: Instant, read: Duration, send: Duration) -> Instant {
        let state = self.state.lock();
        match state.progress {
            None => Instant::now() + read.min(send),
            Some(progress) => progress.max(started) + if state.has_ended() { read } else { send },
        }
    }

    /// Whether the client has sent all of it.
    pub(crate) fn has_arrived(&self) -> bool {
        self.state.lock().source.is_none()
    }

    /// Reads what no backend takes, so that the client's connection can carry another request. Its idle limit bounds that.
    pub(crate) fn drain(&self) {
        self.state.lock().linger = Some(FOREVER);
    }

    pub(crate) fn is_being_sent(&self) -> bool {
        self.state.lock().is_being_sent
    }

    /// Waits until the last attempt has ended, or gives the body up when its backend has taken nothing for `timeout`.
    pub(crate) async fn gets_stuck(&self, timeout: Duration) -> bool {
        let started = Instant::now();
        while self.is_being_sent() {
            let deadline = self.backend_deadline(started, timeout, timeout);
            if deadline <= Instant::now() {
                let mut state = self.state.lock();
                state.failure = Some(StatusCode::GATEWAY_TIMEOUT);
                state.discard();
                return true;
            }
            let _ = tokio::time::timeout_at(deadline, self.dropped.notified()).await;
        }
        false
    }

    /// The body from its beginning, for a new attempt. Earlier attempts fail when they read on.
    pub(crate) fn rewind(self: &Arc<Self>) -> Option<RequestBody> {
        let mut state = self.state.lock();
        let kept = state.kept.as_deref().filter(|_| state.failure.is_none()).map(Bytes::copy_from_slice)?;
        state.attempt += 1;
        state.is_being_sent = true;
        Some(RequestBody { first: kept, rest: Some((self.clone(), state.attempt)) })
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.state.get_mut().discard();
    }
}

impl State {
    /// Dropping the body of an HTTP/2 request resets its stream, and some clients (curl 7.88) then discard the response.
    fn discard(&mut self) {
        if let Some(mut source) = self.source.take()
            && let Some(linger) = self.linger
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(tokio::time::timeout(linger, async move {
                while let Some(Ok(_)) = poll_fn(|cx| Pin::new(&mut source).poll_frame(cx)).await {}
            }));
        }
    }

    fn has_ended(&self) -> bool {
        self.source.is_none() && self.buffered.is_empty()
    }

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StatusCode>> {
        if let Some(block) = self.buffered.pop_front() {
            self.share.take_if(|_| self.buffered.is_empty());
            return Poll::Ready(self.count(Some(block)));
        }
        let Some(source) = &mut self.source else { return Poll::Ready(Ok(None)) };
        let Poll::Ready(frame) = Pin::new(&mut *source).poll_frame(cx) else {
            self.progress = None;
            let timeout = self.timeout;
            let is_overdue = self.stall.expired(cx, || Instant::now() + timeout);
            return if is_overdue { Poll::Ready(Err(StatusCode::REQUEST_TIMEOUT)) } else { Poll::Pending };
        };
        let data = frame.transpose().map_err(|_| StatusCode::BAD_REQUEST)?.and_then(|frame| frame.into_data().ok());
        if data.is_none() || source.is_end_stream() {
            self.source = None;
        }
        self.stall.end();
        Poll::Ready(self.count(data))
    }

    fn count(&mut self, data: Option<Bytes>) -> Result<Option<Bytes>, StatusCode> {
        self.progress = Some(Instant::now());
        let part = data.as_deref().unwrap_or_default();
        self.received += part.len() as u64;
        match &mut self.kept {
            Some(kept) if kept.len() + part.len() <= self.keep => kept.extend_from_slice(part),
            kept => *kept = None,
        }
        if self.received > self.limit { Err(StatusCode::PAYLOAD_TOO_LARGE) } else { Ok(data) }
    }
}

/// Aborts the request to the backend, which must not take a part for the whole.
#[derive(Debug, thiserror::Error)]
#[error("the request body is incomplete")]
pub(crate) struct Incomplete;

/// What one attempt sends.
#[derive(Default)]
pub(crate) struct RequestBody {
    first: Bytes,
    rest: Option<(Arc<Upload>, u32)>,
}

impl From<Bytes> for RequestBody {
    fn from(first: Bytes) -> Self {
        Self { first, rest: None }
    }
}

impl From<RequestBody> for coracle_apimachinery::body::Body {
    /// Only an upload needs an allocation.
    fn from(mut body: RequestBody) -> Self {
        if body.rest.is_some() { Self::new(body) } else { Self::full(std::mem::take(&mut body.first)) }
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let Some((upload, attempt)) = &self.rest else { return };
        let mut state = upload.state.lock();
        if state.attempt == *attempt {
            state.is_being_sent = false;
            upload.dropped.notify_one();
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Incomplete;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Incomplete>>> {
        if !self.first.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.first)))));
        }
        let Some((upload, attempt)) = &self.rest else { return Poll::Ready(None) };
        let mut state = upload.state.lock();
        if state.attempt != *attempt || state.failure.is_some() {
            return Poll::Ready(Some(Err(Incomplete)));
        }
        state.poll_data(cx).map(|result| match result {
            Ok(data) => data.map(|data| Ok(Frame::data(data))),
            Err(status) => {
                (state.failure, state.kept) = (Some(status), None);
                Some(Err(Incomplete))
            }
        })
    }

    fn is_end_stream(&self) -> bool {
        let has_ended = |(upload, attempt): &(Arc<Upload>, u32)| {
            let state = upload.state.lock();
            state.has_ended() && state.failure.is_none() && state.attempt == *attempt
        };
        self.first.is_empty() && self.rest.as_ref().is_none_or(has_ended)
    }

    /// hyper reads it once, before the first frame.
    fn size_hint(&self) -> SizeHint {
        match &self.rest {
            Some((upload, _)) => upload.length().map_or_else(SizeHint::new, SizeHint::with_exact),
            None => SizeHint::with_exact(self.first.len() as u64),
        }
    }
}
