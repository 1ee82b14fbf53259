//! The real kernel, in network namespaces that live as long as a thread of the test. Needs root; `nft` is used to see
//! that an administrator could read our tables.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `space` | a network namespace with programs in it |
//! | `node` | a node |
//! | `services`, `dns`, `lifecycle` | stories of one node |
//! | `changing_rules` | packets that meet a transaction on the Service tables |
//! | `cluster` | stories of several nodes |
//! | `pod_routes` | pods that read and change their routes |
//! | `perimeter` | machines that are no members |
//! | `replication` | the ports of replicated volumes |
//! | `external` | routes and node ports at the external addresses of nodes |
//! | `direct` | direct routes beside VXLAN |
//! | `fast_path` | busy connections that skip netfilter |
//! | `relayed` | pairs without a direct path |
//! | `announce`, `floating` | addresses of load balancers; the API address |
//! | `policy_cluster`, `policy`, `cyclonus` | NetworkPolicies: the harness, our stories, the cases of cyclonus |
//! | `evidence` | dropped connections, unused addresses and calls |
//! | `firewall` | hosts whose iptables drop |
//! | `closed_ports` | the reading of firewall rules, against real connections |
//! | `saved_ruleset` | `nft list ruleset` and `nft -f` |
//! | `hosts` | VPNs, foreign networks, refused tables, the probes of `status` |
//! | `figures` | what large clusters cost |

mod announce;
mod changing_rules;
mod closed_ports;
mod cluster;
mod cyclonus;
mod direct;
mod dns;
mod evidence;
mod external;
mod fast_path;
mod figures;
mod firewall;
mod floating;
mod hosts;
mod lifecycle;
mod node;
mod perimeter;
mod pod_routes;
mod policy;
mod policy_cluster;
mod relayed;
mod replication;
mod saved_ruleset;
mod services;
mod space;

use super::mailbox::Mailbox;
use super::proxy::Input;
use super::*;
use coracle_apimachinery::client::watch::{Event, RawObject};
use coracle_common::overlay::OverlayBackend;
use node::{Host, World};
pub(super) use space::Space;

const NODE: &str = "192.0.2.1";
const CLIENT: &str = "192.0.2.2";

pub fn config(instance: &str, name: &str, directory: &std::path::Path) -> NetworkConfig {
    NetworkConfig {
        relay: Default::default(),
        paths: Default::default(),
        instance_id: instance.to_owned(),
        agent_dir: directory.to_owned(),
        run_dir: directory.to_owned(),
        resolv_conf: directory.join("resolv.conf"),
        node_name: name.into(),
        node_ips: Vec::new(),
        cluster_cidrs: vec!["10.42.0.0/16".parse().unwrap()],
        service_cidrs: vec!["10.43.0.0/16".parse().unwrap()],
        cluster_dns: vec!["10.43.0.10".parse().unwrap()],
        cluster_domain: "cluster.local".into(),
        backend: OverlayBackend::Vxlan,
        direct_routing: false,
        findings: coracle_common::findings::Findings::default(),
    }
}

/// Whether the test runs as root; if not, it is reported as skipped.
pub(super) fn is_root() -> bool {
    let root = nix::unistd::geteuid().is_root();
    if !root {
        coracle_golden::skip("needs root");
    }
    root
}

/// Whether the fast path can run; if not, the test is reported as skipped.
pub(super) fn has_tcx() -> bool {
    let has = crate::bpf::attached_programs(1).is_ok();
    if !has {
        coracle_golden::skip("needs root and a kernel with tcx");
    }
    has
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

fn object(name: &str, json: &str) -> RawObject {
    RawObject {
        namespace: "n".into(),
        name: name.into(),
        uid: String::new(),
        json: bytes::Bytes::copy_from_slice(json.as_bytes()),
    }
}

const TCP_80: &str = r#""ports":[{"port":80,"protocol":"TCP","nodePort":30080}]"#;
const TO_8080: &str = r#"{"port":8080,"protocol":"TCP"}"#;

fn set(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Waits for a condition that the kernel's notifications bring about.
fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while !holds() {
        assert!(std::time::Instant::now() < deadline, "in vain: {what}");
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
}
