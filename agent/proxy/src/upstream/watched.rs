//! A connection that fails when the backend's machine is gone, instead of after TCP's 15 minutes.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv, setsockopt, sockopt};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::batch::Batched;

/// How long data and keep-alive probes may stay unacknowledged, in milliseconds.
const TIMEOUT: u32 = 45_000;

/// What others decide about a connection.
#[derive(Default)]
pub(super) struct Control {
    /// Whether the timeout applies to the next writes. It also counts a closed window, so it is off where a backend may stop reading.
    pub has_timeout: AtomicBool,
    is_http: bool,
    is_severed: AtomicBool,
    /// Locked during a write, so that a request is never both withdrawn and written.
    request: Mutex<Request>,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

/// What is known of the present HTTP/1 request.
#[derive(Clone, Copy, Default, PartialEq)]
enum Request {
    #[default]
    MayBeSent,
    /// The socket has taken none of its bytes.
    Unsent,
    /// The socket never takes any.
    Withdrawn,
}

impl Control {
    /// Makes the next request check that the idle connection is still open, and leave without a delay after that check.
    pub(super) fn watch_request(&self) {
        *self.request.lock() = Request::Unsent;
    }

    /// Returns whether the backend has received no byte of the watched request. It then never will.
    pub(super) fn withdraw_request(&self) -> bool {
        let mut request = self.request.lock();
        if *request == Request::Unsent {
            *request = Request::Withdrawn;
        }
        *request == Request::Withdrawn
    }

    pub(super) fn sever(&self) {
        self.is_severed.store(true, Ordering::Release);
        self.reader.wake();
        self.writer.wake();
    }
}

/// Those of all threads.
#[derive(Default)]
pub(crate) struct Connections(Mutex<Vec<(IpAddr, Weak<Control>)>>);

impl Connections {
    pub(super) fn open(&self, address: IpAddr, is_http: bool) -> Arc<Control> {
        let control = Arc::new(Control { has_timeout: is_http.into(), is_http, ..Control::default() });
        let mut all = self.0.lock();
        // Ended ones are dropped instead of growing, and the room that is then left makes that rare.
        if all.len() == all.capacity() {
            all.retain(|(_, control)| control.strong_count() > 0);
            let open = all.len();
            all.shrink_to(2 * open);
            all.reserve(open);
        }
        all.push((address, Arc::downgrade(&control)));
        control
    }

    pub(crate) fn sever(&self, addresses: &BTreeSet<IpAddr>) {
        let all = self.0.lock();
        for control in all.iter().filter(|(address, _)| addresses.contains(address)).filter_map(|(_, it)| it.upgrade())
        {
            control.sever();
        }
    }
}

pub(super) struct Watched {
    stream: Batched,
    control: Arc<Control>,
    is_on: bool,
    /// Reads wait for the first write. A server such as `nc -l` responds at once, and hyper refuses what precedes its request.
    awaits_request: bool,
}

impl Watched {
    pub(super) fn new(stream: TcpStream, control: Arc<Control>) -> Self {
        Self { stream: Batched::new(stream), awaits_request: control.is_http, control, is_on: false }
    }

    /// Fails instead of waiting once the connection is severed.
    fn unless_severed<T>(
        &self,
        waiter: &AtomicWaker,
        cx: &Context<'_>,
        poll: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if poll.is_pending() {
            waiter.register(cx.waker());
            if self.control.is_severed.load(Ordering::Acquire) {
                return Poll::Ready(Err(io::ErrorKind::HostUnreachable.into()));
            }
        }
        poll
    }

    fn write(&mut self, cx: &mut Context<'_>, data: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if std::mem::take(&mut self.awaits_request) {
            self.control.reader.wake();
        }
        if self.control.has_timeout.load(Ordering::Relaxed) != self.is_on {
            self.is_on = !self.is_on;
            setsockopt(&*self.stream.socket(), sockopt::TcpUserTimeout, &if self.is_on { TIMEOUT } else { 0 })?;
        }
        let mut request = self.control.request.lock();
        if *request == Request::Unsent && self.is_ending() {
            *request = Request::Withdrawn;
        }
        if *request == Request::Withdrawn {
            // After a broken pipe, `Lenient` would wait for a response.
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        // Where a backend may stop reading, the socket may be full when an upload ends and drops it.
        self.stream.is_immediate = !self.is_on || *request == Request::Unsent;
        let poll = Pin::new(&mut self.stream).poll_write_vectored(cx, data);
        if matches!(poll, Poll::Ready(Ok(_))) {
            *request = Request::MayBeSent;
        }
        self.unless_severed(&self.control.writer, cx, poll)
    }

