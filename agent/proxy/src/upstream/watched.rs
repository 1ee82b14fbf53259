//! A connection that fails when the backend's machine is gone, instead of after TCP's 15 minutes.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// How long data and keep-alive probes may stay unacknowledged, in milliseconds.
const TIMEOUT: u32 = 45_000;

/// Whether the timeout applies to the next writes. It also counts a closed window, so it is off where a backend may stop reading.
pub(super) type Switch = Arc<AtomicBool>;

pub(super) struct Watched {
    stream: TcpStream,
    switch: Switch,
    is_on: bool,
}

impl Watched {
    pub(super) fn new(stream: TcpStream, switch: Switch) -> Self {
        Self { stream, switch, is_on: false }
    }

    fn writer(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        if self.switch.load(Ordering::Relaxed) != self.is_on {
            self.is_on = !self.is_on;
            setsockopt(&self.stream, sockopt::TcpUserTimeout, &if self.is_on { TIMEOUT } else { 0 })?;
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl AsyncRead for Watched {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Watched {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.writer()?.poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer()?.poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// A TCP stream has no buffer of its own.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn the_timeout_follows_the_switch() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut watched =
            Watched::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), Switch::default());
        for (is_on, timeout) in [(true, TIMEOUT), (false, 0)] {
            watched.switch.store(is_on, Ordering::Relaxed);
            watched.write_all(b"x").await.unwrap();
            assert_eq!(nix::sys::socket::getsockopt(&watched.stream, sockopt::TcpUserTimeout), Ok(timeout));
        }
    }
}
