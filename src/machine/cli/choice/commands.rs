//! The effects of the commands that act on a cluster, but reach it only through this machine's instance.

use super::{Effect, Reach, Request, choose};
use crate::cli::args::Command;
use crate::cli::certificate::CertificateCommand;
use crate::cli::instance::Parsed;

/// Every subcommand that is in neither list changes something.
const READS: [&str; 11] = [
    "certificate check",
    "images ls",
    "kubeconfig list",
    "member hash",
    "member list",
    "secrets-encrypt status",
    "snapshot ls",
    "snapshot verify",
    "token list",
    "volume deleted",
    "volume ls",
];
const ADDS: [&str; 6] = ["alert heartbeat", "alert test", "backup", "kubeconfig", "snapshot save", "volume backup"];

/// Makes the choice for such a command. Those that take a kubeconfig call [`choose`] themselves.
///
/// # Errors
/// The command changes something, and the user has selected another cluster.
pub fn confirm_instance(parsed: &Parsed) -> anyhow::Result<()> {
    let Some(effect) = effect(parsed) else { return Ok(()) };
    let reach = if matches!(parsed.command, Command::Uninstall(_)) { Reach::Instance } else { Reach::Machine };
    choose(&Request { reach, ..Request::new(&parsed.lookup, None, None, effect) }).map(drop)
}

fn effect(Parsed { command, name, lookup }: &Parsed) -> Option<Effect> {
    match command {
        Command::Images(args) if args.command.uses_cluster() => None,
        Command::Upgrade(args) if args.status || args.dry_run => Some(Effect::Read),
        Command::Certificate(args) if matches!(&args.command, CertificateCommand::RotateCa(args) if args.status) => {
            Some(Effect::Read)
        }
        Command::ResetIdentity(_) => Some(Effect::Add),
        Command::Uninstall(args) if args.keep_data => Some(Effect::Add),
        // Without `--yes`, its question names the instance.
        Command::Uninstall(args) if args.yes && !lookup.is_named() => Some(Effect::Change),
        _ if READS.contains(&name.as_str()) => Some(Effect::Read),
        _ if ADDS.contains(&name.as_str()) => Some(Effect::Add),
        Command::Alert(_)
        | Command::Backup(_)
        | Command::Certificate(_)
        | Command::Images(_)
        | Command::Kubeconfig(_)
        | Command::Member(_)
        | Command::Node(_)
        | Command::SecretsEncrypt(_)
        | Command::Snapshot(_)
        | Command::Token(_)
        | Command::Upgrade(_)
        | Command::Volume(_) => Some(Effect::Change),
        // These take a kubeconfig, are about the machine itself, or name their throw-away cluster.
        Command::Agent(_)
        | Command::CheckConfig(_)
        | Command::Clock(_)
        | Command::Completion { .. }
        | Command::Dashboard(_)
        | Command::DeletedPods(_)
        | Command::Dev(_)
        | Command::Install(_)
        | Command::Kubectl(_)
        | Command::Migrate(_)
        | Command::Ready(_)
        | Command::Recover(_)
        | Command::Report(_)
        | Command::Server(_)
        | Command::ShowConfig(_)
        | Command::Status(_)
        | Command::StopPods(_)
        | Command::Uninstall(_)
        | Command::Version(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::instance::parse;

    fn effect_of(line: &str) -> Option<Effect> {
        effect(&parse(format!("coracle {line} --config /dev/null").split(' ').map(Into::into).collect()).unwrap())
    }

    #[test]
    fn a_command_changes_something_unless_it_is_known_not_to() {
        for line in READS.map(|name| name.replace("verify", "verify file")) {
            assert_eq!(effect_of(&line), Some(Effect::Read), "{line}");
        }
        for line in ADDS {
            assert_eq!(effect_of(line), Some(Effect::Add), "{line}");
        }
        for line in ["volumes list", "upgrade --status", "upgrade 1.0.0 --dry-run", "certificate rotate-ca --status"] {
            assert_eq!(effect_of(line), Some(Effect::Read), "{line}");
        }
        for line in ["upgrade --rollback", "certificate rotate-ca", "kubeconfig revoke a", "images import a"] {
            assert_eq!(effect_of(line), Some(Effect::Change), "{line}");
        }
        for line in ["stop-pods", "ready", "images push a", "images ls --cluster"] {
            assert_eq!(effect_of(line), None, "{line}");
        }
    }
}
