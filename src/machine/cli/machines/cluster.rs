//! The cluster's view of its machines, and whether a machine is the one that the cluster knows by its name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use coracle_apimachinery::client::resource::NODES;
use coracle_apimachinery::json;
use coracle_apimachinery::selector::Labels;
use coracle_auth::node_claims;
use coracle_common::join::CaHash;
use coracle_common::status::members::MemberView;
use coracle_server::address::JoinUrls;
use coracle_server::admin::endpoints;
use http::Method;
use k8s_openapi::api::core::v1::Node;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::protocol::{Identity, Machine};
use crate::cli::client::{Client, Refused, print_line};

/// How long a request is retried. The server that was removed may have been the leader.
pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// A joining server writes this file when it has the cluster's keys.
pub const SERVER_CA: &str = "server/tls/server-ca.crt";

pub struct Cluster {
    pub authorities: Vec<CaHash>,
    pub members: Vec<MemberView>,
    pub nodes: BTreeMap<String, NodeSummary>,
}

#[derive(Default)]
pub struct NodeSummary {
    pub labels: Labels,
    pub machine_id: String,
    pub external_ips: Vec<IpAddr>,
    pub is_ready: bool,
    pub is_cordoned: bool,
}

impl Cluster {
    pub fn read(client: &Client, data_dir: &Path) -> anyhow::Result<Self> {
        let mut nodes = BTreeMap::new();
        client.scan(&NODES.collection(""), &mut |bytes| {
            let node: Node = json::from_slice(bytes)?;
            let status = node.status.unwrap_or_default();
            let external = status.addresses.iter().flatten().filter(|it| it.type_ == "ExternalIP");
            let summary = NodeSummary {
                labels: Labels::from_map(node.metadata.labels.as_ref()),
                external_ips: external.filter_map(|it| it.address.parse().ok()).collect(),
                machine_id: status.node_info.unwrap_or_default().machine_id,
                is_ready: status.conditions.iter().flatten().any(|it| it.type_ == "Ready" && it.status == "True"),
                is_cordoned: node.spec.is_some_and(|spec| spec.unschedulable == Some(true)),
            };
            nodes.insert(node.metadata.name.unwrap_or_default(), summary);
            Ok(())
        })?;
        let members = client.invoke(endpoints::MEMBERS)?;
        Ok(Self { authorities: authorities(data_dir)?, members, nodes })
    }

    pub fn member(&self, name: &str) -> Option<&MemberView> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Where a machine may reach a server, in the order of preference. The external addresses serve those beyond a NAT.
    pub fn addresses(&self, urls: &JoinUrls) -> Vec<String> {
        let nearest = urls.internal_url.as_ref().unwrap_or(&urls.url);
        let mut addresses = vec![nearest.trim_start_matches("https://").to_owned()];
        let mut external = vec![urls.url.trim_start_matches("https://").to_owned()];
        for member in self.members.iter().filter(|member| !member.witness) {
            let address = member.address.trim_start_matches("https://");
            addresses.push(address.to_owned());
            if let Some(node) = self.nodes.get(&member.name)
                && let Ok(own) = address.parse::<SocketAddr>()
            {
                external.extend(node.external_ips.iter().map(|ip| SocketAddr::new(*ip, own.port()).to_string()));
            }
        }
        addresses.append(&mut external);
        let mut seen = BTreeSet::new();
        addresses.retain(|address| seen.insert(address.clone()));
        addresses
    }

