//! The flags of the log.

use std::path::PathBuf;

use clap::{ArgAction, Args};

/// Where the log goes.
#[derive(Debug, Args)]
pub struct LoggingArgs {
    /// Log to this file instead of standard error; it is rotated at 50 MiB
    #[arg(long, short, value_name = "FILE")]
    pub log: Option<PathBuf>,
    /// Log to standard error in addition to the file given by --log
    #[arg(long, value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set)]
    pub alsologtostderr: bool,
    /// Format of the log; json writes one object per line
    #[arg(long, value_enum, default_value = "text", value_name = "FORMAT")]
    pub log_format: LogFormat,
}

/// `--log-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    Text,
    Json,
}
