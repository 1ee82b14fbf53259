//! `coracle status`: one screen about this machine and its cluster, a namespace, an object or a URL.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | `server` | the status that a server reports |
//! | `overview` | the tables of nodes and namespaces |
//! | `paths` | the table of the paths between nodes |
//! | `subject` | the object or URL of the arguments |
//! | `api` | the diagnosis with the rights of a kubeconfig, and its chain |
//! | `request` | a request for the URL from this machine |
//! | `basis` | what a verdict without a problem rests on |
//! | `outage` | what would stop if a machine died |
//! | [`verdict`] | how findings are printed; the exit code |

mod api;
mod basis;
mod outage;
mod overview;
mod paths;
mod request;
mod server;
mod subject;
pub mod verdict;

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::anyhow;
use clap::Args;

use super::agent_status;
use super::choice::{Effect, Reach, Request, choose};
use super::client::{Instance, Output, require_access};
use super::instance::Lookup;
use crate::configuration::is_agent;

/// `coracle status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Object such as deployment/web, or URL, whose chain from route to node is checked
    #[arg(value_name = "KIND/NAME|URL")]
    pub target: Option<String>,
    /// Name of the object, if the first argument is only its kind
    #[arg(value_name = "NAME")]
    pub name: Option<String>,
    /// Check only this namespace (default for an object: that of the context)
    #[arg(long, short, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Send the request for a URL to this address instead of resolving its name
    #[arg(long, value_name = "IP", requires = "target")]
    pub address: Option<IpAddr>,
    /// Check the cluster of this kubeconfig, with its user's rights
    #[arg(long, value_name = "FILE", conflicts_with = "data_dir")]
    pub kubeconfig: Option<PathBuf>,
    /// Context of --kubeconfig, else of KUBECONFIG, of the server on this machine or of ~/.kube/config
    #[arg(long, value_name = "NAME")]
    pub context: Option<String>,
    /// Instead, show what would stop if this machine died, or without a name each one; run it on a server
    #[arg(long, value_name = "NODE", num_args = 0..=1, default_missing_value = "", conflicts_with_all = ["target", "namespace", "kubeconfig", "context"])]
    pub if_lost: Option<String>,
    /// Also show the servers' roles, the disk, the clock and the certificates, and all rows of long tables
    #[arg(long, short, conflicts_with_all = ["target", "namespace", "if_lost"])]
    pub verbose: bool,
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    pub output: Output,
}

/// How much the text shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    Summary,
    Verbose,
}

impl StatusArgs {
    fn reach(&self) -> Reach {
        if self.kubeconfig.is_some() || self.context.is_some() || self.target.is_some() || self.namespace.is_some() {
            return Reach::Api;
        }
        if self.if_lost.is_some() { Reach::Machine } else { Reach::MachineOrApi }
    }

    fn detail(&self) -> Detail {
        if self.verbose { Detail::Verbose } else { Detail::Summary }
    }
}

/// Runs the command; fails when something is wrong.
pub fn run(args: &StatusArgs, lookup: &Lookup) -> anyhow::Result<ExitCode> {
    let reach = args.reach();
    let request = Request::new(lookup, args.kubeconfig.as_deref(), args.context.as_deref(), Effect::Read);
    // Scripts may parse both streams as JSON.
    let choice = choose(&Request { reach, is_quiet: args.output == Output::Json, ..request })?;
    let has_only_shared_file = !choice.files.is_empty() && require_access(&args.instance.data_dir).is_err();
    match reach {
        Reach::Machine => run_locally(args),
        Reach::MachineOrApi if choice.is_local && !has_only_shared_file => run_locally(args),
        _ => api::run(args, &choice),
    }
}

fn run_locally(args: &StatusArgs) -> anyhow::Result<ExitCode> {
    let data_dir = &args.instance.data_dir;
    require_access(data_dir).map_err(|error| anyhow!("{error}, or name a cluster with --kubeconfig"))?;
    if let Some(node) = &args.if_lost {
        anyhow::ensure!(!is_agent(data_dir), "--if-lost: this machine is an agent; run it on a server");
        return outage::run(&args.instance, node, args.output);
    }
    if is_agent(data_dir) {
        return agent_status::run(data_dir, args.output, args.detail());
    }
    server::run(args)
}
