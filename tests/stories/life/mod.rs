//! One cluster lives through all that happens to a small firm. After each step, the application serves over TLS, every promised
//! row is there, and `coracle status` is true.
//!
//! Every step begins and ends with three public servers and an agent behind NAT, so the steps fit together in any order.
//! `SEED=N tests/run life` repeats the order and the victims of a run, but not its timing. `DESTINATION=folder` or `minio`
//! overrides where the seed sends the backups.
//!
//! # Layout
//! - `plan`: the steps that a seed stands for
//! - `firm`: the machines, their disks and the destination of their backups
//! - `shop`: the application and its database
//! - `customer`: the constant writes, and the record of those that were acknowledged
//! - `steps`: accidents and chores, as the guide describes them
//! - `questions`: what must hold during and after each step

mod customer;
mod firm;
mod plan;
mod questions;
mod shop;
mod steps;

use std::time::Instant;

use self::firm::Firm;
use self::plan::Plan;

#[test]
#[ignore = "tests/run life"]
fn a_cluster_keeps_its_promises_through_a_whole_life() {
    let seed = crate::environment::number("SEED", 1);
    let plan = Plan::new(seed);
    println!("SEED={seed}: {plan:?}");

    let begin = Instant::now();
    let mut firm = Firm::found(plan.destination);
    shop::open(&mut firm, plan.home);
    questions::ask_all(&mut firm);
    println!("ok SEED={seed}, opening: {:.0?}", begin.elapsed());

    for step in plan.steps {
        let begin = Instant::now();
        steps::take(&mut firm, step);
        questions::ask_all(&mut firm);
        println!("ok SEED={seed}, {step:?}: {:.0?}, {} rows promised", begin.elapsed(), firm.customer.promised().len());
    }
}
