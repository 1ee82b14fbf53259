//! Shows the progress of a recovered cluster until its applications are ready, and then the result.

use std::collections::HashSet;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use coracle_apimachinery::client::resource::CONFIG_MAPS;
use coracle_apimachinery::json;
use coracle_common::findings::{self, Code, Finding};
use coracle_common::instance::Instance;
use coracle_diagnosis::status::StatusView;
use coracle_node::lock::DataDirLock;
use coracle_server::admin::endpoints;
use coracle_volume_operations::record::{NAMESPACE, Operation, Order};

use super::RecoverArgs;
use super::applications::{self, Unready};
use super::journal::Journal;
use super::machines::{self, Machine};
use crate::cli::client::{Client, age, print_line};
use crate::cli::status::verdict::Verdict;
use crate::cli::terminal::excerpt;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The longest time for which `--all-lost` waits for the grace period of the nodes.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// Progress within the same step is printed this seldom.
const PRINT_INTERVAL: Duration = Duration::from_secs(10);
/// Applications that one line of progress names.
const NAMED_MAX: usize = 3;

struct Observation {
    machines: Vec<Machine>,
    /// What the recovery of the volumes is doing, until it ends.
    volumes: Option<String>,
    unready: Unready,
    /// Each unready application lacks a volume that only the administrator can restore.
    is_blocked: bool,
}

/// The service of a package may still be starting.
pub(super) fn for_server(args: &RecoverArgs) -> anyhow::Result<Client> {
    let connect = || Client::open(&args.instance).and_then(|client| machines::list(&client).map(|_| client));
    retry(START_TIMEOUT, connect).context("reach the recovered server")
}

pub(super) fn run(args: &RecoverArgs, journal: &Journal) -> anyhow::Result<ExitCode> {
    let client = for_server(args)?;
    let StatusView { problems, advice, .. } = client.invoke(endpoints::STATUS)?;
    // The finding with a command says only that the drill runs no node.
    if let Some(drill) = problems.iter().chain(&advice).find(|it| it.code == Code::Drill && it.command.is_none()) {
        bail!(
            "the old cluster seems to be running: {}\nStop its servers, run `coracle uninstall` here, and repeat this command.",
            drill.what
        );
    }
    retry(START_TIMEOUT, || require_own_node(&args.instance.data_dir))?;
    if args.all_lost {
        await_survivors(&client)?;
    }
    machines::delete_lost(args, &client)?;
    machines::print_commands(args, &client, &machines::list(&client)?)?;
    let Observation { machines, volumes, unready, is_blocked } = follow(args, &client)?;

    let StatusView { problems, advice, .. } = client.invoke(endpoints::STATUS)?;
    let lacks_volumes = lacks_volumes(&problems);
    if !problems.is_empty() || !advice.is_empty() {
        print_line("");
        Verdict { problems, advice, ..Verdict::default() }.print();
    }
    print_line("");
    journal.print_omitted();
    unready.iter().for_each(|(name, why)| print_line(format_args!("Not ready: {name}: {}", excerpt(why))));
    if machines.is_empty() {
        ensure!(unready.is_empty(), "the cluster has no node for its applications: join one, and repeat this command");
        print_line("The cluster has no node. Any volumes are restored once one has joined.");
    } else if is_blocked {
        bail!("not every volume was restored; apply the fixes above, and repeat this command");
    } else if !unready.is_empty() || volumes.is_some() {
        volumes.iter().for_each(|step| print_line(format_args!("Not ready: the volumes: {}", excerpt(step))));
        let waited = age(args.timeout.as_secs().try_into().unwrap_or(i64::MAX));
        bail!("nothing has made progress for {waited}; the server keeps trying, and this command can be repeated");
    }
    if lacks_volumes {
        bail!("the applications are ready, but not every volume was restored");
    }
    print_line(format_args!("The cluster is recovered from {}, and its applications are ready.", journal.origin));
    let unseen = Vec::from_iter(machines.iter().filter(|it| it.is_unseen).map(|it| it.name.as_str()));
    if unseen.is_empty() {
        Journal::remove(&args.instance.data_dir)?;
    } else {
        print_line(format_args!("These nodes still need their commands from above: {}", unseen.join(", ")));
    }
    Ok(ExitCode::SUCCESS)
}

fn lacks_volumes(problems: &[Finding]) -> bool {
    problems.iter().any(|finding| finding.code == Code::VolumeRecoveryFailed)
}

