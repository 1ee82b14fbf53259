//! Bodies are received before a request takes a seat, so that a slow sender keeps nobody waiting but itself. What they may hold in
//! memory has a bound, of which no sender gets more than it leaves to others.

use crate::transport::listener::MAX_BODY;
use coracle_apimachinery::body::{Body, CollectError};
use coracle_apimachinery::status::Status;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// Bytes of all bodies that are received or wait for their turn.
const TOTAL: usize = 64 * 1024 * 1024;
/// What a body costs beside its bytes.
const OVERHEAD: usize = 4 * 1024;
/// Bodies of one sender that may wait for room. Whoever gives some back wakes all who wait.
const WAITING_MAX: usize = 64;
/// A sender has this long, and a second more for so many bytes.
const GRACE: Duration = Duration::from_secs(10);
const BYTES_PER_SECOND: usize = 128 * 1024;
/// For a thin link, it earns another second with so many bytes that have arrived. `deadline::upload` limits the total.
const MIN_BYTES_PER_SECOND: usize = 2 * 1024;

/// All bodies on their way.
#[derive(Default)]
pub struct Bodies {
    held: Mutex<Held>,
    /// Somebody gave bytes back.
    room: Notify,
}

#[derive(Default)]
struct Held {
    total: usize,
    by_user: HashMap<String, Sender>,
}

/// What one sender has on its way.
#[derive(Default)]
struct Sender {
    bytes: usize,
    waiting: usize,
}

impl Held {
    /// A sender may hold as much as it leaves free: half when it is alone, and there is always something left for the next one.
    fn take(&mut self, user: &str, bytes: usize, is_exempt: bool) -> bool {
        let holds = self.by_user.get(user).map_or(0, |sender| sender.bytes);
        if !is_exempt && holds + bytes > TOTAL.saturating_sub(self.total) {
            return false;
        }
        self.total += bytes;
        match self.by_user.get_mut(user) {
            Some(sender) => sender.bytes += bytes,
            None => drop(self.by_user.insert(user.to_owned(), Sender { bytes, waiting: 0 })),
        }
        true
    }

    fn give_back(&mut self, user: &str, bytes: usize) {
        self.total -= bytes;
        self.release(user, |sender| sender.bytes -= bytes);
    }

    /// Lets another body wait, unless the sender has too many that do.
    fn wait(&mut self, user: &str) -> bool {
        let sender = self.by_user.entry(user.to_owned()).or_default();
        let may_wait = sender.waiting < WAITING_MAX;
        sender.waiting += usize::from(may_wait);
        may_wait
    }

    /// Forgets a sender that has nothing left.
    fn release(&mut self, user: &str, change: impl FnOnce(&mut Sender)) {
        if let Some(sender) = self.by_user.get_mut(user) {
            change(sender);
            if sender.bytes == 0 && sender.waiting == 0 {
                self.by_user.remove(user);
            }
        }
    }
}

/// A body that waits for room.
struct Waiting<'a> {
    bodies: &'a Bodies,
    user: &'a str,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.bodies.held.lock().release(self.user, |sender| sender.waiting -= 1);
    }
}

/// The bytes of one body; dropping it gives them back.
pub struct Reserved {
    bodies: Arc<Bodies>,
    user: String,
    bytes: usize,
}

impl Drop for Reserved {
    fn drop(&mut self) {
        self.bodies.held.lock().give_back(&self.user, self.bytes);
        self.bodies.room.notify_waiters();
    }
}

impl Bodies {
    /// Receives a whole body of `declared` bytes. The guard belongs to it.
    ///
    /// # Errors
    /// 413 when it is too large, 429 when its sender holds too much already, 504 when it comes too slowly.
    pub async fn receive(
        self: &Arc<Self>,
        user: &str,
        is_exempt: bool,
        declared: Option<u64>,
        body: Body,
    ) -> Result<(Body, Reserved), Status> {
        let most = declared.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(MAX_BODY);
        if most > MAX_BODY {
            return Err(CollectError::TooLarge { limit: MAX_BODY }.into());
        }
        let deadline = tokio::time::Instant::now() + GRACE + Duration::from_secs((most / BYTES_PER_SECOND) as u64);
        let reserved = tokio::time::timeout_at(deadline, self.reserve(user, is_exempt, most + OVERHEAD));
        let mut reserved = reserved.await.ok().flatten().ok_or_else(|| {
            Status::too_many_requests("Too many request bodies are in flight, please try again later.", 1)
        })?;
        let bytes = collect(body, deadline).await?;
        reserved.shrink(bytes.len() + OVERHEAD);
        Ok((Body::full(bytes), reserved))
    }

