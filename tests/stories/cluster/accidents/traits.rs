//! The traits of a bad site. `tests/site/traits` defines them, for these stories and for `tests/hosts`.

use std::process::Command;
use std::time::{Duration, Instant};

use crate::assert_eventually;
use crate::cluster::hosts::{Cluster, Host, Role};
use crate::cluster::switch::inside;
use crate::harness::{ip, run};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/site/traits");
/// No machine has this address.
const GATEWAY: &str = "10.80.0.254";

/// A site's traits, as in `SITE` of `tests/hosts`. Without any, nothing is run.
#[derive(Clone, Debug)]
pub struct Traits(pub String);

impl Traits {
    pub fn all_names() -> Vec<String> {
        let table = String::from_utf8(run(Command::new(SCRIPT).arg("list")).stdout).unwrap();
        table.lines().map(|line| line.split([' ', '=']).next().unwrap().to_owned()).collect()
    }

    /// Whether a trait may limit the rate of a link.
    pub fn slows_links(&self) -> bool {
        self.0.split_whitespace().any(|item| item == "bad" || item.contains("-link"))
    }

    fn run(&self, verb: &str, host: &Host, arguments: &[&str]) {
        if !self.0.is_empty() {
            run(Command::new(SCRIPT).args([verb, &self.0, &host.name, &host.namespace]).args(arguments));
        }
    }

    /// Gives a machine that is off its links and its disk. What it has already stays.
    pub fn equip(&self, host: &mut Host) {
        self.run("equip", host, &[GATEWAY]);
        if !self.0.is_empty() {
            host.launcher = [SCRIPT, "exec", &self.0, &host.name].map(str::to_owned).into();
        }
    }

    /// The power returns: the machine may lack its address for a while.
    pub fn boot(&self, host: &Host) {
        self.run("boot", host, &[]);
    }

    /// Returns when the machine has its address.
    pub fn await_lease(&self, host: &Host) {
        self.run("await-lease", host, &[]);
    }

    pub fn remove(&self, host: &Host) {
        self.run("remove", host, &[]);
    }
}

/// Plugs or pulls the far end of the cable. The machine needs a trait that gives it a line, such as `thin-link`.
pub fn set_carrier(host: &Host, has_carrier: bool) {
    ip(&format!("-n {}-line link set lan {}", host.namespace, if has_carrier { "up" } else { "down" }));
}

/// Adds or removes the machine's address and default route, as a DHCP client does.
pub fn set_lease(host: &Host, has_lease: bool) {
    let Host { namespace, address, .. } = host;
    if has_lease {
        ip(&format!("-n {namespace} address add {address}/24 dev eth0"));
        ip(&format!("-n {namespace} route replace default via {GATEWAY}"));
    } else {
        ip(&format!("-n {namespace} address delete {address}/24 dev eth0"));
    }
}

/// An agent's machine with these traits, and a plain one. Neither runs Coracle.
struct Pair {
    traits: Traits,
    cluster: Cluster,
}

impl Pair {
    fn with(traits: &str) -> Pair {
        let mut pair = Pair { traits: Traits(traits.to_owned()), cluster: Cluster::empty() };
        pair.cluster.add(Role::Agent, &[]);
        pair.cluster.add(Role::Client, &[]);
        pair.traits.equip(&mut pair.cluster.hosts[0]);
        pair
    }

    fn output(&self, words: &str) -> String {
        let host = &self.cluster.hosts[0];
        String::from_utf8(run(host.command("env").args(&host.launcher).args(words.split(' '))).stdout).unwrap()
    }

    /// Sends bytes to the plain machine, and returns the source that it saw and the least time that this can have taken.
    fn send(&self, length: usize, timeout: Duration) -> std::io::Result<(String, Duration)> {
        let [sender, receiver] = [0, 1].map(|host| &self.cluster.hosts[host]);
        let address = receiver.address;
        let listener =
            inside(&receiver.namespace, move || std::net::TcpListener::bind((address, 0))).join().unwrap()?;
        let (to, begin) = (listener.local_addr()?, Instant::now());
        let connect = move || std::net::TcpStream::connect_timeout(&to, timeout);
        let mut stream = inside(&sender.namespace, connect).join().unwrap()?;
        std::thread::spawn(move || std::io::Write::write_all(&mut stream, &vec![0; length]));
        let (mut stream, source) = listener.accept()?;
        std::io::copy(&mut stream, &mut std::io::sink())?;
        Ok((source.ip().to_string(), begin.elapsed()))
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        self.traits.remove(&self.cluster.hosts[0]);
    }
}

/// The times are lower bounds, which no load on the machine can break.
#[test]
#[ignore = "tests/run accidents"]
fn each_trait_has_its_effect() {
    let (minute, second) = (Duration::from_secs(60), Duration::from_secs(1));
    for name in Traits::all_names() {
        println!("{name}");
        match name.as_str() {
            "docker0" => assert!(Pair::with("docker0").output("ip address show docker0").contains("172.17.0.1/16")),
            "second-uplink" => {
                let routes = Pair::with("second-uplink").output("ip route show default");
                let devices: Vec<_> = routes.lines().filter_map(|route| route.split(' ').nth(4)).collect();
                assert_eq!(devices, ["eth0", "eth1"]);
            }
            "late-lease" => {
                let (pair, begin) = (Pair::with("late-lease=2"), Instant::now());
                pair.traits.boot(&pair.cluster.hosts[0]);
                pair.traits.await_lease(&pair.cluster.hosts[0]);
                assert!(begin.elapsed() >= 2 * second);
                assert_eventually!(60, "the lease works", pair.send(1, minute).map_err(|error| error.to_string()));
                assert!(pair.output("ip route show default").contains(GATEWAY));
            }
            "slow-sync" => {
                let (pair, begin) = (Pair::with("slow-sync=2000"), Instant::now());
                pair.output(&format!("sync --data {SCRIPT}"));
                assert!(begin.elapsed() >= 2 * second);
            }
            "thin-link" => assert!(Pair::with("thin-link=800").send(220_000, minute).unwrap().1 >= 2 * second),
            "lossy-link" => {
                Pair::with("lossy-link=5").send(1, minute).unwrap();
                Pair::with("lossy-link=100").send(1, second).unwrap_err();
            }
            "long-link" => assert!(Pair::with("long-link=700").send(1, minute).unwrap().1 >= 2 * second),
            "nat" => {
                let pair = Pair::with("nat");
                assert!(pair.output("ip address show eth0").contains("inet 192.168."));
                assert_eq!(pair.send(1, minute).unwrap().0, pair.cluster.hosts[0].address.to_string());
            }
            _ => panic!("the trait {name} has no test"),
        }
    }
}
