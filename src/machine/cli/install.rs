//! `coracle install`: the embedded install.sh, with this binary instead of a download; and the command line that joins a machine.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use anyhow::{Context, ensure};
use clap::Args;
use coracle_apimachinery::release::Stamp;
use coracle_migrate::switch::service::INSTALLER;

use super::terminal::shell_word;

/// `coracle install`.
#[derive(Debug, Args)]
pub struct InstallArgs {
    /// `server` or `agent`, and the flags of that command (default: server)
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGS")]
    pub args: Vec<OsString>,
}

/// Replaces this process with the script, which saves the settings of the environment for the service.
pub fn run(args: &InstallArgs) -> anyhow::Result<ExitCode> {
    let binary = std::env::current_exe().context("find this binary")?;
    let has = |flag: &str| args.args.iter().any(|argument| argument == flag);
    // The script would take its example from the working directory.
    ensure!(!has("--quickstart"), "--quickstart needs the example of a checkout or a release: run its install.sh");
    if has("--help") || has("-h") {
        let command = if args.args[0] == "agent" { "agent" } else { "server" };
        return Err(Command::new(binary).args([command, "--help"]).exec()).context("print the help");
    }
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", INSTALLER, "coracle install"]).args(&args.args).env("INSTALL_CORACLE_BINARY", binary);
    Err(shell.exec()).context("start /bin/sh")
}

/// The command line that installs the release of `stamp` on another machine, as a service with `arguments`.
/// Without a release URL, it needs a copy of the binary in the working directory.
pub fn command_line(stamp: &Stamp, arguments: &str) -> String {
    let Some(template) = &stamp.url else { return format!("sudo ./coracle install {arguments}") };
    let script = format!("{}/install.sh", template.replace("{version}", &stamp.version).trim_end_matches('/'));
    format!("curl -sfL {} | sudo sh -s - {arguments}", shell_word(&script))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_installs_its_own_version_and_a_build_installs_a_copy() {
        let url = Some("https://example.com/v{version}/".to_owned());
        let release = Stamp { version: "0.2.0".to_owned(), url, ..Stamp::default() };
        let expected = "curl -sfL https://example.com/v0.2.0/install.sh | sudo sh -s - agent";
        assert_eq!(command_line(&release, "agent"), expected);
        assert_eq!(command_line(&Stamp::default(), "agent"), "sudo ./coracle install agent");
    }
}
