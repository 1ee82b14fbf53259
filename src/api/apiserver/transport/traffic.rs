//! Whether a connection is in use, and the stream under it.

use super::listener::{FIRST_REQUEST_TIMEOUT, IDLE_TIMEOUT};
use coracle_http::Io;
use coracle_http::places::ConnectionSlot;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::Instant;

/// The requests of one connection.
pub struct Traffic(Mutex<State>);

struct State {
    /// Requests that are worked on, or whose answers are being sent.
    busy: usize,
    /// When the connection was made or last used; it ends so long after that.
    last: Instant,
    begun: bool,
}

impl Default for Traffic {
    fn default() -> Traffic {
        Traffic(Mutex::new(State { busy: 0, last: Instant::now(), begun: false }))
    }
}

impl Traffic {
    /// Counts a request until the answer is dropped.
    pub fn begin(self: Arc<Self>) -> Busy {
        let mut state = self.0.lock();
        state.busy += 1;
        state.begun = true;
        drop(state);
        Busy(self)
    }

    /// When the connection ends unless it is used; none while it is.
    fn deadline(&self) -> Option<Instant> {
        let state = self.0.lock();
        let timeout = if state.begun { IDLE_TIMEOUT } else { FIRST_REQUEST_TIMEOUT };
        (state.busy == 0).then(|| state.last + timeout)
    }

    /// Returns when the connection was not used for too long.
    pub async fn ended(&self) {
        loop {
            let now = Instant::now();
            let wake = match self.deadline() {
                Some(deadline) if deadline <= now => return,
                Some(deadline) => deadline,
                None => now + IDLE_TIMEOUT,
            };
            tokio::time::sleep_until(wake).await;
        }
    }
}

/// A request that is worked on.
pub struct Busy(Arc<Traffic>);

impl Drop for Busy {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.busy -= 1;
        state.last = Instant::now();
    }
}

/// Ends a stream that an upgrade has handed to another task, such as that of `exec` or `port-forward`.
#[derive(Default)]
pub struct Cutoff {
    /// Other streams do not pay for registering their reader.
    armed: AtomicBool,
    cut: AtomicBool,
    reader: AtomicWaker,
    dropped: Notify,
}

impl Cutoff {
    /// Makes reads and writes fail after `event`. It must be called before the stream is handed over.
    pub fn after(self: Arc<Self>, event: impl Future<Output = ()> + Send + 'static) {
        self.armed.store(true, Ordering::Release);
        coracle_tasks::spawn(async move {
            tokio::select! {
                () = self.dropped.notified() => {}
                () = event => {
                    self.cut.store(true, Ordering::Release);
                    self.reader.wake();
                }
            }
        });
    }

    fn check(&self) -> io::Result<()> {
        if self.cut.load(Ordering::Acquire) { Err(io::ErrorKind::ConnectionAborted.into()) } else { Ok(()) }
    }
}

/// A stream that has its place as long as it lives, also when it has become another protocol's.
pub struct Placed {
    pub stream: Io,
    pub cutoff: Arc<Cutoff>,
    pub _place: Arc<ConnectionSlot>,
}

impl Drop for Placed {
    fn drop(&mut self) {
        self.cutoff.dropped.notify_one();
    }
}

impl AsyncRead for Placed {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.cutoff.armed.load(Ordering::Acquire) {
            self.cutoff.reader.register(cx.waker());
            self.cutoff.check()?;
        }
        Pin::new(&mut self.stream).poll_read(cx, out)
    }
}

impl AsyncWrite for Placed {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.cutoff.check()?;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.cutoff.check()?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, pieces)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_ends_when_it_is_not_used() {
        let begin = Instant::now();
        Traffic::default().ended().await;
        assert_eq!(begin.elapsed(), FIRST_REQUEST_TIMEOUT);
        let traffic = Arc::new(Traffic::default());
        let busy = traffic.clone().begin();
        assert!(tokio::time::timeout(10 * IDLE_TIMEOUT, traffic.ended()).await.is_err());
        drop(busy);
        let begin = Instant::now();
        traffic.ended().await;
        assert_eq!(begin.elapsed(), IDLE_TIMEOUT);
    }
}
