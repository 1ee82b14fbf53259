//! Long computations leave the async workers, so that everybody else is answered meanwhile. Short ones, which most are, stay:
//! a hop to another thread would cost them more than it gives.
//!
//! | bound | value |
//! | --- | --- |
//! | long computations at once | half of the processors, from one to eight; as many that are [`SLOW`]; see `lane` |
//! | bytes that all of them together are about | 8 MiB, and as many: decoded, a body takes many times its length |
//! | the same for writes, which may wait for webhooks | see `shares` |

mod lane;
mod shares;

use coracle_apimachinery::json::{CONTAINERS_MAX, Shape};
use coracle_apimachinery::workers::{can_leave, off_workers, off_workers_with, stay_responsive};
use coracle_apimachinery::{budget, fair};
use futures::future::BoxFuture;
use http::HeaderMap;
use http::header::CONTENT_TYPE;
use lane::{Lane, Turn};
use serde::de::IgnoredAny;
use shares::Shares;
use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};
use tokio::runtime::Handle;

/// Decoding, checking and encoding so many bytes takes about a millisecond.
pub const LONG: usize = 32 * 1024;
/// Parsing a selector of so many bytes takes up to half a millisecond.
const LONG_TEXT: usize = 8 * 1024;
/// This much may take a tenth of a second. Such work has turns of its own: a long list is made in many short steps, which would
/// each wait for it.
pub const SLOW: usize = 512 * 1024;
/// Copying bytes costs this much less than decoding them.
pub const COPIED: usize = 64;
/// How much more expensive YAML is to decode than JSON.
const YAML: usize = 8;
/// A decoded object or list costs as much as this many bytes of ordinary JSON.
const CONTAINER: usize = 64;
/// The cost of the largest object. Estimates beyond it add nothing to the budget of a request.
const INPUT_MAX: usize = CONTAINERS_MAX * CONTAINER;

/// With overtime, both lanes together leave about half of the blocking pool to others.
fn turns() -> usize {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    (processors / 2).clamp(1, 8)
}

static SHORT_LANE: LazyLock<Lane> = LazyLock::new(|| Lane::new(turns()));
static SLOW_LANE: LazyLock<Lane> = LazyLock::new(|| Lane::new(turns()));

static SHARES: LazyLock<Shares> = LazyLock::new(Shares::default);

fn lane(bytes: usize) -> &'static Lane {
    if bytes < SLOW { &SHORT_LANE } else { &SLOW_LANE }
}

thread_local! {
    /// This thread runs a long computation, and is no async worker until it ends.
    static AWAY: Cell<bool> = const { Cell::new(false) };
}

/// What a body of a request costs, in bytes of JSON.
pub fn cost_of_body(headers: &HeaderMap, body: &[u8]) -> usize {
    let has = |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
    // Whatever parameters there are.
    let is = |part: &[u8]| headers.get(CONTENT_TYPE).is_some_and(|value| has(value.as_bytes(), part));
    // Most who may send YAML send JSON, which is part of it; a mapping in YAML may begin alike. The length of a long one says enough.
    let is_json =
        || body.starts_with(b"{") && (body.len() >= LONG || serde_json::from_slice::<IgnoredAny>(body).is_ok());
    // Aliases and brackets in YAML and copies by patches make much of few bytes. An escape may hide a copy.
    if is(b"yaml") && !is_json() {
        (body.len() * YAML).max(SLOW)
    } else if is(b"json-patch") && (has(body, b"copy") || body.contains(&b'\\')) {
        body.len().max(SLOW)
    } else {
        body.len()
    }
}

/// The shape of a document, exact where it could make the work on it [`LONG`].
pub fn shape_of(json: &[u8]) -> Shape {
    Shape::at_most(json, LONG / CONTAINER - 1)
}

/// What a JSON document of this length and shape costs once it is decoded.
pub fn cost_of_json(bytes: usize, shape: Shape) -> usize {
    bytes.max(shape.containers * CONTAINER)
}

