//! `coracle node`: adds and retires machines over SSH.
//!
//! The commands keep no state. Each derives its remaining steps from the machine and the cluster, so it can be repeated after an
//! interruption.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | here | the commands and their flags |
//! | `add`, `remove` | the checks and the steps of each |
//! | `cluster` | the cluster's view of its machines |
//! | `shared_settings` | the settings that a new server takes from this one |
//! | `volumes` | the data that a removal would erase |
//! | `drain` | the eviction of a node's pods |
//! | `ssh` | the connection to a machine |
//! | `binaries` | the binary for its architecture |
//! | `bootstrap.sh` | becomes root there, receives the binary and starts the worker |
//! | `protocol` | the messages to and from the worker |
//! | `worker` | inspects the machine, and runs `coracle install` and `coracle uninstall` |
//! | `lock` | one worker at a time |

mod add;
mod binaries;
mod cluster;
mod drain;
mod lock;
mod protocol;
mod remove;
mod shared_settings;
mod ssh;
mod volumes;
pub(super) mod worker;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::client::Instance;
use crate::configuration::flags::node;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// `coracle node`.
#[derive(Debug, Args)]
pub struct NodeCommandArgs {
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// What to do.
    #[command(subcommand)]
    pub command: NodeCommand,
}

/// What to do with a node.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Install Coracle on machines over SSH, and join them to this cluster
    Add(Box<AddArgs>),
    /// Drain a machine, remove it from this cluster, and uninstall Coracle from it over SSH
    Remove(Box<RemoveArgs>),
    /// Revoke the certificates, connections and pod tokens of a stolen or retired node, and delete it
    Revoke {
        /// Name of the node, which may already be deleted
        #[arg(value_name = "NAME")]
        name: String,
    },
}

/// `coracle node add`.
#[derive(Debug, Args)]
pub struct AddArgs {
    /// Machines to add: HOST, USER@HOST, USER@HOST:PORT or an alias in the SSH configuration
    #[arg(value_name = "USER@HOST", required = true, value_parser = ssh::destination)]
    hosts: Vec<String>,
    /// Flags of `coracle agent` or `coracle server` for the new machines, after `--`
    #[arg(last = true, value_name = "FLAGS")]
    flags: Vec<String>,
    /// Add servers instead of agents
    #[arg(long)]
    server: bool,
    /// Add servers that vote but run no pods
    #[arg(long, conflicts_with = "server")]
    witness: bool,
    /// URL at which the machines reach a server (default: the first address that they reach)
    #[arg(long, value_name = "URL", value_parser = node::server_address)]
    url: Option<String>,
    /// Time that each machine has to become Ready
    #[arg(long, default_value = "5m", value_name = "TIME", value_parser = super::duration::parse)]
    timeout: Duration,
    /// Install the packages that replicated volumes need, also on machines that have already joined
    #[arg(long, conflicts_with = "witness")]
    replication: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// `coracle node remove`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// Machine to remove: HOST, USER@HOST, USER@HOST:PORT or an alias in the SSH configuration
    #[arg(value_name = "USER@HOST", value_parser = ssh::destination)]
    host: String,
    /// Also delete pods that no controller would replace
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation; required without a terminal
    #[arg(long, short)]
    yes: bool,
    /// Time that the pods have to leave the node
    #[arg(long, default_value = "5m", value_name = "TIME", value_parser = super::duration::parse)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// How a machine is reached, and where its binary comes from.
#[derive(Debug, Default, Args)]
struct ConnectionArgs {
    /// Option for ssh, such as IdentityFile=FILE or ProxyJump=HOST; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    ssh_option: Vec<String>,
    /// File containing the password for sudo (default: a prompt, if sudo needs one)
    #[arg(long, value_name = "FILE")]
    sudo_password_file: Option<PathBuf>,
    /// URL, directory or air-gap bundle of this version's release, for other architectures
    #[arg(long, value_name = "URL|FILE")]
    release: Option<String>,
    /// Public key (PEM) that signed the release; needed if this binary was built from source
    #[arg(long, value_name = "FILE")]
    public_key: Option<PathBuf>,
}

/// Runs the command.
pub fn run(args: NodeCommandArgs) -> anyhow::Result<ExitCode> {
    match &args.command {
        NodeCommand::Add(command) => add::run(&args.instance, command)?,
        NodeCommand::Remove(command) => {
            remove::run(&args.instance, command).map_err(|error| error.context(command.host.clone()))?
        }
        NodeCommand::Revoke { name } => return super::revoke::run(&args.instance, name),
    }
    Ok(ExitCode::SUCCESS)
}
