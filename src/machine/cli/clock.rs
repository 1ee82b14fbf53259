//! `coracle clock`: the last known time of this machine, and its correction. It needs no API, which a wrong time can lock.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use coracle_apimachinery::clock::{EARLIEST, Floor};
use coracle_node::clock;
use coracle_node::lock::DataDirLock;
use jiff::Timestamp;

use super::client::{Instance, print_line};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(30);

/// `coracle clock`.
#[derive(Debug, Args)]
pub struct ClockArgs {
    #[command(flatten)]
    instance: Instance,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Accept the system clock as right, even if a later time was recorded; credentials then expire by it
    Accept,
}

/// Runs the command.
pub fn run(args: &ClockArgs) -> anyhow::Result<ExitCode> {
    let data_dir = &args.instance.data_dir;
    std::fs::read_dir(data_dir.join("server")).with_context(|| {
        format!("--data-dir {:?}: expected the directory of a server or an agent; use sudo", data_dir.display())
    })?;
    let reading = clock::load(data_dir).reading();
    if let Some(Action::Accept) = args.action {
        let now = accept(data_dir)?;
        print_line(format_args!("the last known time is now {now:.0}; it was {:.0}", reading.floor));
        return Ok(ExitCode::SUCCESS);
    }
    let source = if clock::is_synchronized(reading.system) { "synchronized" } else { "not synchronized" };
    print_line(format_args!("System clock     {:.0}, {source}", reading.system));
    print_line(format_args!("Last known time  {:.0}", reading.floor));
    let Some(finding) = clock::finding(reading) else { return Ok(ExitCode::SUCCESS) };
    print_line("");
    super::status::verdict::Verdict::of(vec![finding]).print();
    Ok(ExitCode::FAILURE)
}

fn accept(data_dir: &Path) -> anyhow::Result<Timestamp> {
    let (now, deadline) = (Timestamp::now(), Instant::now() + ADOPTION_TIMEOUT);
    ensure!(now >= EARLIEST, "the system clock reads {now:.0}, but the time is later than {EARLIEST}: set it first");
    let accepted = Floor::accepted(now);
    clock::save(data_dir, &accepted).with_context(|| format!("write {}", data_dir.join(clock::FILE).display()))?;
    while let Some(pid) = DataDirLock::holder(data_dir).filter(|_| clock::read(data_dir) == Some(accepted)) {
        if Instant::now() > deadline {
            bail!("the time is saved, but the process with pid {pid} has not adopted it; restart Coracle");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(now)
}