/// Runs work on so many bytes. When that takes long, each step of it runs while another thread does what else this worker has
/// to do; between the steps, while the work waits for something, it holds no thread.
///
/// Takes `pin!(work)`, so that the work, which may be as large as a whole request, is not copied.
pub async fn run<F: Future + Unpin>(bytes: usize, work: F) -> F::Output {
    budget::allow_input(bytes.min(INPUT_MAX));
    if bytes < LONG || AWAY.get() || !can_leave() {
        return work.await;
    }
    in_turns(Queue { lane: lane(bytes), held: bytes, waiting: None }, work).await
}

/// As [`run`], for work that may wait for something slow, such as a webhook: its memory counts against `owner`, not against the lane.
pub async fn run_for<F: Future + Unpin>(owner: &str, bytes: usize, work: F) -> F::Output {
    budget::allow_input(bytes.min(INPUT_MAX));
    if bytes < LONG || AWAY.get() || !can_leave() {
        return work.await;
    }
    let _reservation = SHARES.reserve(owner, bytes).await;
    in_turns(Queue { lane: lane(bytes), held: 0, waiting: None }, work).await
}

/// The place of one computation in its lane.
struct Queue {
    lane: &'static Lane,
    /// Bytes that count against the lane.
    held: usize,
    waiting: Option<BoxFuture<'static, Turn>>,
}

impl Queue {
    fn poll_turn(&mut self, context: &mut Context<'_>) -> Poll<Turn> {
        let mut waiting = self.waiting.take().unwrap_or_else(|| Box::pin(self.lane.enter(budget::owner(), self.held)));
        let turn = waiting.as_mut().poll(context);
        if turn.is_pending() {
            self.waiting = Some(waiting);
            stay_responsive();
        }
        turn
    }
}

async fn in_turns<F: Future + Unpin>(mut queue: Queue, mut work: F) -> F::Output {
    poll_fn(|context| {
        let mut turn = ready!(queue.poll_turn(context));
        let _back = ReturnGuard(AWAY.replace(true));
        off_workers_with(Box::new(move || turn.begin_overtime()), || Pin::new(&mut work).poll(context))
    })
    .await
}

/// Parses a selector or another part of a URL, whose length the listener bounds: at most some milliseconds of work, so it takes no
/// turn and may be done where nothing can be awaited.
pub fn parse<T>(text: &str, parse: impl FnOnce(&str) -> T) -> T {
    if text.len() < LONG_TEXT { parse(text) } else { without_turn(|| parse(text)) }
}

/// Runs `work` at once, while another thread takes over this worker. The caller bounds how many do so.
pub fn without_turn<T>(work: impl FnOnce() -> T) -> T {
    if AWAY.get() || !can_leave() {
        return work();
    }
    let _back = ReturnGuard(AWAY.replace(true));
    off_workers(work)
}

/// Waits for `work` in synchronous code, while another thread takes over this worker. None when it has to wait and `owner` has no turn
/// left in `threads`.
pub fn block_on<F: Future + Unpin>(threads: &fair::Lane, owner: fair::Owner, mut work: F) -> Option<F::Output> {
    futures::FutureExt::now_or_never(&mut work).or_else(|| {
        let _thread = threads.try_enter(owner).filter(|_| can_leave())?;
        Some(off_workers(|| Handle::current().block_on(work)))
    })
}

/// Says that the thread is back, also after a panic.
struct ReturnGuard(bool);

