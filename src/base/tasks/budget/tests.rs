//! These tests call [`count`] in place of an allocator.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures::FutureExt;

use super::*;

const SMALL: Budget = Budget { memory: 4 << 20, cpu: Duration::from_secs(10) };
const OVER: Result<(), Exceeded> = Err(Exceeded::Memory(SMALL.memory));

fn allocate(mebibytes: isize) {
    count(mebibytes << 20);
    checkpoint();
}

#[test]
fn a_unit_ends_at_the_first_checkpoint_past_its_memory() {
    let mut steps = 0;
    let grow = || {
        for _ in 0..100 {
            steps += 1;
            allocate(1);
        }
    };
    assert_eq!(SMALL.run(grow), OVER);
    assert_eq!(steps, 5);
    assert_eq!(SMALL.run(|| [3, -3].repeat(100).into_iter().for_each(allocate)), Ok(()));
    assert_eq!(SMALL.run(|| reserve(5 << 20, Duration::ZERO)), OVER);
}

#[test]
fn computing_counts_and_waiting_does_not() {
    let budget = Budget { cpu: Duration::from_millis(5), ..SMALL };
    assert_eq!(budget.run(|| (0..u32::MAX).for_each(|_| checkpoint())), Err(Exceeded::Cpu(budget.cpu)));
    assert_eq!(budget.run(|| std::thread::sleep(Duration::from_millis(200))), Ok(()));
}

#[test]
fn shared_updates_nested_units_and_committed_work_do_not_end_a_unit() {
    let outcome = SMALL.run(|| {
        shared(|| allocate(100));
        assert_eq!(SMALL.run(|| allocate(100)), OVER);
        commit();
        allocate(100);
    });
    assert_eq!(outcome, Ok(()));
}

#[test]
fn a_scan_adds_time_but_no_memory() {
    let scan = |bytes, memory| {
        SMALL.run(|| {
            allow_streamed(bytes);
            reserve(memory, Duration::from_secs(1000));
        })
    };
    assert_eq!(scan(0, 0), Err(Exceeded::Cpu(SMALL.cpu)));
    assert_eq!(scan(1 << 30, 0), Ok(()));
    assert_eq!(scan(1 << 30, 30 << 20), Err(Exceeded::Memory(SMALL.memory)));
}

#[test]
fn only_the_largest_input_adds_room() {
    let read = |_| {
        allow_input(1 << 20);
        allocate(30);
    };
    assert_eq!(SMALL.run(|| (0..1).for_each(read)), Ok(()));
    assert_eq!(SMALL.run(|| (0..2).for_each(read)), Err(Exceeded::Memory(36 << 20)));
}

#[test]
fn a_checkpoint_in_a_destructor_does_not_abort_and_panics_pass() {
    struct Guard;
    impl Drop for Guard {
        fn drop(&mut self) {
            allocate(1);
        }
    }
    let guarded = || {
        let _guard = Guard;
        allocate(5);
    };
    assert_eq!(SMALL.run(guarded), OVER);
    assert!(std::panic::catch_unwind(|| SMALL.run(|| panic!("a bug"))).is_err());
}

#[tokio::test]
async fn polls_and_blocking_work_add_up() {
    let polls = async {
        for _ in 0..5 {
            count(1 << 20);
            tokio::task::yield_now().await;
        }
    };
    assert_eq!(SMALL.drive(pin!(polls)).await, OVER);
    let blocking = async {
        allocate(3);
        assert!(crate::spawn_blocking(|| allocate(3)).await.is_err());
        tokio::task::yield_now().await;
    };
    assert_eq!(SMALL.drive(pin!(blocking)).await, OVER);
}

#[tokio::test]
async fn a_supervised_task_has_a_budget_for_each_poll() {
    let work = |mebibytes| async move {
        for _ in 0..10 {
            allocate(mebibytes);
            tokio::task::yield_now().await;
        }
    };
    assert_eq!(Task::PolicyWatch.contain_future(&"", work(500).boxed()).await, Some(()));
    assert_eq!(Task::PolicyWatch.contain_future(&"", work(600).boxed()).await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_long_poll_leaves_the_worker_and_delays_only_its_owner() {
    let (is_done, (started, has_started)) = (Arc::new(AtomicBool::new(false)), tokio::sync::oneshot::channel());
    let (awaited, seen) = (is_done.clone(), is_done.clone());
    let long = async move {
        started.send(()).unwrap();
        while !awaited.load(Ordering::SeqCst) {
            checkpoint();
        }
    };
    let long = crate::spawn(workers::owned_by(1, SMALL.drive(long.boxed())));
    has_started.await.unwrap();
    let same = crate::spawn(workers::owned_by(1, async move { seen.load(Ordering::SeqCst) }.boxed()));
    crate::spawn(workers::owned_by(2, async move { is_done.store(true, Ordering::SeqCst) }.boxed()));
    assert_eq!((long.await.unwrap(), same.await.unwrap()), (Ok(()), true));
}

/// A unit that changes its memory by each of `steps` in turn, and waits after each.
fn holder(namespace: &str, input: usize, steps: &'static [isize]) -> impl FnMut() -> Option<Exceeded> + use<> {
    let mut steps = steps.iter();
    let work = poll_fn(move |_| {
        allow_input(input);
        allocate(*steps.next().unwrap());
        Poll::<()>::Pending
    });
    let mut unit = Budget::OBJECT.drive_for(Some(Owner::new(namespace, "")), work);
    move || (&mut unit).now_or_never().map(Result::unwrap_err)
}

#[test]
fn the_largest_unit_of_a_namespace_has_its_budget_and_the_others_share_a_pool() {
    let mut largest = holder("full", 0, &[60, 60, 60]);
    assert_eq!(largest(), None);
    let mut others: Vec<_> = (0..20).map(|_| holder("full", 0, &[10])).collect();
    assert_eq!(others.iter_mut().filter_map(|unit| unit()).collect::<Vec<_>>(), [Exceeded::Pool; 16]);
    assert_eq!(holder("full", 0, &[100])(), Some(Exceeded::Pool), "overtaking in one step");
    assert_eq!(holder("full", 0, &[2])(), None, "ordinary work");
    assert_eq!(holder("full", 1 << 20, &[30])(), None, "in proportion to its input");
    assert_eq!(holder("neighbour", 0, &[100])(), None);
    assert_eq!([largest(), largest()], [None, Some(Exceeded::Memory(128 << 20))]);
    drop((largest, others));
    assert_eq!(holder("full", 0, &[100])(), None);
}

#[test]
fn a_full_pool_does_not_end_committed_work() {
    let mut largest = holder("committed", 0, &[100]);
    assert_eq!(largest(), None);
    let work = async {
        commit();
        allocate(50);
    };
    assert_eq!(Budget::OBJECT.drive_for(Some(Owner::new("committed", "")), pin!(work)).now_or_never(), Some(Ok(())));
}

#[test]
fn each_part_of_a_stream_has_the_whole_budget() {
    let part = |mebibytes| {
        renew();
        allocate(mebibytes);
    };
    assert_eq!(SMALL.run(|| [3; 100].into_iter().for_each(part)), Ok(()));
    assert_eq!(SMALL.run(|| [3, 5, 3].into_iter().for_each(part)), OVER);
}
