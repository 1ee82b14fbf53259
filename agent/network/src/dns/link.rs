//! The connection over which one process passes the responder's work to the next: JSON lines with descriptors.
//!
//! The two ends may be different releases. Messages may be added, since unknown lines are skipped, but never changed.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use coracle_host::fd_link::FdLink;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;

use super::Settings;
use super::serving::{Serving, Unfinished};

/// How long a process that stops may take to write its last responses and to pass on the rest.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// One line.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub(super) enum Message {
    /// From an agent to its standby, with the listener for successors and then the responder's sockets.
    Standby { settings: Settings, listener_inode: u64 },
    /// From an agent that stops to its standby.
    Start,
    /// From a stand-in to a successor, with the responder's sockets.
    Sockets,
    /// The sender reads from the sockets now; the receiver is to stop.
    Serving,
    /// A query that was waiting for upstream.
    Datagram { local: SocketAddr, peer: SocketAddr, query: Vec<u8> },
    /// With a client's connection: what was read from it and has no response yet.
    Connection { received: Vec<u8> },
}

/// One end.
pub(super) struct Link(FdLink<Message>);

impl Link {
    pub(super) fn new(stream: UnixStream) -> Self {
        Self(FdLink::new(stream))
    }

    pub(super) fn from_fd(fd: OwnedFd) -> io::Result<Self> {
        let stream = std::os::unix::net::UnixStream::from(fd);
        stream.set_nonblocking(true)?;
        Ok(Self::new(UnixStream::from_std(stream)?))
    }

    pub(super) async fn send(&self, message: &Message, descriptors: &[OwnedFd]) -> io::Result<()> {
        self.0.send(message, descriptors).await
    }

    pub(super) async fn send_bytes(&self, bytes: &[u8], descriptors: &[OwnedFd]) -> io::Result<()> {
        self.0.send_bytes(bytes, descriptors).await
    }

    /// `None` when the other end is gone. Can be cancelled.
    pub(super) async fn receive(&mut self) -> Option<(Message, Vec<OwnedFd>)> {
        self.0.receive().await
    }

    /// Waits until the other end is gone, or has ended its direction.
    pub(super) async fn closed(&mut self) {
        while self.receive().await.is_some() {}
    }

    /// Ends this direction; what the other end still sends arrives.
    pub(super) fn close_sending(&self) {
        self.0.close_sending();
    }

    /// Waits until the other end serves; false when it is gone instead.
    pub(super) async fn wait_for_serving(&mut self) -> bool {
        while let Some((message, _)) = self.receive().await {
            if matches!(message, Message::Serving) {
                return true;
            }
        }
        false
    }

    /// Stops serving, and passes on what is unfinished.
    pub(super) async fn hand_over(&self, serving: &Serving) {
        let mut unfinished = serving.stop();
        let pass = async {
            while let Some(work) = unfinished.recv().await {
                match work {
                    Unfinished::Datagram { local, peer, query } => {
                        self.send(&Message::Datagram { local, peer, query }, &[]).await?;
                    }
                    Unfinished::Connection { stream, received } => {
                        self.send(&Message::Connection { received }, &[stream]).await?;
                    }
                }
            }
            io::Result::Ok(())
        };
        if !matches!(tokio::time::timeout(DRAIN_TIMEOUT, pass).await, Ok(Ok(()))) {
            tracing::warn!("failed to hand over the last DNS queries");
        }
    }

    /// Continues what the other end passes on, until it is gone. Can be cancelled.
    pub(super) async fn take_over(&mut self, serving: &Serving) {
        while let Some((message, mut descriptors)) = self.receive().await {
            match (message, descriptors.pop()) {
                (Message::Datagram { local, peer, query }, _) => {
                    serving.resume(Unfinished::Datagram { local, peer, query });
                }
                (Message::Connection { received }, Some(stream)) => {
                    serving.resume(Unfinished::Connection { stream, received });
                }
                _ => {}
            }
        }
    }
}
