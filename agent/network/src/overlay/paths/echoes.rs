//! Echo requests to the overlay addresses of other nodes. Kernels respond to them, so a node of an earlier release has a direct
//! path too, as has one whose agent is down.

use std::io;
use std::net::IpAddr;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::overlay::probe::Echo;

/// A sequence number holds a stamp without so many of its lowest bits, which leaves a range of four seconds.
const DROPPED_BITS: u32 = 6;

/// The sockets for IPv4 and IPv6, once they are needed.
#[derive(Default)]
pub struct Echoes([Option<AsyncFd<Echo>>; 2]);

impl Echoes {
    pub fn socket(&mut self, ipv6: bool) -> io::Result<&Echo> {
        let slot = &mut self.0[usize::from(ipv6)];
        let socket = match slot.take() {
            Some(socket) => socket,
            None => {
                let echo = Echo::open_lasting(ipv6)?;
                // SAFETY: `Echo` owns its descriptor and never replaces it.
                unsafe { AsyncFd::register_with_interest(echo, Interest::READABLE)? }
            }
        };
        Ok(slot.insert(socket).get_ref())
    }

    /// Waits for a reply, and returns its source and sequence number. Cancellation loses none.
    pub async fn reply(&self) -> (IpAddr, u16) {
        let [four, six] = &self.0;
        tokio::select! {
            found = reply(four.as_ref()) => found,
            found = reply(six.as_ref()) => found,
        }
    }
}

async fn reply(socket: Option<&AsyncFd<Echo>>) -> (IpAddr, u16) {
    if let Some(socket) = socket {
        while let Ok(packet) = socket.async_io(Interest::READABLE, Echo::next_reply).await {
            if let Some(found) = packet {
                return found;
            }
        }
    }
    std::future::pending().await
}

/// The sequence number of a request that is sent at `stamp`.
pub fn sequence(stamp: u32) -> u16 {
    (stamp >> DROPPED_BITS) as u16
}

/// The round trip in microseconds, rounded up, of a reply that arrives at `stamp`.
pub fn round_trip(replied: u16, stamp: u32) -> u32 {
    (u32::from(sequence(stamp).wrapping_sub(replied)) + 1) << DROPPED_BITS
}
