//! What k3s leaves in the machine's network when it stops. Everything is recognized by the names that its programs use, and a part
//! that k3s did not run is left to the program that did. All functions block, can be repeated, and act on the calling thread's namespace.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `plugins` | CNI plug-ins that block a migration |
//! | `sandboxes` | the pods in the cache of CNI results |
//! | `ports` | connections that depend on k3s's rules |
//! | `rules` | chains, rules and tables |
//! | `sets` | the ipsets that those used |
//! | `ipvs` | kube-proxy's virtual servers |
//! | here | links, routes and tracked connections |

mod ipvs;
mod plugins;
mod ports;
mod rules;
mod sandboxes;
mod sets;
#[cfg(test)]
mod tests;

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use coracle_network::NetworkError;
use coracle_network::netlink::conntrack::Flow;
use coracle_network::netlink::message::Batch;
use coracle_network::netlink::{NetlinkError, Socket};
use ipnet::IpNet;

pub use self::ports::Ingress;
use self::sandboxes::Sandbox;
use crate::containers::has_task;
use crate::report::Report;

/// Where container runtimes cache the results of CNI plug-ins.
pub const CNI_DIR: &str = "/var/lib/cni";
/// Below [`CNI_DIR`].
const FLANNEL_STATE: [&str; 2] = ["flannel", "networks/cbr0"];
const BRIDGE: &str = "cni0";
const FLANNEL_LINKS: [&str; 4] = ["flannel.", "flannel-v6.", "flannel-wg", "flannel-wg-v6"];

/// Why the network was not handed over.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kernel refused a step.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// A file is not accessible.
    #[error("cannot access {0}")]
    File(PathBuf, #[source] io::Error),
}

impl From<NetlinkError> for Error {
    fn from(error: NetlinkError) -> Self {
        Self::Network(error.into())
    }
}

/// The cluster-wide network settings of k3s.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct K3sNetwork {
    /// `cluster-cidr`.
    #[serde(with = "coracle_common::join::protocol::ranges")]
    pub cluster_cidrs: Vec<IpNet>,
    /// `service-cidr`.
    #[serde(with = "coracle_common::join::protocol::ranges")]
    pub service_cidrs: Vec<IpNet>,
    /// `flannel-backend` is not `none`.
    pub has_flannel: bool,
    /// `flannel-backend` is `host-gw`.
    #[serde(default)]
    pub is_host_gw: bool,
    /// Not `disable-kube-proxy`.
    pub has_kube_proxy: bool,
    /// Not `disable-network-policy`.
    pub has_network_policy: bool,
    /// [`CNI_DIR`], which is only read until the end: k3s needs it after a revert.
    #[serde(skip, default = "default_cni_dir")]
    pub cni_dir: PathBuf,
}

fn default_cni_dir() -> PathBuf {
    CNI_DIR.into()
}

impl Default for K3sNetwork {
    fn default() -> Self {
        let [cluster_cidrs, service_cidrs] =
            [42, 43].map(|second| vec![IpNet::new_assert(Ipv4Addr::new(10, second, 0, 0).into(), 16)]);
        Self {
            cluster_cidrs,
            service_cidrs,
            has_flannel: true,
            is_host_gw: false,
            has_kube_proxy: true,
            has_network_policy: true,
            cni_dir: CNI_DIR.into(),
        }
    }
}

impl K3sNetwork {
    /// Reports the connections to this machine that its listeners or its firewall would take away.
    ///
    /// # Errors
    /// A file is not accessible.
    pub fn check_ports(&self, ingress: Ingress, report: &mut Report) -> Result<(), Error> {
        let mut sandboxes = sandboxes::read(&self.cni_dir)?;
        // The cache keeps those that never got their DEL.
        sandboxes.retain(|sandbox| has_task(&sandbox.container_id));
        ports::check(self, &sandboxes, ingress, report);
        Ok(())
    }

