//! Messages with file descriptors between two processes of a node, as JSON lines on a Unix socket.
//!
//! The two ends may be different releases. Messages may be added, since unknown lines are skipped, but never changed.

use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsRawFd, OwnedFd};

use coracle_shim::wire::{Receiver, send_with_fds};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::UnixStream;

#[derive(Serialize, Deserialize)]
struct Line<M> {
    descriptors: usize,
    message: M,
}

/// One end.
pub struct FdLink<M> {
    stream: UnixStream,
    receiver: Receiver,
    message: PhantomData<fn(M) -> M>,
}

impl<M: Serialize + DeserializeOwned> FdLink<M> {
    /// The end at `stream`.
    pub fn new(stream: UnixStream) -> Self {
        Self { stream, receiver: Receiver::default(), message: PhantomData }
    }

    /// Sends a message with copies of `descriptors`.
    pub async fn send(&self, message: &M, descriptors: &[OwnedFd]) -> io::Result<()> {
        let mut line = serde_json::to_vec(&Line { descriptors: descriptors.len(), message })?;
        line.push(b'\n');
        self.send_bytes(&line, descriptors).await
    }

    /// Sends lines that are already encoded.
    pub async fn send_bytes(&self, mut bytes: &[u8], mut descriptors: &[OwnedFd]) -> io::Result<()> {
        while !bytes.is_empty() {
            let send = || send_with_fds(self.stream.as_raw_fd(), bytes, descriptors);
            let sent = self.stream.async_io(Interest::WRITABLE, send).await?;
            (bytes, descriptors) = (&bytes[sent..], &[]);
        }
        Ok(())
    }

    /// `None` when the other end is gone. Can be cancelled.
    pub async fn receive(&mut self) -> Option<(M, Vec<OwnedFd>)> {
        let Self { stream, receiver, .. } = self;
        loop {
            while let Some(line) = receiver.line() {
                let line: Line<serde_json::Value> = serde_json::from_slice(&line).ok()?;
                let descriptors = receiver.take_fds(line.descriptors)?;
                if let Ok(message) = serde_json::from_value(line.message) {
                    return Some((message, descriptors));
                }
            }
            if !stream.async_io(Interest::READABLE, || receiver.receive(stream.as_raw_fd())).await.ok()? {
                return None;
            }
        }
    }

    /// Ends this direction; what the other end still sends arrives.
    pub fn close_sending(&self) {
        // It fails only when the other end is gone.
        let _ = nix::sys::socket::shutdown(self.stream.as_raw_fd(), nix::sys::socket::Shutdown::Write);
    }
}
