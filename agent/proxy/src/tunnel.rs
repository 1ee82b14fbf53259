//! Connections that are forwarded as bytes: upgraded requests and TLS streams.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use coracle_http::Io;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::record::Record;
use crate::router::Stream;
use crate::server::Connection;
use crate::server::preamble::Preamble;
use crate::timer::Stall;
use crate::upstream::{DEFAULT_READ_TIMEOUT, Failure, connect_stream};

/// The bytes of one read. They are on the stack, so an idle tunnel has no buffer.
const READ_SIZE: usize = 64 << 10;

/// A connection that changes its protocol once the response has been sent.
pub(crate) struct Upgraded {
    pub client: OnUpgrade,
    pub backend: Io,
    pub idle: Duration,
}

/// One direction of a tunnel.
#[derive(Default)]
struct Flow {
    /// What has been read and did not fit into the other socket.
    unwritten: Bytes,
    written: u64,
    state: State,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum State {
    #[default]
    Open,
    /// The source has ended, and the destination is being shut down.
    Ending,
    Ended,
}

pub(crate) async fn forward_stream(connection: Arc<Connection>, client: Io, stream: Arc<Stream>, preamble: Preamble) {
    let mut record = Record::of_stream(connection.clone(), stream.stats.clone());
    let enter = |limit| connection.shared().limiter.enter(&stream.stats.origin, Some(connection.peer), limit);
    let permit = stream.tcp.connections.map(enter);
    if matches!(permit, Some(None)) {
        return;
    }
    let connected = match stream.backends.choose() {
        Some(backend) => connect_stream(connection.shared(), backend).await,
        None => Err(Failure::NoBackend),
    };
    match connected {
        Ok((mut backend, address)) => {
            record.backend = Some(address);
            let sent =
                tokio::time::timeout(connection.shared().options.limits.first_request, preamble.send(&mut backend));
            if let Err(error) = sent.await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                return record.fail(&Failure::Connect(address, error));
            }
            copy(client, backend, DEFAULT_READ_TIMEOUT, &mut record).await;
        }
        Err(failure) => record.fail(&failure),
    }
}

/// Begins when the response 101 has been sent.
pub(crate) async fn forward_upgraded(upgraded: Upgraded, mut record: Record) {
    let Upgraded { client, backend, idle } = upgraded;
    if let Ok(client) = client.await {
        copy(Box::new(TokioIo::new(client)), backend, idle, &mut record).await;
    }
}

/// Copies until both directions have ended, one has failed, or neither has moved for `idle`.
pub(crate) async fn copy(mut client: Io, mut backend: Io, idle: Duration, record: &mut Record) {
    let mut upward = Flow::default();
    let mut downward = Flow::default();
    let mut is_upward_first = false;
    let mut silence = Stall::default();
    let connection = record.connection.clone();
    let mut closing = pin!(connection.closing());
    poll_fn(|cx| {
        // A busy direction uses up the task's turn, so the two alternate in beginning.
        is_upward_first = !is_upward_first;
        let results = match is_upward_first {
            true => {
                (upward.poll_copy(cx, &mut client, &mut backend), downward.poll_copy(cx, &mut backend, &mut client))
            }
            false => {
                (downward.poll_copy(cx, &mut backend, &mut client), upward.poll_copy(cx, &mut client, &mut backend))
            }
        };
        if record.received != upward.written || record.sent != downward.written {
            silence.end();
        }
        record.received = upward.written;
        record.sent = downward.written;
        match results {
            (Poll::Ready(Err(_)), _) | (_, Poll::Ready(Err(_))) | (Poll::Ready(_), Poll::Ready(_)) => Poll::Ready(()),
            _ if silence.expired(cx, || Instant::now() + idle) => Poll::Ready(()),
            _ => closing.as_mut().poll(cx),
        }
    })
    .await;
}

impl Flow {
    fn poll_copy(&mut self, cx: &mut Context<'_>, from: &mut Io, to: &mut Io) -> Poll<io::Result<()>> {
        let mut space = [const { MaybeUninit::uninit() }; READ_SIZE];
        while self.state == State::Open {
            while !self.unwritten.is_empty() {
                let count = ready!(Pin::new(&mut *to).poll_write(cx, &self.unwritten))?;
                if count == 0 {
                    return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                }
                self.unwritten.advance(count);
                self.written += count as u64;
            }
            self.unwritten = Bytes::new();
            ready!(Pin::new(&mut *to).poll_flush(cx))?;
            let mut buffer = ReadBuf::uninit(&mut space);
            match ready!(Pin::new(&mut *from).poll_read(cx, &mut buffer)) {
                // Many TLS peers close without close_notify.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
                result => result?,
            }
            if buffer.filled().is_empty() {
                self.state = State::Ending;
                break;
            }
            let count = match Pin::new(&mut *to).poll_write(cx, buffer.filled())? {
                Poll::Ready(count) => count,
                Poll::Pending => 0,
            };
            self.written += count as u64;
            self.unwritten = Bytes::copy_from_slice(&buffer.filled()[count..]);
        }
        if self.state == State::Ending {
            ready!(Pin::new(to).poll_shutdown(cx))?;
            self.state = State::Ended;
        }
        Poll::Ready(Ok(()))
    }
}
