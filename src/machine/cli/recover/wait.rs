//! Shows the progress of a recovered cluster until its applications are ready, and then the result.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use coracle_apimachinery::client::resource::CONFIG_MAPS;
use coracle_apimachinery::json;
use coracle_common::findings::Code;
use coracle_diagnosis::status::StatusView;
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
/// Progress within the same step is printed this seldom.
const PRINT_INTERVAL: Duration = Duration::from_secs(10);
/// Applications that one line of progress names.
const NAMED_MAX: usize = 3;

struct Observation {
    machines: Vec<Machine>,
    /// What the recovery of the volumes is doing, until it ends.
    volumes: Option<String>,
    unready: Unready,
}

pub(super) fn run(args: &RecoverArgs, journal: &Journal) -> anyhow::Result<ExitCode> {
    let client = connect(args)?;
    let StatusView { problems, advice, .. } = client.invoke(endpoints::STATUS)?;
    if let Some(drill) = problems.iter().chain(&advice).find(|finding| finding.code == Code::Drill) {
        bail!(
            "the old cluster seems to be running: {}\nStop its servers, run `coracle uninstall` here, and repeat this command.",
            drill.what
        );
    }
    machines::delete_lost(args, &client)?;
    machines::print_commands(args, &client, &machines::list(&client)?)?;
    let Observation { machines, volumes, unready } = follow(args, &client)?;

    let StatusView { problems, advice, .. } = client.invoke(endpoints::STATUS)?;
    let lacks_volumes = problems.iter().any(|finding| finding.code == Code::VolumeRecoveryFailed);
    if !problems.is_empty() || !advice.is_empty() {
        print_line("");
        Verdict { problems, advice, ..Verdict::default() }.print();
    }
    print_line("");
    journal.omitted.iter().for_each(|what| print_line(format_args!("Not recovered: {}", excerpt(what))));
    unready.iter().for_each(|(name, why)| print_line(format_args!("Not ready: {name}: {}", excerpt(why))));
    volumes.iter().for_each(|step| print_line(format_args!("Not ready: the volumes: {}", excerpt(step))));
    if !unready.is_empty() || volumes.is_some() {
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

/// The service of a package may still be starting.
fn connect(args: &RecoverArgs) -> anyhow::Result<Client> {
    let begin = Instant::now();
    loop {
        match Client::open(&args.instance).and_then(|client| machines::list(&client).map(|_| client)) {
            Err(_) if begin.elapsed() < START_TIMEOUT => std::thread::sleep(POLL_INTERVAL),
            result => return result.context("reach the recovered server"),
        }
    }
}

/// Returns when all is ready, or nothing has made progress for `--timeout`. A pod that keeps crashing makes none.
fn follow(args: &RecoverArgs, client: &Client) -> anyhow::Result<Observation> {
    let (mut progressed, mut fewest, mut step) = (Instant::now(), usize::MAX, None);
    let mut printed: Option<(String, Instant)> = None;
    loop {
        let observed = observe(args, client);
        if let Ok(now) = &observed {
            let missing = now.unready.len() + now.machines.iter().filter(|machine| machine.is_unseen).count();
            if missing < fewest || now.volumes != step {
                progressed = Instant::now();
            }
            fewest = fewest.min(missing);
            step.clone_from(&now.volumes);
        }
        let is_ready = observed.as_ref().is_ok_and(|now| now.unready.is_empty() && now.volumes.is_none());
        if is_ready || progressed.elapsed() > args.timeout {
            return observed;
        }
        let line = observed.map_or_else(|error| format!("Waiting for the server: {error:#}"), |now| now.summary());
        if printed.as_ref().is_none_or(|(last, at)| *last != line && at.elapsed() >= PRINT_INTERVAL) {
            print_line(excerpt(&line));
            printed = Some((line, Instant::now()));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn observe(args: &RecoverArgs, client: &Client) -> anyhow::Result<Observation> {
    // The server removes its note only after it has recorded the operation.
    let is_noted = coracle_server::volumes::is_recovery_noted(&args.instance.data_dir);
    let mut volumes = is_noted.then(|| "Starting".to_owned());
    client.scan(&CONFIG_MAPS.collection(NAMESPACE), &mut |map| {
        let operation = Operation::of(&json::from_slice(map)?);
        if let Some(it) = operation.filter(|it| matches!(it.order, Order::Recover { .. }) && !it.is_finished()) {
            volumes = Some(it.status.message.replace('\n', ": "));
        }
        Ok(())
    })?;
    let machines = machines::list(client)?;
    if machines.iter().all(|machine| !machine.is_ready) {
        volumes = volumes.map(|_| "they need a node, and none is ready".to_owned());
    }
    Ok(Observation { unready: applications::unready(client, &machines)?, machines, volumes })
}

impl Observation {
    fn summary(&self) -> String {
        let mut awaited = Vec::from_iter(self.unready.keys().take(NAMED_MAX).cloned());
        if self.unready.len() > NAMED_MAX {
            awaited.push(format!("{} more applications", self.unready.len() - NAMED_MAX));
        }
        awaited.extend(self.volumes.iter().map(|step| format!("the volumes ({step})")));
        format!("Waiting for {}", awaited.join(", "))
    }
}