    /// The machine's identity in this cluster; `None` if it has joined none.
    pub fn identify<'a>(&self, machine: &'a Machine) -> anyhow::Result<Option<&'a Identity>> {
        const REMEDY: &str = "to delete its instance with all its data, run `coracle uninstall` on it";
        let Some(identity) = &machine.identity else { return Ok(None) };
        let name = &identity.name;
        let is_ours = identity.authorities.iter().any(|hash| self.authorities.contains(hash));
        ensure!(is_ours, "the machine belongs to another cluster, or has missed a rotation of the CA; {REMEDY}");
        let owns_member = self.member(name).is_none_or(|member| identity.member_id.as_ref() == Some(&member.id));
        // A copy of a server's data directory has the member's ID too.
        let owns_node = self.nodes.get(name).is_none_or(|node| node.machine_id == machine.machine_id);
        ensure!(owns_member && owns_node, "the machine's name {name} now belongs to another machine; {REMEDY}");
        Ok(Some(identity))
    }

    /// A copy of a whole disk passes [`Cluster::identify`], but its removal would drain and delete the original.
    pub fn require_holder(&self, machine: &Machine, name: &str) -> anyhow::Result<()> {
        let is_in_use = self.member(name).is_some() || self.nodes.contains_key(name);
        ensure!(
            !(machine.may_be_copy && is_in_use),
            "another machine may run as {name}, so nothing was removed; `coracle status` on this machine shows why. To delete \
             only its instance with all its data, run `coracle uninstall` on it"
        );
        Ok(())
    }

    /// Other nodes can read everything that [`Cluster::identify`] compares, but only the machine of a node has its secret. Without
    /// a Node, `known_hash` may be that of an earlier machine.
    pub fn require_secret(&self, name: &str, known_hash: Option<&str>, secret: &str) -> anyhow::Result<()> {
        let is_wrong = known_hash.is_some_and(|known| known != node_claims::hash(secret));
        ensure!(
            !(is_wrong && self.nodes.contains_key(name)),
            "the machine reports the name {name} but lacks that node's secret, so nothing was removed. To delete only its \
             instance with all its data, run `coracle uninstall` on it"
        );
        Ok(())
    }

    pub fn warn_of_two_voters(&self) {
        if self.members.iter().filter(|member| !member.learner).count() == 2 {
            print_line(crate::cli::member::TWO_VOTERS);
        }
    }
}

/// The CAs that the server in `data_dir` trusts.
pub fn authorities(data_dir: &Path) -> anyhow::Result<Vec<CaHash>> {
    let path = data_dir.join(SERVER_CA);
    let pem = std::fs::read(&path).with_context(|| format!("read {}", path.display()))?;
    Ok(CertificateDer::pem_slice_iter(&pem).map_while(Result::ok).map(|root| CaHash::of(&root)).collect())
}

pub fn member_id(data_dir: &Path) -> Option<String> {
    let (id, _) = coracle_raft::identity(&coracle_server::settings::db(data_dir))?;
    Some(coracle_raft::id_text::to_text(id))
}

/// The hash of the secret with which a node's name was claimed.
pub fn secret_hash(client: &Client, name: &str) -> anyhow::Result<Option<String>> {
    retry(ELECTION_TIMEOUT, || client.invoke(endpoints::SECRET_HASH.at(name)))
}

/// Repeats `request` until it succeeds, the server refuses it for good, or `timeout` has passed.
pub fn retry<T>(timeout: Duration, mut request: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let begin = Instant::now();
    let mut has_reported = false;
    loop {
        match request() {
            Err(error) if !is_final(&error) && begin.elapsed() < timeout => {
                if !has_reported {
                    print_line(format_args!("retrying: {error:#}"));
                    has_reported = true;
                }
                std::thread::sleep(super::POLL_INTERVAL);
            }
            outcome => return outcome,
        }
    }
}

fn is_final(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Refused>().is_some_and(|refused| refused.code < 500 && refused.code != 429)
}

