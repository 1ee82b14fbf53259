//! A stream that keeps the buffers behind it within the proxy's memory. Every connection, to clients and to backends, is one.
//!
//! hyper enlarges its read buffer whenever a read fills it, and has no way to shrink it. Only a sustained transfer therefore gets
//! large reads. hyper also offers the unused part of the buffer to each read, so an idle stream can return those pages.
//!
//! When memory is exhausted, small messages still pass and large transfers take turns. If that does not help, the streams whose
//! peers take nothing are broken off first, because their buffers are full.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::gauge::{Gauge, Level, MEASUREMENT_VALID};
use crate::timer::Stall;

/// A buffer of this size is given back when its stream has been silent for [`IDLE`].
const LARGE_BUFFER: usize = 16 << 10;
const IDLE: Duration = Duration::from_millis(500);
/// The bytes of one read, just below the size at which hyper would enlarge its buffer again.
const USUAL_READ: usize = LARGE_BUFFER - 1;
/// After this many bytes without a pause, a stream may read any amount while memory is plentiful.
const SUSTAINED: usize = 8 << 20;
/// The bytes of one read while memory is exhausted. A stream that has that many is a large transfer.
const SMALL_READ: usize = 1500;
/// How long a peer may take nothing while memory is exhausted.
const BLOCKED_MAX: Duration = Duration::from_secs(2);

pub(crate) struct Paced<S> {
    stream: S,
    gauge: Arc<Gauge>,
    /// The bytes that were read since the buffer was last given back.
    received: usize,
    /// Whether reads wait for memory.
    is_waiting: bool,
    /// Whether reads have resumed during this shortage.
    has_turn: bool,
    retry: Stall,
    idle: Stall,
    blocked: Stall,
}

impl<S> Paced<S> {
    pub(crate) fn new(stream: S, gauge: &Arc<Gauge>) -> Self {
        let (retry, idle, blocked) = Default::default();
        Self { stream, gauge: gauge.clone(), received: 0, is_waiting: false, has_turn: false, retry, idle, blocked }
    }

    fn unless_blocked<T>(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.blocked.end();
            return written;
        }
        while self.blocked.expired(cx, || Instant::now() + BLOCKED_MAX) {
            self.blocked.end();
            if self.gauge.has_been_exhausted_for(BLOCKED_MAX) && self.gauge.take_break() {
                return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
            }
        }
        Poll::Pending
    }
}

impl<S: AsyncRead + Unpin> Paced<S> {
    fn poll_within_memory(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let level = self.gauge.level();
        if level < Level::Exhausted && std::mem::take(&mut self.is_waiting) {
            self.gauge.admit();
            self.has_turn = true;
        }
        self.has_turn = self.has_turn && level > Level::Ample && !self.gauge.is_turn_over();
        if level < Level::Exhausted || self.has_turn {
            let may_grow = self.received >= SUSTAINED && self.gauge.is_plentiful();
            return self.poll_read_at_most(cx, buffer, if may_grow { usize::MAX } else { USUAL_READ }).map_ok(drop);
        }
        if !self.is_waiting {
            return self
                .poll_read_at_most(cx, buffer, SMALL_READ)
                .map_ok(|count| self.is_waiting = count == SMALL_READ);
        }
        if level == Level::Critical && self.gauge.take_break() {
            return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
        }
        while self.retry.expired(cx, || Instant::now() + MEASUREMENT_VALID) {
            self.retry.end();
        }
        Poll::Pending
    }

