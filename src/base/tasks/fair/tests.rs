use std::cell::RefCell;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::*;

fn take_all(lane: &Lane, owner: u64) -> Vec<Turn> {
    std::iter::from_fn(|| lane.try_enter(Owner(owner))).collect()
}

#[test]
fn each_owner_leaves_half_of_the_free_turns() {
    let counts = |lane| [0, 1, 2, 3, 4].map(|owner| take_all(&lane, owner)).map(|turns| turns.len());
    assert_eq!(counts(Lane::new(12)), [6, 3, 2, 1, 0]);
    assert_eq!(counts(Lane::with_share(8, 2)), [2, 2, 2, 1, 1]);
    assert_eq!(counts(Lane::per_owner(3)), [3; 5]);
}

#[tokio::test(start_paused = true)]
async fn owners_alternate_however_many_turns_one_waits_for() {
    let lane = Lane::new(1);
    let begin = Instant::now();
    let work = async |owner| {
        let _turn = lane.enter(Owner(owner)).await;
        sleep(Duration::from_secs(1)).await;
        begin.elapsed().as_secs()
    };
    assert_eq!(join_all([1, 1, 1, 1, 1, 2, 2].map(|owner| work(owner).boxed_local())).await, [1, 2, 4, 6, 7, 3, 5]);
}

#[test]
fn a_wait_that_is_cancelled_before_or_after_its_grant_loses_no_turn() {
    let lane = Lane::new(1);
    let held = take_all(&lane, 1);
    let mut waits = [2, 3, 4].map(|owner| lane.enter(Owner(owner)).boxed());
    waits.iter_mut().for_each(|wait| assert!(wait.now_or_never().is_none()));
    let [early, late, last] = waits;
    drop(early);
    drop(held);
    assert!(lane.try_enter(Owner(5)).is_none());
    drop(late);
    assert!(last.now_or_never().is_some());
    assert_eq!(lane.entries(), 0);
}

#[tokio::test(start_paused = true)]
async fn all_waiters_are_served_within_the_bounds_and_leave_nothing() {
    for (width, share) in [(1, 1), (3, 3), (4, 1), (12, 2), (12, 12), (usize::MAX, 2)] {
        let lane = &Lane::with_share(width, share);
        let running = &[(); 5].map(|()| std::cell::Cell::new(0_usize));
        let work = |n: u64| async move {
            sleep(Duration::from_secs(n % 13)).await;
            let is_impatient = n.is_multiple_of(3);
            let limit = Duration::from_secs(if is_impatient { n } else { 9999 });
            let Ok(_turn) = timeout(limit, lane.enter(Owner(n % 5))).await else { return is_impatient };
            let own = &running[n as usize % 5];
            own.set(own.get() + 1);
            assert!(own.get() <= share);
            assert!(running.iter().map(std::cell::Cell::get).sum::<usize>() <= width);
            sleep(Duration::from_secs(n % 7)).await;
            own.set(own.get() - 1);
            true
        };
        assert_eq!(join_all((0..300).map(work)).await, [true; 300]);
        assert_eq!(lane.entries(), 0);
    }
}

#[tokio::test]
async fn a_flood_neither_displaces_nor_delays_the_items_of_others() {
    let (sender, mut receiver) = channel(Lane::new(6));
    assert_eq!((0..9).filter(|n| sender.try_send(Owner(1), *n)).count(), 3);
    assert!(sender.try_send(Owner(2), 99));
    drop(sender);
    let order = &RefCell::new(Vec::new());
    receiver.serve(1, |item| async move { order.borrow_mut().push(item) }).await;
    assert_eq!(order.take(), [0, 99, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn slow_items_delay_only_their_owner() {
    let (sender, mut receiver) = channel(Lane::new(16));
    for (owner, seconds) in [(1, 30), (1, 20), (2, 1), (2, 1), (3, 5)] {
        assert!(sender.try_send(Owner(owner), seconds));
    }
    drop(sender);
    let begin = Instant::now();
    let ends = &RefCell::new(Vec::new());
    let handle = |seconds| async move {
        sleep(Duration::from_secs(seconds)).await;
        ends.borrow_mut().push(begin.elapsed().as_secs());
    };
    receiver.serve(2, handle).await;
    assert_eq!(ends.take(), [1, 6, 7, 30, 50]);
}
