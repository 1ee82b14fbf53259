//! Several machines: network namespaces on one switch, each with its own data folder, and what runs on them. Everything
//! that is made is removed by drop.

use std::net::Ipv4Addr;
use std::sync::Arc;

use http::Method;
use serde_json::Value;

use super::client::{self, Credential, Failure};
use super::disks::Disk;
use super::sites;
use super::switch::{Port, Switch, Weather};
use crate::assert_eventually;
pub use crate::harness::{Machine as Host, Role};
use crate::harness::{Namespace, binary, fetch, ip};

/// Machines on one network, 10.80.0.0/24, without a default route.
pub struct Cluster {
    pub hosts: Vec<Host>,
    pub switch: Switch,
    /// The switch stands for the Internet, see [`Cluster::internet`].
    is_public: bool,
    /// The namespaces of the hosts in the order of their ports. Stories may reorder `hosts`.
    ports: Vec<String>,
    dir: Arc<tempfile::TempDir>,
}

impl Cluster {
    /// Machines s1.. with servers that have formed one cluster, and c1.. for clients.
    pub fn of(servers: usize, clients: usize, flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::empty();
        for n in 0..servers {
            let host = cluster.add(Role::Server, flags);
            cluster.start(host);
            if n == 0 {
                cluster.wait_ready(host);
            }
        }
        for _ in 0..clients {
            cluster.add(Role::Client, &[]);
        }
        for host in 0..servers {
            cluster.wait_ready(host);
        }
        cluster
    }

    pub fn empty() -> Cluster {
        let dir = tempfile::Builder::new().prefix("coracle-cluster-").tempdir().unwrap();
        Cluster { hosts: Vec::new(), switch: Switch::new(), is_public: false, ports: Vec::new(), dir: Arc::new(dir) }
    }

    /// No machines yet, on a network with public addresses, to which [sites](super::sites) connect.
    pub fn internet() -> Cluster {
        let mut cluster = Cluster::empty();
        cluster.is_public = true;
        cluster
    }

    /// Plugs in one more machine; returns its index.
    pub fn add(&mut self, role: Role, flags: &[&str]) -> usize {
        let number = u8::try_from(self.hosts.len() + 1).unwrap();
        let address = if self.is_public { sites::public(number) } else { Ipv4Addr::new(10, 80, 0, number) };
        let index = self.add_unplugged(role, flags, address);
        let host = &self.hosts[index];
        self.switch.plug(self.port(index), &host.namespace);
        host.namespace.bring_up(address);
        if self.is_public {
            sites::add_default_route(host);
        }
        index
    }

    /// One more machine, which has no `eth0` yet.
    pub(super) fn add_unplugged(&mut self, role: Role, flags: &[&str], address: Ipv4Addr) -> usize {
        let letter = match role {
            Role::Server => 's',
            Role::Agent => 'a',
            Role::Client => 'c',
        };
        let same = self.hosts.iter().filter(|h| h.name.starts_with(letter)).count();
        let name = format!("{letter}{}", same + 1);
        let dir = self.dir.path().join(&name);
        std::fs::create_dir(&dir).unwrap();
        let mut host = Host::new(&name, role, address, Arc::new(Namespace::new()), &dir);
        host.flags = flags.iter().map(ToString::to_string).collect();
        self.ports.push(host.namespace.to_string());
        self.hosts.push(host);
        self.hosts.len() - 1
    }

    /// Gives a host that has not started a disk of its own.
    pub fn disk(&self, host: usize) -> Disk {
        self.disk_of_size(host, 1 << 30)
    }

    /// As [`Cluster::disk`], and quick to fill.
    pub fn small_disk(&self, host: usize) -> Disk {
        self.disk_of_size(host, 200 << 20)
    }

    /// As [`Cluster::disk`], with room for an upgrade. It needs the binary up to four times: installed, kept for a rollback,
    /// received, and on trial. An unoptimized binary is several times larger than a release.
    pub fn disk_for_upgrades(&self, host: usize) -> Disk {
        self.disk_of_size(host, (1 << 30) + 4 * binary().metadata().unwrap().len())
    }

    fn disk_of_size(&self, host: usize, size: u64) -> Disk {
        let host = &self.hosts[host];
        Disk::new(self.dir.clone(), &host.dir.join("disk.img"), &host.data_dir(), size)
    }

    /// The next start of a stopped server is the first after a reboot. Only for hosts without a node: a private mount
    /// namespace hides the pods of the last start.
    pub fn reboot(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        assert!(!host.runs() && host.flags.iter().any(|f| f == "--disable-agent"));
        let file = host.dir.join("boot_id");
        std::fs::copy("/proc/sys/kernel/random/uuid", &file).unwrap();
        let script = r#"mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@""#;
        host.launcher = ["unshare", "--mount", "sh", "-c", script, file.to_str().unwrap()].map(str::to_owned).into();
    }

    fn of_role(&self, role: Role) -> impl Iterator<Item = usize> {
        self.hosts.iter().enumerate().filter(move |(_, h)| h.role == role).map(|(index, _)| index)
    }

    /// The first host, not counting the routers that a server in a site comes after.
    pub fn founder(&self) -> usize {
        self.hosts.iter().position(|host| host.role != Role::Client).unwrap_or(0)
    }

    pub fn servers(&self) -> Vec<usize> {
        self.of_role(Role::Server).collect()
    }

