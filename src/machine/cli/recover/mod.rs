//! `coracle recover`: from a recovery point to running applications, on a machine that belongs to no cluster.
//!
//! It unpacks the point, runs `coracle install`, and waits. The server itself brings back the volumes and the nodes' images. Every
//! step can be repeated, and a journal keeps a repeated command from restoring over a server that has run.
//!
//! | file | what it holds |
//! | --- | --- |
//! | `journal` | how far a recovery has come |
//! | `unpack` | the secret, and what is written before the first start |
//! | `settings` | which settings of the old server this machine takes |
//! | `machines` | the nodes that have not reported, and the command for each |
//! | `applications` | which applications are not ready |
//! | `wait` | the progress and the result |

mod applications;
mod journal;
mod machines;
mod settings;
mod unpack;
mod wait;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use clap::{Args, CommandFactory};
use coracle_backup::offsite::options::PASSPHRASE;
use coracle_common::child;
use coracle_migrate::switch::service::{has_systemd, run as run_program, systemctl};
use coracle_node::DATA_DIR;
use coracle_node::lock::DataDirLock;

use self::journal::Journal;
use super::client::{Instance, print_line};
use super::{install, uninstall};
use crate::configuration::flags::Start;
use crate::configuration::flags::s3::S3Args;
use crate::configuration::{CONFIG, Role, process_environment, sources};

/// `coracle recover`.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Where the backups are: a folder or s3://BUCKET/FOLDER for the newest recovery point there, or the path or URL of one point
    #[arg(value_name = "DESTINATION")]
    destination: String,
    /// Node that will never return: delete it, so that its pods and the backups of its volumes go to the other nodes; may be repeated
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    lost: Vec<String>,
    /// Treat every node that has not reported as lost
    #[arg(long, conflicts_with = "lost")]
    all_lost: bool,
    /// How long to wait for the applications while nothing makes progress
    #[arg(long, default_value = "10m", value_name = "TIME", value_parser = super::duration::parse)]
    timeout: Duration,
    /// Make this a further server of the recovered cluster at this URL; it takes only the settings and manifests from the destination
    #[arg(long, value_name = "URL", conflicts_with_all = ["lost", "all_lost", "timeout"])]
    join: Option<String>,
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// How to reach S3, and the secret.
    #[command(flatten)]
    s3: S3Args<true>,
    /// Flags for the server, which take precedence over the recovered settings
    #[arg(last = true, value_name = "FLAGS")]
    flags: Vec<String>,
}

