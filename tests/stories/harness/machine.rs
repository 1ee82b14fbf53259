//! A machine: a network namespace and a data directory, and the `coracle` process that runs there.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use serde_json::Value;

use super::client::{self, Client, Failure};
use super::{Background, Namespace, binary, eventually, output, printed, run, shows};
use crate::{assert_eventually, run_dir};

/// How long a server may take until it is ready, on a machine that is busy with other stories.
const START_TIMEOUT_SECONDS: u64 = 300;
/// The flags with secrets that the stories give to hosts with a shifted clock, and their variables.
const SECRET_FLAGS: [(&str, &str); 3] = [
    ("--token=", "CORACLE_TOKEN"),
    ("--etcd-s3-access-key=", "CORACLE_SNAPSHOT_S3_ACCESS_KEY"),
    ("--etcd-s3-secret-key=", "CORACLE_SNAPSHOT_S3_SECRET_KEY"),
];

/// What a host runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    Server,
    Agent,
    /// Nothing: clients are there.
    Client,
}

/// Dropping it uninstalls its instance.
pub struct Machine {
    pub name: String,
    pub role: Role,
    pub address: Ipv4Addr,
    pub flags: Vec<String>,
    /// What its next start runs instead of the binary under test.
    pub program: Option<PathBuf>,
    /// A command that executes that program.
    pub launcher: Vec<String>,
    /// Seconds by which the clock of its next start is ahead. With `Some(0)` it is right, and can be stepped.
    pub clock: Option<i64>,
    pub config: PathBuf,
    pub namespace: Arc<Namespace>,
    pub dir: PathBuf,
    child: Option<Child>,
    has_shown_log: bool,
}

impl Machine {
    /// A machine whose process has not started. It keeps its files in `dir`.
    pub fn new(name: &str, role: Role, address: Ipv4Addr, namespace: Arc<Namespace>, dir: &Path) -> Machine {
        Machine {
            name: name.to_owned(),
            role,
            address,
            flags: Vec::new(),
            program: None,
            launcher: Vec::new(),
            clock: None,
            config: "/dev/null".into(),
            namespace,
            dir: dir.to_owned(),
            child: None,
            has_shown_log: false,
        }
    }

    /// A command on the machine.
    pub fn command(&self, program: impl AsRef<Path>) -> Command {
        self.namespace.network().command(program)
    }

