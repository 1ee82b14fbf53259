//! The responder's sockets and the tasks that read them. They stop between any two steps without losing a query, so that another
//! process can continue with the same sockets.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use coracle_common::dns::wire;
use coracle_tasks::fair::{Lane, Turn};
use nix::sys::socket::{SockType, getsockopt, setsockopt, sockopt};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::server::{Progress, Shared};

/// Open TCP connections, at most half of them from one namespace; more are closed.
const CONNECTIONS: usize = 256;
/// A TCP connection without a query ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after an address could not be bound or a socket failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Room for about 2,500 queries while no process reads. The kernel allocates only what is queued.
const RECEIVE_BUFFER: usize = 1 << 20;

/// A bound socket.
#[derive(Debug, Clone)]
pub(super) enum Socket {
    Udp(Arc<UdpSocket>),
    Tcp(Arc<TcpListener>),
}

impl Socket {
    async fn bind(address: SocketAddr, tcp: bool) -> io::Result<Self> {
        if tcp {
            return Ok(Self::Tcp(Arc::new(TcpListener::bind(address).await?)));
        }
        let socket = UdpSocket::bind(address).await?;
        // Only the first user namespace may exceed `net.core.rmem_max`.
        setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER)
            .or_else(|_| setsockopt(&socket, sockopt::RcvBuf, &RECEIVE_BUFFER))?;
        Ok(Self::Udp(Arc::new(socket)))
    }

    /// A socket that another process has bound; it is still non-blocking.
    pub(super) fn inherit(fd: OwnedFd) -> io::Result<Self> {
        Ok(match getsockopt(&fd, sockopt::SockType)? {
            SockType::Datagram => Self::Udp(Arc::new(UdpSocket::from_std(fd.into())?)),
            _ => Self::Tcp(Arc::new(TcpListener::from_std(fd.into())?)),
        })
    }

    pub(super) fn is(&self, address: SocketAddr, tcp: bool) -> bool {
        match self {
            Self::Udp(socket) => !tcp && socket.local_addr().is_ok_and(|own| own == address),
            Self::Tcp(listener) => tcp && listener.local_addr().is_ok_and(|own| own == address),
        }
    }

    pub(super) fn duplicate(&self) -> io::Result<OwnedFd> {
        match self {
            Self::Udp(socket) => socket.as_fd().try_clone_to_owned(),
            Self::Tcp(listener) => listener.as_fd().try_clone_to_owned(),
        }
    }
}

/// What a responder that stops leaves to the next one.
#[derive(Debug)]
pub(super) enum Unfinished {
    /// A query that was waiting for upstream.
    Datagram { local: SocketAddr, peer: SocketAddr, query: Vec<u8> },
    /// A client's connection, and what was read from it and has no response yet.
    Connection { stream: OwnedFd, received: Vec<u8> },
}

/// Serves until it is stopped or dropped.
pub(super) struct Serving {
    /// Taken by [`Self::stop`], so that the channel ends with the last task.
    tasks: Mutex<Option<(Task, mpsc::UnboundedReceiver<Unfinished>)>>,
    sockets: watch::Sender<Vec<Socket>>,
}

/// What each task holds.
#[derive(Clone)]
struct Task {
    shared: Arc<Shared>,
    connections: Lane,
    stop: CancellationToken,
    /// Bounded by the numbers of connections and of relayed queries.
    unfinished: mpsc::UnboundedSender<Unfinished>,
}

