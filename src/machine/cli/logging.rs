//! The log of a server or an agent: standard error, or a file that is rotated.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::ValueEnum;
use coracle_apiserver::audit::rotate::{LogFile, Rotation};
use coracle_common::findings::Finding;
use coracle_node::upgrade::guard;
use parking_lot::Mutex;
use tracing::Level;

use super::log_format;
use super::{log_filter, terminal};
use crate::configuration::flags::log::{LogFormat, LoggingArgs};
use crate::configuration::{self, Role};

/// The limits of k3s.
const ROTATION: Rotation = Rotation { size_max: 50 << 20, age_max_days: 28, backups_max: 3, compress: true };
/// Rotation may itself log; such an entry goes to standard error after this time.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The format and the destination of the log, once it has started.
static LOG: OnceLock<(LogFormat, Output)> = OnceLock::new();

/// Receives one whole entry with each write.
#[derive(Clone, Default)]
struct Output {
    file: Option<Arc<Mutex<LogFile>>>,
    also_stderr: bool,
}

impl Write for Output {
    fn write(&mut self, entry: &[u8]) -> std::io::Result<usize> {
        let file = self.file.as_ref().and_then(|file| file.try_lock_for(LOCK_TIMEOUT));
        let is_in_file = file.is_some_and(|mut file| file.append(entry).is_ok());
        if !is_in_file || self.also_stderr {
            // It may be a file on a full disk. The subscriber would report the error there too, and panic.
            let _ = std::io::stderr().write_all(entry);
        }
        Ok(entry.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Starts the log; `CORACLE_LOG` takes `tracing` filter directives. Returns a finding if the file cannot be opened.
pub fn start(verbose: u8, args: &LoggingArgs) -> Option<Finding> {
    let variable = std::env::var_os("CORACLE_LOG").unwrap_or_default();
    let (filter, warning) = log_filter::build(verbose, &variable.to_string_lossy());
    let open = |path: &PathBuf| {
        // Rotation would rename a device, a pipe or a link such as /dev/stdout.
        let is_special = path.symlink_metadata().is_ok_and(|found| !found.is_file());
        let rotation = if is_special { Rotation { size_max: u64::MAX, ..ROTATION } } else { ROTATION };
        LogFile::open(path.clone(), rotation).map_err(|error| {
            format!("the log file {path:?} cannot be opened, so the log goes to standard error: {error}")
        })
    };
    let (file, fault) = match args.log.as_ref().map(open).transpose() {
        Ok(file) => (file, None),
        Err(what) => (None, Some(Finding::new(what, "set `log` to a writable file and restart"))),
    };
    let is_terminal = file.is_none() && std::io::stderr().is_terminal();
    let output = Output { file: file.map(|file| Arc::new(Mutex::new(file))), also_stderr: args.alsologtostderr };
    let _ = LOG.set((args.log_format, output.clone()));
    if args.log_format == LogFormat::Json {
        std::panic::set_hook(Box::new(|panic| print(Level::ERROR, &describe_panic(panic))));
    }
    // The format is a value and not a type, so that the binary contains one subscriber.
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(move || output.clone())
        .fmt_fields(args.log_format)
        .with_ansi(is_terminal)
        .event_format(args.log_format)
        .init();
    if let Some(warning) = warning {
        tracing::warn!("{warning}");
    }
    fault
}

/// Prints the error that ends this process.
pub fn print_error(message: &str) {
    print(Level::ERROR, message);
}

/// Prints a warning of a process that shares the standard error of a server or an agent.
pub fn print_warning(message: &str) {
    print(Level::WARN, message);
}

/// Whether this is a server, an agent or its upgrade guard, and the log is JSON.
pub fn is_json() -> bool {
    LOG.get().map(|(format, _)| *format).or_else(intended_format) == Some(LogFormat::Json)
}

/// Bypasses the filter, and always reaches standard error.
fn print(level: Level, message: &str) {
    if !is_json() {
        return terminal::print_error(message);
    }
    let mut output = Output { also_stderr: true, ..LOG.get().map(|(_, output)| output.clone()).unwrap_or_default() };
    let _ = output.write_all(log_format::json_message(level, message).as_bytes());
}

/// The format of a process whose log has not started, perhaps because other settings are invalid.
fn intended_format() -> Option<LogFormat> {
    let all: Vec<String> = std::env::args_os().map(|argument| argument.to_string_lossy().into_owned()).collect();
    let skipped = if all.first()? == guard::NAME { 3 } else { 1 };
    let (command, arguments) = all.get(skipped..)?.split_first()?;
    let role = Role::from_str(command, false).ok()?;
    let text = configuration::intended_value(role, arguments, &configuration::process_environment, "log-format")?;
    LogFormat::from_str(text.trim(), false).ok()
}

fn describe_panic(panic: &std::panic::PanicHookInfo<'_>) -> String {
    let (thread, backtrace) = (std::thread::current(), std::backtrace::Backtrace::capture());
    let message = format!("thread '{}' {panic}", thread.name().unwrap_or("unnamed"));
    match backtrace.status() {
        std::backtrace::BacktraceStatus::Captured => format!("{message}\n{backtrace}"),
        _ => message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The subscriber and the hook are global, so the test runs itself in another process.
    #[test]
    fn a_panic_is_one_entry_in_the_file_and_on_standard_error() {
        const FILE: &str = "PANIC_TEST_LOG";
        if let Some(path) = std::env::var_os(FILE) {
            start(0, &LoggingArgs { log: Some(path.into()), alsologtostderr: false, log_format: LogFormat::Json });
            assert!(std::thread::spawn(|| panic!("two\nlines")).join().is_err());
            return;
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut command = coracle_common::child::command(std::env::current_exe().unwrap());
        command.args(["a_panic_is_one_entry", "--nocapture"]).env(FILE, file.path()).env("CORACLE_LOG", "off");
        let stderr = command.output().unwrap().stderr;
        let entry: serde_json::Value = serde_json::from_slice(&stderr).unwrap();
        assert!(entry["level"] == "error" && entry["message"].as_str().unwrap().contains("two\nlines"), "{entry}");
        assert_eq!(std::fs::read(file.path()).unwrap(), stderr);
    }
}
