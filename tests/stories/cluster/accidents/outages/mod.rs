//! Overlapping outages of links, the switch and DHCP leases on a bad site. They must end without a command, and stop no pod.
//!
//! A seed determines the shape of a site, its traits and its outages. `SEEDS` selects the sites of `tests/run outages`, of which
//! `PROCS` run at once for `ROUNDS` rounds each. `SITE` adds traits, or overrides their values. Dozens of sites share a machine, so
//! nothing polls during an outage, and the checks use no kubectl. The last check comes `CALM_SECONDS` after the last outage.
//!
//! # Layout
//! - `plan`: the site and the outages that a seed stands for
//! - `network`: carries out the outages
//! - `workloads`: the applications and their pods
//! - `service`: what must serve two minutes after the last outage
//! - `stops`: which pods may be stopped

mod network;
mod plan;
mod service;
mod stops;
mod workloads;

use std::time::{Duration, Instant};

use jiff::Timestamp;

use self::plan::{Plan, Shape};
use self::stops::History;
use super::site::Site;
use super::{checks, run_seeds, seeds_setting};
use crate::environment;

/// The time from the end of the last outage until everything serves.
const RECOVERY_LIMIT: Duration = Duration::from_secs(120);
/// Detects a site that hangs before its first outage.
const START_LIMIT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The time between the starts of two sites.
const STAGGER: Duration = Duration::from_secs(3);

/// Repeats a check until it passes, which must be before the deadline. A failure records the state of the site.
fn pass_by(site: &mut Site, deadline: Instant, mut check: impl FnMut(&mut Site) -> Result<(), String>) {
    let mut last = String::new();
    loop {
        let result = check(site);
        if Instant::now() > deadline {
            for machine in site.machines.clone() {
                let problems = checks::problems(site, machine);
                site.note(&format!("status of {machine}: {problems}"));
            }
            panic!("the site does not serve in time: {}", result.err().unwrap_or(last));
        }
        let Err(failure) = result else { return };
        if failure != last {
            site.note(&format!("    {failure:.250}"));
        }
        last = failure;
        site.pause(POLL_INTERVAL);
    }
}

fn start(seed: u64, plan: &mut Plan) -> Site {
    let shape = plan.shape;
    let traits = plan.traits(&std::env::var("SITE").unwrap_or_default());
    println!("seed {seed}: {shape:?}, {traits:?}");
    let mut site = Site::light(seed, &shape.machines(), traits);
    network::set_weather(&site, &[]);
    let deadline = Instant::now() + START_LIMIT;
    let begin = Timestamp::now();
    for machine in site.machines.clone() {
        site.boot(machine);
        if shape.api_servers().contains(&machine) {
            pass_by(&mut site, deadline, |site| service::is_ready(site, machine));
        }
    }
    pass_by(&mut site, deadline, |site| service::nodes_are_ready(site, shape, begin));
    workloads::import_image(&site, shape);
    pass_by(&mut site, deadline, |site| workloads::create(site, shape));
    pass_by(&mut site, deadline, |site| service::everything_serves(site, shape, begin));
    site
}

/// Returns the seconds until everything served, and until new pods served too.
fn recover(site: &mut Site, shape: Shape) -> (u64, u64) {
    let begin = Instant::now();
    let since = Timestamp::now();
    let deadline = begin + RECOVERY_LIMIT;
    pass_by(site, deadline, |site| service::everything_serves(site, shape, since));
    let served = begin.elapsed().as_secs();
    pass_by(site, deadline, |site| workloads::delete_fresh_pods(site));
    pass_by(site, deadline, |site| service::fresh_pods_serve(site, shape));
    (served, begin.elapsed().as_secs())
}

fn run_site(seed: u64, rounds: u64) {
    let mut plan = Plan::new(seed);
    let shape = plan.shape;
    let mut site = start(seed, &mut plan);
    let mut history = History::follow(&site, shape);
    let starts = site.started.clone();
    for number in 1..=rounds {
        let outages = plan.next_round();
        site.note(&format!("round {number}: {outages:?}"));
        history.begin_round(&site, &outages);
        network::suffer(&mut site, &outages);
        let end = Instant::now();
        site.note("the outages have ended");
        let (served, renewed) = recover(&mut site, shape);
        // After the other rounds, the next one would show a relapse.
        if number == rounds {
            let since = Timestamp::now();
            let calm = Duration::from_secs(environment::number("CALM_SECONDS", RECOVERY_LIMIT.as_secs()));
            site.pause(calm.saturating_sub(end.elapsed()));
            let deadline = Instant::now() + RECOVERY_LIMIT / 2;
            let twice = |site: &mut Site| (0..2).try_for_each(|_| service::everything_serves(site, shape, since));
            pass_by(&mut site, deadline, twice);
        }
        assert_eq!(site.started, starts, "a process has exited");
        let stops = history.judge(&mut site);
        site.machines.clone().for_each(|machine| checks::log_is_clean(&site, machine));
        println!(
            "ok seed {seed}, {shape:?}, round {number}: serves after {served} s, new pods after {renewed} s, \
             stopped {stops:?}: {outages:?}"
        );
    }
    if std::env::var_os("KEEP_LOGS").is_some() {
        println!("seed {seed}: logs: {}", site.keep_logs().display());
    }
}

#[test]
#[ignore = "tests/run outages"]
fn a_short_outage_stays_short() {
    let rounds = environment::number("ROUNDS", 5);
    assert!(rounds > 0, "ROUNDS is 0: nothing would run");
    run_seeds("outages", seeds_setting("1-6"), environment::number("PROCS", 6), STAGGER, |seed| run_site(seed, rounds));
}