    /// Between requests, a backend sends only its farewell, such as a 408 or TLS's close_notify. This queries the kernel, because the
    /// runtime learns of it only between its turns.
    fn is_ending(&self) -> bool {
        let flags = MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT;
        recv(self.stream.socket().as_raw_fd(), &mut [0], flags) != Err(Errno::EAGAIN)
    }
}

impl AsyncRead for Watched {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let poll = if self.awaits_request { Poll::Pending } else { Pin::new(&mut self.stream).poll_read(cx, buffer) };
        self.unless_severed(&self.control.reader, cx, poll)
    }
}

impl AsyncWrite for Watched {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Self::write(&mut self, cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Self::write(&mut self, cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_flush(cx);
        self.unless_severed(&self.control.writer, cx, poll)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::body::Body;
    use coracle_http::client::{Http1Options, http1_once};
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn ended_connections_are_forgotten() {
        let (all, address) = (Connections::default(), IpAddr::from([10, 0, 0, 1]));
        let kept = all.open(address, true);
        (0..1000).for_each(|_| drop(all.open(address, true)));
        all.sever(&[address].into());
        assert!(all.0.lock().len() < 10 && kept.is_severed.load(Ordering::Relaxed));
    }

    #[tokio::test]
    async fn severing_wakes_a_reader_although_another_task_has_waited_to_write() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (all, address) = (Connections::default(), listener.local_addr().unwrap());
        let watched = Watched::new(TcpStream::connect(address).await.unwrap(), all.open(address.ip(), false));
        let (mut reader, mut writer) = tokio::io::split(watched);
        let reading = tokio::spawn(async move { reader.read_u8().await });
        tokio::task::yield_now().await;
        assert!(writer.write_all(&vec![0; 64 << 20]).now_or_never().is_none());
        all.sever(&[address.ip()].into());
        let read = tokio::time::timeout(std::time::Duration::from_secs(20), reading).await;
        assert_eq!(read.unwrap().unwrap().unwrap_err().kind(), io::ErrorKind::HostUnreachable);
    }

    #[tokio::test]
    async fn a_response_that_precedes_the_first_request_is_received() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stream = TcpStream::connect(address).await.unwrap();
        let (mut backend, _) = listener.accept().await.unwrap();
        backend.write_all(b"HTTP/1.1 204 \r\n\r\n").await.unwrap();
        stream.readable().await.unwrap();
        let io = Box::new(Watched::new(stream, Connections::default().open(address.ip(), true)));
        let exchange = http1_once(Http1Options::new(), io, http::Request::new(Body::empty()));
        assert_eq!(crate::tests::support::soon(exchange).await.unwrap().0.status(), 204);
    }

    #[tokio::test]
    async fn a_request_is_either_written_or_withdrawn() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let control = Arc::<Control>::default();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut watched = Watched::new(stream, control.clone());
        control.watch_request();
        watched.write_all(b"x").await.unwrap();
        assert!(!control.withdraw_request());
        control.watch_request();
        assert!(control.withdraw_request());
        assert_eq!(watched.write_all(b"y").await.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test]
    async fn the_timeout_follows_the_switch() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut watched =
            Watched::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), Arc::default());
        for (is_on, timeout) in [(true, TIMEOUT), (false, 0)] {
            watched.control.has_timeout.store(is_on, Ordering::Relaxed);
            watched.write_all(b"x").await.unwrap();
            assert_eq!(nix::sys::socket::getsockopt(&*watched.stream.socket(), sockopt::TcpUserTimeout), Ok(timeout));
        }
    }
}
