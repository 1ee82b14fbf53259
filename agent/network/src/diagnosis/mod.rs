//! The probes of `coracle status`: real packets from pod to pod, to a Service, to the cluster DNS and to other nodes.
//!
//! Two network namespaces are attached as pods are, for the duration of a run. They have the first and the last address of the node's
//! range, which pods do not get, and no NetworkPolicy selects them. All input is on disk, so any process of root can run the probes,
//! and the namespaces end with it.

mod causes;
mod pod;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use coracle_common::overlay::probes::{Failure, Target};
use ipnet::IpNet;
use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};

use self::pod::{ProbePod, ended, enter, on_thread, own_namespace};
pub use super::firewall::advice::Firewalls;
use super::ipam::{self, write_by_rename};
use super::netlink::{NetlinkError, Socket};
use super::nodes::Node;
use super::overlay::plan::overlay_address;
use super::overlay::probe::{self, Answers, Peer};
use super::{NetworkConfig, NetworkError, recall};
use coracle_apimachinery::error_chain::explain;
use coracle_common::findings::Code;
use coracle_common::overlay::OverlayBackend;

/// Below `DATA/agent`: the [`Setup`], and the lock that holds the last result.
const SETUP_FILE: &str = "probes.json";
const LOCK_FILE: &str = "probes.lock";
/// Below `DATA/agent`: a pid, and the ports on which that process serves routes.
const INGRESS_FILE: &str = "probes-ingress.json";
/// Below `DATA/agent`: the names of the nodes whose traffic goes to the relay.
const RELAYED_FILE: &str = "probes-relayed.json";
/// A probe is retried for so long.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1800);
/// Each further attempt has twice the time of the one before it, because the API may be far away.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(300);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// A failure so soon after the start of the network counts only if it outlasts this time.
const STARTUP: Duration = Duration::from_secs(4);
const LOCK_TIMEOUT: Duration = Duration::from_secs(8);
/// Linux sends one "port unreachable" to an address in this time, after a burst.
const ICMP_RATE_LIMIT: Duration = Duration::from_secs(1);
/// Of more nodes a random sample is probed.
const PEERS_MAX: usize = 16;
const API_SERVICE_PORT: u16 = 443;
/// What helps a TCP connection whose large packets are dropped without an ICMP error.
pub const PATH_MTU_REMEDY: &str =
    "enable MSS clamping on the router, or lower the MTU of the machine's interface (ip link set LINK mtu 1350)";

/// What the running network records for the probes.
#[derive(Debug, Serialize, Deserialize)]
struct Setup {
    pid: u32,
    /// See [`own_namespace`].
    namespace: Option<PathBuf>,
    instance_id: String,
    node_name: String,
    #[serde(default)]
    node_ips: Vec<IpAddr>,
    cluster_cidrs: Vec<String>,
    #[serde(default)]
    service_cidrs: Vec<String>,
    /// None without a service proxy.
    api_service: Option<IpAddr>,
    cluster_dns: Vec<IpAddr>,
    cluster_domain: String,
    backend: OverlayBackend,
    #[serde(default)]
    prefers_external_ips: bool,
    mtu: u32,
}

/// Records that the network of this process is up.
pub(crate) fn publish(config: &NetworkConfig, has_proxy: bool, mtu: u32) -> Result<(), NetworkError> {
    let setup = Setup {
        pid: std::process::id(),
        namespace: own_namespace(),
        instance_id: config.instance_id.clone(),
        node_name: config.node_name.clone(),
        node_ips: config.node_ips.clone(),
        cluster_cidrs: config.cluster_cidrs.iter().map(ToString::to_string).collect(),
        service_cidrs: config.service_cidrs.iter().map(ToString::to_string).collect(),
        api_service: config.service_cidrs.first().filter(|_| has_proxy).map(|range| overlay_address(*range)),
        cluster_dns: config.cluster_dns.clone(),
        cluster_domain: config.cluster_domain.clone(),
        backend: config.backend,
        prefers_external_ips: false,
        mtu,
    };
    let path = config.agent_dir.join(SETUP_FILE);
    write_by_rename(&path, &setup).map_err(|source| NetworkError::Storage { step: "write", path, source })
}

