//! `coracle check-config`: tries what a node needs of the machine, and prints the remedy for what fails.

use std::path::Path;
use std::process::ExitCode;

use coracle_agent::machine_check::{self, OLDEST_KERNEL};
use coracle_network::check::Fact;
use coracle_runtime::cgroup_check;

use super::client::{Instance, print_line};

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

/// Flags of `coracle check-config`.
#[derive(Debug, clap::Args)]
pub struct CheckConfigArgs {
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// First install the distribution's packages that replicated volumes need
    #[arg(long)]
    pub install_replication: bool,
}

/// The result of one trial.
pub(super) struct Requirement {
    pub name: &'static str,
    /// With its remedy.
    pub failure: Option<String>,
    pub optional: bool,
}

/// Tries each requirement. `data_dir` need not exist.
pub(super) fn requirements(data_dir: &Path) -> Vec<Requirement> {
    let mut facts = vec![kernel_release()];
    facts.extend(machine_check::facts(data_dir));
    facts.push(forwarding());
    for fact in coracle_network::check::facts() {
        if facts.iter().all(|known| known.name != fact.name) {
            facts.push(fact);
        }
    }
    let mut all = Vec::new();
    for Fact { name, lack, remedy, optional } in facts {
        all.push(Requirement { name, failure: lack.map(|lack| format!("{remedy} ({lack})")), optional });
    }
    let (name, controllers) = ("cgroup controllers", cgroup_check::missing_controllers());
    if controllers.is_empty() {
        all.push(Requirement { name, failure: None, optional: true });
    }
    for finding in controllers {
        let failure = Some(format!("{}: {}", finding.what, finding.remedy));
        all.push(Requirement { name, failure, optional: !finding.blocking });
    }
    all
}

/// Most machines need none of this, so it fails nothing.
fn for_replication(obstacles: Vec<String>) -> Vec<Requirement> {
    let requirement = |failure| Requirement { name: "replicated volumes", failure, optional: true };
    if obstacles.is_empty() {
        vec![requirement(None)]
    } else {
        obstacles.into_iter().map(Some).map(requirement).collect()
    }
}

/// Prints a line for each requirement; fails when one that is not optional is missing.
pub fn run(CheckConfigArgs { instance, install_replication }: &CheckConfigArgs) -> anyhow::Result<ExitCode> {
    if *install_replication {
        anyhow::ensure!(nix::unistd::geteuid().is_root(), "--install-replication needs root: run it with sudo");
        super::install::prepare_replication()?;
    }
    let mut missing = 0;
    let replication = for_replication(coracle_replicas::prerequisites());
    for Requirement { name, failure, optional } in requirements(&instance.data_dir).into_iter().chain(replication) {
        match (failure, optional) {
            (None, _) => print_line(format_args!("ok       {name}")),
            (Some(remedy), true) => print_line(format_args!("lacking  {name} (optional): {remedy}")),
            (Some(remedy), false) => {
                missing += 1;
                print_line(format_args!("MISSING  {name}: {remedy}"));
            }
        }
    }
    if missing == 0 {
        print_line("This machine can run Coracle.");
        return Ok(ExitCode::SUCCESS);
    }
    print_line(format_args!("{missing} missing: Coracle cannot run here until this is fixed."));
    Ok(ExitCode::FAILURE)
}

/// An older kernel may have the system calls as backports, and still lacks what no trial covers.
fn kernel_release() -> Fact {
    let release = nix::sys::utsname::uname().map(|name| name.release().to_string_lossy().into_owned());
    kernel(&release.unwrap_or_default())
}

/// Judges the output of `uname -r`.
pub(super) fn kernel(release: &str) -> Fact {
    Fact {
        name: "kernel 5.10 or newer",
        lack: coracle_replicas::is_kernel_before(release, OLDEST_KERNEL).then(|| format!("this is Linux {release}")),
        remedy: "install a newer kernel (Debian 11 and later have one)",
        optional: false,
    }
}

/// Opening the file changes nothing.
fn forwarding() -> Fact {
    let opened = std::fs::File::options().write(true).open(FORWARDING);
    Fact {
        name: "IPv4 forwarding can be set",
        lack: opened.err().map(|error| format!("{FORWARDING}: {error}")),
        remedy: "make /proc/sys writable; inside a container, use a privileged one",
        optional: std::fs::read_to_string(FORWARDING).is_ok_and(|value| value.trim() == "1"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_obstacle_to_replication_is_an_optional_line() {
        let lines =
            |obstacles| Vec::from_iter(for_replication(obstacles).into_iter().map(|it| (it.failure, it.optional)));
        assert_eq!(lines(Vec::new()), [(None, true)]);
        assert_eq!(
            lines(vec!["a".to_owned(), "b".to_owned()]),
            [(Some("a".to_owned()), true), (Some("b".to_owned()), true)]
        );
    }

    #[test]
    fn releases_are_compared_as_numbers() {
        let releases = ["4.19.0-27-arm64", "5.4.0", "5.9.16+", "5.10.120-tegra", "6.1.0-rpi7-rpi-v8", "odd"];
        assert_eq!(releases.map(|release| kernel(release).lack.is_some()), [true, true, true, false, false, false]);
    }
}