fn retry<T>(timeout: Duration, attempt: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let begin = Instant::now();
    loop {
        match attempt() {
            Err(_) if begin.elapsed() < timeout => std::thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}

/// Until it has reported, the node of this server looks like a lost one.
fn require_own_node(data_dir: &Path) -> anyhow::Result<()> {
    let run_dir = Instance::of(data_dir).run_dir();
    let report = DataDirLock::holder(data_dir).and_then(|pid| findings::read_file(&run_dir, pid));
    ensure!(
        report.is_none_or(|report| report.node_ready != Some(false)),
        "the node of this server is not ready; run `coracle status` for the cause, and repeat this command"
    );
    Ok(())
}

/// A node that has survived needs some time to find the server. Its deletion would replace its volumes with their backups.
fn await_survivors(client: &Client) -> anyhow::Result<()> {
    let is_any_awaited = || anyhow::Ok(machines::list(client)?.iter().any(|machine| machine.is_awaited));
    if is_any_awaited()? {
        print_line("Waiting up to a minute for nodes that have survived");
    }
    let begin = Instant::now();
    while begin.elapsed() < REPORT_TIMEOUT && is_any_awaited()? {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns when nothing is left to wait for, or nothing has made progress for `--timeout`. A pod that keeps crashing makes none,
/// and neither does a restore that repeats its steps.
fn follow(args: &RecoverArgs, client: &Client) -> anyhow::Result<Observation> {
    let (mut progressed, mut fewest, mut steps) = (Instant::now(), usize::MAX, HashSet::new());
    let (mut lines, mut printed) = (HashSet::new(), None::<Instant>);
    loop {
        let observed = observe(args, client);
        if let Ok(now) = &observed {
            let missing = now.unready.len() + now.machines.iter().filter(|machine| machine.is_unseen).count();
            if steps.insert(now.volumes.clone()) || missing < fewest {
                progressed = Instant::now();
            }
            fewest = fewest.min(missing);
        }
        if observed.as_ref().is_ok_and(Observation::is_final) || progressed.elapsed() > args.timeout {
            return observed;
        }
        let line = observed.map_or_else(|error| format!("Waiting for the server: {error:#}"), |now| now.summary());
        if printed.is_none_or(|at| at.elapsed() >= PRINT_INTERVAL) && lines.insert(line.clone()) {
            print_line(excerpt(&line));
            printed = Some(Instant::now());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn observe(args: &RecoverArgs, client: &Client) -> anyhow::Result<Observation> {
    // The server removes its note only after it has recorded the operation.
    let is_noted = coracle_server::volumes::is_recovery_noted(&args.instance.data_dir);
    let mut volumes = is_noted.then(|| "Starting".to_owned());
    let mut unrestored = Vec::new();
    client.scan(&CONFIG_MAPS.collection(NAMESPACE), &mut |map| {
        let operation = Operation::of(&json::from_slice(map)?);
        match operation.filter(|it| matches!(it.order, Order::Recover { .. })) {
            Some(it) if it.is_finished() => unrestored.extend(it.status.unrestored.into_iter().map(|(claim, _)| claim)),
            Some(it) => volumes = Some(it.status.message.replace('\n', ": ")),
            None => {}
        }
        Ok(())
    })?;
    let machines = machines::list(client)?;
    if machines.iter().all(|machine| !machine.is_ready) {
        volumes = volumes.map(|_| "they need a node, and none is ready".to_owned());
    }
    let (unready, mut is_blocked) = applications::unready(client, &machines, &unrestored)?;
    is_blocked &= volumes.is_none();
    if is_blocked {
        // The record of the recovery still lists the claims that the administrator has restored since.
        let StatusView { problems, .. } = client.invoke(endpoints::STATUS)?;
        is_blocked = lacks_volumes(&problems);
    }
    Ok(Observation { machines, volumes, unready, is_blocked })
}

impl Observation {
    /// All is ready, or it cannot become so without a node or the administrator.
    fn is_final(&self) -> bool {
        self.machines.is_empty() || self.is_blocked || (self.unready.is_empty() && self.volumes.is_none())
    }

    fn summary(&self) -> String {
        let mut awaited = Vec::from_iter(self.unready.keys().take(NAMED_MAX).cloned());
        if self.unready.len() > NAMED_MAX {
            awaited.push(format!("{} more applications", self.unready.len() - NAMED_MAX));
        }
        for step in self.volumes.iter().map(ToString::to_string) {
            awaited.push(if step.is_empty() { "the volumes".to_owned() } else { format!("the volumes ({step})") });
        }
        format!("Waiting for {}", awaited.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_volumes_are_awaited_only_if_the_cluster_has_a_node() {
        let volumes = Some("Starting".to_owned());
        let mut observed = Observation { machines: Vec::new(), volumes, unready: Unready::new(), is_blocked: false };
        assert!(observed.is_final());
        observed.machines.push(Machine { is_unseen: true, ..Machine::default() });
        assert!(!observed.is_final());
    }
}
