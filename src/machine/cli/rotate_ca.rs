//! `coracle certificate rotate-ca`: the cluster replaces its keys by itself; this command begins it and shows how far it is.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;
use clap::Args;
use coracle_common::status::rotation::{Follower, Kind, Phase, Progress, RotationView};
use coracle_server::admin::endpoints;
use coracle_server::rotation::Request;

use super::client::{Client, Instance, Output, age, print_line, print_table};
use crate::configuration::is_agent;

/// How often and how long progress is shown; the cluster goes on without us.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const WATCH_TIMEOUT: Duration = Duration::from_secs(300);
/// Who does not answer for so long is away; connections are made anew while certificates change.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(20);

/// `coracle certificate rotate-ca`.
#[derive(Debug, Args)]
pub struct RotateCaArgs {
    /// Stop trusting the old keys as soon as every server and node has the new ones. Use this if the old keys are
    /// compromised, for example on a stolen server; remove that server first
    #[arg(long, conflicts_with = "status")]
    pub now: bool,
    /// Maximum time to keep trusting the old keys, such as 12h or 30d (default: 30d, or 1h with --now)
    #[arg(long, value_name = "TIME", value_parser = super::duration::parse, conflicts_with = "status")]
    pub trust_old_for: Option<Duration>,
    /// Show the progress of a rotation without starting one
    #[arg(long)]
    pub status: bool,
    /// Output format of --status
    #[arg(long, short, value_enum, default_value = "table")]
    pub output: Output,
}

/// Runs the command.
pub fn run(instance: &Instance, args: &RotateCaArgs) -> anyhow::Result<ExitCode> {
    if is_agent(&instance.data_dir) {
        bail!("this is the data directory of an agent: run this command on a server");
    }
    let before = Client::open(instance)?.invoke(endpoints::ROTATION)?;
    if args.status {
        match args.output {
            Output::Json => super::terminal::print_json(&before)?,
            Output::Table => print(&before),
        }
        return Ok(ExitCode::SUCCESS);
    }
    let request = Request { trust_old_for: args.trust_old_for.map(|time| time.as_secs()), now: args.now };
    Client::open(instance)?.invoke(endpoints::BEGIN_ROTATION.with(&request))?;
    print_line(if before.phase.is_some() {
        "A rotation is already under way, so this only ends it sooner. If a server has been stolen since it began, that server \
         may have the new keys: repeat this command when the rotation has ended."
    } else {
        "Replacing the cluster's CAs, service account key and sealing key. Nothing restarts, and the rotation continues if this command exits."
    });
    let signed = before.phase != Some(Phase::Issue);
    watch(instance, before.generation + u64::from(signed))?;
    Ok(ExitCode::SUCCESS)
}

/// Shows progress until nothing more will change soon.
fn watch(instance: &Instance, generation: u64) -> anyhow::Result<()> {
    let begin = Instant::now();
    let (mut shown, mut settled) = (String::new(), None);
    while begin.elapsed() < WATCH_TIMEOUT {
        std::thread::sleep(POLL_INTERVAL);
        // The credential is read anew each time: it is replaced too.
        let view = Client::open(instance).and_then(|client| client.invoke(endpoints::ROTATION));
        let Ok(view) = view else { continue };
        let line = summary(&view);
        if line != shown {
            print_line(format_args!("  {line}"));
            shown = line;
        }
        let Some(left) = left(&view, generation) else {
            settled = None;
            continue;
        };
        let since = *settled.get_or_insert_with(Instant::now);
        if left.is_empty() || since.elapsed() > UNREACHABLE_TIMEOUT {
            return finish(&instance.data_dir, &view, &left);
        }
    }
    print_line(
        "The rotation is taking longer than usual and continues in the background: `coracle certificate rotate-ca --status` shows its progress.",
    );
    Ok(())
}

/// Who is away, once only they are missing.
fn left(view: &RotationView, generation: u64) -> Option<Vec<&str>> {
    match view.phase {
        None if view.generation >= generation => Some(Vec::new()),
        Some(Phase::Issue) if view.generation >= generation => {
            let missing = || view.followers.iter().filter(|one| one.progress != Progress::Followed);
            let away = missing().all(|one| one.progress == Progress::Away);
            // With nobody missing an early end is a moment away.
            let ends = view.early && missing().next().is_none();
            (away && !ends).then(|| missing().map(|one| one.name.as_str()).collect())
        }
        _ => None,
    }
}