    pub fn clients(&self) -> Vec<usize> {
        self.of_role(Role::Client).collect()
    }

    /// Starts what a host runs. Its first start joins the cluster of the first server, if it is not that server.
    pub fn start(&mut self, host: usize) {
        let founder = self.founder();
        if host != founder && !self.hosts[host].flags.iter().any(|f| f.starts_with("--server=")) {
            let token = self.token(if self.hosts[host].role == Role::Agent { "agent-token" } else { "token" });
            let url = format!("--server=https://{}:6443", self.hosts[founder].address);
            self.hosts[host].flags.extend([url, format!("--token={token}")]);
        }
        let command = self.hosts[host].start_command();
        self.hosts[host].spawn(command);
    }

    /// The join token, as the first server wrote it.
    pub fn token(&self, name: &str) -> String {
        let path = self.hosts[self.founder()].data_dir().join("server").join(name);
        std::fs::read_to_string(path).unwrap().trim().to_owned()
    }

    pub fn wait_ready(&mut self, host: usize) {
        self.hosts[host].wait_ready(Host::api);
    }

    /// The administrator's credential: that of any server, they have the same roots.
    pub fn credential(&self) -> Credential {
        let server =
            self.servers().into_iter().find(|s| self.hosts[*s].kubeconfig().exists()).expect("a server has started");
        client::credential(&self.hosts[server].kubeconfig())
    }

    /// One call to a server from its own machine.
    pub fn call(
        &self,
        server: usize,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(u16, Value), Failure> {
        let host = &self.hosts[server];
        host.call(host.api(), method, path, body)
    }

    pub fn get(&self, server: usize, path: &str) -> Result<(u16, Value), Failure> {
        self.call(server, Method::GET, path, None)
    }

    /// Starts a client on a machine: a thread in its network.
    pub fn client<T: Send + 'static, F: Future<Output = T>>(
        &self,
        host: usize,
        work: impl FnOnce() -> F + Send + 'static,
    ) -> std::thread::JoinHandle<T> {
        self.hosts[host].namespace.network().spawn(move || client::block_on(work()))
    }

    /// What a server says of the members: their rows of `coracle member list -o json`.
    pub fn members(&self, server: usize) -> Result<Vec<Value>, String> {
        let text = self.hosts[server].coracle(&["member", "list", "-o", "json"])?;
        serde_json::from_str(&text).map_err(|e| format!("{e}: {text}"))
    }

    /// The server that leads, when all servers that run agree on one that runs.
    pub fn leader(&self) -> Result<usize, String> {
        let mut leaders = Vec::new();
        for server in self.servers().into_iter().filter(|s| self.hosts[*s].runs()) {
            let members = self.members(server)?;
            let leader = members.iter().find(|m| m["leader"] == true).and_then(|m| m["name"].as_str());
            leaders.push(leader.ok_or_else(|| format!("{} knows no leader", self.hosts[server].name))?.to_owned());
        }
        leaders.dedup();
        let [leader] = &leaders[..] else { return Err(format!("servers disagree: {leaders:?}")) };
        let leader = self.hosts.iter().position(|h| h.name == *leader && h.runs());
        leader.ok_or_else(|| "the leader does not run".to_owned())
    }

    pub fn wait_leader(&self) -> usize {
        assert_eventually!(60, "all servers agree on a leader", self.leader())
    }

    /// Parts hosts from others, in both directions.
    pub fn part(&self, some: &[usize], others: &[usize]) {
        for &a in some {
            for &b in others {
                self.cut(a, b);
                self.cut(b, a);
            }
        }
    }

    /// Drops what one host sends to another; not the way back.
    pub fn cut(&self, from: usize, to: usize) {
        self.weather(from, to, Weather { cut: true, ..Weather::default() });
    }

    pub fn weather(&self, from: usize, to: usize, weather: Weather) {
        self.switch.set(self.port(from), self.port(to), weather);
    }

    /// Gives a stopped host another address.
    pub fn readdress(&mut self, host: usize, address: Ipv4Addr) {
        let Host { namespace, address: old, .. } = &self.hosts[host];
        ip(&format!("-n {namespace} addr del {old}/24 dev eth0"));
        ip(&format!("-n {namespace} addr add {address}/24 dev eth0"));
        self.hosts[host].address = address;
    }

    /// kubectl by way of a server.
    pub fn kubectl(&self, server: usize, args: &[&str]) -> Result<String, String> {
        self.hosts[server].kubectl_try(args)
    }

    /// kubectl with a file.
    pub fn apply(&self, server: usize, yaml: &str) {
        self.hosts[server].apply_try(yaml).unwrap();
    }

    /// A page, as seen from a machine.
    pub fn fetch(&self, host: usize, url: &str) -> Result<String, String> {
        fetch(self.hosts[host].command("curl"), url)
    }

    fn port(&self, host: usize) -> Port {
        let namespace = self.hosts[host].namespace.to_string();
        let position = self.ports.iter().position(|name| *name == namespace).unwrap();
        Port::try_from(position + 1).unwrap()
    }
}

impl Drop for Cluster {
    /// The logs must be read before the first machine ends, or they show only that loss.
    fn drop(&mut self) {
        self.hosts.iter_mut().for_each(Host::show_log_of_failure);
    }
}

/// Another address for a host.
pub fn moved(n: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 80, 0, 100 + u8::try_from(n).unwrap())
}
