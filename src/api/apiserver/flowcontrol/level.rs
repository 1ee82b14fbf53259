//! A priority level at work: waits for seats on the real clock and gives them back.

use super::queues::{Arrival, Called, QueuePosition, Queues, Refusal, Ticket};
use super::work::Work;
use super::{RequestRecord, refusals::Refusals};
use coracle_strategy::flow::objects::EXEMPT;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

/// The queues of a level: who waits gets the seat itself.
pub type LevelQueues = Queues<RequestRecord, oneshot::Sender<Seat>>;

/// One priority level. It outlives its configuration while requests have seats in it.
pub struct Level {
    pub name: String,
    pub queues: Mutex<LevelQueues>,
    refusals: Mutex<Refusals>,
}

/// The place of one request among those worked on at once. Dropping it gives the place back.
pub struct Seat(Held);

enum Held {
    Always {
        _permit: Permit,
    },
    /// Until the timer takes it away.
    ForATime {
        _permit: Arc<Mutex<Option<Permit>>>,
        _timer: Timer,
    },
}

struct Permit {
    level: Arc<Level>,
    ticket: Option<Ticket>,
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            self.level.update(|queues, now| queues.finish(ticket, now));
        }
    }
}

struct Timer(AbortHandle);

impl Drop for Timer {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Seat {
    fn new(level: &Arc<Level>, ticket: Ticket) -> Seat {
        Seat(Held::Always { _permit: Permit { level: level.clone(), ticket: Some(ticket) } })
    }

    /// Gives the place back after this time at the latest: a holder that waits for a slow reader keeps nobody out.
    pub fn for_at_most(self, time: Duration) -> Seat {
        let permit = match self.0 {
            Held::Always { _permit: permit } if permit.level.name != EXEMPT => permit,
            held => return Seat(held),
        };
        let Ok(runtime) = Handle::try_current() else { return Seat(Held::Always { _permit: permit }) };
        let permit = Arc::new(Mutex::new(Some(permit)));
        // The timer must not keep what its holder has dropped.
        let timed = Arc::downgrade(&permit);
        let timer = runtime.spawn(coracle_tasks::boxed(async move {
            tokio::time::sleep(time).await;
            let permit = timed.upgrade().and_then(|timed| timed.lock().take());
            drop(permit);
        }));
        Seat(Held::ForATime { _permit: permit, _timer: Timer(timer.abort_handle()) })
    }
}

/// Takes a request out of its queue when its caller has left or its time is over.
struct Queued<'a> {
    level: &'a Arc<Level>,
    place: QueuePosition,
    is_timeout: bool,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        // Whoever was called meanwhile has left already; its seat is given back by its own drop.
        self.level.update(|queues, now| match queues.leave(self.place, self.is_timeout, now) {
            // Others may have waited behind a request that needed more seats than there are.
            true => queues.tick(now),
            false => Called::new(),
        });
    }
}

impl Level {
    pub fn new(name: &str, queues: LevelQueues) -> Level {
        Level { name: name.to_owned(), queues: Mutex::new(queues), refusals: Mutex::default() }
    }

    /// Waits for a seat, at most for `timeout`.
    ///
    /// # Errors
    /// Why there is none.
    pub async fn enter(
        self: &Arc<Self>,
        hash: u64,
        work: Work,
        note: RequestRecord,
        timeout: Duration,
    ) -> Result<Seat, Refusal> {
        let mut receiver = None;
        let arrival = {
            let waiter = || {
                let (sender, waiting) = oneshot::channel();
                receiver = Some(waiting);
                sender
            };
            let mut queues = self.queues.lock();
            let (arrival, called) = queues.arrive(hash, work, Instant::now(), note, waiter);
            let timer = queues.timer();
            drop(queues);
            self.call(called, timer);
            arrival
        };
        match (arrival, receiver) {
            (Arrival::Served(ticket), _) => Ok(Seat::new(self, ticket)),
            (Arrival::Waits(place), Some(receiver)) => {
                let mut queued = Queued { level: self, place, is_timeout: false };
                if let Ok(Ok(seat)) = tokio::time::timeout(timeout, receiver).await {
                    return Ok(seat);
                }
                queued.is_timeout = true;
                Err(Refusal::TimeOut)
            }
            (Arrival::Waits(_), None) => Err(Refusal::TimeOut),
            (Arrival::Refused(why), _) => Err(why),
        }
    }

    /// Notes a refusal and returns in how many seconds its caller should try again.
    pub fn refuse(&self) -> u64 {
        self.refusals.lock().add(Instant::now())
    }

