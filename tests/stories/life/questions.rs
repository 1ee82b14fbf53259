//! The user's three questions: does the application serve, is every promised row there, and is `coracle status` true?

use std::collections::HashSet;

use serde::Deserialize;

use super::customer::request;
use super::firm::Firm;
use super::shop::REPLICAS;
use crate::harness::output;

#[derive(Deserialize)]
struct Status {
    problems: Vec<Finding>,
}

#[derive(Debug, Deserialize)]
struct Finding {
    code: String,
    what: String,
}

/// What must hold when a step has ended.
pub fn ask_all(firm: &mut Firm) {
    firm.until("all replicas are ready", |firm| {
        firm.try_kubectl("-n news rollout status deployment/shop --timeout=30s")
    });
    serves_every_row(firm, &firm.machines());
    for machine in firm.machines() {
        firm.until(&format!("the status of {} is clean", firm.host(machine).name), |firm| {
            let mut problems = problems(firm, machine)?;
            // The folder that stands in for a share may be on the root disk, which all machines have in common.
            problems.retain(|it| it.code != "offsite-same-disk");
            if problems.is_empty() { Ok(()) } else { Err(format!("{problems:?}")) }
        });
    }
}

/// The application accepts orders, and lists all promised ones through each of these machines.
pub fn serves_every_row(firm: &mut Firm, machines: &[usize]) {
    firm.customer.direct_to(machines.iter().map(|machine| firm.host(*machine).address).collect());
    let begun = firm.customer.current();
    for &machine in machines {
        let name = firm.host(machine).name.clone();
        firm.until(&format!("the application serves through {name}"), |firm| {
            // The proxy sends these requests to the replicas in turn.
            let query = format!("[1-{REPLICAS}]");
            let curl = firm.host(firm.router).command("curl");
            let promised = firm.customer.promised();
            let listed = output(&mut request(curl, firm.host(machine).address, &firm.certificate(), &query))?;
            let rows: HashSet<usize> = listed.lines().filter_map(|row| row.parse().ok()).collect();
            // A database that responds without a row has lost it, so waiting would not help.
            let lost: Vec<_> = promised.iter().filter(|order| !rows.contains(order)).collect();
            assert!(lost.is_empty(), "the application on {name} lacks the promised rows {lost:?}");
            Ok(())
        });
    }
    firm.until("the application accepts orders", |firm| match firm.customer.promised().last() {
        Some(order) if *order > begun => Ok(()),
        latest => Err(format!("the latest is {latest:?}")),
    });
}

/// The status on a machine has a problem with one of these codes, whose text contains `subject`.
pub fn status_names(firm: &mut Firm, machine: usize, codes: &[&str], subject: &str) {
    firm.until(&format!("the status of {} has {codes:?} about {subject:?}", firm.host(machine).name), |firm| {
        let problems = problems(firm, machine)?;
        let is_named = problems.iter().any(|it| codes.contains(&it.code.as_str()) && it.what.contains(subject));
        if is_named { Ok(()) } else { Err(format!("{problems:?}")) }
    });
}

fn problems(firm: &Firm, machine: usize) -> Result<Vec<Finding>, String> {
    let output = firm.command(machine, "status -o json").output().unwrap();
    let status: Status = serde_json::from_slice(&output.stdout).map_err(|error| format!("{error}: {output:?}"))?;
    assert_eq!(output.status.success(), status.problems.is_empty(), "the exit code contradicts {:?}", status.problems);
    Ok(status.problems)
}