    fn poll_read_at_most(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
        most: usize,
    ) -> Poll<io::Result<usize>> {
        let room = buffer.remaining();
        ready!(Pin::new(&mut (&mut self.stream).take(most as u64)).poll_read(cx, buffer))?;
        Poll::Ready(Ok(room - buffer.remaining()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Paced<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        let polled = self.poll_within_memory(cx, buffer);
        // Streams that wait return buffers of any size, or they would wait for the memory that they hold themselves.
        let kept = if self.is_waiting { 1 } else { LARGE_BUFFER };
        if polled.is_ready() {
            let count = room - buffer.remaining();
            self.received = self.received.saturating_add(count);
            self.gauge.grow(count);
            self.idle.end();
        } else if room.min(self.received) >= kept && self.idle.expired(cx, || Instant::now() + IDLE) {
            self.received = 0;
            self.gauge.give_back(buffer);
        }
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Paced<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, data);
        self.unless_blocked(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, data);
        self.unless_blocked(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A flush may succeed while writes are still blocked, so it does not count as progress.
        match Pin::new(&mut self.stream).poll_flush(cx) {
            Poll::Pending => self.unless_blocked(cx, Poll::Pending),
            flushed => flushed,
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use tokio::io::{AsyncWriteExt, DuplexStream, duplex};
    use tokio::time::timeout;

    use super::*;
    use crate::gauge::FakeMemory;

    const CAPACITY: usize = 128 << 10;
    const MINUTE: Duration = Duration::from_secs(60);

    fn pair() -> (Arc<FakeMemory>, Paced<DuplexStream>, DuplexStream) {
        let memory = Arc::new(FakeMemory::default());
        let (near, far) = duplex(CAPACITY);
        (memory.clone(), Paced::new(near, &Arc::new(Gauge::new(Some(memory)))), far)
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_stream_gives_its_buffer_back_once_after_each_burst() {
        let (memory, mut near, mut far) = pair();
        let mut buffer = vec![0; CAPACITY];
        for (length, discarded) in [(100, 0), (CAPACITY, CAPACITY), (100, CAPACITY), (CAPACITY, 2 * CAPACITY)] {
            far.write_all(&buffer[..length]).await.unwrap();
            near.read_exact(&mut buffer[..length]).await.unwrap();
            timeout(MINUTE, near.read(&mut buffer)).await.unwrap_err();
            assert_eq!(memory.discarded.load(Relaxed), discarded);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_sustained_transfer_gets_large_reads_and_only_while_memory_is_plentiful() {
        for (received, percent, expected) in [(0, 0, USUAL_READ), (SUSTAINED, 0, CAPACITY), (SUSTAINED, 25, USUAL_READ)]
        {
            let (memory, mut near, mut far) = pair();
            let mut buffer = vec![0; CAPACITY];
            memory.set(&near.gauge, percent);
            for _ in 0..received / CAPACITY {
                far.write_all(&buffer).await.unwrap();
                near.read_exact(&mut buffer).await.unwrap();
            }
            far.write_all(&buffer).await.unwrap();
            assert_eq!(near.read(&mut buffer).await.unwrap(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_memory_small_messages_pass_and_a_large_transfer_waits() {
        let (memory, mut near, mut far) = pair();
        let mut buffer = vec![0; CAPACITY];
        memory.set(&near.gauge, 95);
        for _ in 0..10 {
            far.write_all(&buffer[..1000]).await.unwrap();
            assert_eq!(near.read(&mut buffer).await.unwrap(), 1000);
            timeout(MINUTE, near.read(&mut buffer)).await.unwrap_err();
        }

        memory.set(&near.gauge, 0);
        memory.set(&near.gauge, 85);
        far.write_all(&buffer).await.unwrap();
        assert_eq!(near.read(&mut buffer).await.unwrap(), SMALL_READ);
        let begin = Instant::now();
        let recovery = async {
            tokio::time::sleep(BLOCKED_MAX).await;
            memory.percent.store(75, Relaxed);
        };
        let (rest, ()) = tokio::join!(near.read(&mut buffer), recovery);
        assert_eq!(rest.unwrap(), USUAL_READ);
        assert!(begin.elapsed() >= BLOCKED_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_transfer_fails_if_memory_stays_exhausted_or_nears_the_limit() {
        for (percent, seconds) in [(85, 10), (95, 0)] {
            let (memory, mut near, mut far) = pair();
            let (mut buffer, begin) = (vec![0; CAPACITY], Instant::now());
            memory.set(&near.gauge, percent);
            far.write_all(&buffer).await.unwrap();
            assert_eq!(near.read_exact(&mut buffer).await.unwrap_err().kind(), io::ErrorKind::OutOfMemory);
            assert_eq!(begin.elapsed().as_secs(), seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_that_waits_gives_back_even_a_small_buffer() {
        let (memory, mut near, mut far) = pair();
        let mut buffer = vec![0; 8 << 10];
        memory.set(&near.gauge, 85);
        far.write_all(&buffer).await.unwrap();
        assert_eq!(near.read(&mut buffer).await.unwrap(), SMALL_READ);
        timeout(BLOCKED_MAX, near.read(&mut buffer)).await.unwrap_err();
        assert_eq!(memory.discarded.load(Relaxed), buffer.len());
    }

    #[tokio::test(start_paused = true)]
    async fn while_memory_hovers_around_exhaustion_only_a_peer_that_takes_nothing_is_broken_off() {
        let (memory, mut near, mut far) = pair();
        let (mut buffer, gauge) = (vec![0; CAPACITY], near.gauge.clone());
        for _ in 0..60 {
            memory.set(&gauge, 85);
            far.write_all(&buffer[..2 * SMALL_READ]).await.unwrap();
            assert_eq!(near.read(&mut buffer).await.unwrap(), SMALL_READ);
            timeout(BLOCKED_MAX / 2, near.read(&mut buffer)).await.unwrap_err();
            memory.set(&gauge, 79);
            assert_eq!(near.read(&mut buffer).await.unwrap(), SMALL_READ);
        }
        memory.set(&gauge, 85);
        assert!(gauge.has_been_exhausted_for(MINUTE));
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_that_has_waited_goes_on_for_one_turn() {
        let (memory, mut near, mut far) = pair();
        let mut buffer = vec![0; CAPACITY];
        far.write_all(&buffer).await.unwrap();
        for (percent, pause, expected) in
            [(81, 0, SMALL_READ), (79, 0, USUAL_READ), (84, 0, USUAL_READ), (84, 1, SMALL_READ)]
        {
            memory.set(&near.gauge, percent);
            tokio::time::sleep(Duration::from_secs(pause)).await;
            assert_eq!(near.read(&mut buffer).await.unwrap(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_more_transfers_are_broken_off_than_it_takes_to_recover() {
        let memory = Arc::new(FakeMemory::default());
        let gauge = Arc::new(Gauge::new(Some(memory.clone())));
        memory.set(&gauge, 85);
        let transfer = async |_| {
            let ((near, mut far), mut buffer) = (duplex(CAPACITY), vec![0; CAPACITY]);
            far.write_all(&buffer).await.unwrap();
            let result = Paced::new(near, &gauge).read_exact(&mut buffer).await;
            memory.percent.store(75, Relaxed);
            result.is_err()
        };
        let failed = futures::future::join_all((0..25).map(transfer)).await;
        assert_eq!(failed.into_iter().filter(|has_failed| *has_failed).count(), 16);
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_takes_nothing_is_broken_off_only_while_memory_is_exhausted() {
        let (memory, mut near, _far) = pair();
        let data = vec![0; 2 * CAPACITY];
        memory.set(&near.gauge, 75);
        timeout(MINUTE, near.write_all(&data)).await.unwrap_err();
        memory.percent.store(85, Relaxed);
        let written = timeout(MINUTE, near.write_all(&data)).await.unwrap();
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::OutOfMemory);
    }
}
