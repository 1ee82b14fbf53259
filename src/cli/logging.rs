//! The log of a server or an agent: standard error, or a file that is rotated.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgAction, Args};
use coracle_apiserver::audit::rotate::{LogFile, Rotation};
use coracle_common::findings::Finding;
use parking_lot::Mutex;

use super::{log_filter, terminal};

/// The limits of k3s.
const ROTATION: Rotation = Rotation { size_max: 50 << 20, age_max_days: 28, backups_max: 3, compress: true };
/// Rotation may itself log; such an entry goes to standard error after this time.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Where the log goes.
#[derive(Debug, Args)]
pub struct LoggingArgs {
    /// Log to this file instead of standard error; it is rotated at 50 MiB
    #[arg(long, short, value_name = "FILE")]
    pub log: Option<PathBuf>,
    /// Log to standard error in addition to the file given by --log
    #[arg(long, value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set)]
    pub alsologtostderr: bool,
}

/// Receives one whole entry with each write.
#[derive(Clone)]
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
            let what = format!("the log file {path:?} cannot be opened, so the log goes to standard error: {error}");
            Finding::new(what, "set `log` to a writable file and restart")
        })
    };
    let (file, fault) = match args.log.as_ref().map(open).transpose() {
        Ok(file) => (file, None),
        Err(fault) => (None, Some(fault)),
    };
    let is_terminal = file.is_none() && std::io::stderr().is_terminal();
    let output = Output { file: file.map(|file| Arc::new(Mutex::new(file))), also_stderr: args.alsologtostderr };
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(move || output.clone())
        .fmt_fields(terminal::LogFields)
        .with_ansi(is_terminal)
        .init();
    if let Some(warning) = warning {
        tracing::warn!("{warning}");
    }
    fault
}
