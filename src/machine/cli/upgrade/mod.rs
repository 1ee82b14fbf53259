//! `coracle upgrade`: verifies a release, hands it to the servers and shows the progress. The cluster does the rest by itself.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | here | the command |
//! | `source` | reads the files of a release |

pub(super) mod source;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::{ArgGroup, Args};
use coracle_apimachinery::release::stamp;
use coracle_common::endpoint::Endpoint;
use coracle_common::status::upgrade::{Phase, PlanView};
use coracle_common::upgrade::release::Manifest;
use coracle_node::upgrade::binaries::{Binaries, copy_verified};
use coracle_node::upgrade::is_restarting;
use coracle_upgrade::cluster_version::ROLLBACK_WINDOW;
use coracle_upgrade::commands::{self, Proposal};
use coracle_upgrade::machines::Transfer;
use coracle_upgrade::preflight::Preflight;
use coracle_upgrade::view::{MachineView, UpgradeView};
use http::StatusCode;
use serde::de::DeserializeOwned;

use self::source::Source;
use super::client::{Client, Instance, Output, Refused, print_line, print_table};
use super::duration;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The default of `--timeout`.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(180);
/// How long this machine's server may be silent, on top of its trial, before the command stops following.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// Failures in a row after which a copy is given up.
const COPY_ATTEMPTS: u32 = 10;

/// `coracle upgrade`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("action").required(true).args(["release", "status", "rollback", "finalize"]))]
pub struct UpgradeArgs {
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// Version such as 0.2.0, URL of a release's directory, or a local directory or air-gap bundle
    #[arg(value_name = "VERSION|URL|FILE")]
    pub release: Option<String>,
    /// Verify the release and check every machine, but change nothing
    #[arg(long, conflicts_with_all = OTHER_ACTIONS)]
    pub dry_run: bool,
    /// Public key (PEM) that signed the release; needed if this binary was built from source
    #[arg(long, value_name = "FILE", conflicts_with_all = OTHER_ACTIONS)]
    pub public_key: Option<PathBuf>,
    /// Accept a release that is older than the running version
    #[arg(long, conflicts_with_all = OTHER_ACTIONS)]
    pub allow_downgrade: bool,
    /// Time that each machine has to become healthy before it goes back (default: 3m)
    #[arg(long, value_name = "TIME", value_parser = duration::parse, conflicts_with_all = OTHER_ACTIONS)]
    pub timeout: Option<Duration>,
    /// Time after the upgrade during which new data formats and a newer Kubernetes API stay off, so that --rollback works (default: 24h)
    #[arg(long, value_name = "TIME", value_parser = duration::parse, conflicts_with_all = OTHER_ACTIONS)]
    pub rollback_window: Option<Duration>,
    /// Resolver file for the download
    #[arg(long, env = "CORACLE_RESOLV_CONF", default_value = "/etc/resolv.conf", value_name = "FILE")]
    pub resolv_conf: PathBuf,
    /// Show the latest upgrade and the version of each machine
    #[arg(long)]
    pub status: bool,
    /// Take every machine back to the binary that it ran before the latest upgrade
    #[arg(long)]
    pub rollback: bool,
    /// End the rollback window now and turn on the new data formats and the newer Kubernetes API
    #[arg(long)]
    pub finalize: bool,
    /// Output format of --status
    #[arg(long, short, value_enum, conflicts_with_all = ["release", "rollback", "finalize"])]
    pub output: Option<Output>,
}

const OTHER_ACTIONS: [&str; 3] = ["status", "rollback", "finalize"];

/// Runs the command.
pub fn run(args: &UpgradeArgs) -> anyhow::Result<ExitCode> {
    let instance = &args.instance;
    if let Some(release) = &args.release {
        return upgrade(args, release);
    }
    if args.rollback {
        await_server(args)?;
        return follow(args, call(instance, commands::ROLLBACK)?, Phase::RolledBack);
    }
    if args.finalize {
        let view = call(instance, commands::FINALIZE)?;
        print_line(format_args!(
            "The cluster version is {}, the newest that all servers support.",
            view.cluster_version
        ));
        return Ok(ExitCode::SUCCESS);
    }
    let view = call(instance, commands::MACHINES)?;
    match args.output {
        Some(Output::Json) => super::terminal::print_json(&view)?,
        Some(Output::Table) | None => print_status(&view),
    }
    Ok(ExitCode::SUCCESS)
}

/// The credential is read for each request: the server writes a new one when it restarts.
fn call<T: DeserializeOwned>(instance: &Instance, endpoint: Endpoint<(), T>) -> anyhow::Result<T> {
    Client::open(instance)?.invoke(endpoint)
}

fn code(error: &anyhow::Error) -> Option<StatusCode> {
    StatusCode::from_u16(error.downcast_ref::<Refused>()?.code).ok()
}

