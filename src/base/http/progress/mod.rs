//! Deadlines that follow the round trip and the progress of a TCP connection.
//!
//! A ping or a response waits behind all data that its connection has queued, which takes minutes on a thin link. So these deadlines
//! count only the time in which no data moves. The kernel is consulted only when a wait is already long.

mod socket;
mod stream;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use coracle_apimachinery::traffic::Traffic;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, sleep_until};

use self::socket::SocketState;
use self::stream::Measured;
use crate::Io;

/// hyper's timeout for a ping on a connection with [`Progress::keep_alive`]. hyper cannot send pings without one.
pub const PING_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Fewer bytes are pings and short messages, not a transfer.
const MIN_TRANSFER: u32 = 512;
/// TCP needs about this many round trips for a packet that is lost twice.
const ROUND_TRIPS: u32 = 10;
/// Every deadline already allows this much for the network.
const INCLUDED: Duration = Duration::from_secs(1);
const MAX_SLACK: Duration = Duration::from_secs(30);

/// When an HTTP/2 connection counts as dead.
#[derive(Clone, Copy, Debug)]
pub struct KeepAlive {
    /// The silence after which a ping is sent.
    pub interval: Duration,
    /// How much longer the silence may last on a fast link.
    pub timeout: Duration,
}

/// The measurements of one connection, which clones share. Until a stream is attached, its deadlines are fixed.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// The local and the remote address.
    addresses: Mutex<Option<(SocketAddr, SocketAddr)>>,
    received: Mutex<Received>,
    keep_alive: OnceLock<KeepAlive>,
    traffic: OnceLock<&'static Traffic>,
    has_timed_out: AtomicBool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Received {
    bytes: u64,
    at: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Sample {
    received: u64,
    socket: SocketState,
}

impl Sample {
    fn has_moved_since(&self, earlier: &Sample) -> bool {
        // The kernel of a frozen process acknowledges too, but it does so at once or not at all.
        let has_backlog = earlier.socket.queued.min(self.socket.queued) >= MIN_TRANSFER;
        let is_sending = has_backlog && self.socket.acknowledged > earlier.socket.acknowledged;
        is_sending || self.received >= earlier.received + u64::from(MIN_TRANSFER)
    }
}

impl Progress {
    /// Measures this stream from now on.
    pub fn attach(&self, stream: TcpStream) -> Io {
        self.observe(&stream);
        Box::new(Measured::new(stream, self.clone()))
    }

    /// Follows the round trip of a stream that is not attached yet.
    pub fn observe(&self, stream: &TcpStream) {
        *self.0.addresses.lock() = stream.local_addr().ok().zip(stream.peer_addr().ok());
    }

    /// Makes the attached stream fail when its peer is silent. The caller has hyper send the pings, with [`PING_TIMEOUT`].
    /// The times of the first call stay in force, and are returned.
    pub fn keep_alive(&self, keep_alive: KeepAlive) -> KeepAlive {
        *self.0.keep_alive.get_or_init(|| keep_alive)
    }

    /// Whether the stream has failed because its peer was silent, which does not happen to one that the peer closes.
    pub fn has_timed_out(&self) -> bool {
        self.0.has_timed_out.load(Ordering::Relaxed)
    }

    /// Adds the bytes of the attached stream to `traffic` from now on. Only the first call counts.
    pub fn count_in(&self, traffic: &'static Traffic) {
        self.0.traffic.get_or_init(|| traffic);
    }

    /// The recent round trip, which is zero if it is unknown.
    pub fn round_trip(&self) -> Duration {
        self.sample().socket.round_trip
    }

    /// What the link adds to a deadline.
    pub fn slack(&self) -> Duration {
        slack(self.round_trip())
    }

    /// Runs `work` for `limit` and the slack. It suits handshakes, which a stranger must not prolong at will.
    pub fn within<F: Future>(&self, limit: Duration, work: F) -> impl Future<Output = Option<F::Output>> + use<F> {
        until(self.clone().elapsed(limit), work)
    }

    /// Runs `work` until no data has moved for `limit` and the slack.
    pub fn unless_stalled<F: Future>(
        &self,
        limit: Duration,
        work: F,
    ) -> impl Future<Output = Option<F::Output>> + use<F> {
        until(self.clone().stalled(limit), work)
    }

    /// Whether the attached stream has received anything within `period`.
    pub fn has_received_within(&self, period: Duration) -> bool {
        self.received().at.is_some_and(|at| at.elapsed() < period)
    }

    /// Whether data waits to be delivered to the peer.
    pub fn has_backlog(&self) -> bool {
        self.sample().socket.queued >= MIN_TRANSFER
    }

    /// Returns when no data has moved for `limit` and the slack.
    pub fn stalled(self, limit: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut moved = Instant::now();
            sleep(SAMPLE_INTERVAL.min(limit / 2)).await;
            let mut earlier = self.sample();
            loop {
                let left = limit.saturating_add(slack(earlier.socket.round_trip)).saturating_sub(moved.elapsed());
                if left.is_zero() {
                    return;
                }
                sleep(SAMPLE_INTERVAL.min(left)).await;
                let sample = self.sample();
                if sample.has_moved_since(&earlier) {
                    moved = Instant::now();
                }
                earlier = sample;
            }
        })
    }

    fn elapsed(self, limit: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            sleep(limit).await;
            sleep(self.slack()).await;
        })
    }

    /// Returns when nothing has arrived since a ping was due, and no data is leaving either.
    async fn silence(self, keep_alive: KeepAlive) {
        loop {
            let last = self.received();
            sleep_until(last.at.unwrap_or_else(Instant::now) + keep_alive.interval).await;
            let arrival = async {
                while self.received().bytes == last.bytes {
                    sleep(SAMPLE_INTERVAL).await;
                }
            };
            self.unless_stalled(keep_alive.timeout, arrival).await;
            if self.received().bytes == last.bytes {
                self.0.has_timed_out.store(true, Ordering::Relaxed);
                return;
            }
        }
    }

    fn count(&self, bytes: usize) {
        if let Some(traffic) = self.0.traffic.get() {
            traffic.add_segments(bytes);
        }
    }

    fn record(&self, bytes: usize) {
        self.count(bytes);
        let mut received = self.0.received.lock();
        received.bytes += bytes as u64;
        received.at = Some(Instant::now());
    }

    fn received(&self) -> Received {
        *self.0.received.lock()
    }

    fn sample(&self) -> Sample {
        let addresses = *self.0.addresses.lock();
        let socket = addresses.and_then(|(local, remote)| socket::state(local, remote)).unwrap_or_default();
        Sample { received: self.received().bytes, socket }
    }
}

/// What a link adds to a deadline. It is zero up to a round trip of 100 ms.
pub fn slack(round_trip: Duration) -> Duration {
    round_trip.saturating_mul(ROUND_TRIPS).saturating_sub(INCLUDED).min(MAX_SLACK)
}

fn until<F: Future>(mut deadline: BoxFuture<'static, ()>, work: F) -> impl Future<Output = Option<F::Output>> {
    let mut work = Box::pin(work);
    std::future::poll_fn(move |cx| match work.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => deadline.as_mut().poll(cx).map(|()| None),
    })
}
