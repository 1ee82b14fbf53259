//! `coracle volume`. A command records an operation, which the leader performs, and shows its progress.

mod deleted;
mod follow;
mod list;
mod replicate;
mod unclaimed;

use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use coracle_apimachinery::names;
use coracle_volume_operations::record::{Choice, Claim, Maintenance, Order, Restore, Source};
use coracle_volume_operations::skipped::Reason;
use coracle_volume_operations::volume::FormerCopy;
use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};

use self::follow::Session;
use super::client::{Instance, Output, print_line};
use super::terminal;

/// `coracle volume`.
#[derive(Debug, Args)]
pub struct VolumeArgs {
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// Namespace of the claims that are not written as NAMESPACE/NAME (default: default)
    #[arg(long, short, global = true, value_name = "NAME")]
    namespace: Option<String>,
    /// Output format
    #[arg(long, short, global = true, value_enum, default_value = "table")]
    output: Output,
    #[command(subcommand)]
    command: VolumeCommand,
}

#[derive(Debug, Subcommand)]
enum VolumeCommand {
    /// List the volumes, the claims that are not backed up and running operations, or the backups of some claims
    #[command(visible_alias = "list")]
    Ls {
        /// Claims whose backups to list; they need not exist any more
        #[arg(value_name = "CLAIM")]
        claims: Vec<String>,
        /// List what the repository has: all backups of --namespace, or the newest of each claim
        #[arg(long)]
        backups: bool,
    },
    /// Back up claims now, together with those that share their pods
    Backup {
        /// Claims to back up (default: all that a schedule covers, in --namespace if given)
        #[arg(value_name = "CLAIM")]
        claims: Vec<String>,
        /// Create the repository anew if it has disappeared
        #[arg(long)]
        init: bool,
    },
    /// Restore claims from a backup; their pods restart, and the replaced data is kept until it is released
    Restore(RestoreArgs),
    /// Move claims to another node, together with those that share their pods; the pods restart there
    Move {
        /// Claims to move
        #[arg(value_name = "CLAIM", required_unless_present = "from", conflicts_with = "from")]
        claims: Vec<String>,
        /// Move all volumes of this node
        #[arg(long, value_name = "NODE")]
        from: Option<String>,
        /// Node to move to (default: of those that admit the pods, the one with the fewest volumes)
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        /// Also delete pods without a controller, and move to a node that does not admit the pods
        #[arg(long)]
        force: bool,
    },
    /// Keep the data of a claim in copies on two nodes; its pods stop until the data is copied
    Replicate {
        /// Claim to convert
        #[arg(value_name = "CLAIM")]
        claim: String,
        /// Convert it back to a directory on one node
        #[arg(long)]
        off: bool,
        /// Convert without prompting; the prompt appears only on a terminal
        #[arg(long, short)]
        yes: bool,
    },
    /// Continue a replicated volume with a copy that may lack writes
    Promote {
        /// Claim that awaits the decision
        #[arg(value_name = "CLAIM")]
        claim: String,
        /// Node whose copy to use
        #[arg(long, value_name = "NODE")]
        node: String,
        /// Do not ask for confirmation; required without a terminal
        #[arg(long, short)]
        yes: bool,
    },
    /// Delete the data that restores and moves have replaced
    Release {
        /// Claims whose former copies to delete
        #[arg(value_name = "CLAIM", required = true)]
        claims: Vec<String>,
        /// Do not ask for confirmation; required without a terminal
        #[arg(long, short)]
        yes: bool,
    },
    #[command(flatten)]
    Deleted(deleted::Command),
    /// Let a recreated namespace restore the backups of its predecessors
    Grant {
        /// Name of the namespace
        #[arg(value_name = "NAMESPACE")]
        name: String,
    },
    /// Stop reporting the backups of claims that a restored snapshot lacks, and stop filling new claims from them
    Dismiss {
        /// Claims as `coracle volume ls` names them; their backups stay for a year
        #[arg(value_name = "CLAIM", required_unless_present = "all", conflicts_with = "all")]
        claims: Vec<String>,
        /// Dismiss all, in --namespace if given
        #[arg(long)]
        all: bool,
    },
    /// Check and repair the repository, and apply the retention now
    Check {
        /// Read all data instead of a 26th of it, and permanently delete what cannot be read
        #[arg(long)]
        read_data: bool,
        /// Permanently delete unreadable data and damaged backups; their salvaged copies stay
        #[arg(long)]
        discard_damaged: bool,
        /// Do not ask for confirmation of --read-data and --discard-damaged; required without a terminal
        #[arg(long, short)]
        yes: bool,
    },
    /// Cancel an operation, or dismiss one that has failed
    Cancel {
        /// Name of the operation, as `coracle volume ls` shows it
        #[arg(value_name = "OPERATION")]
        name: String,
        /// Start the pods of a half-restored group without prompting; the prompt appears only on a terminal
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
struct RestoreArgs {
    /// Claims to restore, of one namespace
    #[arg(value_name = "CLAIM", required = true)]
    claims: Vec<String>,
    /// Use the last backup up to this time: 2026-01-31T18:00:00Z, "2026-01-31 18:00" or 2026-01-31 in local time, or an age such as 3h (default: the newest consistent backup)
    #[arg(long, value_name = "TIME", group = "source")]
    at: Option<String>,
    /// Use the backup with this ID, even if it is not consistent
    #[arg(long, value_name = "ID", group = "source")]
    backup: Option<String>,
    /// Bring back the data that the last restore or move has replaced
    #[arg(long, group = "source", conflicts_with_all = ["node", "new_claim"])]
    undo: bool,
    /// Give the claims empty volumes, for example after the loss of a node without a backup
    #[arg(long, group = "source", conflicts_with = "new_claim")]
    empty: bool,
    /// Restore into a new claim of this name, and leave the original alone
    #[arg(long = "as", value_name = "NAME")]
    new_claim: Option<String>,
    /// Restore on this node; if the volume's own node does not respond, its pods are deleted without waiting for it
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Also delete pods without a controller, restore only some claims of a pod, restore on a node that does not admit the pods, and write to a directory whose disk is not mounted
    #[arg(long, conflicts_with = "new_claim")]
    force: bool,
    /// First create the namespace if it is missing, and let it use the backups of its predecessors
    #[arg(long, conflicts_with_all = ["undo", "empty"])]
    grant: bool,
    /// Restore without prompting; the prompt appears only on a terminal
    #[arg(long, short)]
    yes: bool,
}

/// Runs the command.
pub fn run(args: VolumeArgs) -> anyhow::Result<ExitCode> {
    let namespace =
        args.namespace.as_deref().map(|name| checked("namespace", name, names::dns1123_label)).transpose()?;
    let own_namespace = namespace.unwrap_or("default");
    let named = |texts: &[String]| claims(texts, own_namespace);
    let is_global = matches!(
        args.command,
        VolumeCommand::Check { .. }
            | VolumeCommand::Grant { .. }
            | VolumeCommand::Cancel { .. }
            | VolumeCommand::Move { from: Some(_), .. }
    );
    if let Some(name) = namespace.filter(|_| is_global) {
        bail!("--namespace {name:?}: this command is not limited to a namespace; omit the flag");
    }
    let session = Session::open(&args.instance, args.output)?;
    let order = match args.command {
        VolumeCommand::Ls { claims, backups: false } if claims.is_empty() => return session.list_volumes(namespace),
        VolumeCommand::Ls { claims, .. } => {
            let claims = of_one_namespace(named(&claims)?)?;
            let namespace = claims.first().map(|claim| claim.namespace.as_str()).or(namespace).map(str::to_owned);
            Order::List { namespace, claims: claims.into_iter().map(|claim| claim.name).collect(), choice: None }
        }
        VolumeCommand::Backup { claims, init } if claims.is_empty() => {
            let found = session.claims(namespace)?;
            let all = found.wanted();
            for skipped in found.skipped.iter().filter(|it| it.reason != Reason::NoNode) {
                match args.output {
                    Output::Table => print_line(skipped),
                    Output::Json => eprintln!("{skipped}"),
                }
            }
            ensure!(
                !all.is_empty(),
                "there is no volume to back up in {}",
                namespace.map_or("the cluster".to_owned(), |name| format!("a namespace {name:?}"))
            );
            Order::Backup { claims: all, may_init: init }
        }
        VolumeCommand::Backup { claims, init } => Order::Backup { claims: named(&claims)?, may_init: init },
        VolumeCommand::Restore(restore) => {
            let mut order = restore.order(of_one_namespace(named(&restore.claims)?)?)?;
            if let Some(claim) = order.claims.first().filter(|_| restore.grant) {
                session.create_and_grant(&claim.namespace)?;
            }
            if order.new_claim.is_none() && !restore.yes && terminal::is_interactive() {
                session.preview(&mut order)?;
                terminal::consent_if_attended(
                    restore.yes,
                    "The pods of the claims restart with other data; the present data is kept until it is released.",
                )?;
            }
            Order::Restore(order)
        }
        VolumeCommand::Move { claims, from, to, force } => {
            ensure!(from.is_none() || from != to, "--from and --to name the same node");
            Order::Move { claims: named(&claims)?, from, to, force }
        }
        VolumeCommand::Replicate { claim: text, off, yes } => {
            return done(args.output, &session.replicate(&claim(&text, own_namespace)?, !off, yes)?);
        }
        VolumeCommand::Promote { claim: text, node, yes } => {
            return done(args.output, &session.promote(&claim(&text, own_namespace)?, &node, yes)?);
        }
        VolumeCommand::Deleted(command) => return command.run(&args.instance, namespace, args.output),
        VolumeCommand::Release { claims, yes } => {
            let claims = named(&claims)?;
            let only = (!yes).then(|| confirm_release(&session, &claims)).transpose()?;
            Order::Release { claims, only }
        }
        VolumeCommand::Check { read_data, discard_damaged, yes } => {
            if read_data || discard_damaged {
                let backups = if discard_damaged { ", with the backups that are damaged" } else { "" };
                terminal::consent(yes, &format!("What the repository cannot read will be deleted for good{backups}."))?;
            }
            Order::Maintain(Maintenance { must_check: true, reads_all: read_data, discards_damaged: discard_damaged })
        }
        VolumeCommand::Grant { name } => {
            session.grant(checked("namespace", &name, names::dns1123_label)?)?;
            return done(args.output, &format!("The namespace {name} may restore the backups of its predecessors."));
        }
        VolumeCommand::Dismiss { claims, .. } => {
            let count = session.dismiss(&named(&claims)?, namespace)?;
            return done(args.output, &format!("Claims whose backups are dismissed: {count}."));
        }
        VolumeCommand::Cancel { name, yes } => {
            session.cancel(&name, yes)?;
            return done(args.output, &format!("The operation {name} is removed."));
        }
    };
    let code = session.perform(&order)?;
    if let Order::Restore(restore) = &order {
        session.note_filling(restore);
    }
    Ok(code)
}

/// Has the leader perform an operation, and prints its results.
pub(super) fn perform(instance: &Instance, order: &Order) -> anyhow::Result<()> {
    Session::open(instance, Output::Table)?.perform(order).map(drop)
}

impl RestoreArgs {
    fn order(&self, claims: Vec<Claim>) -> anyhow::Result<Restore> {
        let source = match (&self.at, &self.backup) {
            (Some(text), _) => Source::Backup(Choice::At(time(text, Timestamp::now(), &TimeZone::system()).with_context(|| {
                format!("--at {text:?}: expected a time such as 2026-01-31T18:00:00Z or \"2026-01-31 18:00\", or an age such as 3h")
            })?)),
            (_, Some(id)) => match Choice::parse(id) {
                Some(choice @ Choice::Id(_)) => Source::Backup(choice),
                _ => bail!("--backup {id:?}: expected an ID of at least 8 characters, as `coracle volume ls CLAIM` shows it"),
            },
            _ if self.undo => Source::Former,
            _ if self.empty => Source::Empty,
            _ => Source::Backup(Choice::Newest),
        };
        if let Some(name) = &self.new_claim {
            ensure!(
                !name.contains('/'),
                "--as {name:?}: expected only a name; the new claim is in the namespace of the original"
            );
            checked("--as", name, names::dns1123_subdomain)?;
            ensure!(claims.len() == 1, "--as takes one claim, not {}", claims.len());
        }
        Ok(Restore { claims, source, node: self.node.clone(), new_claim: self.new_claim.clone(), force: self.force })
    }
}

/// Returns the names of the confirmed former copies.
fn confirm_release(session: &Session, claims: &[Claim]) -> anyhow::Result<Vec<String>> {
    let mut confirmed = terminal::Confirmed::default();
    // A leader of an earlier release deletes all copies, so the list must be current.
    loop {
        let (mut names, mut lines) = (Vec::new(), Vec::new());
        for volume in session.volumes(None)?.iter().filter(|volume| claims.contains(&volume.claim)) {
            for FormerCopy { node, aside, since, .. } in volume.former_copies() {
                lines.push(format!("{} until {since:.0}: {aside} on {node}", volume.claim));
                names.push(aside);
            }
        }
        if !confirmed.prompt("The replaced data will be deleted for good.", lines)? {
            return Ok(names);
        }
    }
}

fn done(output: Output, message: &str) -> anyhow::Result<ExitCode> {
    match output {
        Output::Json => terminal::print_json(&serde_json::json!({"message": message}))?,
        Output::Table => print_line(message),
    }
    Ok(ExitCode::SUCCESS)
}

fn checked<'a>(what: &str, name: &'a str, rule: fn(&str) -> Vec<String>) -> anyhow::Result<&'a str> {
    rule(name).first().map_or(Ok(name), |fault| bail!("{what} {name:?}: {fault}"))
}

