//! A stream to a server that may close it abruptly.

use std::io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected, UnexpectedEof};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Delivers everything that a user's server sent before it closed the connection, as the clients of Go and nginx do.
///
/// TLS may end without close_notify, so only the framing of HTTP reveals a truncated body. A server that refuses an upload may
/// respond and reset the connection, so writes are discarded until the reader has reached the end, which is then certain to come.
pub struct Lenient<S> {
    stream: S,
    has_ended: bool,
}

impl<S: Unpin> Lenient<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, has_ended: false }
    }

    fn write<T>(&mut self, discarded: T, poll: impl FnOnce(Pin<&mut S>) -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        let is_reset = |error: &io::Error| matches!(error.kind(), BrokenPipe | ConnectionReset | NotConnected);
        match poll(Pin::new(&mut self.stream)) {
            Poll::Ready(Err(error)) if is_reset(&error) && !self.has_ended => Poll::Ready(Ok(discarded)),
            polled => polled,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Lenient<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        let result = ready!(Pin::new(&mut self.stream).poll_read(cx, buffer));
        self.has_ended |= room > 0 && buffer.remaining() == room;
        Poll::Ready(result.or_else(|error| if error.kind() == UnexpectedEof { Ok(()) } else { Err(error) }))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Lenient<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.write(bytes.len(), |stream| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = slices.iter().map(|slice| slice.len()).sum();
        self.write(length, |stream| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write((), |stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write((), |stream| stream.poll_shutdown(cx))
    }
}
