//! A TCP stream whose small writes wait until the other ready tasks of its thread have run.
//!
//! Sending a packet runs so much of the kernel that it evicts the proxy's code from the processor's caches, and the reverse. Both
//! are much faster when all writes of a turn are made together. Several writes to one socket also become one packet.
//!
//! A flush therefore only promises that the bytes leave without another poll. A shutdown waits for them. Dropping the stream
//! loses those for which its socket has no room.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;

/// The bytes that may wait for one socket. A larger write is not copied.
const MAX_UNSENT: usize = 32 << 10;
/// The same in the socket, besides the bytes in flight. It would take megabytes for a slow peer, and cgroup v2 charges them to the proxy.
const MAX_UNSENT_IN_KERNEL: u32 = 256 << 10;

/// The sockets with waiting bytes. It is `None` once its task has taken them.
type Batch = Mutex<Option<Vec<Arc<Mutex<State>>>>>;

thread_local! {
    static BATCH: RefCell<Weak<Batch>> = const { RefCell::new(Weak::new()) };
}

pub(crate) struct Batched {
    state: Arc<Mutex<State>>,
    /// Whether writes go to the socket at once, so that none is lost when the stream is dropped.
    pub is_immediate: bool,
}

/// Changes how a stream's connection ends, past the layers above the stream.
#[derive(Clone)]
pub(crate) struct Closer(Weak<Mutex<State>>);

struct State {
    stream: TcpStream,
    unsent: Vec<u8>,
    is_in_batch: bool,
    /// The task that waits for room in a full socket. Meanwhile the writer waits for that task.
    blocked: Option<AbortOnDropHandle<()>>,
    writer: Option<Waker>,
    failure: Option<io::ErrorKind>,
    /// Whether closing the socket resets the connection.
    resets: bool,
}

impl Batched {
    pub(crate) fn new(stream: TcpStream) -> Self {
        // A sandboxed kernel may lack the option.
        let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_IN_KERNEL);
        let state = State {
            stream,
            unsent: Vec::new(),
            is_in_batch: false,
            blocked: None,
            writer: None,
            failure: None,
            resets: false,
        };
        Self { state: Arc::new(Mutex::new(state)), is_immediate: false }
    }

    pub(crate) fn socket(&self) -> MappedMutexGuard<'_, TcpStream> {
        MutexGuard::map(self.state.lock(), |state| &mut state.stream)
    }

    pub(crate) fn closer(&self) -> Closer {
        Closer(Arc::downgrade(&self.state))
    }
}

impl Closer {
    /// Makes every end but a shutdown a reset, even the death of the process. That is the only sign of an incomplete body for a
    /// client that reads until the connection ends.
    pub(crate) fn reset_unless_shut_down(&self) {
        if let Some(state) = self.0.upgrade() {
            state.lock().set_resets(true);
        }
    }
}

impl State {
    fn set_resets(&mut self, resets: bool) {
        if std::mem::replace(&mut self.resets, resets) != resets {
            // It fails only for a connection that has ended.
            let _ = socket2::SockRef::from(&self.stream).set_linger(resets.then_some(Duration::ZERO));
        }
    }

