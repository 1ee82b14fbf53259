//! A stream whose first bytes can be inspected before its protocol is known.

use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use coracle_http::Io;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::framing::Framing;
use crate::timer::{LINGER, Stall};

const READ_SIZE: usize = 2048;

/// Detects within two minutes a peer that vanished from a silent connection.
pub(crate) fn keep_alive(socket: &impl AsFd) -> io::Result<()> {
    setsockopt(socket, sockopt::KeepAlive, &true)?;
    setsockopt(socket, sockopt::TcpKeepIdle, &30)?;
    Ok(setsockopt(socket, sockopt::TcpKeepInterval, &10)?)
}

pub(super) struct Socket {
    io: Io,
    /// Received, and returned by the next reads.
    pub pending: BytesMut,
    /// Observes what is read, on HTTP/1 connections.
    pub framing: Option<Framing>,
    linger: Stall,
    is_shut_down: bool,
}

impl Socket {
    pub(super) fn new(io: Io) -> Self {
        Self { io, pending: BytesMut::new(), framing: None, linger: Stall::default(), is_shut_down: false }
    }

    /// Appends at least one byte to `pending`.
    pub(super) async fn fill(&mut self) -> io::Result<()> {
        self.pending.reserve(READ_SIZE);
        match self.io.read_buf(&mut self.pending).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    /// Reads no more than it takes to decide.
    pub(super) async fn starts_with(&mut self, prefix: &[u8]) -> io::Result<bool> {
        while self.pending.len() < prefix.len() && prefix.starts_with(&self.pending) {
            self.fill().await?;
        }
        Ok(self.pending.starts_with(prefix))
    }

    pub(super) fn consume(&mut self, count: usize) {
        if count < self.pending.len() {
            self.pending.advance(count);
        } else {
            self.pending = BytesMut::new();
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        if self.pending.is_empty() {
            ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
        } else {
            let count = self.pending.len().min(buffer.remaining());
            buffer.put_slice(&self.pending[..count]);
            self.consume(count);
        }
        if let Some(framing) = &mut self.framing {
            framing.observe(&buffer.filled()[before..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    /// Closing with unread data resets the connection, which can destroy the response that explains why (RFC 9112, 9.6).
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_shut_down {
            ready!(Pin::new(&mut self.io).poll_shutdown(cx))?;
            self.is_shut_down = true;
        }
        let mut discarded = [0; 4 * READ_SIZE];
        while self.framing.as_ref().is_some_and(Framing::is_inside_request)
            && !self.linger.expired(cx, || Instant::now() + LINGER)
        {
            let mut buffer = ReadBuf::new(&mut discarded);
            if ready!(self.as_mut().poll_read(cx, &mut buffer)).is_err() || buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}
