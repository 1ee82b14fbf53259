//! `coracle member`: the servers of the cluster.

use std::process::ExitCode;

use clap::{Args, Subcommand, ValueEnum};
use coracle_common::status::members::MemberView;
use coracle_raft::state_hash::{MemberHash, Outcome, Verdict};
use coracle_server::admin::endpoints;
use coracle_server::cluster::{Member, remembered};
use coracle_server::divergence::ComparisonView;

use super::client::{Client, Instance, Output, print_line, print_table};
use super::member_recovery;

pub(super) const TWO_VOTERS: &str =
    "The cluster now loses its majority if either server stops: add a third, or remove one.";

/// `coracle member`.
#[derive(Debug, Args)]
pub struct MemberArgs {
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// What to do.
    #[command(subcommand)]
    pub command: MemberCommand,
}

/// What to do with members.
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// List the servers of the cluster
    #[command(visible_alias = "ls")]
    List {
        /// Output format
        #[arg(long, short, value_enum, default_value = "table")]
        output: Output,
    },
    /// Compare hashes of the state of all servers; fails unless all are equal
    Hash {
        /// Output format
        #[arg(long, short, value_enum, default_value = "table")]
        output: Output,
    },
    /// Permanently remove a server from the cluster
    #[command(visible_alias = "rm")]
    Remove {
        /// Name or ID of the server
        #[arg(value_name = "NAME|ID")]
        member: String,
    },
    /// Make this machine the holder of its server's identity, after its disk was moved or restored from an image
    Takeover {
        /// Proceed with an outdated disk although servers are missing; writes that only they have are lost
        #[arg(long)]
        force: bool,
    },
    /// Give this server or agent the new addresses of the servers
    Locate {
        /// Address or name of a server, with its port unless that is 6443
        #[arg(value_name = "ADDRESS", required = true, value_parser = member_recovery::address)]
        addresses: Vec<String>,
    },
    /// On a reset server, choose between its state and that of a majority with later writes
    Keep {
        /// Side whose state the cluster continues with
        #[arg(value_enum)]
        side: Side,
    },
}

/// The sides of a disputed reset.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Side {
    /// The servers that were not reset
    Majority,
    /// The server that was reset
    Reset,
}

/// Runs the command.
pub fn run(args: MemberArgs) -> anyhow::Result<ExitCode> {
    if let MemberCommand::List { output } = args.command
        && let Some(members) = of_stopped(&args.instance.data_dir)
    {
        super::terminal::print_error("no server is running; these were the members when it last ran");
        return print(&members, output, false).map(|()| ExitCode::SUCCESS);
    }
    let client = || Client::open(&args.instance);
    match args.command {
        MemberCommand::Takeover { force } => member_recovery::takeover(&args.instance, force)?,
        MemberCommand::Locate { addresses } => member_recovery::locate(&args.instance.data_dir, &addresses)?,
        MemberCommand::Keep { side } => {
            let (endpoint, effect) = match side {
                Side::Majority => (
                    endpoints::KEEP_MAJORITY,
                    "This server now rejoins the majority, with any that followed its reset.",
                ),
                Side::Reset => (endpoints::KEEP_RESET, "The former servers now join this one."),
            };
            client()?.invoke(endpoint)?;
            print_line(format_args!("{effect} Each saves its state as a before-rejoin snapshot first."));
        }
        MemberCommand::List { output } => {
            let members = client()?.invoke(endpoints::MEMBERS)?;
            print(&members, output, true)?;
        }
        MemberCommand::Hash { output } => {
            let view = client()?.invoke(endpoints::STATE_HASH)?;
            match output {
                Output::Json => super::terminal::print_json(&view)?,
                Output::Table => print_hashes(&view),
            }
            if view.result != Verdict::Equal {
                return Ok(ExitCode::FAILURE);
            }
        }
        MemberCommand::Remove { member } => {
            let left = client()?.invoke(endpoints::REMOVE_MEMBER.at(&member))?;
            let servers = if left.len() == 1 { "server is" } else { "servers are" };
            print_line(format_args!(
                "removed {member}; {} {servers} left. If its node is gone too: kubectl delete node {member}",
                left.len()
            ));
            if left.iter().filter(|member| !member.learner).count() == 2 {
                print_line(TWO_VOTERS);
            }
            print_line(
                "The removed server still holds the cluster's keys: run `coracle uninstall` on it. If it was stolen or sold, replace the keys: `coracle certificate rotate-ca --now`.",
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn print_hashes(ComparisonView { result, comparison }: &ComparisonView) {
    let row = |member: &MemberHash| {
        let hash = match &member.outcome {
            Outcome::Hash(hash) => hash.clone(),
            Outcome::Unreadable(why) => format!("unreadable: {why}"),
            Outcome::Unavailable(why) => format!("not compared: {why}"),
        };
        [member.name.clone(), comparison.index.to_string(), comparison.algorithm.clone(), hash]
    };
    print_table(["NAME", "INDEX", "ALGORITHM", "HASH"], &comparison.members.iter().map(row).collect::<Vec<_>>());
    print_line(match result {
        Verdict::Equal => "All servers have the same state.",
        Verdict::Incomplete => "No difference was found, but some servers were not compared.",
        Verdict::Different => "The state differs between the servers; see `coracle status`.",
    });
}

fn of_stopped(data_dir: &std::path::Path) -> Option<Vec<MemberView>> {
    let view = |Member { id, name, address }| {
        let address = format!("https://{address}");
        MemberView { name, id, address, leader: false, learner: false, lag: None, reachable: None, witness: false }
    };
    let members: Vec<_> = remembered::read(data_dir).into_iter().map(view).collect();
    (!members.is_empty() && coracle_node::lock::DataDirLock::holder(data_dir).is_none()).then_some(members)
}

fn print(members: &[MemberView], output: Output, has_roles: bool) -> anyhow::Result<()> {
    if output == Output::Json {
        super::terminal::print_json(members)?;
        return Ok(());
    }
    let row = |member: &MemberView| {
        let role = if has_roles { member.role() } else { "-" };
        let lag = member.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string());
        let reachable = match member.reachable {
            Some(true) => "yes",
            Some(false) => "no",
            None => "-",
        };
        [member.name.clone(), member.id.clone(), member.address.clone(), role.to_owned(), lag, reachable.to_owned()]
    };
    let rows: Vec<_> = members.iter().map(row).collect();
    print_table(["NAME", "ID", "ADDRESS", "ROLE", "LAG", "REACHABLE"], &rows);
    Ok(())
}