    /// Returns false if the socket is full.
    fn try_send(&mut self) -> bool {
        while !self.unsent.is_empty() && self.failure.is_none() {
            match self.stream.try_write(&self.unsent) {
                Ok(count) => drop(self.unsent.drain(..count)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return false,
                Err(error) => self.failure = Some(error.kind()),
            }
        }
        self.unsent = Vec::new();
        true
    }

    /// `shared` is the lock of `self`.
    fn send(&mut self, shared: &Arc<Mutex<Self>>) {
        if self.blocked.is_none() && !self.try_send() {
            let shared = Arc::downgrade(shared);
            let sending = poll_fn(move |cx| shared.upgrade().map_or(Poll::Ready(()), |it| it.lock().poll_unblock(cx)));
            self.blocked = Some(AbortOnDropHandle::new(tokio::spawn(sending)));
        }
    }

    fn poll_unblock(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.try_send() {
            self.failure = ready!(self.stream.poll_write_ready(cx)).err().map(|error| error.kind());
        }
        self.blocked = None;
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
        Poll::Ready(())
    }

    /// Waits while earlier bytes do not fit into the socket, and reports their failure.
    fn poll_writable(&mut self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        if self.blocked.is_some() {
            self.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(self.failure.map_or(Ok(()), |kind| Err(kind.into())))
    }
}

/// The task of a new batch joins the end of the runtime's queue, behind the tasks that are ready now.
fn join_batch(socket: Arc<Mutex<State>>) {
    if let Some(batch) = BATCH.with_borrow(Weak::upgrade)
        && let Some(sockets) = &mut *batch.lock()
    {
        return sockets.push(socket);
    }
    let batch = Arc::new(Mutex::new(Some(vec![socket])));
    BATCH.set(Arc::downgrade(&batch));
    tokio::spawn(async move {
        let sockets = batch.lock().take();
        for socket in sockets.into_iter().flatten() {
            let mut state = socket.lock();
            state.is_in_batch = false;
            state.send(&socket);
        }
    });
}

impl AsyncRead for Batched {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.state.lock().stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Batched {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        let limit = if self.is_immediate { 0 } else { MAX_UNSENT };
        let mut state = self.state.lock();
        if state.unsent.len() + length > limit {
            state.send(&self.state);
        }
        ready!(state.poll_writable(cx))?;
        if length > limit {
            return Pin::new(&mut state.stream).poll_write_vectored(cx, slices);
        }
        state.unsent.reserve(length);
        slices.iter().for_each(|slice| state.unsent.extend_from_slice(slice));
        if !std::mem::replace(&mut state.is_in_batch, true) {
            join_batch(self.state.clone());
        }
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.state.lock().poll_writable(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.state.lock();
        state.send(&self.state);
        ready!(state.poll_writable(cx))?;
        state.set_resets(false);
        Pin::new(&mut state.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    async fn pair() -> (Batched, std::net::TcpStream) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (Batched::new(near), listener.accept().unwrap().0)
    }

    #[tokio::test]
    async fn small_writes_leave_together_after_the_turn_even_if_the_stream_is_dropped() {
        let (mut near, mut far) = pair().await;
        near.write_all(b"one").await.unwrap();
        near.write_all(b"two").await.unwrap();
        near.flush().await.unwrap();
        drop(near);
        far.set_nonblocking(true).unwrap();
        assert_eq!(far.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        let mut received = String::new();
        TcpStream::from_std(far).unwrap().read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "onetwo");
    }

    #[tokio::test]
    async fn a_full_socket_stops_the_writer_and_then_delivers_everything_in_order() {
        let (mut near, far) = pair().await;
        let data = (0..=250).collect::<Vec<u8>>().repeat(100_000);
        let mut sent = 0;
        while let Some(count) = near.write(&data[sent..sent + 1000]).now_or_never() {
            sent += count.unwrap();
        }
        assert!(near.state.lock().unsent.len() <= MAX_UNSENT);
        let writing = async {
            for part in data[sent..].chunks(2 * MAX_UNSENT) {
                let (small, large) = part.split_at(part.len() / 8);
                near.write_all(small).await?;
                near.write_all(large).await?;
            }
            near.write_all(b"end").await?;
            near.shutdown().await
        };
        far.set_nonblocking(true).unwrap();
        let (mut far, mut received) = (TcpStream::from_std(far).unwrap(), Vec::new());
        tokio::try_join!(writing, far.read_to_end(&mut received)).unwrap();
        assert!(received.strip_suffix(b"end") == Some(&data[..]));
    }

    #[tokio::test]
    async fn a_failed_write_is_reported_by_a_later_one() {
        let (mut near, far) = pair().await;
        drop(far);
        let writing = async {
            while near.write_all(b"x").await.is_ok() {
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(30), writing).await.unwrap();
    }
}
