//! `coracle certificate`: when they end, and new ones.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use coracle_common::status::certificates::{CertificateState, CertificateView};
use coracle_node::lock::DataDirLock;
use coracle_server::admin::certificates::stored;
use coracle_server::admin::endpoints;
use coracle_status::expiry::view_of_pem;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::client::{Client, Instance, age, print_table};
use super::rotate_ca::{self, RotateCaArgs};
use crate::configuration::{AGENT_CERTIFICATE, is_agent};

/// How long a running agent may take to get another certificate, and how often that is checked.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// `coracle certificate`.
#[derive(Debug, Args)]
pub struct CertificateArgs {
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// What to do.
    #[command(subcommand)]
    pub command: CertificateCommand,
}

/// What to do with certificates.
#[derive(Debug, Subcommand)]
pub enum CertificateCommand {
    /// Show when the certificates of this machine expire
    Check,
    /// Renew the certificates of this machine without a restart
    Rotate,
    /// Replace the cluster's CAs, service account key and sealing key without a restart
    RotateCa(RotateCaArgs),
}

/// Runs the command; `check` fails when one has ended.
pub fn run(args: CertificateArgs) -> anyhow::Result<ExitCode> {
    let data_dir = &args.instance.data_dir;
    let mut all: Vec<CertificateView> = match args.command {
        CertificateCommand::RotateCa(rotate) => return rotate_ca::run(&args.instance, &rotate),
        CertificateCommand::Check if is_agent(data_dir) => {
            if of_agent(data_dir).is_none() {
                bail!("this machine has no certificate: start the agent with --server and --token");
            }
            Vec::new()
        }
        CertificateCommand::Rotate if is_agent(data_dir) => {
            rotate_agent(data_dir)?;
            Vec::new()
        }
        CertificateCommand::Check if DataDirLock::holder(data_dir).is_none() && !stored(data_dir).is_empty() => {
            super::terminal::print_error("no server is running; it renews all but the CAs when it starts");
            stored(data_dir)
        }
        CertificateCommand::Check => Client::open(&args.instance)?.invoke(endpoints::CERTIFICATES)?,
        CertificateCommand::Rotate => Client::open(&args.instance)?.invoke(endpoints::CERTIFICATES_ROTATE)?,
    };
    all.extend(of_agent(data_dir));
    print(&all);
    let over = all.iter().any(|certificate| certificate.state == CertificateState::Expired);
    Ok(if over { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Asks the running agent for another certificate and waits for it.
fn rotate_agent(data_dir: &Path) -> anyhow::Result<()> {
    let dir = data_dir.display();
    let Some(pid) = DataDirLock::holder(data_dir) else {
        bail!("no agent is running in {dir}; start it first (with --token if its certificate has expired)");
    };
    let read = || std::fs::read(data_dir.join(AGENT_CERTIFICATE)).ok();
    let before = read();
    let signal = coracle_node::rotate_signal().as_raw_value();
    let end = Instant::now() + RENEWAL_TIMEOUT;
    // The signal would end an agent that is starting or restarting.
    while lacks_handler(pid, signal) {
        if Instant::now() > end {
            bail!("the agent with pid {pid} is still starting; `coracle status` shows why");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    kill(Pid::from_raw(pid), Signal::try_from(signal)?).with_context(|| format!("signal the agent with pid {pid}"))?;
    let end = Instant::now() + RENEWAL_TIMEOUT;
    while read() == before {
        if Instant::now() > end {
            bail!("the agent did not renew its certificate within {} s; check its log", RENEWAL_TIMEOUT.as_secs());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Whether the process is known not to catch the signal (`SigCgt` in proc_pid_status(5)).
fn lacks_handler(pid: i32, signal: i32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let caught = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigCgt:")?.trim(), 16).ok());
    caught.is_some_and(|mask| mask & (1 << (signal - 1)) == 0)
}

/// The certificate of an agent that joined.
pub fn of_agent(data_dir: &Path) -> Option<CertificateView> {
    let pem = std::fs::read(data_dir.join(AGENT_CERTIFICATE)).ok()?;
    view_of_pem("node", &pem, SystemTime::now())
}

/// Prints certificates as a table.
pub fn print(all: &[CertificateView]) {
    let row = |c: &CertificateView| [c.name.clone(), c.expires.clone(), age(c.seconds_left), c.state.to_string()];
    print_table(["CERTIFICATE", "EXPIRES", "LEFT", "STATE"], &all.iter().map(row).collect::<Vec<_>>());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_handler_of_the_rotation_signal_is_detected() {
        let pid = std::process::id().cast_signed();
        let signal = coracle_node::rotate_signal();
        assert!(lacks_handler(pid, signal.as_raw_value()));
        let _handler = tokio::signal::unix::signal(signal).unwrap();
        assert!(!lacks_handler(pid, signal.as_raw_value()));
    }
}