    /// Has flannel's pods get their addresses again under Coracle, because the rules of a stopped kube-proxy still lead there.
    /// Other plug-ins get a DEL for each sandbox. Returns warnings.
    ///
    /// # Errors
    /// A file is not accessible.
    pub fn hand_over(&self, data_dir: &Path) -> Result<Vec<String>, Error> {
        let (sandboxes, agent_dir) = (sandboxes::read(&self.cni_dir)?, data_dir.join("agent"));
        let failed = |error| Error::File(agent_dir.clone(), error);
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&agent_dir).map_err(failed)?;
        let mut warnings = Vec::new();
        if self.has_flannel {
            let pods = sandboxes.iter().filter_map(|sandbox| sandbox.pod(&self.cluster_cidrs)).collect();
            coracle_network::migration::keep_addresses(&agent_dir, pods).map_err(failed)?;
            return Ok(warnings);
        }
        for sandbox in sandboxes.iter().filter_map(Sandbox::inherited) {
            match sandbox.schedule_deletion(&agent_dir) {
                Err(NetworkError::Cni(error)) => warnings.push(format!("a pod's address stays allocated: {error}")),
                result => result?,
            }
        }
        Ok(warnings)
    }

    /// Removes the cached results and flannel's leases, which only a revert would need. Results from after `stopped_at`, in seconds
    /// since the epoch, are those of another runtime.
    ///
    /// # Errors
    /// A file is not accessible.
    pub fn finish(&self, stopped_at: i64) -> Result<(), Error> {
        let files = sandboxes::read(&self.cni_dir)?.into_iter().map(|sandbox| sandbox.file);
        let (mut paths, later): (Vec<_>, Vec<_>) =
            files.partition(|path| path.metadata().is_ok_and(|file| file.mtime() <= stopped_at));
        if self.has_flannel && later.is_empty() {
            paths.extend(FLANNEL_STATE.map(|name| self.cni_dir.join(name)));
        }
        let remove = |path: PathBuf| coracle_host::tree::remove(&path).map_err(|error| Error::File(path, error));
        paths.into_iter().filter(|path| path.exists()).try_for_each(remove)
    }

    /// Removes what k3s has set up, once its containers are stopped.
    ///
    /// # Errors
    /// The first step that fails; the others are done all the same.
    pub fn remove(&self) -> Result<(), Error> {
        let sandboxes = sandboxes::read(&self.cni_dir)?;
        // Virtual servers are recognized by the members of sets, which cannot go before their rules.
        let steps = [
            if self.has_kube_proxy { ipvs::remove(&self.cluster_cidrs).map_err(Error::from) } else { Ok(()) },
            rules::remove(self, &sandboxes),
            sets::remove(self).map_err(Error::from),
            if self.has_flannel { self.remove_flannel(&sandboxes).map_err(Error::from) } else { Ok(()) },
            forget_connections(&[&self.cluster_cidrs[..], &self.service_cidrs].concat()).map_err(Error::from),
        ];
        steps.into_iter().collect()
    }

    fn remove_flannel(&self, sandboxes: &[Sandbox]) -> Result<(), NetlinkError> {
        let (mut socket, mut batch) = (Socket::route()?, Batch::new());
        // The routes of other backends go with their links. One to the whole range is the administrator's.
        let is_of_node = |to: IpNet| self.cluster_cidrs.iter().any(|range| range.contains(&to) && *range != to);
        for route in socket.foreign_routes(|route| self.is_host_gw && is_of_node(route.to))? {
            route.via.into_iter().for_each(|via| batch.delete_foreign_route(route.to, via));
        }
        let (addresses, queues) = (socket.addresses()?, Vec::from_iter(sandboxes.iter().map(Sandbox::queue_link)));
        for link in socket.links()? {
            // The bridge has the plug-in's default name, which other runtimes use too.
            let has_pods = |(on, ip): &(u32, IpAddr)| *on == link.index && is_of_node((*ip).into());
            if link.name == BRIDGE && addresses.iter().any(has_pods) {
                let ports = socket.bridge_ports(link.index)?;
                ports.iter().filter(|name| name.starts_with("veth")).for_each(|name| batch.delete_link(name));
                batch.delete_link(BRIDGE);
            } else if is_one_of(&link.name, &FLANNEL_LINKS) || queues.contains(&link.name) {
                batch.delete_link(&link.name);
            }
        }
        socket.apply(&mut batch)
    }
}

/// Reports what would break the network of this machine's pods under Coracle.
pub fn check(k3s_data_dir: &Path, report: &mut Report) {
    plugins::check(k3s_data_dir, report);
    rules::check_saved(Path::new("/etc"), report);
}

/// Removes what Coracle has set up, once it and its pods are stopped.
///
/// # Errors
/// The first step that fails; the others are done all the same.
pub fn remove_coracle(instance_id: &str, data_dir: &Path) -> Result<(), Error> {
    let agent_dir = data_dir.join("agent");
    let (pods, services) = coracle_network::teardown::last_ranges(&agent_dir).unwrap_or_default();
    let mut errors = coracle_network::teardown(instance_id, &agent_dir);
    errors.extend(forget_connections(&[pods, services].concat()).err().map(NetworkError::from));
    errors.into_iter().next().map_or(Ok(()), |error| Err(error.into()))
}

/// A tracked connection keeps its translation without the rule, for UDP as long as the client sends.
fn forget_connections(ranges: &[IpNet]) -> Result<(), NetlinkError> {
    let mut socket = Socket::netfilter()?;
    for range in ranges {
        let is_stale = |flow: &Flow| {
            [flow.original.source, flow.original.destination, flow.reply.source].iter().any(|ip| range.contains(ip))
        };
        let flows = socket.flows_where(range.addr(), &is_stale)?;
        // No Service translates a protocol without ports, and the kernel identifies such a flow by other fields.
        socket.delete_flows(flows.iter().filter(|flow| flow.original.destination_port != 0))?;
    }
    Ok(())
}

/// A pattern that ends in a separator is a prefix.
fn is_one_of(name: &str, patterns: &[&str]) -> bool {
    patterns.iter().any(|pattern| name == *pattern || pattern.ends_with(['-', '.']) && name.starts_with(pattern))
}