impl Drop for ReturnGuard {
    fn drop(&mut self) {
        AWAY.set(self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::sync::mpsc;

    #[test]
    fn only_json_is_cheap() {
        let is_long = |media_type: &'static str, body: &str| {
            let headers = HeaderMap::from_iter([(CONTENT_TYPE, http::HeaderValue::from_static(media_type))]);
            cost_of_body(&headers, body.as_bytes()) >= LONG
        };
        for media_type in ["application/yaml", "application/yaml; charset=utf-8", "application/apply-patch+yaml"] {
            assert!(is_long(media_type, "a: &a [x]") && is_long(media_type, "{a: &a [x], b: *a}"), "{media_type}");
            assert!(!is_long(media_type, r#"{"a": ["x"]}"#), "{media_type}");
        }
        assert!(!is_long("application/json", "{a: &a [x]}"), "refused at once");
        let patch = "application/json-patch+json";
        assert!(is_long(patch, r#"[{"op": "copy"}]"#) && is_long(patch, r#"[{"op": "\u0063opy"}]"#));
        assert!(!is_long(patch, r#"[{"op": "add"}]"#));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn others_go_on_while_a_long_computation_blocks() {
        // The computation blocks its thread until another task of the only worker has run.
        let (sender, receiver) = mpsc::channel();
        let blocked = tokio::spawn(async { run(LONG, pin!(async move { receiver.recv().unwrap() })).await });
        tokio::task::yield_now().await;
        tokio::spawn(async move { sender.send(7).unwrap() }).await.unwrap();
        assert_eq!(blocked.await.unwrap(), 7);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn others_go_on_while_a_long_selector_is_parsed() {
        let (sender, receiver) = mpsc::channel();
        let text = "a,".repeat(LONG_TEXT);
        let blocked = tokio::spawn(async move { parse(&text, |_| receiver.recv().unwrap()) });
        tokio::task::yield_now().await;
        tokio::spawn(async move { sender.send(7).unwrap() }).await.unwrap();
        assert_eq!(blocked.await.unwrap(), 7);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn short_steps_do_not_wait_for_slow_work() {
        let (begun, mut begins) = tokio::sync::mpsc::unbounded_channel();
        // On a large machine the bytes are what is full first.
        let slow: Vec<_> = (0..turns().min(lane::HELD as usize * 1024 / SLOW))
            .map(|_| {
                let ((sender, receiver), begun) = (mpsc::channel::<()>(), begun.clone());
                let work = async move {
                    begun.send(()).unwrap();
                    receiver.recv().unwrap();
                };
                (sender, tokio::spawn(async { run(SLOW, pin!(work)).await }))
            })
            .collect();
        for _ in &slow {
            begins.recv().await.unwrap();
        }
        tokio::spawn(async { run(LONG, pin!(async {})).await }).await.unwrap();
        for (sender, task) in slow {
            sender.send(()).unwrap();
            task.await.unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_write_that_waits_holds_no_lane() {
        let (started, has_started) = tokio::sync::oneshot::channel();
        let waiting = async move {
            started.send(()).unwrap();
            std::future::pending::<()>().await;
        };
        let stalled = tokio::spawn(async { run_for("stalled", usize::MAX, pin!(waiting)).await });
        has_started.await.unwrap();
        tokio::spawn(async { run(usize::MAX, pin!(async {})).await }).await.unwrap();
        tokio::spawn(async { run_for("other", usize::MAX, pin!(async {})).await }).await.unwrap();
        stalled.abort();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn long_computations_of_one_namespace_leave_the_lane_to_others() {
        use budget::{Budget, Owner};
        use std::sync::atomic::{AtomicBool, Ordering};
        static LANE: LazyLock<Lane> = LazyLock::new(|| Lane::new(1));
        static IS_SERVED: AtomicBool = AtomicBool::new(false);
        let start = |namespace, work: fn()| {
            let work = in_turns(Queue { lane: &LANE, held: SLOW, waiting: None }, Box::pin(async move { work() }));
            let budget = Budget { cpu: std::time::Duration::from_secs(1), ..Budget::OBJECT };
            tokio::spawn(budget.drive_for(Some(Owner::new(namespace, "")), Box::pin(work)))
        };
        let compute: fn() = || {
            while !IS_SERVED.load(Ordering::SeqCst) {
                budget::checkpoint();
            }
        };
        let long: Vec<_> = (0..20).map(|_| start("busy", compute)).collect();
        start("other", || IS_SERVED.store(true, Ordering::SeqCst));
        for task in long {
            assert_eq!(task.await.unwrap(), Ok(()));
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn more_than_there_are_turns_end_all_the_same() {
        let work = |n: usize| async move {
            tokio::task::yield_now().await;
            // Work within work takes no second turn.
            run(usize::MAX, pin!(tokio::task::yield_now())).await;
            n
        };
        let tasks: Vec<_> =
            (0..100).map(|n| tokio::spawn(async move { run(usize::MAX, pin!(work(n))).await })).collect();
        for (n, task) in tasks.into_iter().enumerate() {
            assert_eq!(task.await.unwrap(), n);
        }
    }
}
