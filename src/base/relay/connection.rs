//! Either end of a connection between a node and a hub.
//!
//! There is no periodic keepalive. An end pings only when it has sent something and receives nothing, so a dead connection is
//! found quickly while it is used, and an idle one costs no bytes.

use std::convert::Infallible;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use coracle_http::Io;
use coracle_http::progress::Progress;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::metrics::Metrics;
use crate::queue::Queue;
use crate::window::Window;
use crate::wire::{Frame, WireError};

/// A connection on which nothing arrives for this long is closed.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// What is sent this soon after an arrival is usually a reply, and needs none itself. TCP retransmits no sooner.
const REPLY_PERIOD: Duration = Duration::from_millis(200);
/// How long a reply may take before a ping is sent.
const PING_DELAY: Duration = Duration::from_millis(300);
/// How long the pong may take on a fast link.
const PONG_TIMEOUT: Duration = Duration::from_secs(1);
/// After such a pause a mobile radio is asleep, and the pong may take [`WAKE_TIMEOUT`]. A new handshake costs a metered link more
/// than ten minutes of probes.
const SLEEP_AFTER: Duration = Duration::from_secs(10);
const WAKE_TIMEOUT: Duration = Duration::from_secs(4);
/// The bytes after which reading and writing yield to other tasks. A batch of small datagrams fits rustls's buffer of 64 KiB.
const BATCH: usize = 60 << 10;
/// A frame counts at least this much towards a batch that is read.
const MIN_FRAME_COST: usize = 256;
const READ_SIZE: usize = 32 << 10;
/// Further control frames are dropped. Searches repeat theirs.
const MAX_CONTROL_BYTES: usize = 64 << 10;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum End {
    #[error("it was not used")]
    Idle,
    #[error("the other end is silent")]
    Silent,
    #[error("the other end closed it")]
    Closed,
    #[error("a newer connection replaces it")]
    Replaced,
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Wire(#[from] WireError),
}

/// Accepts frames from any thread, also before it has a stream.
pub(crate) struct Connection {
    state: Mutex<State>,
    writable: Notify,
    expecting: Notify,
    replaced: Notify,
    metrics: &'static Metrics,
}

struct State {
    control: Vec<u8>,
    queue: Queue,
    window: Window,
    pong: Option<u64>,
    wants_ping: bool,
    received: Instant,
    /// When the first frame was queued after which nothing has arrived.
    unanswered: Option<Instant>,
}

/// Counts an open connection.
struct Counted(&'static Metrics);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Relaxed);
    }
}

impl Connection {
    pub fn new(metrics: &'static Metrics) -> Self {
        let state = Mutex::new(State {
            control: Vec::new(),
            queue: Queue::new(metrics),
            window: Window::new(),
            pong: None,
            wants_ping: false,
            received: Instant::now(),
            unanswered: None,
        });
        Self { state, writable: Notify::new(), expecting: Notify::new(), replaced: Notify::new(), metrics }
    }

    /// Queues or drops a frame. Control frames go ahead of datagrams.
    pub fn send(&self, frame: Frame<'_>) {
        let bytes = frame.encode();
        let now = Instant::now();
        let mut state = self.state.lock();
        if let Frame::Datagram { node, channel, .. } = frame {
            state.queue.push(node, channel, bytes, now);
        } else if state.control.len() < MAX_CONTROL_BYTES && !state.control.ends_with(&bytes) {
            state.control.extend_from_slice(&bytes);
        }
        if state.unanswered.is_none() && now - state.received >= REPLY_PERIOD {
            state.unanswered = Some(now);
            self.expecting.notify_one();
        }
        drop(state);
        self.writable.notify_one();
    }

    /// Makes [`Self::run`] return.
    pub fn close(&self) {
        self.replaced.notify_one();
    }

