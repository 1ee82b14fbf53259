//! Accidents composed at random, under a client that writes and calls an application.
//!
//! A seed determines a site of one, two or three servers with an agent, its traits, and the steps of its rounds. Their timing is
//! not reproducible. `SEEDS=7` or `SEEDS=1-100` selects the sites of `tests/run accidents`, of which `PROCS` run at once for
//! `ROUNDS` rounds each. `SITE` gives all of them the same traits, as it does for `tests/hosts`.
//!
//! # Layout
//! - `plan`: the steps that a seed stands for
//! - `site`: machines, their disks and their supervisor
//! - `traits`: what makes a site bad, such as slow disks and thin links
//! - `user`: the client, and its record of acknowledged writes
//! - `round`: carries out steps, and ends the faults that last
//! - `checks`: what must hold during the faults and after them
//! - `outages`: rounds of network outages, which must end without a command

mod checks;
mod outages;
mod plan;
mod round;
mod site;
pub mod traits;
mod user;

use std::ops::RangeInclusive;
use std::sync::Mutex;
use std::time::Duration;

use self::plan::{Plan, Pool};
use self::round::Round;
use self::site::Site;
use self::traits::Traits;
use crate::environment;

fn run_site(seed: u64, rounds: usize, traits: Traits) {
    println!("seed {seed}: {traits:?}");
    let mut plan = Plan::new(seed);
    let mut site = Site::start(seed, plan.servers, traits);
    checks::recovers(&mut site, &[]);
    for number in 1..=rounds {
        let steps = plan.next_round();
        site.note(&format!("round {number}: {steps:?}"));
        let mut round = Round::begin(&mut site, &steps);
        for step in &steps {
            round.take(*step);
            round.site.pause(plan.pause());
        }
        checks::serves_or_explains(round.site, &steps);
        round.end_faults();
        checks::recovers(&mut site, &steps);
        println!("ok seed {seed}, round {number}: {steps:?}");
    }
    let (writes, responses, calls) = site.user.totals();
    println!("seed {seed}: {writes} acknowledged writes; the application responded to {responses} of {calls} calls");
}

/// A site that fails does not stop the others. The first sites start `stagger` apart.
fn run_seeds(part: &str, seeds: RangeInclusive<u64>, at_once: u64, stagger: Duration, run: impl Fn(u64) + Sync) {
    assert!(!seeds.is_empty() && at_once > 0, "SEEDS is {seeds:?} and PROCS is {at_once}: nothing would run");
    let (seeds, failed) = (Mutex::new(seeds), Mutex::new(Vec::new()));
    let work = || {
        for seed in std::iter::from_fn(|| seeds.lock().unwrap().next()) {
            let thread = std::thread::Builder::new().name(format!("seed {seed}"));
            if std::thread::scope(|scope| thread.spawn_scoped(scope, || run(seed)).unwrap().join()).is_err() {
                failed.lock().unwrap().push(seed);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..at_once {
            scope.spawn(work);
            std::thread::sleep(stagger);
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "the seeds {failed:?} failed; repeat one with `SEEDS=N tests/run {part}`");
}

fn seeds_setting(default: &str) -> RangeInclusive<u64> {
    let seeds = std::env::var("SEEDS").unwrap_or_else(|_| default.to_owned());
    let (first, last) = seeds.split_once('-').unwrap_or((&seeds, &seeds));
    let parse = |text: &str| text.parse().unwrap_or_else(|_| panic!("SEEDS: {text:?} is not a number"));
    parse(first)..=parse(last)
}

#[test]
fn a_few_rounds_lose_nothing() {
    run_seeds("accidents", 1..=3, 3, Duration::ZERO, |seed| run_site(seed, 2, plan::traits(seed, Pool::Quick)));
}

#[test]
#[ignore = "tests/run accidents"]
fn many_rounds_lose_nothing() {
    let traits = |seed| std::env::var("SITE").map_or_else(|_| plan::traits(seed, Pool::Supported), Traits);
    let run = |seed| run_site(seed, environment::number("ROUNDS", 5), traits(seed));
    run_seeds("accidents", seeds_setting("1-100"), environment::number("PROCS", 6), Duration::ZERO, run);
}
