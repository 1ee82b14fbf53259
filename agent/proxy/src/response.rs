//! Responses of the proxy itself, and the body of a backend's response.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use http::{HeaderValue, StatusCode};
use http_body::{Body, Frame, SizeHint};
use tokio::time::Instant;

use crate::filters::Encoder;
use crate::memory::Share;
use crate::record::Record;
use crate::timer::Stall;
use crate::upstream::{Failure, Lease};

/// The bytes that a buffered part takes besides its data.
const PART_OVERHEAD: usize = 256;

pub(crate) type Response = http::Response<ResponseBody>;

#[derive(Default)]
pub(crate) struct ResponseBody {
    text: Bytes,
    download: Option<Download>,
    pub encoder: Option<Box<Encoder>>,
    /// Ends with the body.
    pub record: Option<Record>,
}

struct Download {
    source: Lease,
    has_ended: bool,
    /// Between two parts.
    timeout: Duration,
    deadline: Instant,
    stall: Stall,
    /// Bytes that may still follow.
    allowed: u64,
    /// What the next poll returns.
    failure: Option<Box<Failure>>,
    buffered: Option<Box<Buffered>>,
}

/// The parts of a download that were read before its head was sent.
struct Buffered {
    frames: VecDeque<Frame<Bytes>>,
    /// The bytes that remain, if they are the whole rest and no trailers follow.
    length: Option<u64>,
    share: Share,
}

