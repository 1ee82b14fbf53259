//! The command line.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`args`] | every command, once: help and completion follow from it |
//! | [`help`] | the last line of the help of a start |
//! | `groups` | the list of commands in `--help` |
//! | `examples` | the examples in the help of each command |
//! | `duration` | the durations of commands, which may lack a unit |
//! | [`alert`] | `coracle alert` |
//! | [`s3`] | the S3 settings of a stopped instance |
//! | `log_filter` | `--verbose` and `CORACLE_LOG` |
//! | [`log_format`] | an entry of the log as text or JSON |
//! | [`logging`] | the log of a server or an agent |
//! | `other_instances` | what a start must not take from another instance of the machine |
//! | [`start`] | from the configuration to a running process; `coracle show-config` |
//! | `restart_check` | what `show-config` also checks beside a running instance |
//! | `stopped` | `coracle status` while the process is down or waiting |
//! | `cluster_reset` | `coracle server --cluster-reset`, typed or configured |
//! | [`instance`] | how the other commands find their instance |
//! | [`choice`] | which cluster a command acts on |
//! | `invocation` | the arguments and the environment of its process or service |
//! | [`client`] | the way to the running server of an instance |
//! | [`terminal`] | escapes what is printed and logged |
//! | [`status`], [`member`], [`token`], [`backup`], [`snapshot`], [`volume`], [`certificate`], [`clock`] | the commands of these names |
//! | [`machines`] | `coracle node add` and `coracle node remove` |
//! | [`revoke`] | `coracle node revoke` |
//! | [`rotate_ca`] | `coracle certificate rotate-ca` |
//! | [`secrets_encrypt`] | `coracle secrets-encrypt` |
//! | [`agent_status`] | `coracle status` where only an agent runs |
//! | [`dashboard`] | `coracle dashboard` |
//! | [`deleted_pods`] | `coracle deleted-pods` |
//! | [`dev`] | `coracle dev` |
//! | [`images`] | `coracle images` |
//! | [`kubectl`] | `coracle kubectl` |
//! | [`credentials`] | `coracle kubeconfig` |
//! | [`check_config`], [`ready`] | `coracle check-config`, `coracle ready` |
//! | [`report`] | `coracle report` |
//! | [`stop_pods`] | `coracle stop-pods` |
//! | [`reset_identity`] | `coracle reset-identity` |
//! | [`migrate`] | `coracle migrate` |
//! | [`install`] | `coracle install` |
//! | [`recover`] | `coracle recover` |
//! | [`uninstall`] | `coracle uninstall` |
//! | [`upgrade`] | `coracle upgrade` |
//! | [`version`] | `coracle version` |

pub mod agent_status;
pub mod alert;
pub mod args;
pub mod backup;
pub mod certificate;
pub mod check_config;
pub mod choice;
pub mod client;
pub mod clock;
mod cluster_reset;
pub mod credentials;
pub mod dashboard;
pub mod deleted_pods;
pub mod dev;
mod duration;
mod examples;
mod groups;
pub mod help;
pub mod images;
pub mod install;
pub mod instance;
mod invocation;
pub mod kubectl;
mod log_filter;
pub mod log_format;
pub mod logging;
pub mod machines;
pub mod member;
mod member_recovery;
pub mod migrate;
mod other_instances;
pub mod ready;
pub mod recover;
pub mod report;
pub mod reset_identity;
mod restart_check;
pub mod revoke;
pub mod rotate_ca;
pub mod s3;
pub mod secrets_encrypt;
pub mod snapshot;
pub mod start;
pub mod status;
pub mod stop_pods;
mod stopped;
pub mod terminal;
pub mod token;
pub mod uninstall;
pub mod upgrade;
pub mod version;
pub mod volume;

#[cfg(test)]
mod golden_tests;
#[cfg(test)]
mod reference_tests;

use std::process::ExitCode;

use anyhow::Context;
use clap::CommandFactory;
use coracle_apimachinery::error_chain::explain;

use crate::configuration::{Role, k3s};
use args::{Cli, Command};

/// The real `main`: helper processes first, then the command.
pub fn main() -> ExitCode {
    // A re-exec of this binary that sets up a container must not have touched anything yet.
    coracle_runtime::helper_main_if_requested();
    coracle_agent::cri::cni::main_if_requested();
    coracle_network::dns::stand_in::main_if_requested();
    if coracle_http::tls::provider().install_default().is_err() {
        eprintln!("coracle: a TLS provider is already installed");
        return ExitCode::FAILURE;
    }
    match run() {
        Ok(code) => code,
        Err(error) => {
            let usage = error.downcast_ref::<clap::Error>();
            if let Some(usage) = usage.filter(|usage| !usage.use_stderr() || !logging::is_json()) {
                usage.exit();
            }
            logging::print_error(&explain(error.as_ref()));
            ExitCode::from(if usage.is_some() { 2 } else { 1 })
        }
    }
}

