//! `coracle dev`: throw-away clusters on this machine.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | `start` | `up` and `start`, which wait until the cluster is ready |
//! | `list` | `ls` |

mod list;
mod start;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use clap::{Args, Subcommand, value_parser};
use coracle_dev::control::Request;
use coracle_dev::folder::{Cluster, Clusters, DEFAULT_DIR};
use coracle_dev::lifecycle::Locked;
use coracle_dev::spec::{MAX_AGENTS, MAX_SERVERS, Mount, Name, Publish};
use coracle_dev::{DevError, cache};

use super::client::{Output, print_line};
use super::credentials::dev_context;
use super::terminal::print_error;

const DEFAULT_NAME: &str = "dev";

/// `coracle dev`.
#[derive(Debug, Args)]
pub struct DevArgs {
    /// Directory that holds the clusters and the cache of their images
    #[arg(long, global = true, env = "CORACLE_DEV_DIR", default_value = DEFAULT_DIR, value_name = "DIR")]
    pub dir: PathBuf,
    /// What to do.
    #[command(subcommand)]
    pub command: DevCommand,
}

/// What to do with throw-away clusters.
#[derive(Debug, Subcommand)]
pub enum DevCommand {
    /// Create a cluster, wait until it is ready, and make it the current context of your kubeconfig
    Up(UpArgs),
    /// Remove a cluster with its volumes and its context; pulled images stay in the cache
    Down {
        #[command(flatten)]
        cluster: Named,
        /// Remove all clusters
        #[arg(long, conflicts_with = "name")]
        all: bool,
    },
    /// List the clusters
    #[command(visible_alias = "list")]
    Ls {
        /// Output format
        #[arg(long, short, value_enum, default_value = "table")]
        output: Output,
    },
    /// Shut the nodes of a cluster down, and keep their data
    Stop(Named),
    /// Start a cluster after `stop` or a reboot, and wait until it is ready
    Start {
        #[command(flatten)]
        cluster: Named,
        #[command(flatten)]
        wait: Wait,
    },
    /// Unplug the network cable of a node
    Cut(NamedNode),
    /// Kill a node and its pods, as a power cut does
    Kill(NamedNode),
    /// Reconnect a node after `cut`, and start it after `kill`
    Heal(NamedNode),
    /// Run a command in a node, such as `coracle status` or `sh`
    Exec {
        #[command(flatten)]
        node: NamedNode,
        /// Program to run
        #[arg(value_name = "COMMAND")]
        program: OsString,
        /// Arguments of the program
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARG")]
        arguments: Vec<OsString>,
    },
    /// Delete the images that were cached from removed clusters
    Prune,
}

/// Which cluster.
#[derive(Debug, Args)]
pub struct Named {
    /// Name of the cluster
    #[arg(default_value = DEFAULT_NAME)]
    pub name: Name,
}

/// Which node.
#[derive(Debug, Args)]
pub struct NamedNode {
    /// Name of the node, such as dev-server-1; server-1 suffices if only one cluster has such a node
    pub node: String,
}

/// How long a start is awaited.
#[derive(Debug, Args)]
pub struct Wait {
    /// How long to wait for the cluster, such as 30s or 5m
    #[arg(long, default_value = "2m", value_name = "TIME", value_parser = super::duration::parse)]
    pub timeout: Duration,
    /// Wait only for the API, and not until the nodes are Ready
    #[arg(long)]
    pub no_wait: bool,
}

/// `coracle dev up`.
#[derive(Debug, Args)]
pub struct UpArgs {
    /// Which cluster.
    #[command(flatten)]
    pub cluster: Named,
    /// Number of servers, each of which is also a node
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = value_parser!(u8).range(1..=i64::from(MAX_SERVERS)))]
    pub servers: u8,
    /// Number of agents
    #[arg(long, default_value_t = 0, value_name = "N", value_parser = value_parser!(u8).range(0..=i64::from(MAX_AGENTS)))]
    pub agents: u8,
    /// Serve a TCP port of the nodes on 127.0.0.1, such as 8080:80 for Ingresses; may be repeated
    #[arg(long, short, value_name = "[HOSTPORT:]PORT")]
    pub publish: Vec<Publish>,
    /// Port of the API on 127.0.0.1 (default: a free one)
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    pub api_port: Option<u16>,
    /// Give the cluster no way out, and change nothing in this machine's network
    #[arg(long)]
    pub offline: bool,
    /// Show a file or directory of this machine in every node; may be repeated
    #[arg(long, value_name = "SOURCE[:TARGET][:ro]")]
    pub mount: Vec<Mount>,
    /// File that gets the context (default: the first file in KUBECONFIG, or ~/.kube/config of the user who ran sudo)
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// How long to wait.
    #[command(flatten)]
    pub wait: Wait,
    /// Flags of `coracle server` for every server
    #[arg(last = true, value_name = "SERVER-FLAG")]
    pub server_flags: Vec<String>,
}