fn upgrade(args: &UpgradeArgs, release: &str) -> anyhow::Result<ExitCode> {
    let (source, version) = Source::parse(release, stamp().url.as_deref(), &args.resolv_conf)?;
    let (release, manifest) = source.verified(args.public_key.as_deref())?;
    let found = &manifest.version;
    ensure!(version.is_none_or(|wanted| wanted == found), "{source} holds version {found}, not the requested one");
    print_line(format_args!("Release {found} has a valid signature. Checking the machines."));
    let proposal = Proposal {
        release,
        allow_downgrade: args.allow_downgrade,
        trial_timeout: args.timeout.unwrap_or(TRIAL_TIMEOUT).as_secs(),
        rollback_window: args.rollback_window.unwrap_or(ROLLBACK_WINDOW).as_secs(),
    };
    let outcome = begin(args, &source, &manifest, &proposal);
    // This command may have been given before, or on another server at the same time.
    let is_under_way = |view: &UpgradeView| {
        view.plan.as_ref().is_some_and(|plan| plan.version == *found && plan.phase == Phase::Upgrading)
    };
    let view = match outcome {
        Ok(view) => view,
        Err(error) => {
            let view = await_server(args).ok().filter(is_under_way).ok_or(error)?;
            print_line(format_args!("The upgrade to {found} is under way already."));
            (!args.dry_run).then_some(view)
        }
    };
    view.map_or(Ok(ExitCode::SUCCESS), |view| follow(args, view, Phase::Upgraded))
}

/// The state of the upgrade. Waits while this machine restarts for it.
fn await_server(args: &UpgradeArgs) -> anyhow::Result<UpgradeView> {
    let (begin, limit) = (Instant::now(), args.timeout.unwrap_or(TRIAL_TIMEOUT));
    loop {
        match call(&args.instance, commands::VIEW) {
            Err(_) if begin.elapsed() < limit && is_restarting(&args.instance.data_dir) => {
                std::thread::sleep(POLL_INTERVAL)
            }
            outcome => return outcome,
        }
    }
}

fn refuse_obstacles(preflight: &Preflight) -> anyhow::Result<()> {
    let obstacles: Vec<String> = preflight.obstacles.iter().map(super::terminal::escape).collect();
    ensure!(obstacles.is_empty(), "the upgrade is refused, and nothing was changed:\n  {}", obstacles.join("\n  "));
    Ok(())
}

/// Returns the new plan; none in a dry run, and when there is nothing to do.
fn begin(
    args: &UpgradeArgs,
    source: &Source,
    manifest: &Manifest,
    proposal: &Proposal,
) -> anyhow::Result<Option<UpgradeView>> {
    let (instance, version) = (&args.instance, &manifest.version);
    let preflight = call(instance, commands::CHECK.with(proposal))?;
    print_machines(&preflight.machines);
    refuse_obstacles(&preflight)?;
    for warning in &preflight.warnings {
        print_line(format_args!("Note: {warning}"));
    }
    if preflight.architectures.is_empty() {
        let is_all = preflight.machines.iter().all(|machine| machine.version.as_ref() == Some(version));
        print_line(format_args!("Every {}machine runs {version} already.", if is_all { "" } else { "other " }));
        return Ok(None);
    }
    let binaries = Binaries::of(&instance.data_dir);
    for architecture in &preflight.architectures {
        let binary = manifest.binary(architecture)?;
        print_line(format_args!("Verifying the binary for {architecture} ({} MiB).", binary.size.div_ceil(1 << 20)));
        let was_here = binaries.has(binary);
        source.binary(architecture, |content| match was_here {
            true => copy_verified(binary, content, std::io::sink()),
            false => binaries.import(binary, content),
        })?;
        if args.dry_run {
            // Now the new binary checks this machine's settings.
            let checked = call(instance, commands::CHECK.with(proposal));
            if !was_here && checked.as_ref().err().and_then(code) != Some(StatusCode::CONFLICT) {
                let _ = std::fs::remove_file(binaries.path(binary));
            }
            refuse_obstacles(&checked?)?;
            continue;
        }
        // Agents get it now too, so that it checks their settings before any machine stops.
        let needs_it = |agent: &MachineView| {
            agent.architecture.as_ref() == Some(architecture)
                && agent.version.as_ref().is_some_and(|own| own != version)
        };
        for machine in preflight.machines.iter().filter(|machine| machine.server || needs_it(machine)) {
            let (to, release) = (machine.name.clone(), proposal.release.clone());
            match copy(instance, &Transfer { to, release, architecture: architecture.clone() }) {
                Err(error) if !machine.server && code(&error) == Some(StatusCode::SERVICE_UNAVAILABLE) => {
                    print_line(format_args!("Note: {} gets the binary later: {error}", machine.name));
                }
                copied => copied?,
            }
        }
    }
    if args.dry_run {
        print_line(format_args!("The cluster can be upgraded to {version}. Nothing was changed."));
        return Ok(None);
    }
    let view = call(instance, commands::BEGIN.with(proposal))?;
    if let Some(plan) = &view.plan {
        print_line(format_args!("Saved the snapshot {}.", plan.snapshot));
    }
    Ok(Some(view))
}

