//! The one stream type.

use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper_util::client::legacy::connect::{Connected, Connection};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::connect::Peer;
use crate::progress::Progress;

/// A byte stream in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A connection, however it was made. The box forwards vectored writes.
pub type Io = Box<dyn Stream>;

/// For a connection to a server's port, on which small messages renew leases. It sends at once, and repeats a lost
/// packet without the exponential backoff that turns three losses into a stall of seven timeouts.
///
/// # Errors
/// The socket is closed.
pub fn minimize_latency(stream: &tokio::net::TcpStream) -> io::Result<()> {
    // A sandboxed kernel may lack the option.
    let _ = socket2::SockRef::from(stream).set_tcp_thin_linear_timeouts(true);
    stream.set_nodelay(true)
}

/// What hyper reads and writes. It has the fields of all users, since a wrapper for one of them would instantiate hyper again.
pub(crate) struct Transport {
    pub io: Io,
    /// Read to detect the protocol, and returned by the next reads.
    pub unread: Bytes,
    /// It ends at a proxy that forwards plain requests, which therefore carry whole URLs.
    pub forwarded: bool,
    pub peer: Option<IpAddr>,
    pub progress: Option<Progress>,
}

impl Transport {
    pub(crate) fn new(io: Io) -> Self {
        Self { io, unread: Bytes::new(), forwarded: false, peer: None, progress: None }
    }
}

impl Connection for Transport {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.forwarded).extra(Peer(self.peer)).extra(self.progress.clone().unwrap_or_default())
    }
}

impl AsyncRead for Transport {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.io).poll_read(cx, buffer);
        }
        let count = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Transport {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