fn finish(data_dir: &Path, view: &RotationView, left: &[&str]) -> anyhow::Result<()> {
    let server = data_dir.join("server");
    if !left.is_empty() {
        print_line(format_args!(
            "Unreachable: {}. They receive the new keys if they return before the old keys expire.",
            left.join(", ")
        ));
        if view.early {
            print_line(
                "The old keys expire as soon as these machines return or are removed (coracle member remove, kubectl delete node).",
            );
        }
    }
    match view.ends {
        None => print_line(
            "The old keys are no longer trusted. Restart pods that read the CA only at startup, and replace kubeconfigs on other machines.",
        ),
        Some(ends) => {
            let hint = if view.early { "" } else { "; --now expires them earlier" };
            print_line(format_args!("The new keys are in use. The old keys are trusted until {ends:.0}{hint}."));
            print_line(
                "Before then, restart pods that read the CA only at startup, and replace kubeconfigs on other machines.",
            );
        }
    }
    print_line(format_args!(
        "Join tokens: {} and {}",
        server.join("token").display(),
        server.join("agent-token").display()
    ));
    print_line(
        "Restoring an earlier snapshot on a new machine requires the old cluster.key, unless it is sealed; `coracle snapshot save` creates a new snapshot. Backups without a passphrase are sealed with the server token: keep the new one, and the old one for earlier backups.",
    );
    Ok(())
}

/// One line on how far it is.
pub fn summary(view: &RotationView) -> String {
    let count = |kind, what: &str| {
        let all = view.followers.iter().filter(|one| one.kind == kind);
        let (total, followed) = (all.clone().count(), all.filter(|one| one.progress == Progress::Followed).count());
        format!("{followed} of {total} {what}")
    };
    let servers = count(Kind::Server, "servers");
    match view.phase {
        None => format!("done; the CAs have been replaced {} times", view.generation),
        Some(Phase::Seal) => format!("the new sealing key is on {servers}"),
        Some(Phase::Trust) => format!("the new CAs are trusted by {servers}"),
        Some(Phase::Issue) => {
            format!("the new CAs are in use on {servers} and {}", count(Kind::Node, "nodes"))
        }
    }
}

fn print(view: &RotationView) {
    if view.phase.is_none() {
        return print_line(format_args!(
            "No rotation is in progress; the CAs have been replaced {} times.",
            view.generation
        ));
    }
    print_line(format_args!("Started  {:.0}", view.started.unwrap_or_default()));
    print_line(format_args!("Phase    {}", summary(view)));
    if let Some(ends) = view.ends {
        let left = ends.duration_since(jiff::Timestamp::now()).as_secs();
        let early = if view.early { ", or until all machines are updated" } else { "" };
        print_line(format_args!("Old keys trusted until {ends:.0} ({}){early}", age(left)));
    }
    print_line("");
    let row = |one: &Follower| {
        let kind = if one.kind == Kind::Server { "server" } else { "node" };
        let progress = match one.progress {
            Progress::Followed => "updated",
            Progress::Behind => "pending",
            Progress::Away => "unreachable",
        };
        [one.name.clone(), kind.to_owned(), progress.to_owned()]
    };
    print_table(["NAME", "KIND", "PROGRESS"], &view.followers.iter().map(row).collect::<Vec<_>>());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_over_when_only_those_are_missing_who_are_away() {
        let view = |phase, early, progress: &[Progress]| RotationView {
            generation: 1,
            phase,
            started: None,
            ends: None,
            early,
            followers: progress
                .iter()
                .map(|progress| Follower { kind: Kind::Node, name: "n".into(), progress: *progress })
                .collect(),
        };
        use Progress::{Away, Behind, Followed};
        assert_eq!(left(&view(Some(Phase::Trust), false, &[Followed]), 1), None);
        assert_eq!(left(&view(Some(Phase::Issue), false, &[Followed, Behind]), 1), None);
        assert_eq!(left(&view(Some(Phase::Issue), false, &[Followed, Away]), 1), Some(vec!["n"]));
        assert_eq!(left(&view(Some(Phase::Issue), false, &[Followed]), 1), Some(vec![]));
        assert_eq!(left(&view(Some(Phase::Issue), true, &[Followed]), 1), None, "the old ones end in a moment");
        assert_eq!(left(&view(None, true, &[]), 1), Some(vec![]));
        assert_eq!(left(&view(None, true, &[]), 2), None, "that was the rotation before");
    }
}