/// Runs the command. It succeeds when all applications are ready.
pub fn run(mut args: RecoverArgs) -> anyhow::Result<ExitCode> {
    ensure!(nix::unistd::geteuid().is_root(), "root privileges are required: run this command with sudo");
    args.check()?;
    install::require_disk(&args.instance.data_dir).context("nothing was changed")?;
    let journal = match Journal::resume(&args)? {
        Some(journal) if journal.is_unpacked => {
            print_line(format_args!("Continuing the recovery from {}; nothing is restored again.", journal.origin));
            journal
        }
        unfinished => unpack::run(&args, unfinished)?,
    };
    start(&args, &journal)?;
    if DataDirLock::holder(&args.instance.data_dir).is_none() && !install::starts() {
        print_line("Start the server, and repeat this command to wait for the applications.");
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(url) = &args.join {
        journal.print_omitted();
        print_line(format_args!("This server has joined {url}."));
        return Journal::remove(&args.instance.data_dir).map(|()| ExitCode::SUCCESS);
    }
    wait::run(&args, &journal)
}

impl RecoverArgs {
    fn server_flags(&self) -> Vec<String> {
        self.join.iter().map(|url| format!("--server={url}")).chain(self.flags.iter().cloned()).collect()
    }

    /// Those flags and the token, for the service of a package, which reads only the configuration file.
    fn as_settings(&self) -> anyhow::Result<settings::Flags> {
        let cli = Start::command();
        let server = cli.find_subcommand(Role::Server.name()).context("find the flags of the server")?;
        let layer = sources::command_line(server, &self.server_flags())
            .map_err(|argument| anyhow!("{argument}: expected a flag of `coracle server` with its value"))?;
        let token = process_environment("CORACLE_TOKEN").filter(|token| !token.is_empty());
        let mut all = settings::Flags::from_iter(token.map(|token| ("token".to_owned(), vec![token])));
        all.extend(layer.into_iter().map(|(name, values)| (name, values.into_iter().map(|it| it.text).collect())));
        Ok(all)
    }

    /// Also makes the paths absolute, because they become settings.
    fn check(&mut self) -> anyhow::Result<()> {
        let mut names = self.flags.iter().filter_map(|flag| flag.split('=').next());
        if let Some(flag) = names.find(|name| ["--config", "-c", "--data-dir", "-d"].contains(name)) {
            bail!("{flag}: give this flag before the --");
        }
        if !self.destination.starts_with("s3://") {
            let path = std::path::absolute(&self.destination).context("DESTINATION")?;
            self.destination = path.display().to_string();
        }
        self.destination.truncate(self.destination.trim_end_matches('/').len().max(1));
        self.instance.data_dir = std::path::absolute(&self.instance.data_dir).context("--data-dir")?;
        let variable = process_environment("CORACLE_CONFIG_FILE").filter(|file| !file.is_empty());
        let config = self.instance.config.take().or(variable.map(PathBuf::from));
        self.instance.config = config.map(std::path::absolute).transpose().context("--config")?;
        Ok(())
    }
}

/// Installs and starts the service. The installer runs as a process of its own, because it saves its environment for the service,
/// and the secret may be a token that must not become a passphrase.
fn start(args: &RecoverArgs, journal: &Journal) -> anyhow::Result<()> {
    let data_dir = &args.instance.data_dir;
    let own = args.server_flags();
    if install::is_packaged() {
        let is_configured = journal.config.as_deref().is_none_or(|file| file == Path::new(CONFIG))
            && uninstall::installed_data_dir(None).is_ok_and(|installed| installed == *data_dir)
            && (own.is_empty() || own == journal.flags);
        if DataDirLock::holder(data_dir).is_none() {
            start_packaged(is_configured)?;
        }
        // Only a first server is awaited afterwards, and a further one may have yet to join.
        if args.join.is_some() {
            wait::for_server(args)?;
        }
        return Ok(());
    }
    let mut flags = Vec::new();
    if data_dir != Path::new(DATA_DIR) {
        flags.push(format!("--data-dir={}", data_dir.display()));
    }
    flags.extend(journal.config.iter().map(|file| format!("--config={}", file.display())));
    flags.extend(own);
    let mut command = child::command(std::env::current_exe().context("find this binary")?);
    command.args(["install", "server"]).args(flags).envs(std::env::vars_os()).env_remove(PASSPHRASE);
    let status = command.status().context("run the installer")?;
    ensure!(status.success(), "the server is not ready; correct the cause, and repeat this command");
    Ok(())
}

/// The package has a service already, which takes its settings from the configuration file.
fn start_packaged(is_configured: bool) -> anyhow::Result<()> {
    ensure!(
        is_configured && (has_systemd() || Path::new("/run/openrc").is_dir()),
        "the backup is unpacked, but this binary belongs to a package or an image: start its server with the flags that \
         you gave here, and repeat this command"
    );
    if has_systemd() {
        systemctl(&["enable", "--now", "coracle"])?;
    } else {
        run_program("rc-update add", child::command("rc-update").args(["add", "coracle", "default"]))?;
        // The output is not captured, because the supervisor could keep a pipe open.
        let status = child::command("rc-service").args(["coracle", "start"]).status().context("run rc-service")?;
        ensure!(status.success(), "the service coracle has not started; correct the cause, and repeat this command");
    }
    Ok(())
}
