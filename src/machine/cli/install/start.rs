//! Enables the service, and restarts it if anything has changed.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use coracle_common::child;
use coracle_migrate::switch::files::failed;
use coracle_migrate::switch::service::{run as run_program, systemctl};
use coracle_node::lock::{DataDirLock, pid_file};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::error::InstallError;
use super::service::{Init, ask_systemd, start_file};
use super::{Plan, quoting, restart, wait};
use crate::cli::client::print_line;

const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// What the kernel appends to the path of a program that has been replaced.
const DELETED: &str = " (deleted)";

/// What this run has started, as far as it can observe its end.
pub enum Started {
    Nothing,
    Unit(String),
    Process(Child),
}

impl Started {
    /// A unit is restarted for ever, so its second restart counts as its end.
    pub fn has_ended(&mut self) -> bool {
        match self {
            Started::Nothing => false,
            Started::Unit(name) => property(name, "NRestarts").is_some_and(|restarts| restarts >= 2),
            Started::Process(process) => !matches!(process.try_wait(), Ok(None)),
        }
    }
}

pub fn run(plan: &Plan) -> Result<Started, InstallError> {
    let has_changed = restart::is_required(plan) || plan.options.is_on("INSTALL_CORACLE_FORCE_RESTART");
    let started = match plan.service.init {
        Init::Systemd if plan.options.enables() => on_systemd(plan, has_changed)?,
        Init::OpenRc if plan.options.enables() => on_openrc(plan, has_changed).map(|()| Started::Nothing)?,
        Init::None if plan.options.starts() => in_background(plan, has_changed)?,
        _ => Started::Nothing,
    };
    if plan.options.starts() {
        restart::finish(plan)?;
    }
    Ok(started)
}

fn on_systemd(plan: &Plan, has_changed: bool) -> Result<Started, InstallError> {
    let name = plan.service.name.as_str();
    if has_changed {
        systemctl(&["daemon-reload"])?;
    }
    if systemctl(&["is-enabled", "-q", name]).is_err() {
        systemctl(&["enable", "-q", name])?;
    }
    if !plan.options.starts() {
        return Ok(Started::Nothing);
    }
    if !has_changed
        && !property(name, "MainPID").is_some_and(is_outdated)
        && systemctl(&["is-active", "-q", name]).is_ok()
    {
        print_line(format_args!("{name}.service is already running; nothing has changed"));
        return Ok(Started::Nothing);
    }
    print_line(format_args!("starting {name}.service"));
    // It fails for a unit that has never been loaded.
    let _ = systemctl(&["reset-failed", name]);
    systemctl(&["restart", name])?;
    Ok(Started::Unit(name.to_owned()))
}

fn on_openrc(plan: &Plan, has_changed: bool) -> Result<(), InstallError> {
    let name = plan.service.name.as_str();
    run_program("rc-update add", child::command("rc-update").args(["add", name, "default"]))?;
    if !plan.options.starts() {
        return Ok(());
    }
    if let Some(pid) = running(plan) {
        if run_program("rc-service status", child::command("rc-service").args([name, "status"])).is_err() {
            stop(plan, pid)?;
        } else if !has_changed && !is_outdated(pid) {
            print_line(format_args!("the service {name} is already running; nothing has changed"));
            return Ok(());
        }
    }
    print_line(format_args!("starting the service {name} (log: {})", plan.log().display()));
    // The output is not captured, because the supervisor could keep a pipe open.
    let status =
        child::command("rc-service").args([name, "restart"]).stdin(Stdio::null()).stdout(Stdio::null()).status();
    if !status.map_err(failed("run", "rc-service".as_ref()))?.success() {
        wait::print_log(plan);
        return Err(InstallError::NotStarted(name.to_owned()));
    }
    Ok(())
}

fn in_background(plan: &Plan, has_changed: bool) -> Result<Started, InstallError> {
    let (role, arguments, log) = (plan.service.role.name(), plan.settings.arguments(), plan.log());
    if let Some(pid) = running(plan) {
        if !has_changed && !is_outdated(pid) {
            print_line(format_args!("the {role} is already running (pid {pid}); nothing has changed"));
            return Ok(Started::Nothing);
        }
        stop(plan, pid)?;
    }
    print_line(format_args!(
        "not using systemd or OpenRC: starting the {role} in the background (pid file: {}, log: {})",
        pid_file(&plan.effective.data_dir).display(),
        log.display()
    ));
    print_line(format_args!(
        "it will NOT start at boot: configure this machine's init system to run: {} {role} {}",
        plan.binary.path.display(),
        quoting::quote(&arguments)
    ));
    if !plan.settings.variables.is_empty() {
        print_line(format_args!(
            "that command also needs the variables {}, whose values are in {}",
            Vec::from_iter(plan.settings.variables.keys().map(String::as_str)).join(", "),
            start_file(&plan.effective.data_dir, plan.service.role).display()
        ));
    }
    let open_log = || File::options().append(true).create(true).open(&log).map_err(failed("open", &log));
    // The child leads no process group, so `setsid` does not fork, and the pid is that of Coracle.
    let mut command = child::command_with_credentials("setsid");
    command.arg(&plan.binary.path).arg(role).args(arguments).envs(&plan.settings.variables);
    command.stdin(Stdio::null()).stdout(open_log()?).stderr(open_log()?);
    Ok(Started::Process(command.spawn().map_err(failed("run", "setsid".as_ref()))?))
}

/// The process of the data directory, if it runs the installed binary.
pub fn running(plan: &Plan) -> Option<i32> {
    running_in(plan, &plan.effective.data_dir)
}

/// As [`running`], for any data directory.
pub fn running_in(plan: &Plan, data_dir: &Path) -> Option<i32> {
    let pid = DataDirLock::holder(data_dir)?;
    let program = PathBuf::from(program_of(pid)?.trim_end_matches(DELETED));
    (program == plan.binary.path.canonicalize().ok()?).then_some(pid)
}

fn stop(plan: &Plan, pid: i32) -> Result<(), InstallError> {
    let (role, begin) = (plan.service.role.name(), Instant::now());
    print_line(format_args!("stopping the running {role} (pid {pid}); its pods keep running"));
    // The process may have ended by itself.
    let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
    while kill(Pid::from_raw(pid), None).is_ok() {
        if begin.elapsed() > STOP_TIMEOUT {
            return Err(InstallError::NotStopped { role, pid });
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn is_outdated(pid: i32) -> bool {
    program_of(pid).is_some_and(|program| program.ends_with(DELETED))
}

fn program_of(pid: i32) -> Option<String> {
    Some(std::fs::read_link(format!("/proc/{pid}/exe")).ok()?.to_string_lossy().into_owned())
}

fn property(unit: &str, name: &str) -> Option<i32> {
    ask_systemd(&["show", "-p", name, "--value", unit]).parse().ok()
}
