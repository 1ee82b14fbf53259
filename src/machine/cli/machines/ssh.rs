//! One connection of the system's `ssh` to a machine. Everything passes through its standard input, so the user authenticates once,
//! and no secret is in a command line.

use std::fmt::Display;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use anyhow::{Context, anyhow, bail, ensure};
use serde::de::DeserializeOwned;

use super::binaries::Binaries;
use super::protocol::{self, MARKER, Request};
use super::{ConnectionArgs, worker};
use crate::cli::client::print_line;
use crate::cli::terminal;

/// The longest line from a machine, in bytes. A longer one is split.
const MAX_LINE: u64 = 1 << 20;
/// They follow the user's options, and ssh keeps the first value of each.
const OPTIONS: [&str; 6] = [
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
    "ConnectTimeout=30",
    "ServerAliveInterval=30",
    "ForwardAgent=no",
    // The binary shrinks to less than half, and the link may be metered.
    "Compression=yes",
];

/// ssh has printed the cause.
#[derive(Debug, thiserror::Error)]
#[error("ssh failed to connect, or lost its connection")]
pub struct Disconnected;

/// Which binary may act as the worker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WorkerVersion {
    /// The worker installs itself, so it must be of this version.
    Same,
    Any,
}

/// The worker on a machine.
pub struct Connection {
    pub host: String,
    ssh: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Connection {
    /// Logs in, becomes root and starts the worker.
    pub fn open(
        host: &str,
        args: &ConnectionArgs,
        binaries: &mut Binaries<'_>,
        version: WorkerVersion,
    ) -> anyhow::Result<Self> {
        let mut command = command(host, args);
        let mut greeting = "connecting".to_owned();
        if let Some((uid, gid)) = invoking_user() {
            command.uid(uid).gid(gid);
            greeting.push_str(" with the SSH keys and configuration of the user who ran sudo");
        }
        print_line(format_args!("{host}: {greeting}"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut ssh = command.spawn().context("start ssh, which is in the package openssh-client")?;
        let input = ssh.stdin.take().context("open the input of ssh")?;
        let output = BufReader::new(ssh.stdout.take().context("open the output of ssh")?);
        let mut connection = Self { host: host.to_owned(), ssh, input, output };
        connection.bootstrap(args, binaries, version)?;
        Ok(connection)
    }

    /// Prints a line of progress.
    pub fn report(&self, text: impl Display) {
        print_line(format_args!("{}: {text}", self.host));
    }

    pub fn call<T: DeserializeOwned>(&mut self, request: &Request) -> anyhow::Result<T> {
        self.send(&serde_json::to_string(request)?);
        let (name, json) = self.next_event()?;
        ensure!(name == "response", "the machine sent the unexpected event {name:?}");
        let response: Result<T, String> = serde_json::from_str(&json).context("parse the machine's response")?;
        response.map_err(anyhow::Error::msg)
    }

    /// Responds to the events of `bootstrap.sh`.
    fn bootstrap(
        &mut self,
        args: &ConnectionArgs,
        binaries: &mut Binaries<'_>,
        version: WorkerVersion,
    ) -> anyhow::Result<()> {
        let mut processor = String::new();
        let mut has_sent_password = false;
        loop {
            let (name, argument) = self.next_event()?;
            match name.as_str() {
                "script" => self.send(&script()),
                "password" => {
                    let password = password(&self.host, args, has_sent_password)?;
                    self.send(&password);
                    has_sent_password = true;
                }
                "installed" => self.send(if version == WorkerVersion::Any { "use" } else { "compare" }),
                "processor" => {
                    processor = argument;
                    let (binary, _) = binaries.get(&processor)?;
                    // A removal leaves nothing on the machine.
                    let disposal = if version == WorkerVersion::Same { "keep" } else { "delete" };
                    self.send(&format!("{} {} {disposal}", binary.size, binary.sha256));
                }
                "binary" => {
                    let (binary, mut file) = binaries.get(&processor)?;
                    self.report(format_args!("copying the binary ({} MiB before compression)", binary.size >> 20));
                    if let Err(error) = io::copy(&mut file, &mut self.input)
                        && error.kind() != io::ErrorKind::BrokenPipe
                    {
                        return Err(error).context("copy the binary");
                    }
                }
                "started" => return Ok(()),
                "failed" => bail!("{argument}"),
                _ => bail!("the machine sent the unexpected event {name:?}"),
            }
        }
    }

    /// If the pipe is closed, the next read reports the cause.
    fn send(&mut self, line: &str) {
        let _ = self.input.write_all(format!("{line}\n").as_bytes());
    }

    fn next_event(&mut self) -> anyhow::Result<(String, String)> {
        loop {
            let mut bytes = Vec::new();
            if self.output.by_ref().take(MAX_LINE).read_until(b'\n', &mut bytes)? == 0 {
                let status = self.ssh.wait()?;
                return Err(match status.code() {
                    Some(255) | None => anyhow::Error::new(Disconnected),
                    Some(_) => {
                        anyhow!("the login or sudo failed ({status}); the user must be root or have full sudo rights")
                    }
                });
            }
            let line = String::from_utf8_lossy(&bytes);
            match protocol::event(&line) {
                Some((name, argument)) => return Ok((name.to_owned(), argument.to_owned())),
                None if line.trim().is_empty() => {}
                None => self.report(line.trim_end()),
            }
        }
    }
}

impl Drop for Connection {
    /// The machine cleans up when its input ends.
    fn drop(&mut self) {
        let _ = self.ssh.kill();
        let _ = self.ssh.wait();
    }
}

/// Checks an argument that names a machine.
pub fn destination(text: &str) -> Result<String, &'static str> {
    let is_plain = |character: char| character.is_alphanumeric() || "%+-./:@[]_".contains(character);
    let is_url = text.contains('/') && !text.starts_with("ssh://");
    if text.is_empty() || text.starts_with('-') || is_url || !text.chars().all(is_plain) {
        return Err("expected HOST, USER@HOST or USER@HOST:PORT");
    }
    Ok(text.to_owned())
}

/// ssh accepts a port, and brackets around an IPv6 address, only in a URI.
fn to_ssh_syntax(host: &str) -> String {
    let needs_uri = host.matches(':').count() == 1 || host.contains('[');
    if needs_uri && !host.starts_with("ssh://") { format!("ssh://{host}") } else { host.to_owned() }
}

fn command(host: &str, args: &ConnectionArgs) -> Command {
    // A ProxyCommand may need the credentials of a cloud.
    let mut command = coracle_common::child::command_with_credentials("ssh");
    for option in args.ssh_option.iter().map(String::as_str).chain(OPTIONS) {
        command.args(["-o", option]);
    }
    // A terminal would echo the secrets and alter the binary.
    command.args(["-T", "--"]).arg(to_ssh_syntax(host)).arg(format!("sh -c '{}'", loader()));
    command
}

/// Reads one line and runs it. It has no single quote, backslash, `!` or line break, which fish and csh quote differently.
fn loader() -> String {
    // A refusal of sudo quotes this text, and must not look like an event.
    let marker = MARKER.replace('-', r#""-""#);
    format!(r#"echo {marker} script; read -r script && eval "$(printf %b "$script")""#)
}

/// `bootstrap.sh` as the line that the loader reads.
fn script() -> String {
    let text =
        format!("LOADER='{}' MARKER={MARKER} WORKER={}\n{}", loader(), worker::COMMAND, include_str!("bootstrap.sh"));
    text.replace('\\', r"\\").replace('\n', r"\n")
}

/// The command needs root for the data directory, but the keys and known hosts are those of the user who ran sudo.
fn invoking_user() -> Option<(u32, u32)> {
    let id = |name: &str| std::env::var(name).ok()?.parse::<u32>().ok();
    let uid = id("SUDO_UID")?;
    if uid == 0 || !nix::unistd::geteuid().is_root() {
        return None;
    }
    Some((uid, id("SUDO_GID")?))
}

fn password(host: &str, args: &ConnectionArgs, is_retry: bool) -> anyhow::Result<String> {
    let text = match &args.sudo_password_file {
        // Further attempts could lock the account.
        Some(path) if is_retry => bail!("sudo refused the password in {}", path.display()),
        Some(path) => coracle_schema::text::read(path).context("--sudo-password-file")?,
        None if terminal::is_interactive() => terminal::read_hidden(&format!("{host}: password for sudo: "))?,
        None => bail!("sudo needs a password: run this command on a terminal, or add --sudo-password-file FILE"),
    };
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_may_have_a_port_but_cannot_be_an_option() {
        for same in ["pi", "me@192.0.2.1", "me@2001:db8::1", "ssh://me@pi", "ssh://pi:22"] {
            assert_eq!(to_ssh_syntax(&destination(same).unwrap()), same);
        }
        assert_eq!(to_ssh_syntax("me@pi:2222"), "ssh://me@pi:2222");
        assert_eq!(to_ssh_syntax("[2001:db8::1]:2222"), "ssh://[2001:db8::1]:2222");
        for bad in ["", "-v", "a b", "a;b", "https://192.0.2.1:6443"] {
            assert!(destination(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_options_of_the_user_come_first() {
        let args = ConnectionArgs { ssh_option: vec!["ConnectTimeout=5".to_owned()], ..ConnectionArgs::default() };
        assert_eq!(command("pi", &args).get_args().nth(1).unwrap(), "ConnectTimeout=5");
    }

    #[test]
    fn the_connection_is_compressed() {
        assert!(command("pi", &ConnectionArgs::default()).get_args().any(|argument| argument == "Compression=yes"));
    }

    #[test]
    fn a_copy_that_was_not_installed_is_kept_for_a_retry() {
        let (functions, _) = include_str!("bootstrap.sh").split_once("[ \"$(uname -s)\"").unwrap();
        let setup = r#"stage=$(mktemp -d "$0/coracle-node-add.XXXXXX"); echo binary >"$stage/coracle"
            sum=$(sha256sum <"$stage/coracle" | cut -c-64) disposal=keep INSTALL_CORACLE_BIN_DIR=$0
            sleep() { false; }
            retry() { stage=; take_kept "$0"; }"#;
        let outcome =
            r#"wait; if [ -f "$stage/coracle" ]; then echo used; elif ls "$0" | grep -q node-add; then echo left; fi"#;
        for (steps, expected) in [
            ("leave_stage; retry", "used"),
            ("leave_stage; sum=other; retry", ""),
            ("leave_stage; chown 65534 $stage; retry", "left"),
            ("retry", "left"),
            ("sleep() { true; }; leave_stage", ""),
            ("disposal=delete; leave_stage", ""),
            ("cp $stage/coracle $0; leave_stage", ""),
            ("echo part >$stage/coracle; leave_stage", ""),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let script = format!("{functions}{setup}\n{steps}\n{outcome}");
            let output = Command::new("sh").arg("-c").arg(script).arg(dir.path()).output().unwrap();
            assert!(output.status.success(), "{steps}: {output:?}");
            assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), expected, "{steps}");
        }
    }

    #[test]
    fn every_login_shell_reads_the_loader_alike() {
        assert!(!loader().contains(['\'', '\\', '!', '\n']));
    }

    #[test]
    fn a_directory_is_writable_only_for_a_group_without_other_users() {
        use std::os::unix::fs::{PermissionsExt, chown};

        let (functions, _) = include_str!("bootstrap.sh").split_once("[ \"$(uname -s)\"").unwrap();
        let accounts = r"getent() {
            [ $1 = group ] || printf '%s\n' me:x:1000:1000 you:x:1001:1001 sync:x:5:0
            [ $1 = passwd ] || printf '%s\n' me:x:1000: you:x:1001: staff:x:50: team:x:60:me,you
        }";
        let dir = tempfile::tempdir().unwrap();
        for (gid, mode, is_protected) in [
            (0, 0o775, true),
            (50, 0o2775, true),
            (1000, 0o775, true),
            (1001, 0o775, false),
            (60, 0o775, false),
            (60, 0o755, true),
        ] {
            chown(dir.path(), None, Some(gid)).unwrap();
            std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(mode)).unwrap();
            let script = format!("MARKER= SUDO_USER=me\n{functions}{accounts}\nrequire_protected \"$0\"");
            let output = Command::new("sh").arg("-c").arg(script).arg(dir.path()).output().unwrap();
            assert_eq!(output.status.success(), is_protected, "{gid} {mode:o}: {output:?}");
        }
    }

    #[test]
    fn a_password_from_a_file_keeps_its_blanks_and_is_tried_once() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), " a b \r\nrest\n").unwrap();
        let args = ConnectionArgs { sudo_password_file: Some(file.path().to_owned()), ..ConnectionArgs::default() };
        assert_eq!(password("pi", &args, false).unwrap(), " a b ");
        assert!(password("pi", &args, true).unwrap_err().to_string().contains("refused the password"));
    }
}