fn claim(text: &str, namespace: &str) -> anyhow::Result<Claim> {
    let (own, name) = match text.split_once('/') {
        Some(("pvc" | "persistentvolumeclaim" | "persistentvolumeclaims", name)) => (namespace, name),
        parts => parts.unwrap_or((namespace, text)),
    };
    let namespace = checked("namespace", own, names::dns1123_label)?.to_owned();
    Ok(Claim { namespace, name: checked("claim", name, names::dns1123_subdomain)?.to_owned() })
}

/// Without repetitions.
fn claims(texts: &[String], namespace: &str) -> anyhow::Result<Vec<Claim>> {
    let mut all = Vec::new();
    for text in texts {
        let claim = claim(text, namespace)?;
        if !all.contains(&claim) {
            all.push(claim);
        }
    }
    Ok(all)
}

fn of_one_namespace(claims: Vec<Claim>) -> anyhow::Result<Vec<Claim>> {
    ensure!(claims.windows(2).all(|pair| pair[0].namespace == pair[1].namespace), "expected claims of one namespace");
    Ok(claims)
}

/// A date stands for its end.
fn time(text: &str, now: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
    if let Ok(exact) = text.parse() {
        return Some(exact);
    }
    if text.ends_with(|last: char| last.is_ascii_lowercase()) {
        return now.checked_sub(super::duration::parse(text).ok()?).ok();
    }
    let local = match text.contains([' ', 'T']) {
        true => text.parse::<DateTime>().ok()?,
        false => text.parse::<Date>().ok()?.at(0, 0, 0, 0).checked_add(1.day()).ok()?.checked_sub(1.second()).ok()?,
    };
    zone.to_timestamp(local).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_exact_local_or_an_age() {
        let (now, zone) = ("2026-02-01T12:00:00Z".parse().unwrap(), TimeZone::fixed(jiff::tz::offset(2)));
        for (text, wanted) in [
            ("2026-01-31T18:00:00Z", Some("2026-01-31T18:00:00Z")),
            ("2026-01-31 18:00", Some("2026-01-31T16:00:00Z")),
            ("2026-01-31", Some("2026-01-31T21:59:59Z")),
            ("1d2h", Some("2026-01-31T10:00:00Z")),
            ("3", None),
            ("yesterday", None),
        ] {
            assert_eq!(time(text, now, &zone).map(|time| time.to_string()).as_deref(), wanted, "{text}");
        }
    }

    #[test]
    fn claims_are_written_as_kubectl_or_status_shows_them() {
        let found = claims(&["a", "pvc/a", "shop/b"].map(str::to_owned), "own").unwrap();
        assert_eq!(found.iter().map(Claim::to_string).collect::<Vec<_>>(), ["own/a", "shop/b"]);
        assert!(claims(&["a/b/c".to_owned()], "own").is_err());
    }
}
