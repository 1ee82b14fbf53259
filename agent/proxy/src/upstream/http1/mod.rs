//! An HTTP/1.1 connection to a backend, which the task of its request reads and writes.
//!
//! hyper's client needs a task of its own, three channels and a copy of the headers for each request. It remains for the routes
//! that keep the spelling of header names, which only hyper can pass between its two sides.
//!
//! A connection is used again only if the request was sent whole, the response had one clear end, and nothing followed that end.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `sender` | writes a request |
//! | `head` | parses the head of a response |
//! | `body` | finds the parts and the end of its body |

mod body;
mod head;
mod sender;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use coracle_http::Io;
use coracle_tasks::budget;
use http::{Response, StatusCode};
use http_body::{Frame, SizeHint};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::task::AbortOnDropHandle;

use self::body::Decoder;
use self::head::Parser;
pub(super) use self::sender::Sender;
use super::attempts::DEFAULT_READ_TIMEOUT;
use crate::options::MAX_BUFFER;
use crate::upload::Incomplete;

/// The size of reads starts here, and follows the amounts that arrive.
const MIN_READ: usize = 8 << 10;

/// Why an exchange with a backend failed, in any version of HTTP.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExchangeError {
    #[error(transparent)]
    Hyper(#[from] hyper::Error),
    #[error("the connection failed")]
    Io(#[from] io::Error),
    #[error("the backend closed the connection before the end of its response")]
    Closed,
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Upload(#[from] Incomplete),
}

/// What is wrong with a response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Malformed {
    #[error("the response does not begin with HTTP/1.0 or HTTP/1.1")]
    Version,
    #[error("the response has an invalid status")]
    Status,
    #[error("the response has an invalid header")]
    Header,
    #[error("the headers of the response are too large")]
    TooLarge,
    #[error("the response has an invalid Content-Length")]
    Length,
    #[error("the response must not have a Transfer-Encoding")]
    Coding,
    #[error("the response has an invalid chunk")]
    Chunk,
}

pub(super) struct Connection {
    io: Io,
    /// Received and not yet parsed.
    buffer: BytesMut,
    read_size: usize,
    body: Decoder,
    is_reusable: bool,
    /// Sends the rest of a request whose response has begun.
    upload: Option<AbortOnDropHandle<Result<(), ExchangeError>>>,
}

impl ExchangeError {
    /// Whether the backend has responded, but not in HTTP.
    pub(super) fn is_malformed(&self) -> bool {
        match self {
            Self::Hyper(error) => error.is_parse(),
            other => matches!(other, Self::Malformed(_)),
        }
    }

    fn is_reset(&self) -> bool {
        matches!(self, Self::Io(error) if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset))
    }
}

impl Connection {
    pub(super) fn new(io: Io) -> Self {
        Self { io, buffer: BytesMut::new(), read_size: MIN_READ, body: Decoder::EMPTY, is_reusable: true, upload: None }
    }

    /// Returns the head of the response, which may arrive before the request has been sent whole.
    pub(super) async fn send(&mut self, mut sender: Sender) -> Result<Response<()>, ExchangeError> {
        self.is_reusable = false;
        let mut parser = Parser::default();
        // It is `None` while the request is being sent.
        let mut sent: Option<Result<(), ExchangeError>> = None;
        let head = poll_fn(|cx| {
            if sent.is_none() {
                // An upload may have any length, so it does not count against the budget of its request.
                let polled = match sender.has_body() {
                    true => budget::shared(|| sender.poll_send(cx, &mut self.io)),
                    false => sender.poll_send(cx, &mut self.io),
                };
                if let Poll::Ready(result) = polled {
                    sent = Some(result);
                }
            }
            // A backend that refuses an upload may respond and close, so a response that is readable precedes a failed write.
            let polled = self.poll_head(cx, &mut parser);
            // After a reset, the runtime may not know yet that the response is readable, but reading is certain to end.
            if polled.is_pending()
                && let Some(Err(error)) = sent.take_if(|result| result.as_ref().is_err_and(|error| !error.is_reset()))
            {
                return Poll::Ready(Err(error));
            }
            polled
        })
        .await?;
        self.body = Decoder::new(&head, sender.is_head)?;
        self.is_reusable = !sender.closes && head::keeps_alive(&head) && !self.body.ends_with_connection();
        match sent {
            Some(Ok(())) => self.is_reusable &= !parser.is_doubtful,
            Some(Err(_)) => self.is_reusable = false,
            None if head.status() == StatusCode::SWITCHING_PROTOCOLS => {
                poll_fn(|cx| sender.poll_send(cx, &mut self.io)).await?;
            }
            None => self.send_in_background(sender),
        }
        Ok(head)
    }