fn copy(instance: &Instance, transfer: &Transfer) -> anyhow::Result<()> {
    let (mut shown, mut failures) = (None, 0);
    loop {
        match call(instance, commands::COPY.with(transfer)) {
            Ok(100) => return Ok(()),
            Ok(percent) => {
                failures = 0;
                if shown.replace(percent / 10) != Some(percent / 10) {
                    print_line(format_args!("  copying the binary to {}: {percent} %", transfer.to));
                }
            }
            Err(error) if code(&error) == Some(StatusCode::SERVICE_UNAVAILABLE) && failures < COPY_ATTEMPTS => {
                failures += 1;
                std::thread::sleep(POLL_INTERVAL);
            }
            Err(error) => return Err(error),
        }
    }
}

/// Shows the progress until the plan has ended; fails unless it ends in the phase `wanted`.
fn follow(args: &UpgradeArgs, view: UpgradeView, wanted: Phase) -> anyhow::Result<ExitCode> {
    const CONTINUES: &str = "`coracle upgrade --status` on any server shows the progress";
    let mut plan = view.plan.context("the server has no plan")?;
    print_line("The cluster continues by itself if this command exits.");
    let (mut shown, mut failures, mut responded) = (String::new(), 0, Instant::now());
    loop {
        for failure in plan.failures.iter().skip(failures) {
            print_line(format_args!("  {} failed: {}", failure.machine, failure.reason));
        }
        failures = plan.failures.len();
        if plan.is_finished() {
            break;
        }
        if plan.summary() != shown {
            shown = plan.summary();
            print_line(format_args!("  {shown}"));
        }
        let shown = super::terminal::escape(&shown);
        ensure!(!plan.stuck, "the upgrade is stuck while {shown}. It continues when that is resolved; {CONTINUES}");
        let limit = args.timeout.unwrap_or(TRIAL_TIMEOUT) + SILENCE_TIMEOUT;
        ensure!(responded.elapsed() < limit, "the server on this machine no longer reports this upgrade; {CONTINUES}");
        std::thread::sleep(POLL_INTERVAL);
        // The server restarts, too, and its store may lag afterwards.
        let latest = call(&args.instance, commands::VIEW).ok().and_then(|view| view.plan);
        if let Some(latest) = latest.filter(|latest| latest.id == plan.id && latest.round >= plan.round) {
            (plan, responded) = (latest, Instant::now());
        }
    }
    conclude(&plan, wanted)
}

fn conclude(plan: &PlanView, wanted: Phase) -> anyhow::Result<ExitCode> {
    if let Some(failure) = plan.failures.first() {
        let reason = super::terminal::escape(&failure.reason);
        bail!("{} failed: {reason}. The cluster is {}", failure.machine, plan.summary());
    }
    ensure!(plan.phase == wanted, "the cluster is {}", plan.summary());
    print_line(format_args!("The cluster is {}.", plan.summary()));
    Ok(ExitCode::SUCCESS)
}

fn print_status(view: &UpgradeView) {
    match &view.plan {
        None => print_line("Upgrade          none"),
        Some(plan) => {
            let stuck = if plan.stuck { "stuck while " } else { "" };
            print_line(format_args!("Upgrade          {stuck}{}", plan.summary()));
            print_line(format_args!("Started          {:.0}", plan.started));
            print_line(format_args!("Snapshot         {}", plan.snapshot));
            for failure in &plan.failures {
                print_line(format_args!("Failed           {}: {}", failure.machine, failure.reason));
            }
        }
    }
    let rises = view.rises_at.map(|end| format!("; it rises at {end:.0}, which ends the time to roll back"));
    print_line(format_args!("Cluster version  {}{}", view.cluster_version, rises.unwrap_or_default()));
    print_line("");
    print_machines(&view.machines);
}

fn print_machines(machines: &[MachineView]) {
    let cell = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
    let row = |it: &MachineView| {
        let role = if it.server { "server" } else { "agent" };
        [
            it.name.clone(),
            role.to_owned(),
            cell(&it.architecture),
            cell(&it.version),
            cell(&it.previous),
            it.state.clone(),
        ]
    };
    print_table(
        ["MACHINE", "ROLE", "ARCH", "VERSION", "PREVIOUS", "STATE"],
        &machines.iter().map(row).collect::<Vec<_>>(),
    );
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    #[test]
    fn the_command_takes_exactly_one_action_with_its_own_flags() {
        let parses = |flags: &str| {
            let line = format!("coracle upgrade -d /nonexistent -c /dev/null {flags}");
            crate::cli::instance::parse(line.split_whitespace().map(OsString::from).collect()).is_ok()
        };
        for flags in
            ["0.2.0 --dry-run --timeout 5m --rollback-window 0", "--status -o json", "--rollback", "--finalize"]
        {
            assert!(parses(flags), "{flags}");
        }
        for flags in ["", "0.2.0 --rollback", "--rollback --dry-run", "--status --finalize", "0.2.0 -o json"] {
            assert!(!parses(flags), "{flags}");
        }
    }
}