impl Serving {
    /// Without any socket yet.
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        let (unfinished, receiver) = mpsc::unbounded_channel();
        let (connections, stop) = (Lane::new(CONNECTIONS), CancellationToken::new());
        let task = Task { shared, connections, stop, unfinished };
        Self { tasks: Mutex::new(Some((task, receiver))), sockets: watch::Sender::default() }
    }

    fn task(&self) -> Option<Task> {
        self.tasks.lock().as_ref().map(|(task, _)| task.clone())
    }

    /// The sockets that are served.
    pub(super) fn sockets(&self) -> watch::Receiver<Vec<Socket>> {
        self.sockets.subscribe()
    }

    pub(super) fn add(&self, socket: Socket) {
        if let Some(task) = self.task() {
            task.serve(socket, &self.sockets);
        }
    }

    /// Binds and serves an address. A failure is retried, so that an address that comes later is found.
    pub(super) async fn bind(&self, address: SocketAddr, tcp: bool) {
        let error = match Socket::bind(address, tcp).await {
            Ok(socket) => return self.add(socket),
            Err(error) => error,
        };
        tracing::warn!(transport = if tcp { "tcp" } else { "udp" }, %address, %error, "cannot serve DNS; retrying");
        let (Some(task), sockets) = (self.task(), self.sockets.clone()) else { return };
        coracle_tasks::spawn(task.stop.clone().run_until_cancelled_owned(async move {
            loop {
                tokio::time::sleep(RETRY_DELAY).await;
                if let Ok(socket) = Socket::bind(address, tcp).await {
                    return task.serve(socket, &sockets);
                }
            }
        }));
    }

    /// Continues the work of another responder.
    pub(super) fn resume(&self, work: Unfinished) {
        let Some(task) = self.task() else { return };
        match work {
            Unfinished::Datagram { local, peer, query } => {
                let found = self.sockets.borrow().iter().find(|socket| socket.is(local, false)).cloned();
                if let Some(Socket::Udp(socket)) = found {
                    task.datagram(&socket, &query, peer);
                }
            }
            Unfinished::Connection { stream, received } => {
                let Ok(stream) = TcpStream::from_std(stream.into()) else { return };
                // The other responder had the same limit, so twice the limit bounds those without a permit.
                let Ok(peer) = stream.peer_addr() else { return };
                let permit = task.connections.try_enter(task.shared.clients.owner(peer.ip()));
                coracle_tasks::spawn(task.connection(stream, received, permit));
            }
        }
    }

    /// Stops all tasks. The channel yields what they leave, and ends with the last of them.
    pub(super) fn stop(&self) -> mpsc::UnboundedReceiver<Unfinished> {
        let Some((task, receiver)) = self.tasks.lock().take() else { return mpsc::unbounded_channel().1 };
        task.stop.cancel();
        receiver
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Task {
    fn serve(self, socket: Socket, sockets: &watch::Sender<Vec<Socket>>) {
        sockets.send_modify(|sockets| sockets.push(socket.clone()));
        let supervisor = coracle_tasks::Task::DnsListener.until(&self.stop);
        coracle_tasks::spawn(supervisor.run((self, socket), |(task, socket)| async move {
            let mut logged = false;
            loop {
                let Err(error) = match &socket {
                    Socket::Udp(socket) => task.datagrams(socket).await,
                    Socket::Tcp(listener) => task.streams(listener).await,
                };
                if !std::mem::replace(&mut logged, true) {
                    tracing::warn!(%error, "cannot receive DNS queries; retrying");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }));
    }

    async fn datagrams(&self, socket: &Arc<UdpSocket>) -> io::Result<std::convert::Infallible> {
        let mut buffer = vec![0; usize::from(wire::MAX_DATAGRAM)];
        loop {
            match socket.recv_from(&mut buffer).await {
                Ok((length, peer)) => self.datagram(socket, &buffer[..length], peer),
                // An earlier response met a closed port.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn datagram(&self, socket: &Arc<UdpSocket>, query: &[u8], peer: SocketAddr) {
        match self.shared.begin(query, peer, false) {
            Progress::Done(None) => {}
            Progress::Done(Some(bytes)) => respond(socket, &bytes, peer),
            Progress::Waiting(waiting) => {
                let (task, socket, query) = (self.clone(), socket.clone(), query.to_vec());
                coracle_tasks::spawn(async move {
                    match (task.stop.run_until_cancelled(task.shared.complete(waiting)).await, socket.local_addr()) {
                        (Some(Some(bytes)), _) => respond(&socket, &bytes, peer),
                        (None, Ok(local)) => drop(task.unfinished.send(Unfinished::Datagram { local, peer, query })),
                        _ => {}
                    }
                });
            }
        }
    }

    async fn streams(&self, listener: &TcpListener) -> io::Result<std::convert::Infallible> {
        loop {
            let (stream, peer) = listener.accept().await?;
            if let Some(permit) = self.connections.try_enter(self.shared.clients.owner(peer.ip())) {
                coracle_tasks::spawn(self.clone().connection(stream, Vec::new(), Some(permit)));
            }
        }
    }

    /// A client that goes away or sends nonsense ends its own connection only.
    async fn connection(self, mut stream: TcpStream, mut received: Vec<u8>, _permit: Option<Turn>) -> io::Result<()> {
        // The second of two pipelined responses must not wait for the acknowledgement of the first.
        stream.set_nodelay(true)?;
        let peer = stream.peer_addr()?;
        while !self.stop.is_cancelled() {
            let next = async {
                tokio::time::timeout(IDLE_TIMEOUT, read_query(&mut stream, &mut received)).await??;
                io::Result::Ok(match self.shared.begin(&received[2..], peer, true) {
                    Progress::Done(response) => response,
                    Progress::Waiting(waiting) => self.shared.complete(waiting).await,
                })
            };
            let Some(response) = self.stop.run_until_cancelled(next).await else { break };
            let Some(response) = response? else { return Ok(()) };
            tokio::time::timeout(IDLE_TIMEOUT, stream.write_all(&wire::framed(&response)?)).await??;
            received.clear();
        }
        drop(self.unfinished.send(Unfinished::Connection { stream: stream.into_std()?.into(), received }));
        Ok(())
    }
}

/// A full send buffer loses the response, as the network may; the client retries. By the system call, because tokio refuses to send on
/// a socket that was inherited a moment ago and has not reported its readiness yet.
fn respond(socket: &UdpSocket, bytes: &[u8], peer: SocketAddr) {
    use nix::sys::socket::{MsgFlags, SockaddrStorage, sendto};
    use std::os::fd::AsRawFd;
    let _ = sendto(socket.as_raw_fd(), bytes, &SockaddrStorage::from(peer), MsgFlags::MSG_DONTWAIT);
}

/// Reads until `received` is one query with its length prefix, and no further. Can be cancelled.
async fn read_query(stream: &mut TcpStream, received: &mut Vec<u8>) -> io::Result<()> {
    loop {
        let length = 2 + received.first_chunk::<2>().map_or(0, |prefix| usize::from(u16::from_be_bytes(*prefix)));
        let missing = length.saturating_sub(received.len());
        if missing == 0 {
            return Ok(());
        }
        received.reserve(missing);
        if (&mut *stream).take(missing as u64).read_buf(received).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}