    /// Changes the queues and calls whoever may go on.
    pub fn update(self: &Arc<Self>, change: impl FnOnce(&mut LevelQueues, Instant) -> Called<oneshot::Sender<Seat>>) {
        let mut queues = self.queues.lock();
        let called = change(&mut queues, Instant::now());
        let timer = queues.timer();
        drop(queues);
        self.call(called, timer);
    }

    /// Must not be called with the queues locked: a seat that nobody wants is given back at once.
    fn call(self: &Arc<Self>, called: Called<oneshot::Sender<Seat>>, timer: Option<Instant>) {
        for (waiter, ticket) in called {
            drop(waiter.send(Seat::new(self, ticket)));
        }
        // Without a runtime nobody waits.
        if let Some(at) = timer
            && let Ok(runtime) = Handle::try_current()
        {
            let level = self.clone();
            runtime.spawn(coracle_tasks::boxed(async move {
                tokio::time::sleep_until(at.into()).await;
                level.update(LevelQueues::tick);
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::config::Config;
    use super::*;
    use crate::routing::query::Query;
    use crate::routing::request::RequestInfo;
    use coracle_auth::Identity;
    use coracle_strategy::flow::rules::LevelKind;
    use futures::FutureExt;
    use http::Method;

    /// The level of users, with one seat.
    fn one_seat() -> (Arc<Level>, impl Fn() -> RequestRecord) {
        let config = Config::new(
            coracle_strategy::flow::objects::suggested_schemas(),
            coracle_strategy::flow::objects::suggested_levels(),
            600,
            None,
        );
        let caller = Identity::in_process("jane", &[]);
        let info = RequestInfo::new(&Method::GET, "/version", &Query::default()).unwrap();
        let schema = config.classify(caller.user(), &info).unwrap().clone();
        let level = schema.level.clone();
        let queuing = coracle_strategy::flow::rules::Queuing { queues: 4, hand_size: 2, length_limit: 5 };
        level.update(|queues, now| queues.configure(LevelKind::Queue(queuing), 1, now));
        (level, move || RequestRecord { schema: schema.clone(), caller: caller.clone(), namespace: String::new() })
    }

    const TIMEOUT: Duration = Duration::from_secs(15);

    #[tokio::test(start_paused = true)]
    async fn a_seat_goes_to_the_next_and_the_wait_ends() {
        let (level, note) = one_seat();
        let enter = || level.enter(7, Work::ONE, note(), TIMEOUT);
        let seat = enter().now_or_never().unwrap().ok().unwrap();
        assert_eq!(enter().await.err(), Some(Refusal::TimeOut));
        let mut gone = Box::pin(enter());
        assert!((&mut gone).now_or_never().is_none());
        let mut next = Box::pin(enter());
        assert!((&mut next).now_or_never().is_none());
        drop(gone);
        assert_eq!(level.queues.lock().load().0, 1);
        drop(seat);
        let seat = next.now_or_never().unwrap().ok();
        assert!(seat.is_some());
        drop(seat);
        assert!(level.queues.lock().is_idle());
    }

    #[tokio::test(start_paused = true)]
    async fn who_waits_behind_a_wide_request_goes_on_when_it_leaves() {
        let (level, note) = one_seat();
        let queuing = coracle_strategy::flow::rules::Queuing { queues: 1, hand_size: 1, length_limit: 5 };
        level.update(|queues, now| queues.configure(LevelKind::Queue(queuing), 2, now));
        let enter = |seats| level.enter(7, Work::seats(seats), note(), TIMEOUT);
        let _long = enter(1).await.ok().unwrap();
        let (mut wide, mut next) = (Box::pin(enter(2)), Box::pin(enter(1)));
        assert!((&mut wide).now_or_never().is_none() && (&mut next).now_or_never().is_none());
        drop(wide);
        assert!(next.now_or_never().unwrap().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_loses_its_seat() {
        let (level, note) = one_seat();
        let enter = || level.enter(7, Work::ONE, note(), TIMEOUT);
        let held = enter().await.ok().unwrap().for_at_most(Duration::from_secs(1));
        assert!(enter().await.is_ok());
        drop(held);
        let quick = enter().await.ok().unwrap().for_at_most(Duration::from_secs(1));
        drop(quick);
        assert!(enter().now_or_never().unwrap().is_ok());
    }

    #[tokio::test]
    async fn a_seat_that_nobody_wants_any_more_is_given_back() {
        let (level, note) = one_seat();
        let seat = level.enter(7, Work::ONE, note(), TIMEOUT).await;
        let mut called = Box::pin(level.enter(7, Work::ONE, note(), TIMEOUT));
        assert!((&mut called).now_or_never().is_none());
        drop(seat);
        assert_eq!(level.queues.lock().load().1, 1);
        drop(called);
        assert!(level.queues.lock().is_idle());
    }
}