pub(crate) fn text(status: StatusCode, text: String) -> Response {
    let mut response = Response::new(ResponseBody { text: text.into(), ..ResponseBody::default() });
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

pub(crate) fn bytes(text: Bytes) -> Response {
    Response::new(ResponseBody { text, ..ResponseBody::default() })
}

pub(crate) fn empty(status: StatusCode) -> Response {
    let mut response = Response::default();
    *response.status_mut() = status;
    response
}

/// A response that states only its status.
pub(crate) fn status(status: StatusCode) -> Response {
    if status.as_u16() < 400 { empty(status) } else { text(status, format!("{status}\n")) }
}

pub(crate) fn redirect(code: StatusCode, location: &str) -> Response {
    let Ok(location) = HeaderValue::from_bytes(location.as_bytes()) else {
        return status(StatusCode::INTERNAL_SERVER_ERROR);
    };
    let mut response = empty(code);
    response.headers_mut().insert(LOCATION, location);
    response
}

/// Turns an error of the proxy into a gRPC status, which clients read from a response with status 200.
pub(crate) fn adapt_to_grpc(response: &mut Response) {
    let code = match response.status().as_u16() {
        _ if response.body().download.is_some() => return,
        ..=399 => return,
        401 => "16",
        403 => "7",
        404 => "12",
        413 => "8",
        504 => "4",
        429 | 500.. => "14",
        _ => "13",
    };
    let reason = response.status().canonical_reason().unwrap_or_default();
    *response.status_mut() = StatusCode::OK;
    response.body_mut().text.clear();
    let headers = response.headers_mut();
    headers.remove(CONTENT_LENGTH);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert("grpc-status", HeaderValue::from_static(code));
    headers.insert("grpc-message", HeaderValue::from_static(reason));
}

impl ResponseBody {
    pub(crate) fn download(source: Lease, timeout: Duration, deadline: Instant) -> Self {
        let download = Download {
            source,
            has_ended: false,
            timeout,
            deadline,
            stall: Stall::default(),
            allowed: u64::MAX,
            failure: None,
            buffered: None,
        };
        Self { download: Some(download), ..Self::default() }
    }

    /// Returns whether the declared length is within the limit. A body without one is broken off there.
    pub(crate) fn limit(&mut self, bytes: u64) -> bool {
        if let Some(download) = &mut self.download {
            download.allowed = download.allowed.min(bytes);
        }
        self.size_hint().lower() <= bytes
    }

    /// Reads a download without a length to its end, or as far as `share` has room, so that a failure can still become a status.
    pub(crate) async fn buffer(mut self, share: Share) -> Result<Self, Failure> {
        let is_open = |download: &&mut Download| download.buffered.is_none() && download.size_hint().exact().is_none();
        let Some(download) = self.download.as_mut().filter(is_open) else { return Ok(self) };
        let mut buffered = Buffered { frames: VecDeque::new(), length: Some(0), share };
        while buffered.length.is_some()
            && let Some(frame) = poll_fn(|cx| download.poll_source(cx)).await.transpose()?
        {
            let size = frame.data_ref().map(Bytes::len).filter(|size| buffered.share.grow(size + PART_OVERHEAD));
            buffered.length = buffered.length.zip(size).map(|(length, size)| length + size as u64);
            // Each part that hyper returns holds a whole buffer.
            buffered.frames.push_back(frame.map_data(|data| Bytes::copy_from_slice(&data)));
        }
        download.buffered = Some(Box::new(buffered));
        Ok(self)
    }

    pub(crate) fn is_from_backend(&self) -> bool {
        self.download.is_some()
    }

    /// Over HTTP/2, hyper sends whatever body a response to HEAD has. The refusal of an authentication server can have one.
    pub(crate) fn omit(&mut self) {
        self.text.clear();
        self.download = None;
    }
}

impl Download {
    /// A failure waits for one turn, in which hyper sends the head and the earlier parts. A client that got nothing might repeat
    /// its request.
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        if let Some(buffered) = &mut self.buffered {
            let frame = buffered.frames.pop_front();
            let size = frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
            buffered.length = buffered.length.map(|length| length - size as u64);
            if frame.is_some() || self.has_ended {
                return Poll::Ready(frame.map(Ok));
            }
            self.buffered = None;
        }
        if let Some(failure) = self.failure.take() {
            return Poll::Ready(Some(Err(*failure)));
        }
        match ready!(self.poll_source(cx)) {
            Some(Err(failure)) => {
                self.failure = Some(Box::new(failure));
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            frame => Poll::Ready(frame),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.buffered.as_ref().map_or_else(|| self.source.is_end_stream(), |buffered| buffered.length == Some(0))
    }

    fn size_hint(&self) -> SizeHint {
        match &self.buffered {
            Some(buffered) => buffered.length.map_or_else(SizeHint::new, SizeHint::with_exact),
            None => self.source.size_hint(),
        }
    }

    fn poll_source(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        // A backend that is faster than its client never stalls.
        if !self.has_ended && !self.source.is_end_stream() && Instant::now() >= self.deadline {
            return Poll::Ready(Some(Err(Failure::Timeout)));
        }
        let Poll::Ready(frame) = Pin::new(&mut self.source).poll_frame(cx) else {
            let is_overdue = self.stall.expired(cx, || self.deadline.min(Instant::now() + self.timeout));
            return if is_overdue { Poll::Ready(Some(Err(Failure::Timeout))) } else { Poll::Pending };
        };
        self.stall.end();
        let length = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()).map_or(0, Bytes::len);
        let Some(allowed) = self.allowed.checked_sub(length as u64) else {
            return Poll::Ready(Some(Err(Failure::TooLarge)));
        };
        self.allowed = allowed;
        self.has_ended = frame.as_ref().is_none_or(|frame| frame.as_ref().is_ok_and(Frame::is_trailers));
        Poll::Ready(frame)
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        if self.has_ended || self.source.is_end_stream() {
            self.source.release();
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        let this = &mut *self;
        let polled = match (&mut this.download, &mut this.encoder) {
            (Some(download), None) => download.poll_frame(cx),
            (Some(download), Some(encoder)) => encoder.poll_frame(cx, &mut |cx| download.poll_frame(cx)),
            (None, _) => {
                let text = std::mem::take(&mut self.text);
                Poll::Ready((!text.is_empty()).then(|| Ok(Frame::data(text))))
            }
        };
        if let Some(record) = &mut self.record {
            record.progress(polled.is_pending());
            match &polled {
                Poll::Ready(Some(Ok(frame))) => record.count_sent(frame),
                Poll::Ready(Some(Err(failure))) => record.fail(failure),
                _ => {}
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.download
            .as_ref()
            .map_or(self.text.is_empty(), |download| self.encoder.is_none() && download.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.download {
            Some(_) if self.encoder.is_some() => SizeHint::new(),
            Some(download) => download.size_hint(),
            None => SizeHint::with_exact(self.text.len() as u64),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_may_lead_to_a_path_outside_ascii() {
        assert_eq!(redirect(StatusCode::FOUND, "/café").headers()[LOCATION].as_bytes(), "/café".as_bytes());
    }
}
