//! One server, on a host with a link to the outside.

use std::net::{SocketAddr, TcpListener};
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use serde_json::Value;

use super::{Machine, Namespace, Role, binary, fetch, ip, printed, run};

/// A network namespace with an `eth0`, whose other end is in a second namespace that stands for the outside.
pub struct Host {
    pub namespace: Arc<Namespace>,
    beyond: Namespace,
    pub address: String,
    /// The address of the other end, which is the default gateway.
    pub outside_address: String,
}

impl Host {
    pub fn new() -> Host {
        // A story may connect two hosts, so their subnets differ.
        static NEXT: AtomicU8 = AtomicU8::new(1);
        let subnet = format!("10.77.{}", NEXT.fetch_add(1, Ordering::Relaxed));
        let (namespace, beyond) = (Namespace::new(), Namespace::new());
        let (address, outside_address) = (format!("{subnet}.1"), format!("{subnet}.2"));
        ip(&format!("-n {namespace} link add eth0 type veth peer name eth0 netns {beyond}"));
        namespace.bring_up(&address);
        beyond.bring_up(&outside_address);
        ip(&format!("-n {namespace} route add default via {outside_address}"));
        Host { namespace: Arc::new(namespace), beyond, address, outside_address }
    }

    /// A command on the machine.
    pub fn command(&self, program: impl AsRef<Path>) -> Command {
        self.namespace.network().command(program)
    }

    /// A command on another machine that reaches this one over its link.
    pub fn outside(&self, program: impl AsRef<Path>) -> Command {
        self.beyond.network().command(program)
    }

    /// A listener of this process on that other machine.
    pub fn listen_outside(&self, address: &str) -> TcpListener {
        self.beyond.network().run(|| TcpListener::bind(address).unwrap())
    }

    /// The same on the machine itself.
    pub fn listen_inside(&self, address: &str) -> TcpListener {
        self.namespace.network().run(|| TcpListener::bind(address).unwrap())
    }

    /// What is left of an instance in the machine's namespace: links but for its own, and nftables.
    pub fn leftovers(&self) -> String {
        let links = run(self.command("ip").args(["-br", "link"]));
        let links = String::from_utf8_lossy(&links.stdout).into_owned();
        let links: String = links.lines().filter(|l| !l.starts_with("lo ") && !l.starts_with("eth0@")).collect();
        let tables = run(self.command("nft").args(["list", "tables"]));
        links + &String::from_utf8_lossy(&tables.stdout)
    }
}

/// A [`Machine`] with a server that is ready. Most of its own methods panic where the machine's return an error.
pub struct Server {
    /// It is dropped before its directory.
    machine: Machine,
    pub host: Host,
    pub dir: tempfile::TempDir,
}

impl Deref for Server {
    type Target = Machine;

    fn deref(&self) -> &Machine {
        &self.machine
    }
}

impl DerefMut for Server {
    fn deref_mut(&mut self) -> &mut Machine {
        &mut self.machine
    }
}

impl Server {
    /// Starts a server and waits until it is ready.
    pub fn start(flags: &[&str]) -> Server {
        Server::start_on(Host::new(), flags)
    }

    /// The same on a host that was prepared.
    pub fn start_on(host: Host, flags: &[&str]) -> Server {
        let dir = tempfile::Builder::new().prefix("coracle-story-").tempdir().unwrap();
        let address = host.address.parse().unwrap();
        let mut machine = Machine::new("n1", Role::Server, address, host.namespace.clone(), dir.path());
        machine.flags = flags.iter().map(ToString::to_string).collect();
        let mut server = Server { machine, host, dir };
        server.start_again();
        server
    }

    /// The command that runs the server, not started.
    pub fn command(&self) -> Command {
        self.start_command()
    }

    pub fn start_again(&mut self) {
        self.start_by(self.command());
    }

    /// Starts it with a command that executes [`Server::command`].
    pub fn start_by(&mut self, command: Command) {
        self.spawn(command);
        self.wait_ready(address_in_kubeconfig);
    }

    /// Stops the server and starts it with these flags instead.
    pub fn restart_with(&mut self, flags: &[&str]) {
        self.stop();
        self.flags = flags.iter().map(ToString::to_string).collect();
        self.start_again();
    }

    /// Runs a command of `coracle` on this instance; returns all that it prints, whether it fails or not.
    pub fn coracle(&self, args: &[&str]) -> String {
        printed(self.host.command(binary()).args(args).arg("--data-dir").arg(self.data_dir()))
    }

    /// kubectl's standard output; it must succeed.
    pub fn kubectl(&self, args: &[&str]) -> String {
        self.kubectl_try(args).unwrap_or_else(|e| {
            let events = match args.first() {
                Some(&("rollout" | "wait")) => self.kubectl_try(&["get", "events", "-A", "--sort-by=.lastTimestamp"]),
                _ => Ok(String::new()),
            };
            panic!("kubectl {args:?}: {e}\n{}", events.unwrap_or_else(|e| e))
        })
    }

    /// Applies a manifest.
    pub fn apply(&self, yaml: &str) -> String {
        self.apply_try(yaml).unwrap_or_else(|e| panic!("kubectl apply: {e}"))
    }

    /// A page, from the machine itself or from outside.
    pub fn fetch(&self, url: &str, outside: bool) -> Result<String, String> {
        fetch(if outside { self.host.outside("curl") } else { self.host.command("curl") }, url)
    }

    pub fn uninstall(&mut self) -> Output {
        let output =
            Command::new(binary()).args(["uninstall", "--yes", "--data-dir"]).arg(self.data_dir()).output().unwrap();
        if self.runs() {
            self.wait_for_end(60);
        }
        output
    }
}

/// Flags may move the API to another address or port.
fn address_in_kubeconfig(machine: &Machine) -> SocketAddr {
    let config: Value = serde_yaml::from_slice(&std::fs::read(machine.kubeconfig()).unwrap()).unwrap();
    let url = config["clusters"][0]["cluster"]["server"].as_str().unwrap();
    url.trim_start_matches("https://").parse().unwrap()
}