    /// The response is polled only while its client reads, and the upload must not depend on that.
    fn send_in_background(&mut self, mut sender: Sender) {
        let (reader, mut writer) = tokio::io::split(std::mem::replace(&mut self.io, Box::new(tokio::io::empty())));
        self.io = Box::new(tokio::io::join(reader, tokio::io::sink()));
        let sending = poll_fn(move |cx| sender.poll_send(cx, &mut writer));
        self.upload = Some(AbortOnDropHandle::new(tokio::spawn(sending)));
    }

    fn poll_head(&mut self, cx: &mut Context<'_>, parser: &mut Parser) -> Poll<Result<Response<()>, ExchangeError>> {
        loop {
            if let Some(head) = parser.parse(&mut self.buffer)? {
                return Poll::Ready(Ok(head));
            }
            if ready!(self.poll_fill(cx))? == 0 {
                return Poll::Ready(Err(ExchangeError::Closed));
            }
        }
    }

    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.buffer.capacity() - self.buffer.len() <= self.read_size / 2 {
            self.buffer.reserve(self.read_size);
        }
        let count = ready!(tokio_util::io::poll_read_buf(Pin::new(&mut self.io), cx, &mut self.buffer))?;
        if self.buffer.len() == self.buffer.capacity() {
            self.read_size = (2 * self.read_size).min(MAX_BUFFER);
        } else if count < self.read_size / 8 {
            self.read_size = (self.read_size / 2).max(MIN_READ);
        }
        Poll::Ready(Ok(count))
    }

    /// The next part of the response's body.
    pub(super) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ExchangeError>>> {
        loop {
            if let Some(frame) = self.body.decode(&mut self.buffer)? {
                return Poll::Ready(Some(Ok(frame)));
            }
            if self.body.has_ended() {
                return Poll::Ready(None);
            }
            match self.poll_fill(cx)? {
                Poll::Ready(0) if self.body.ends_with_connection() => self.body = Decoder::EMPTY,
                Poll::Ready(0) => return Poll::Ready(Some(Err(ExchangeError::Closed))),
                Poll::Ready(_) => {}
                Poll::Pending => return self.poll_upload_failure(cx).map(|error| Some(Err(error))),
            }
        }
    }

    fn poll_upload_failure(&mut self, cx: &mut Context<'_>) -> Poll<ExchangeError> {
        let Some(upload) = &mut self.upload else { return Poll::Pending };
        let result = ready!(Pin::new(upload).poll(cx));
        self.upload = None;
        self.is_reusable = false;
        match result {
            Ok(Ok(())) => Poll::Pending,
            Ok(Err(error)) => Poll::Ready(error),
            Err(_) => Poll::Ready(Incomplete.into()),
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.body.has_ended()
    }

    pub(super) fn size_hint(&self) -> SizeHint {
        self.body.remaining().map_or_else(SizeHint::new, SizeHint::with_exact)
    }

    /// Ends the exchange, and returns whether another can follow.
    pub(super) fn finish(&mut self) -> bool {
        self.is_reusable &= self.body.has_ended() && self.buffer.is_empty();
        if let Some(upload) = self.upload.take() {
            if self.is_reusable
                && let Ok(runtime) = tokio::runtime::Handle::try_current()
            {
                // A backend that keeps the connection open may still be reading the upload. No route's timeout watches it any more.
                runtime.spawn(async { tokio::time::timeout(DEFAULT_READ_TIMEOUT, upload).await });
            }
            self.is_reusable = false;
        }
        if self.read_size > MIN_READ {
            self.buffer = BytesMut::new();
        }
        self.is_reusable
    }

    /// Whether the backend has neither closed an idle connection nor sent anything. `waker` is woken when it does.
    pub(super) fn is_quiet(&mut self, waker: &Waker) -> bool {
        let reading = poll_fn(|cx| Pin::new(&mut self.io).poll_read(cx, &mut ReadBuf::new(&mut [0])));
        // A task that has used up its turn would find every socket silent.
        pin!(tokio::task::unconstrained(reading)).poll(&mut Context::from_waker(waker)).is_pending()
    }

    /// After the response 101, returns the stream and what was received beyond the head.
    pub(super) fn upgrade(&mut self) -> (Io, Bytes) {
        (std::mem::replace(&mut self.io, Box::new(tokio::io::empty())), Bytes::copy_from_slice(&self.buffer))
    }
}

impl Drop for Connection {
    /// An idle connection has room in its socket for the close_notify of TLS.
    fn drop(&mut self) {
        if self.is_reusable && self.body.has_ended() && tokio::runtime::Handle::try_current().is_ok() {
            let _ = Pin::new(&mut self.io).poll_shutdown(&mut Context::from_waker(Waker::noop()));
        }
    }
}
