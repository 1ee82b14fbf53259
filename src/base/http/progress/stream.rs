//! The stream that counts what arrives, and fails when its peer is silent.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::{BoxFuture, MaybeDone, maybe_done};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::Progress;
use crate::Stream;

pub(super) struct Measured<S> {
    stream: S,
    progress: Progress,
    silence: Option<MaybeDone<BoxFuture<'static, ()>>>,
}

impl<S> Measured<S> {
    pub fn new(stream: S, progress: Progress) -> Self {
        Self { stream, progress, silence: None }
    }

    fn after_write(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = &polled {
            self.progress.count(*bytes);
        }
        self.unless_silent(cx, polled)
    }

    /// HTTP/2 reads and writes in one task, so one waker serves both directions.
    fn unless_silent<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            return polled;
        }
        let Some(&keep_alive) = self.progress.0.keep_alive.get() else { return Poll::Pending };
        let silence = self.silence.get_or_insert_with(|| maybe_done(self.progress.clone().silence(keep_alive).boxed()));
        silence.poll_unpin(cx).map(|()| Err(io::Error::new(io::ErrorKind::TimedOut, "the peer is silent")))
    }
}

impl<S: Stream> AsyncRead for Measured<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if polled.is_ready() {
            self.progress.record(buffer.filled().len() - before);
        }
        self.unless_silent(cx, polled)
    }
}

impl<S: Stream> AsyncWrite for Measured<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.after_write(cx, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.after_write(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