/// Deletes an object unless it is already gone.
pub fn delete(client: &Client, path: &str) -> anyhow::Result<()> {
    match retry(ELECTION_TIMEOUT, || client.send(Method::DELETE, path, &())) {
        Err(error) if matches!(error.downcast_ref(), Some(Refused { code: 404, .. })) => Ok(()),
        outcome => outcome.map(drop),
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// It has the server `s1` with the ID `1`, and the agent `a1`.
    pub fn cluster() -> Cluster {
        let member =
            r#"{"name": "s1", "id": "1", "address": "https://192.0.2.1:6443", "leader": true, "learner": false}"#;
        let node = |name: &str| {
            let labels = Labels::from_pairs([("kubernetes.io/hostname", name), ("zone", "a")]);
            (name.to_owned(), NodeSummary { labels, is_ready: true, ..NodeSummary::default() })
        };
        let members = vec![serde_json::from_str(member).unwrap()];
        Cluster { authorities: vec![CaHash::of_pem("ours")], members, nodes: ["s1", "a1"].map(node).into() }
    }

    pub fn identity(name: &str, member_id: Option<&str>) -> Identity {
        Identity { name: name.to_owned(), member_id: member_id.map(str::to_owned), authorities: cluster().authorities }
    }

    fn refusal(identity: Identity, machine_id: &str) -> String {
        let machine = Machine { identity: Some(identity), machine_id: machine_id.to_owned(), ..Machine::default() };
        cluster().identify(&machine).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn an_outage_is_retried_until_the_timeout_and_a_refusal_is_not() {
        let after_one = |code: u16, timeout: Duration| {
            let mut failure = Some(anyhow::Error::from(Refused { code, message: String::new() }));
            retry(timeout, || failure.take().map_or(Ok(()), Err))
        };
        after_one(503, ELECTION_TIMEOUT).unwrap();
        assert!(after_one(503, Duration::ZERO).is_err());
        assert!(after_one(409, ELECTION_TIMEOUT).is_err());
    }

    #[test]
    fn the_external_addresses_of_servers_come_last() {
        let mut cluster = cluster();
        for (name, ip) in [("s1", "2001:db8::1"), ("a1", "198.51.100.2")] {
            cluster.nodes.get_mut(name).unwrap().external_ips.push(ip.parse().unwrap());
        }
        let internal_url = Some("https://192.0.2.1:6443".to_owned());
        let urls = JoinUrls { url: "https://198.51.100.1:6443".to_owned(), internal_url };
        assert_eq!(cluster.addresses(&urls), ["192.0.2.1:6443", "198.51.100.1:6443", "[2001:db8::1]:6443"]);
    }

    #[test]
    fn a_copy_does_not_stand_for_a_machine_that_the_cluster_still_has() {
        let copy = Machine { may_be_copy: true, ..Machine::default() };
        assert!(cluster().require_holder(&copy, "s1").is_err());
        assert!(cluster().require_holder(&copy, "a1").is_err());
        cluster().require_holder(&copy, "removed").unwrap();
        cluster().require_holder(&Machine::default(), "s1").unwrap();
    }

    #[test]
    fn a_machine_cannot_name_a_node_whose_secret_it_lacks() {
        let known = node_claims::hash("own");
        cluster().require_secret("a1", Some(&known), "own").unwrap();
        for secret in ["other", "", known.as_str()] {
            assert!(cluster().require_secret("a1", Some(&known), secret).is_err(), "{secret}");
        }
        cluster().require_secret("a1", None, "").unwrap();
        cluster().require_secret("removed", Some(&known), "").unwrap();
    }

    #[test]
    fn a_name_alone_does_not_identify_a_machine() {
        assert_eq!(refusal(identity("a1", None), ""), "");
        assert_eq!(refusal(identity("s1", Some("1")), ""), "");
        assert!(refusal(identity("a1", None), "former").contains("belongs to another machine"));
        assert!(refusal(identity("s1", Some("2")), "").contains("belongs to another machine"));
        assert!(refusal(identity("s1", Some("1")), "copy").contains("belongs to another machine"));
        let foreign = Identity { authorities: vec![CaHash::of_pem("theirs")], ..identity("a1", None) };
        assert!(refusal(foreign, "").contains("belongs to another cluster"));
    }
}