fn run() -> anyhow::Result<ExitCode> {
    if let Some(outcome) = coracle_node::upgrade::guard::run_if_requested(logging::print_warning) {
        return outcome.map(|()| ExitCode::SUCCESS);
    }
    let argv: Vec<_> = std::env::args_os().collect();
    if let [program, args @ ..] = &argv[..]
        && std::path::Path::new(program).file_name().is_some_and(|name| name == kubectl::NAME)
    {
        return kubectl::run(args::KubectlArgs { args: args.to_vec() });
    }
    if let Some(role) =
        [Role::Server, Role::Agent].into_iter().find(|role| argv.get(1).is_some_and(|name| name == role.name()))
    {
        let text =
            |argument: &std::ffi::OsString| argument.to_str().map(str::to_owned).context("an argument is not UTF-8");
        let arguments = argv[2..].iter().map(text).collect::<Result<Vec<_>, _>>()?;
        crate::configuration::exposure::hide_arguments(role, &arguments);
        if crate::init::is_needed() {
            return crate::init::run();
        }
        return start::run(role, &arguments);
    }
    if argv.get(1).is_some_and(|name| name == machines::worker::COMMAND) {
        return machines::worker::run();
    }
    if let Some(outcome) = dev::run_helper_if_requested(&argv) {
        return outcome.map(|()| ExitCode::SUCCESS);
    }
    if let Some(error) = kubectl::misdirected(&argv) {
        return Err(error.into());
    }
    let parsed = instance::parse(k3s::commands::rewrite(argv))?;
    required_instance(&parsed.command).map(|instance| client::require_access(&instance.data_dir)).transpose()?;
    choice::commands::confirm_instance(&parsed)?;
    let instance::Parsed { command, lookup, .. } = parsed;
    match command {
        Command::Server(_) | Command::Agent(_) => anyhow::bail!("the command must be the first argument"),
        Command::ShowConfig(args) => return start::show_config(&args),
        Command::Images(args) => return images::run(args, &lookup),
        Command::StopPods(args) => return stop_pods::run(&args),
        Command::ResetIdentity(args) => return reset_identity::run(&args),
        Command::Install(args) => return install::run(&args),
        Command::Recover(args) => return recover::run(*args),
        Command::Uninstall(args) => return uninstall::run(args),
        Command::Kubectl(args) => return kubectl::run(args),
        Command::Kubeconfig(args) => return credentials::run(args),
        Command::Upgrade(args) => return upgrade::run(&args),
        Command::Migrate(args) => return migrate::run(&args),
        Command::Status(args) => return status::run(&args, &lookup),
        Command::Alert(args) => return alert::run(&args),
        Command::DeletedPods(args) => return deleted_pods::run(&args, &lookup),
        Command::Report(args) => return report::run(&args),
        Command::Dashboard(args) => return dashboard::run(&args, &lookup),
        Command::Dev(args) => return dev::run(args),
        Command::Member(args) => return member::run(args),
        Command::Node(args) => return machines::run(args),
        Command::Token(args) => return token::run(args),
        Command::Backup(args) => return backup::run(&args),
        Command::Snapshot(args) => return snapshot::run(args),
        Command::Volume(args) => return volume::run(args),
        Command::Certificate(args) => return certificate::run(args),
        Command::SecretsEncrypt(args) => return secrets_encrypt::run(&args),
        Command::Clock(args) => return clock::run(&args),
        Command::CheckConfig(args) => return check_config::run(&args),
        Command::Ready(instance) => return ready::run(&instance),
        Command::Version(args) => version::run(&args)?,
        Command::Completion { shell } => {
            clap_complete::generate(shell, &mut Cli::command(), "coracle", &mut std::io::stdout());
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The instance of a command that cannot work without reading its data directory.
fn required_instance(command: &Command) -> Option<&client::Instance> {
    match command {
        Command::Images(args) if !args.command.uses_cluster() => Some(&args.instance),
        Command::Kubeconfig(args) => Some(&args.instance),
        Command::Upgrade(args) => Some(&args.instance),
        Command::Member(args) => Some(&args.instance),
        Command::Node(args) => Some(&args.instance),
        Command::Token(args) => Some(&args.instance),
        Command::Backup(args) => Some(&args.instance),
        Command::Volume(args) => Some(&args.instance),
        Command::Snapshot(args) if !matches!(args.command, snapshot::SnapshotCommand::Verify(_)) => {
            Some(&args.instance)
        }
        Command::Certificate(args) => Some(&args.instance),
        Command::Ready(instance) => Some(instance),
        _ => None,
    }
}

/// The async runtime, in a process that may live long.
fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    coracle_agent::malloc::use_one_arena();
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(std::thread::available_parallelism().map_or(2, |n| n.get().clamp(2, 8)))
        .max_blocking_threads(64)
        // An idle thread holds half a MiB of stack and allocator cache, and all take turns: none would be idle for long.
        .thread_keep_alive(std::time::Duration::from_millis(100))
        // Address space: memory is only taken for what is used of it.
        .thread_stack_size(coracle_cel::STACK_SIZE)
        .on_thread_park(coracle_tasks::memory::release_if_due)
        .enable_all()
        .build()
        .context("start the async runtime")
}
