//! Failures are recorded for the whole process, so each test uses tasks of its own.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::{Task, failures};

fn count(task: Task) -> u64 {
    failures::subscribe().borrow().iter().find(|failure| failure.task == task).map_or(0, |failure| failure.count)
}

#[tokio::test(start_paused = true)]
async fn delays_double_up_to_a_limit_and_begin_anew_after_a_stable_run() {
    let starts = Arc::new(Mutex::new(Vec::new()));
    let task = Task::Usage.owned().run(starts.clone(), |starts| async move {
        starts.lock().push(Instant::now());
        let run = starts.lock().len();
        if run == 12 {
            sleep(Duration::from_secs(60)).await;
        }
        assert_eq!(run, 13);
    });
    task.await;
    let gaps: Vec<_> = starts.lock().windows(2).map(|pair| (pair[1] - pair[0]).as_millis()).collect();
    assert_eq!(gaps, [100, 200, 400, 800, 1600, 3200, 6400, 12_800, 25_600, 30_000, 30_000, 60_100]);
    assert_eq!(count(Task::Usage), 12);
}

#[tokio::test(start_paused = true)]
async fn an_early_return_is_a_failure_and_a_stop_ends_the_back_off() {
    let stop = CancellationToken::new();
    Task::Swap.until(&stop).may_return().run((), |()| async {}).await;
    assert_eq!(count(Task::Swap), 0);
    let task = tokio::spawn(Task::Swap.until(&stop).run((), |()| async {}));
    sleep(Duration::from_secs(10)).await;
    let stopped = Instant::now();
    stop.cancel();
    task.await.unwrap();
    assert_eq!((count(Task::Swap), stopped.elapsed()), (7, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn only_a_task_that_observes_the_stop_outlasts_it() {
    let (stop, (sender, mut cleaned)) = (CancellationToken::new(), mpsc::unbounded_channel());
    let dropped = Task::Kms.until(&stop).run((), |()| pending());
    let observing = Task::Kms.observing(&stop).run((stop.clone(), sender), |(stop, sender)| async move {
        stop.cancelled().await;
        sleep(Duration::from_secs(1)).await;
        sender.send(()).unwrap();
    });
    tokio::join!(dropped, observing, async { stop.cancel() });
    assert_eq!((cleaned.try_recv(), count(Task::Kms)), (Ok(()), 0));
}

#[test]
fn a_thread_learns_that_it_was_restarted() {
    let mut runs = Vec::new();
    Task::Overlay.run_blocking("", &mut |is_restart| {
        runs.push(is_restart);
        assert_eq!(runs.len(), 2);
    });
    assert_eq!((runs, count(Task::Overlay)), (vec![false, true], 1));
}

#[tokio::test]
async fn a_panic_of_blocking_work_is_recorded_and_reaches_its_caller() {
    assert_eq!((crate::spawn_blocking(|| 7).await.unwrap(), count(Task::BlockingWork)), (7, 0));
    assert!(crate::spawn_blocking::<()>(|| panic!("broken")).await.unwrap_err().is_panic());
    assert_eq!(count(Task::BlockingWork), 1);
}