    /// Runs nftables commands on the machine.
    pub fn nft(&self, commands: &str) {
        run(self.command("nft").arg(commands));
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.join("kubeconfig")
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.join("log")).unwrap_or_default()
    }

    /// Where its API is, if it is a server.
    pub fn api(&self) -> SocketAddr {
        (self.address, 6443).into()
    }

    pub fn runs(&self) -> bool {
        self.child.is_some()
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("it runs").id()
    }

    /// `coracle COMMAND ARGS` on the machine, for its instance: standard output, or standard error if it failed.
    pub fn coracle(&self, args: &[&str]) -> Result<String, String> {
        output(self.command(binary()).args(args).arg("--data-dir").arg(self.data_dir()))
    }

    /// All that `coracle status` prints; it fails when there are problems.
    pub fn status(&self) -> String {
        printed(self.command(binary()).args(["status", "--data-dir"]).arg(self.data_dir()))
    }

    pub fn wait_for_status(&self, text: &str) {
        shows(text, || Ok(self.status()));
    }

    /// Waits until all that `coracle status` prints satisfies a condition, and returns it.
    pub fn wait_until_status(&self, what: &str, holds: impl Fn(&str) -> bool) -> String {
        assert_eventually!(120, what, {
            let status = self.status();
            if holds(&status) { Ok(status) } else { Err(status) }
        })
    }

    pub fn kubectl_command(&self, args: &[&str]) -> Command {
        let mut command = self.command("kubectl");
        command.arg("--kubeconfig").arg(self.kubeconfig()).args(args).env("KUBECACHEDIR", self.dir.join("cache"));
        // Garbage collection and idle threads take a third of the CPU time of a short call.
        command.env("GOGC", "800").env("GOMAXPROCS", "1");
        // Parsing the English catalogue of messages takes a quarter of the rest. The French one has only seven titles of help.
        command.env("LC_MESSAGES", "fr_FR.UTF-8");
        command
    }

    /// kubectl's standard output, or its standard error if it failed.
    pub fn kubectl_try(&self, args: &[&str]) -> Result<String, String> {
        output(&mut self.kubectl_command(args))
    }

    /// Waits until a JSONPath template yields this text, apart from spaces around it. A failure lists the events.
    pub fn wait_for_field(&self, object: &str, template: &str, expected: &str) {
        let outcome = eventually(Duration::from_secs(120), &mut || {
            let found = self.kubectl_try(&["get", object, &format!("-ojsonpath={template}")])?;
            if found.trim() == expected.trim() { Ok(()) } else { Err(found) }
        });
        if let Err(found) = outcome {
            let (Ok(events) | Err(events)) = self.kubectl_try(&["get", "events"]);
            panic!("{object} {template} is {found:?} instead of {expected:?}\n{events}");
        }
    }

    pub fn apply_try(&self, yaml: &str) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), yaml).unwrap();
        self.kubectl_try(&["apply", "-f", &file.path().to_string_lossy()])
    }

    /// One call from the machine itself, with the credential of its kubeconfig.
    pub fn call(
        &self,
        server: SocketAddr,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(u16, Value), Failure> {
        self.namespace.network().run(|| {
            let mut client = Client::new(client::credential(&self.kubeconfig()), server);
            client.timeout = Duration::from_secs(30);
            client::block_on(client.call(method, path, body))
        })
    }

    /// The command that runs the server or the agent, not started.
    pub fn start_command(&self) -> Command {
        let program = self.program.clone().unwrap_or_else(binary);
        let mut command = match self.launcher.split_first() {
            None => self.command(&program),
            Some((launcher, arguments)) => {
                let mut command = self.command(launcher);
                command.args(arguments).arg(&program);
                command
            }
        };
        command.arg(if self.role == Role::Agent { "agent" } else { "server" });
        command.arg("--config").arg(&self.config).args(["--node-name", &self.name, "--data-dir"]).arg(self.data_dir());
        if self.role == Role::Server {
            command.arg("--write-kubeconfig").arg(self.kubeconfig());
        }
        for flag in &self.flags {
            // The process executes itself again to hide a secret in its arguments, which would end the shift of its clock.
            let secret = SECRET_FLAGS.iter().find_map(|(name, variable)| Some((variable, flag.strip_prefix(name)?)));
            match secret.filter(|_| self.clock.is_some()) {
                Some((variable, value)) => command.env(variable, value),
                None => command.arg(flag),
            };
        }
        command
    }

    /// Starts [`Machine::start_command`], or a command that executes it.
    pub fn spawn(&mut self, mut command: Command) {
        assert!(self.child.is_none(), "{} runs already", self.name);
        let log = File::options().create(true).append(true).open(self.dir.join("log")).unwrap();
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.child = Some(match self.clock {
            Some(seconds) => crate::clock::spawn(&mut command, &self.program.clone().unwrap_or_else(binary), seconds),
            None => command.spawn().unwrap(),
        });
    }

    /// Waits for `/readyz`. The server's address is computed only once there is a kubeconfig.
    pub fn wait_ready(&mut self, address: impl Fn(&Machine) -> SocketAddr) {
        assert_eventually!(START_TIMEOUT_SECONDS, format!("{} is ready", self.name), {
            self.assert_alive();
            self.kubeconfig().metadata().map_err(|error| format!("no kubeconfig: {error}"))?;
            match self.call(address(self), Method::GET, "/readyz", None) {
                Ok((200, _)) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }

    /// Puts the clock `seconds` ahead of the true time, now and for later starts. Returns false if the running process keeps the
    /// true time, because it was started without [`Machine::clock`] or has executed itself again.
    pub fn set_clock(&mut self, seconds: i64) -> bool {
        self.clock = Some(seconds);
        self.child.as_ref().is_none_or(|child| crate::clock::set(child, seconds))
    }

    /// Fails when the process has ended by itself.
    pub fn assert_alive(&mut self) {
        let status = self.child.as_mut().and_then(|child| child.try_wait().unwrap());
        assert!(status.is_none(), "{} has ended: {status:?}", self.name);
    }

    /// Whether the process has ended by itself since the last call; the host can then be started again.
    pub fn reap(&mut self) -> bool {
        self.exit_status().is_some()
    }

    /// As [`Machine::reap`], with how it ended.
    pub fn exit_status(&mut self) -> Option<std::process::ExitStatus> {
        self.child.take_if(|child| child.try_wait().unwrap().is_some())?.wait().ok()
    }

    /// Waits until the process ends by itself; its last words.
    pub fn wait_for_end(&mut self, seconds: u64) -> String {
        assert!(self.runs(), "{} does not run", self.name);
        assert_eventually!(seconds, format!("{} ends", self.name), self.exit_status().ok_or("it runs".to_owned()));
        self.log()
    }

    pub fn kill9(&mut self) {
        let mut child = self.child.take().expect("it runs");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Ends it as a failed allocation or a stack overflow does.
    pub fn abort(&mut self) {
        let pid = self.pid().to_string();
        run(Command::new("prlimit").args(["--core=0", "--pid", &pid]));
        run(Command::new("kill").args(["-ABRT", &pid]));
        self.wait_for_end(60);
    }

    /// No thread of its process runs any more, until it is killed. One that waits for its disk gets its answer, but does
    /// nothing with it.
    pub fn freeze(&self) {
        let pid = self.pid();
        run(Command::new("kill").arg("-STOP").arg(pid.to_string()));
        assert_eventually!(60, format!("{} stands still", self.name), {
            let running: Vec<String> = std::fs::read_dir(format!("/proc/{pid}/task"))
                .unwrap()
                .filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("stat")).ok())
                .filter(|stat| {
                    !stat.rsplit(')').next().is_some_and(|rest| rest.starts_with(" T") || rest.starts_with(" D"))
                })
                .collect();
            if running.is_empty() { Ok(()) } else { Err(running.concat()) }
        });
    }

    /// Sends SIGTERM and waits for a successful exit.
    pub fn stop(&mut self) {
        let mut child = self.child.take().expect("it runs");
        run(Command::new("kill").arg(child.id().to_string()));
        assert!(child.wait().unwrap().success(), "{}: {}", self.name, self.log());
    }

    /// Prints the end of its log, once, if the story is failing.
    pub fn show_log_of_failure(&mut self) {
        if std::thread::panicking() && self.role != Role::Client && !self.has_shown_log {
            self.has_shown_log = true;
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- the end of {}'s log\n{}", self.name, lines[lines.len().saturating_sub(40)..].join("\n"));
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.show_log_of_failure();
        // Uninstall cannot find a process that has not locked its data directory yet, or whose disk is unmounted.
        drop(self.child.take().map(Background));
        run_dir::assert_no_leaks(run_dir::uninstall(&self.data_dir()).as_slice());
    }
}