/// Records the ports on which this process serves routes.
pub fn publish_ingress(agent_dir: &Path, ports: &[u16]) {
    let text = serde_json::to_vec(&(std::process::id(), ports)).unwrap_or_default();
    if let Err(error) = std::fs::write(agent_dir.join(INGRESS_FILE), text) {
        tracing::warn!(%error, "failed to record the ports of the ingress for `coracle status`");
    }
}

/// Records the nodes whose traffic goes to the relay. Blocking.
pub(crate) fn publish_relayed(agent_dir: &Path, nodes: &BTreeSet<String>) {
    if let Err(error) = write_by_rename(&agent_dir.join(RELAYED_FILE), nodes) {
        tracing::warn!(%error, "failed to record the relayed nodes for `coracle status`");
    }
}

fn relayed_nodes(agent_dir: &Path) -> BTreeSet<String> {
    let bytes = std::fs::read(agent_dir.join(RELAYED_FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// Probes the network of the node that process `pid` runs. Blocking. A node whose network has not started yet, or that has no pod
/// range yet, is not probed: it is not Ready.
pub fn run(agent_dir: &Path, pid: u32) -> Vec<Failure> {
    let setup = std::fs::read(agent_dir.join(SETUP_FILE)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let Some(setup) = setup.filter(|setup: &Setup| setup.pid == pid) else { return Vec::new() };
    let outcome = on_thread(|| {
        if pid != std::process::id() {
            let path = PathBuf::from(format!("/proc/{pid}/ns/net"));
            File::open(&path)
                .and_then(|file| enter(&file))
                .map_err(|source| NetworkError::Namespace { path, source })?;
        }
        // The pid of a node in a container is another process out here, whose network must stay untouched.
        if own_namespace() != setup.namespace {
            let source = io::Error::other("the node runs in another pid namespace: run this command there");
            return Err(NetworkError::Kernel { step: "find the node's network namespace".into(), source });
        }
        let mut failures = shared(&agent_dir.join(LOCK_FILE), || {
            let failures = setup.probe(agent_dir)?;
            let started = std::fs::metadata(agent_dir.join(SETUP_FILE)).and_then(|file| file.modified());
            let age = started.ok().and_then(|started| started.elapsed().ok());
            match age.filter(|age| !failures.is_empty() && *age < STARTUP + PROBE_TIMEOUT) {
                Some(age) => {
                    std::thread::sleep(STARTUP.saturating_sub(age));
                    setup.probe(agent_dir)
                }
                None => Ok(failures),
            }
        })?;
        failures.extend(setup.closed_ingress(agent_dir));
        Ok(failures)
    });
    outcome.unwrap_or_else(|error| {
        let what = format!("the pod network could not be probed: {}", explain(&error));
        vec![Failure {
            code: Code::NetworkUnchecked.into(),
            target: Target::Pod,
            what,
            remedy: "run `coracle check-config` on that machine, as root".into(),
        }]
    })
}

/// One run at a time. Callers that have waited for it get its result.
fn shared(path: &Path, run: impl FnOnce() -> Result<Vec<Failure>, NetworkError>) -> Result<Vec<Failure>, NetworkError> {
    let failed = |source| NetworkError::Storage { step: "lock", path: path.to_owned(), source };
    let (requested, deadline) = (SystemTime::now(), Instant::now() + LOCK_TIMEOUT);
    let lock = File::options().write(true).create(true).truncate(false).open(path).map_err(failed)?;
    let mut has_waited = false;
    while let Err(error) = lock.try_lock() {
        if Instant::now() >= deadline {
            return Err(failed(error.into()));
        }
        has_waited = true;
        std::thread::sleep(RETRY_DELAY);
    }
    let last = std::fs::read(path).ok().and_then(|bytes| serde_json::from_slice::<(SystemTime, _)>(&bytes).ok());
    if let Some((_, failures)) = last.filter(|(ended, _)| has_waited && *ended >= requested) {
        return Ok(failures);
    }
    let failures = run()?;
    // On a full disk the next caller probes for itself.
    let _ = std::fs::write(path, serde_json::to_vec(&(SystemTime::now(), &failures)).unwrap_or_default());
    Ok(failures)
}

impl Setup {
    fn probe(&self, agent_dir: &Path) -> Result<Vec<Failure>, NetworkError> {
        if super::cni::is_active(agent_dir) {
            return Ok(self.probe_from_node());
        }
        let ranges = ipam::stored_ranges(&agent_dir.join("ipam"));
        if ranges.is_empty() {
            return Ok(Vec::new());
        }
        let routed: Vec<IpNet> =
            Socket::route().map_err(NetlinkError::from)?.own_routes()?.iter().map(|route| route.to).collect();
        let client = ProbePod::attach(self, "probe-client", ranges.iter().map(IpNet::network).collect())?;
        // The last address of a small IPv6 range can be a pod's.
        let free = ranges.iter().map(IpNet::broadcast).filter(|ip| ip.is_ipv4() || !routed.contains(&(*ip).into()));
        let server = ProbePod::attach(self, "probe-server", free.collect())?;
        let listen = |ip: &IpAddr| TcpListener::bind((*ip, 0)).and_then(|socket| Ok((socket.local_addr()?, socket)));
        let listeners: Vec<_> = server.run(|| server.link.ips.iter().map(listen).collect())?;
        let nodes: Vec<Node> = recall::stored(&agent_dir.join("net"), &recall::NODES)
            .iter()
            .filter_map(|json| Node::parse(json).ok())
            .collect();
        let peers = self.peers(&nodes, &routed, &client.link.ips);
        let reachable = |ip: &IpAddr| client.link.ips.iter().any(|own| own.is_ipv6() == ip.is_ipv6());
        let pods = listeners.iter().map(|(address, _)| (Target::Pod, *address));
        let service = self.api_service.map(|ip| (Target::Service, SocketAddr::new(ip, API_SERVICE_PORT)));
        let dns = self.cluster_dns.iter().map(|ip| (Target::Dns, SocketAddr::new(*ip, crate::dns::PORT)));
        let targets: Vec<_> = pods.chain(service).chain(dns).filter(|(_, to)| reachable(&to.ip())).collect();
        let (results, answers) = client.run(|| {
            std::thread::scope(|scope| {
                let start = |(target, to): &(Target, SocketAddr)| {
                    let (target, to) = (target.clone(), *to);
                    std::thread::Builder::new()
                        .spawn_scoped(scope, move || retry(|limit| self.attempt(&target, to, limit)))
                };
                let threads: Vec<_> = targets.iter().map(start).collect::<io::Result<_>>()?;
                let answers = probe_peers(&peers);
                let results: Vec<_> =
                    threads.into_iter().map(|thread| thread.join().unwrap_or_else(|_| Err(ended()))).collect();
                Ok((results, answers))
            })
        })?;
        let local =
            targets.into_iter().zip(results).filter_map(|((target, to), result)| Some((target, to, result.err()?)));
        let explain = |(target, to, error): (Target, SocketAddr, io::Error)| {
            let packets = self.packets(agent_dir, [&client.link, &server.link], &target, to).unwrap_or_default();
            self.explain(target, to, &error, &Firewalls::dropping(&packets, None))
        };
        let mut failures: Vec<Failure> = local.map(explain).collect();
        // A node that does not forward reaches no other either.
        if !failures.iter().any(|failure| failure.target == Target::Pod) {
            let relayed = relayed_nodes(agent_dir);
            let explain =
                |(peer, answers)| self.without_key(&nodes, peer).or_else(|| self.explain_peer(peer, answers, &relayed));
            failures.extend(peers.iter().zip(answers).filter_map(explain));
        }
        failures.dedup_by(|a, b| a.target == b.target);
        Ok(failures)
    }

    /// CNI plug-ins attach only pods that the API knows, so the node itself probes what remains ours.
    fn probe_from_node(&self) -> Vec<Failure> {
        let service = self.api_service.map(|ip| (Target::Service, SocketAddr::new(ip, API_SERVICE_PORT)));
        let dns = self.cluster_dns.iter().map(|ip| (Target::Dns, SocketAddr::new(*ip, crate::dns::PORT)));
        let failures = service.into_iter().chain(dns).filter_map(|(target, to)| {
            let error = retry(|limit| self.attempt(&target, to, limit)).err()?;
            let failure = self.explain(target, to, &error, &Firewalls::default());
            Some(Failure { what: failure.what.trim_start_matches("a pod on ").to_owned(), ..failure })
        });
        failures.collect()
    }

    fn attempt(&self, target: &Target, to: SocketAddr, limit: Duration) -> io::Result<()> {
        if *target != Target::Dns {
            return TcpStream::connect_timeout(&to, limit).map(drop);
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let query = crate::dns::relay::check(to.ip(), &self.cluster_domain);
        runtime.block_on(async { tokio::time::timeout(ATTEMPT_TIMEOUT * 2, query).await })?.map_err(io::Error::other)
    }

    /// The nodes that the overlay has a route to. With other backends a node has no address in its pod range that could respond.
    fn peers(&self, nodes: &[Node], routed: &[IpNet], own: &[IpAddr]) -> Vec<Peer> {
        if self.backend.port().is_none() {
            return Vec::new();
        }
        let nodes = nodes.iter().filter(|node| node.name != self.node_name && !node.is_pending);
        let peer = |node: &Node| {
            let usable =
                |range: &&IpNet| routed.contains(range) && own.iter().any(|ip| ip.is_ipv6() == range.addr().is_ipv6());
            let overlay = overlay_address(*node.pod_cidrs.iter().find(usable)?);
            let machine = [overlay.is_ipv6(), overlay.is_ipv4()]
                .into_iter()
                .find_map(|ipv6| node.tunnel_ip(ipv6, self.prefers_external_ips))?;
            Some(Peer { node: node.name.clone(), machine, overlay, mtu: self.mtu })
        };
        let mut peers: Vec<Peer> = nodes.filter_map(peer).collect();
        peers.shuffle(&mut rand::rng());
        peers.truncate(PEERS_MAX);
        peers.sort();
        peers
    }
}

/// A peer that fails is probed once more.
fn probe_peers(peers: &[Peer]) -> Vec<Answers> {
    let began = Instant::now();
    let first = probe::probe(peers);
    if first.iter().all(|answers| Answers { machine: true, ..*answers }.problem().is_none()) {
        return first;
    }
    std::thread::sleep(ICMP_RATE_LIMIT.saturating_sub(began.elapsed()));
    let either = |(a, b): (Answers, Answers)| Answers {
        machine: a.machine || b.machine,
        small: a.small || b.small,
        large: a.large || b.large,
        datagram: a.datagram || b.datagram,
    };
    first.into_iter().zip(probe::probe(peers)).map(either).collect()
}

fn retry(attempt: impl Fn(Duration) -> io::Result<()>) -> io::Result<()> {
    let deadline = Instant::now() + PROBE_TIMEOUT;
    let mut limit = ATTEMPT_TIMEOUT;
    loop {
        match attempt(limit) {
            Err(_) if Instant::now() < deadline => std::thread::sleep(RETRY_DELAY),
            outcome => return outcome,
        }
        limit = (2 * limit).min(PROBE_TIMEOUT);
    }
}