    /// Exchanges frames on `stream`, and passes those that arrive to `handle`, except pings and pongs.
    pub async fn run(&self, stream: Io, progress: Progress, handle: &(dyn Fn(Frame<'_>) + Sync)) -> End {
        self.metrics.connections.fetch_add(1, Relaxed);
        let _counted = Counted(self.metrics);
        self.record_arrival();
        let (reader, writer) = tokio::io::split(stream);
        let Err(end) = tokio::select! {
            // After a stall of this process, what has arrived meanwhile must count before a timeout does.
            biased;
            () = self.replaced.notified() => Err(End::Replaced),
            ended = self.read(reader, handle) => ended,
            ended = self.write(writer) => ended,
            end = self.watch(progress) => Err(end),
        };
        end
    }

    fn record_arrival(&self) {
        let mut state = self.state.lock();
        state.received = Instant::now();
        state.unanswered = None;
    }

    async fn read(&self, mut stream: ReadHalf<Io>, handle: &(dyn Fn(Frame<'_>) + Sync)) -> Result<Infallible, End> {
        let mut buffer = BytesMut::new();
        let mut work = 0;
        loop {
            buffer.reserve(READ_SIZE);
            let count = stream.read_buf(&mut buffer).await?;
            if count == 0 {
                return Err(End::Closed);
            }
            self.metrics.received_bytes.fetch_add(count as u64, Relaxed);
            self.record_arrival();
            while let Some(length) = self.dispatch(&buffer, handle)? {
                buffer.advance(length);
                work += length.max(MIN_FRAME_COST);
                if work >= BATCH {
                    work = 0;
                    yield_now().await;
                }
            }
        }
    }

    /// Handles the first frame of `bytes` if it is complete, and returns its length.
    fn dispatch(&self, bytes: &[u8], handle: &(dyn Fn(Frame<'_>) + Sync)) -> Result<Option<usize>, WireError> {
        let Some((frame, length)) = Frame::decode(bytes)? else { return Ok(None) };
        match frame {
            Frame::Ping(number) => {
                self.state.lock().pong = Some(number);
                self.writable.notify_one();
            }
            Frame::Pong(number) => {
                self.state.lock().window.record_pong(number, Instant::now());
                self.writable.notify_one();
            }
            other => handle(other),
        }
        Ok(Some(length))
    }

    async fn write(&self, mut stream: WriteHalf<Io>) -> Result<Infallible, End> {
        let mut batch = Vec::new();
        loop {
            batch.clear();
            self.state.lock().fill(&mut batch, Instant::now());
            if batch.is_empty() {
                self.writable.notified().await;
                continue;
            }
            stream.write_all(&batch).await?;
            stream.flush().await?;
            self.metrics.sent_bytes.fetch_add(batch.len() as u64, Relaxed);
            yield_now().await;
        }
    }

    /// Returns when the connection is idle or the other end is silent.
    async fn watch(&self, progress: Progress) -> End {
        loop {
            let unanswered = self.state.lock().unanswered;
            let Some(since) = unanswered else {
                let deadline = self.state.lock().received + IDLE_TIMEOUT;
                if deadline <= Instant::now() {
                    return End::Idle;
                }
                let _ = timeout_at(deadline, self.expecting.notified()).await;
                continue;
            };
            let is_silent = || self.state.lock().unanswered == Some(since);
            sleep_until(since + PING_DELAY).await;
            if !is_silent() {
                continue;
            }
            self.state.lock().wants_ping = true;
            self.writable.notify_one();
            let arrival = async {
                while is_silent() {
                    sleep(PING_DELAY).await;
                }
            };
            let pause = since - self.state.lock().received;
            progress.unless_stalled(if pause > SLEEP_AFTER { WAKE_TIMEOUT } else { PONG_TIMEOUT }, arrival).await;
            if is_silent() {
                return End::Silent;
            }
        }
    }
}

impl State {
    /// Moves what may be sent now into `batch`.
    fn fill(&mut self, batch: &mut Vec<u8>, now: Instant) {
        batch.append(&mut self.control);
        if let Some(number) = self.pong.take() {
            batch.extend(Frame::Pong(number).encode());
        }
        let max_age = 2 * self.window.target();
        // A ping ends the batch, because the other end can read only whole TLS records.
        while batch.len() < BATCH && self.window.is_open() && !self.window.needs_ping() {
            let Some(frame) = self.queue.pop(max_age, now) else { break };
            self.window.record_sent(frame.len());
            batch.extend_from_slice(&frame);
        }
        let checks_silence = std::mem::take(&mut self.wants_ping) && !self.window.awaits_pong();
        if checks_silence || self.window.needs_ping() {
            batch.extend(Frame::Ping(self.window.record_ping(now)).encode());
        }
    }
}