    /// Waits for room; none when too many of this sender do.
    async fn reserve(self: &Arc<Self>, user: &str, is_exempt: bool, bytes: usize) -> Option<Reserved> {
        let mut waiting = None;
        loop {
            // Made before the check, so that nothing given back in between is missed.
            let room = self.room.notified();
            {
                let mut held = self.held.lock();
                if held.take(user, bytes, is_exempt) {
                    return Some(Reserved { bodies: self.clone(), user: user.to_owned(), bytes });
                }
                if waiting.is_none() {
                    if !held.wait(user) {
                        return None;
                    }
                    waiting = Some(Waiting { bodies: self, user });
                }
            }
            room.await;
        }
    }
}

impl Reserved {
    fn shrink(&mut self, bytes: usize) {
        if let Some(less) = self.bytes.checked_sub(bytes).filter(|less| *less > 0) {
            self.bodies.held.lock().give_back(&self.user, less);
            self.bytes = bytes;
            self.bodies.room.notify_waiters();
        }
    }
}

async fn collect(body: Body, mut deadline: tokio::time::Instant) -> Result<bytes::Bytes, Status> {
    let arrived = Arc::new(AtomicUsize::new(0));
    let counter = arrived.clone();
    let counted = http_body_util::BodyExt::map_frame(body, move |frame| {
        counter.fetch_add(frame.data_ref().map_or(0, bytes::Bytes::len), Ordering::Relaxed);
        frame
    });
    let mut whole = std::pin::pin!(Body::new(counted).collect(MAX_BODY));
    loop {
        if let Ok(bytes) = tokio::time::timeout_at(deadline, &mut whole).await {
            return Ok(bytes?);
        }
        let earned = arrived.swap(0, Ordering::Relaxed) / MIN_BYTES_PER_SECOND;
        if earned == 0 {
            return Err(Status::timeout("the request body did not arrive in time", 0));
        }
        deadline += Duration::from_secs(earned as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use futures::FutureExt;

    fn silent() -> Body {
        Body::stream(futures::stream::pending())
    }

    #[test]
    fn nobody_takes_more_than_is_left() {
        const MIB: usize = 1024 * 1024;
        let mut held = Held::default();
        assert_eq!((0..64).take_while(|_| held.take("a", MIB, false)).count(), 32);
        assert_eq!((0..64).take_while(|_| held.take("b", MIB, false)).count(), 16);
        assert!(held.take("c", 3 * MIB, false) && !held.take("a", MIB, false));
        assert!(held.take("admin", 40 * MIB, true), "exempt");
        held.give_back("admin", 40 * MIB);
        held.give_back("a", 32 * MIB);
        assert!(held.take("a", MIB, false));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_body_is_cut_off_and_holds_up_only_its_sender() {
        let bodies = Arc::new(Bodies::default());
        let declared = Some(MAX_BODY as u64);
        let slow: Vec<_> = (0..400)
            .map(|_| {
                let bodies = bodies.clone();
                tokio::spawn(
                    async move { bodies.receive("slow", false, declared, silent()).await.err().map(|e| e.code()) },
                )
            })
            .collect();
        while bodies.held.lock().by_user.get("slow").is_none_or(|sender| sender.waiting < WAITING_MAX) {
            tokio::task::yield_now().await;
        }
        let one_more = bodies.receive("slow", false, declared, Body::full("{}")).now_or_never();
        assert_eq!(one_more.unwrap().err().unwrap().code(), 429, "not more than so many wait");
        let other = bodies.receive("other", false, declared, Body::full("{}")).now_or_never();
        assert_eq!(other.unwrap().unwrap().0.collect(9).await.unwrap(), Bytes::from("{}"));
        let mut codes = std::collections::BTreeSet::new();
        for answer in slow {
            codes.insert(answer.await.unwrap());
        }
        assert!(codes.iter().all(|code| matches!(code, Some(429 | 504))), "{codes:?}");
        let held = bodies.held.lock();
        assert!(held.total == 0 && held.by_user.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_arrives_over_a_thin_link_but_not_as_a_trickle() {
        for (per_second, refusal) in [(8000_usize, None), (100, Some(504))] {
            let pieces = futures::StreamExt::then(futures::stream::iter(0..40), move |_| async move {
                tokio::time::sleep(Duration::from_secs(1)).await;
                Ok::<_, coracle_apimachinery::body::BoxError>(Bytes::from(vec![0_u8; per_second]))
            });
            let bodies = Arc::new(Bodies::default());
            let received = bodies.receive("a", false, Some(40 * per_second as u64), Body::stream(pieces)).await;
            assert_eq!(received.err().map(|status| status.code()), refusal);
        }
    }

    #[tokio::test]
    async fn what_is_too_large_is_refused_at_once() {
        let bodies = Arc::new(Bodies::default());
        let refused = bodies.receive("a", false, Some(1 << 40), silent()).now_or_never();
        assert_eq!(refused.unwrap().err().unwrap().code(), 413);
    }
}
