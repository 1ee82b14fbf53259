//! Hands a request to the worker and shows its log; `--status`.

use std::fmt::Display;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use coracle_migrate::switch::files;
use coracle_migrate::switch::journal::{ATTEMPTS, DIRECTORY, Journal, Request};
use coracle_migrate::switch::machines::Machine;
use coracle_migrate::switch::service::{self, WORKER};
use coracle_migrate::switch::step::Step;
use coracle_migrate::worker::{self, LOG, names};
use serde::Serialize;

use crate::cli::client::print_line;
use crate::cli::{terminal, uninstall};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const WORKER_START_TIMEOUT: Duration = Duration::from_secs(60);

/// Shows the worker's log until it has nothing more to do. Without a request, that is the work under way.
pub fn follow(request: Option<Request>) -> anyhow::Result<ExitCode> {
    let before = Journal::load()?;
    if let Some(journal) = before.as_ref().filter(|journal| request.is_none() && journal.step.is_idle()) {
        print_line(journal.step.description());
        return Ok(ExitCode::SUCCESS);
    }
    if matches!(request, Some(Request::Begin(_))) {
        install_worker()?;
    } else {
        service::repair_worker(uninstall::installed_binary().0)?;
    }
    let mut log = File::options().read(true).append(true).create(true).open(LOG).context(LOG)?;
    if let Some(request) = &request {
        log.seek(SeekFrom::End(0))?;
        request.save()?;
    }
    let started = service::systemctl(&[if request.is_some() { "restart" } else { "start" }, WORKER]);
    started.inspect_err(|_| drop(Request::remove()))?;
    print_line(format_args!("{WORKER} does the work, and continues if you close this terminal or press Ctrl-C."));
    let earlier_failure = before.map(|journal| (journal.step, journal.progress.failures));
    let mut last_seen = Instant::now();
    loop {
        std::thread::sleep(POLL_INTERVAL);
        // In this order, an idle journal is the result of the request, and the log is complete.
        let (is_pending, is_running) = (Request::is_pending(), worker::is_running());
        let journal = Journal::load()?.filter(|_| !is_pending);
        let mut text = Vec::new();
        log.read_to_end(&mut text)?;
        print_lines(String::from_utf8_lossy(&text));
        if is_running {
            last_seen = Instant::now();
        } else if last_seen.elapsed() > WORKER_START_TIMEOUT {
            Request::remove()?;
            bail!("{WORKER} is not running: see `journalctl -u {WORKER}`, and repeat this command");
        }
        let Some(Journal { step, progress, .. }) = journal else { continue };
        if step.is_idle() && !is_running {
            return progress.problem.map_or(Ok(ExitCode::SUCCESS), |problem| Err(anyhow::Error::msg(problem)));
        }
        ensure!(
            progress.failures < ATTEMPTS || earlier_failure == Some((step, progress.failures)),
            "{}\n{WORKER} retries until the cause is corrected; see `coracle migrate --status`.{}",
            progress.error.unwrap_or_default(),
            if step < Step::Migrated { " `coracle migrate --revert` goes back to k3s." } else { "" }
        );
    }
}

/// The services need the binary in its standard place.
fn install_worker() -> anyhow::Result<()> {
    let ((binary, is_packaged), own) = (uninstall::installed_binary(), std::env::current_exe()?);
    if binary.canonicalize().ok().as_ref() != Some(&own) {
        ensure!(!is_packaged, "Coracle is installed as a package: run {} migrate", binary.display());
        files::write(binary, &std::fs::read(own).context("read this program")?, 0o755)?;
        print_line(format_args!("installed {}", binary.display()));
    }
    files::sync(binary)?;
    coracle_common::files::private_folder(DIRECTORY.as_ref()).context(DIRECTORY)?;
    service::keep_binary(binary)?;
    File::create(LOG).context(LOG)?;
    Ok(service::install_worker(binary)?)
}

#[derive(Serialize)]
struct Status<'a> {
    step: Step,
    first: &'a str,
    /// The machines that this one waits for, or that have not moved.
    missing: Vec<String>,
    join: Option<String>,
    error: Option<&'a String>,
}

/// `--status`.
pub async fn status(journal: &Journal, json: bool) -> anyhow::Result<ExitCode> {
    let (step, progress) = (journal.step, &journal.progress);
    let mut status = Status {
        step,
        first: &journal.offer.first,
        missing: progress.missing.iter().cloned().collect(),
        join: (Step::Gather..=Step::Migrated).contains(&step).then(|| journal.join_command()),
        error: progress.error.as_ref().or(progress.problem.as_ref()),
    };
    let mut listed = Ok(());
    if journal.is_server() && [Step::AwaitApplications, Step::Migrated].contains(&step) {
        let all = Machine::list(&worker::coracle_client(journal)).await;
        listed = all.map(|all| status.missing.extend(all.into_iter().filter(|it| it.is_pending).map(|it| it.name)));
    }
    if json {
        terminal::print_json(&status)?;
    } else {
        print_line(format_args!("State:         {}", step.description()));
        print_line(format_args!("First server:  {}", status.first));
        print_line(format_args!("Log:           {LOG}"));
        if !status.missing.is_empty() {
            print_line(format_args!("Missing:       {}", names(&status.missing)));
            print_line(format_args!("Run there:     {}", status.join.unwrap_or_else(|| journal.revert_command())));
        }
        if let Some(error) = status.error {
            print_lines(format_args!("Last problem:  {error}"));
        }
    }
    listed.context("list the machines that have not moved")?;
    Ok(ExitCode::SUCCESS)
}

pub fn print_lines(text: impl Display) {
    text.to_string().lines().for_each(print_line);
}
