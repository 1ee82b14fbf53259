//! What follows from the marks of a death. The agent's `quarantine` has the tests with processes that die.

use super::*;
use crate::budget::{self, Budget};

fn mark(key: &str, stage: Stage, deaths: u8) -> Mark {
    Mark { stage, deaths, component: "job".to_owned(), key: key.to_owned(), version: "1".to_owned() }
}

fn set_aside(records: &[Record]) -> Vec<&str> {
    records.iter().filter(|record| record.is_set_aside).map(|record| record.key.as_str()).collect()
}

#[test]
fn only_the_suspect_on_trial_is_set_aside() {
    let first = after_death(Vec::new(), vec![mark("a", Stage::Executing, 0), mark("b", Stage::Executing, 0)]);
    assert_eq!((first.len(), set_aside(&first).len()), (2, 0));
    let marks = vec![mark("a", Stage::Harmful, 1), mark("a", Stage::Executing, 1), mark("b", Stage::Executing, 9)];
    assert_eq!(set_aside(&after_death(first, marks)), ["a"]);
}

#[test]
fn without_evidence_four_deaths_in_a_row_are_needed() {
    assert!(set_aside(&after_death(Vec::new(), vec![mark("a", Stage::OnTrial, 2)])).is_empty());
    assert_eq!(set_aside(&after_death(Vec::new(), vec![mark("a", Stage::OnTrial, 3)])), ["a"]);
    let suspect = after_death(Vec::new(), vec![mark("a", Stage::OnTrial, 2)]);
    assert_eq!(after_death(suspect, Vec::new())[0].deaths, 0);
}

#[test]
fn suspects_do_not_displace_what_is_set_aside() {
    let records = after_death(Vec::new(), vec![mark("a", Stage::Harmful, 1)]);
    let records = after_death(records, (0..100).map(|n| mark(&n.to_string(), Stage::Executing, 0)).collect());
    assert_eq!((records.len(), set_aside(&records)), (REMEMBERED + 1, vec!["a"]));
}

#[tokio::test(start_paused = true)]
async fn work_past_its_budget_waits_for_a_change_or_a_growing_delay() {
    let work = Work { component: "metered", key: "n/a" };
    let attempt = |version: &str, mebibytes: isize| {
        let outcome = work.attempt(Budget::OBJECT, &|| version.to_owned(), || budget::count(mebibytes << 20));
        outcome.map_err(|set_aside| set_aside.message.is_some())
    };
    assert_eq!([attempt("1", 200), attempt("1", 0)], [Err(true), Err(false)]);
    for is_retried in [true, false, true] {
        tokio::time::advance(Duration::from_secs(121)).await;
        assert_eq!(attempt("1", 200), Err(is_retried));
    }
    assert_eq!(super::set_aside("metered"), ["n/a"]);
    assert_eq!(attempt("2", 100), Ok(()));
    assert!(super::set_aside("metered").is_empty());
}

#[tokio::test(start_paused = true)]
async fn retries_yield_to_postponed_work_of_their_namespace() {
    let [retried, neighbour] = ["crowded/a", "calm/a"].map(|key| Work { component: "yielding", key });
    let is_due = |work: Work<'_>| matches!(work.check(String::new), Verdict::Admitted);
    let allocate = || {
        poll_fn(|_| {
            budget::count(100 << 20);
            std::task::Poll::<()>::Pending
        })
    };
    for work in [retried, neighbour] {
        work.overran(String::new(), budget::Exceeded::Memory(1));
    }
    tokio::time::advance(Duration::from_secs(121)).await;
    let mut largest = Budget::OBJECT.drive_for(Some(retried.owner()), allocate());
    assert_eq!(futures::FutureExt::now_or_never(&mut largest), None);
    assert_eq!(retried.attempt_future(Budget::OBJECT, &String::new, allocate()).await, Err(Unfinished::Postponed));
    assert!(is_due(retried), "retries do not delay each other");

    let new = Work { component: "waiting", key: "crowded/b" };
    assert_eq!(new.attempt_future(Budget::OBJECT, &String::new, allocate()).await, Err(Unfinished::Postponed));
    assert_eq!([retried, neighbour].map(is_due), [false, true]);
    tokio::time::advance(Duration::from_secs(181)).await;
    assert!(is_due(retried));

    tokio::time::advance(Duration::from_secs(3600)).await;
    assert_eq!(new.attempt_future(Budget::OBJECT, &String::new, allocate()).await, Err(Unfinished::Postponed));
    assert!(is_due(retried), "the longest delay still applies");
}