/// Runs one of the processes that `coracle dev` starts, if the arguments request it.
pub fn run_helper_if_requested(arguments: &[OsString]) -> Option<anyhow::Result<()>> {
    coracle_dev::run_if_requested(arguments)
        .map(|outcome| Ok(outcome?))
        .or_else(|| dev_context::run_if_requested(arguments))
}

/// Runs the command.
pub fn run(args: DevArgs) -> anyhow::Result<ExitCode> {
    ensure!(nix::unistd::geteuid().is_root(), "`coracle dev` needs root: run it with sudo");
    let clusters = Clusters::open(&args.dir)?;
    match args.command {
        DevCommand::Up(args) => start::up(&clusters, args)?,
        DevCommand::Start { cluster, wait } => start::resume(&lock(&clusters, &cluster)?, &wait)?,
        DevCommand::Stop(cluster) => {
            lock(&clusters, &cluster)?.stop()?;
            print_line(format_args!("The cluster {} is stopped.", cluster.name.as_str()));
        }
        DevCommand::Down { all: true, .. } => return Ok(down_all(&clusters)),
        DevCommand::Down { cluster, .. } => down(&clusters.get(&cluster.name))?,
        DevCommand::Ls { output } => list::print(&clusters, output)?,
        DevCommand::Cut(node) => change(&clusters, &node, Request::Cut, "is cut off")?,
        DevCommand::Kill(node) => change(&clusters, &node, Request::Kill, "is killed")?,
        DevCommand::Heal(node) => change(&clusters, &node, Request::Heal, "has power and its link")?,
        DevCommand::Exec { node, program, arguments } => {
            let (cluster, node) = clusters.find_node(&node.node)?;
            return Ok(coracle_dev::exec::run(&cluster, &node, &program, &arguments)?.into());
        }
        DevCommand::Prune => {
            let count = cache::prune(&clusters)?;
            clusters.remove_if_unused();
            print_line(format_args!("Removed {count} cached {}.", if count == 1 { "image" } else { "images" }));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn lock(clusters: &Clusters, Named { name }: &Named) -> Result<Locked, DevError> {
    clusters.get(name).lock()?.ok_or_else(|| DevError::NoCluster(name.as_str().to_owned()))
}

fn change(clusters: &Clusters, named: &NamedNode, request: fn(String) -> Request, result: &str) -> anyhow::Result<()> {
    let (cluster, node) = clusters.find_node(&named.node)?;
    cluster.request(&request(node.name.clone()))?;
    print_line(format_args!("The node {} {result}.", node.name));
    Ok(())
}

/// A missing cluster is no error, so that the last step of a CI job can always run.
fn down(cluster: &Cluster) -> anyhow::Result<()> {
    let name = cluster.name();
    let Some(locked) = cluster.lock()? else {
        print_line(format_args!("There is no cluster {name}. `coracle dev ls` lists the clusters."));
        return Ok(());
    };
    let was_current = remove(locked)?;
    print_line(format_args!("The cluster {name} is removed."));
    if was_current {
        print_line("It was the current context. Select another one with `kubectl config use-context`.");
    }
    Ok(())
}

fn down_all(clusters: &Clusters) -> ExitCode {
    let mut code = ExitCode::SUCCESS;
    for cluster in clusters.list() {
        if let Err(error) = down(&cluster) {
            print_error(format_args!("{error:#}"));
            code = ExitCode::FAILURE;
        }
    }
    code
}

/// Returns whether the user has to select another context.
fn remove(locked: Locked) -> anyhow::Result<bool> {
    // The context goes first, because only the record names its file. A broken kubeconfig must not keep the cluster alive.
    let was_current = match locked.cluster.record() {
        Ok(record) => dev_context::remove(&locked, &record.kubeconfig).unwrap_or_else(|error| {
            print_error(format_args!("warning: the cluster's context was not removed: {error:#}"));
            false
        }),
        Err(_) => false,
    };
    for warning in locked.remove()? {
        print_error(format_args!("warning: {warning}"));
    }
    Ok(was_current)
}
