//! The servers behind the `default/kubernetes` Service. Upstream's API servers renew a lease each; ours know from consensus who
//! is alive, so that nothing is written while nothing changes: the leader lists the voters that answered it lately and have not
//! said that they are leaving.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_apimachinery::client::{Client, Target};
use coracle_apimachinery::ordering::Gather;
use coracle_common::join::protocol::{ALIASES_ANNOTATION, ServerAliases};
use coracle_controller_runtime::Term;
use coracle_raft::Node;
use coracle_raft::id_text::{from_text, to_text};
use coracle_storage::objects::{Metadata, Objects};
use coracle_store::{Op, Txn, WatchRequest, prefix_end};
use serde_json::{Value, json};

use crate::objects::{delete, get, put};
use crate::server_aliases;

/// How often the members are compared with the endpoints.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// After how many rounds the objects are read although the members are the same.
const READ_EVERY: u32 = 5;
/// A server that has not answered the leader for so long leaves the list.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);
/// Records of servers that are leaving.
const LEAVING: &str = "/coracle/leaving/";
const ENDPOINTS: &str = "/api/v1/namespaces/default/endpoints";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// Why a server takes no clients. Earlier releases read only the record's key, and so list no witness either.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// It is about to stop.
    Leaving,
    /// It never does.
    Witness,
}

impl Absence {
    fn record(self) -> &'static [u8] {
        match self {
            Self::Leaving => b"{}",
            Self::Witness => br#"{"witness":true}"#,
        }
    }
}

/// Records that this server takes no clients, or (`None`) that it is back.
///
/// # Errors
/// There is no leader.
pub async fn set_absence(node: &Node, absence: Option<Absence>) -> Result<(), coracle_raft::ProposeError> {
    let key = Bytes::from(format!("{LEAVING}{}", to_text(node.id())));
    let op = match absence {
        Some(absence) => Op::Put { key, value: Bytes::from_static(absence.record()), lease: 0 },
        None if !absent(node).contains_key(&node.id()) => return Ok(()),
        None => Op::Delete { key },
    };
    node.txn(Txn { then: vec![op], ..Txn::default() }).await.map(drop)
}

/// The servers that take no clients, by id.
pub fn absent(node: &Node) -> BTreeMap<u64, Absence> {
    let rows = Objects::new(node.store().clone()).records(LEAVING).unwrap_or_default();
    let id = |key: &[u8]| std::str::from_utf8(key.strip_prefix(LEAVING.as_bytes())?).ok().and_then(from_text);
    let absence = |value: &[u8]| if value == Absence::Witness.record() { Absence::Witness } else { Absence::Leaving };
    rows.iter().filter_map(|row| Some((id(&row.key)?, absence(&row.value)))).gather()
}

/// Keeps the endpoints right for a term of leadership.
pub fn start(term: &Term, client: &Client, node: &Node) {
    let (client, node) = (client.clone(), node.clone());
    term.start_task("kubernetes-endpoints", move || {
        let mut servers =
            Servers { node: node.clone(), client: client.clone(), seen: HashMap::new(), written: None, rounds: 0 };
        async move {
            loop {
                let voters = servers.node.members().iter().filter(|m| !m.learner).map(|m| m.id).gather();
                servers.step().await;
                servers.pause(&voters).await;
            }
        }
    });
}

/// What is known of the servers in this term.
struct Servers {
    node: Node,
    client: Client,
    /// When each member last answered.
    seen: HashMap<u64, Instant>,
    written: Option<(BTreeSet<SocketAddr>, ServerAliases)>,
    rounds: u32,
}

impl Servers {
    async fn step(&mut self) {
        let alive = self.alive(Instant::now());
        self.rounds = self.rounds.wrapping_add(1);
        let aliases = server_aliases::for_agents(&self.node);
        let same = self.written.as_ref().is_some_and(|written| written.0 == alive && written.1 == aliases);
        if alive.is_empty() || (same && !self.rounds.is_multiple_of(READ_EVERY)) {
            return;
        }
        let own = self.node.members().iter().find(|m| m.id == self.node.id()).and_then(|m| m.address.parse().ok());
        match reconcile(&self.client, &alive, own, &aliases).await {
            Ok(()) => self.written = Some((alive, aliases)),
            Err(error) => {
                tracing::warn!(
                    error = coracle_apimachinery::error_chain::explain(error.as_ref()),
                    "writing the endpoints of default/kubernetes"
                );
                self.written = None;
            }
        }
    }

    /// Until the next round, or until a server says that it leaves or the voters change.
    async fn pause(&self, voters: &BTreeSet<u64>) {
        let prefix = Bytes::from_static(LEAVING.as_bytes());
        let request = WatchRequest { end: prefix_end(&prefix), start: prefix, from_revision: None };
        let changed = async {
            match self.node.store().watch(request) {
                Ok(mut watcher) => drop(watcher.next().await),
                Err(_) => std::future::pending().await,
            }
        };
        tokio::select! {
            () = changed => {}
            () = self.node.voters_changed(voters) => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }

    fn alive(&mut self, now: Instant) -> BTreeSet<SocketAddr> {
        let absent = absent(&self.node);
        let mut alive = BTreeSet::new();
        for member in self.node.members() {
            let itself = member.id == self.node.id();
            let seen = self.seen.entry(member.id).or_insert(now);
            if member.reachable || itself {
                *seen = now;
            }
            let fresh = now.saturating_duration_since(*seen) < UNREACHABLE_AFTER;
            if fresh && !member.learner && !absent.contains_key(&member.id) {
                alive.extend(member.address.parse::<SocketAddr>().ok());
            }
        }
        alive
    }
}

/// Whether the endpoints are there.
///
/// # Errors
/// The API does not answer.
pub async fn exists(client: &Client) -> anyhow::Result<bool> {
    let endpoints = get(client, &format!("{ENDPOINTS}/kubernetes")).await?;
    Ok(endpoints.is_some() && get(client, &format!("{SLICES}/kubernetes")).await?.is_some())
}

/// Makes Endpoints and EndpointSlices what they should be, writing only what differs.
///
/// # Errors
/// The API does not answer.
pub async fn reconcile(
    client: &Client,
    alive: &BTreeSet<SocketAddr>,
    own: Option<SocketAddr>,
    aliases: &ServerAliases,
) -> anyhow::Result<()> {
    let (endpoints, mut slices) = desired(alive, own);
    let aliases = serde_json::to_string(aliases)?;
    for slice in &mut slices {
        slice["metadata"]["annotations"] = json!({ ALIASES_ANNOTATION: aliases });
    }
    for (collection, object) in std::iter::once((ENDPOINTS, &endpoints)).chain(slices.iter().map(|s| (SLICES, s))) {
        let name = object["metadata"]["name"].as_str().unwrap_or_default();
        let stored = get(client, &format!("{collection}/{name}")).await?;
        if !stored.is_some_and(|stored| matches(&stored, object)) {
            put(client, collection, object.clone()).await?;
        }
    }
    let listed = client.scan(Target::all(SLICES).with_labels(format!("{SERVICE_NAME}=kubernetes")));
    let names = listed.project(|slice: Metadata| Some(slice.metadata.name)).await?.skip_unreadable();
    let wanted: BTreeSet<&str> = slices.iter().filter_map(|slice| slice["metadata"]["name"].as_str()).gather();
    for name in names {
        let ours = name == "kubernetes" || name.starts_with("kubernetes-");
        if ours && !wanted.contains(name.as_str()) {
            delete(client, &format!("{SLICES}/{name}")).await?;
        }
    }
    Ok(())
}

/// Whether the stored object says what is wanted, whatever else it carries.
pub fn matches(stored: &Value, wanted: &Value) -> bool {
    match (stored, wanted) {
        (Value::Object(stored), Value::Object(wanted)) => {
            wanted.iter().all(|(key, value)| stored.get(key).is_some_and(|stored| matches(stored, value)))
        }
        (Value::Array(stored), Value::Array(wanted)) => {
            stored.len() == wanted.len() && stored.iter().zip(wanted).all(|(stored, wanted)| matches(stored, wanted))
        }
        _ => stored == wanted,
    }
}

/// Endpoints and EndpointSlices for these servers. A slice holds one family and one port; that of the leader is called
/// `kubernetes` as upstream's only one.
fn desired(alive: &BTreeSet<SocketAddr>, own: Option<SocketAddr>) -> (Value, Vec<Value>) {
    let mut groups: BTreeMap<(bool, u16), Vec<String>> = BTreeMap::new();
    for address in alive {
        groups.entry((address.is_ipv6(), address.port())).or_default().push(address.ip().to_string());
    }
    let first = own.map(|own| (own.is_ipv6(), own.port())).filter(|key| groups.contains_key(key));
    let first = first.or_else(|| groups.keys().next().copied());
    let port = |port: u16| json!([{ "name": "https", "port": port, "protocol": "TCP" }]);
    let subset = |((_, number), ips): (&(bool, u16), &Vec<String>)| {
        let addresses: Vec<Value> = ips.iter().map(|ip| json!({ "ip": ip })).collect();
        json!({ "addresses": addresses, "ports": port(*number) })
    };
    // Endpoints know no families; upstream writes those of the Service's own.
    let family = first.map(|(v6, _)| v6);
    let subsets: Vec<Value> = groups.iter().filter(|((v6, _), _)| Some(*v6) == family).map(subset).collect();
    let endpoints = json!({
        "apiVersion": "v1", "kind": "Endpoints",
        "metadata": {
            "name": "kubernetes", "namespace": "default", "labels": { "endpointslice.kubernetes.io/skip-mirror": "true" },
        },
        "subsets": subsets,
    });
    let slice = |((v6, number), ips): (&(bool, u16), &Vec<String>)| {
        let kind = if *v6 { "IPv6" } else { "IPv4" };
        let name = match Some((*v6, *number)) == first {
            true => "kubernetes".to_owned(),
            false => format!("kubernetes-{}-{number}", kind.to_ascii_lowercase()),
        };
        let endpoints: Vec<Value> =
            ips.iter().map(|ip| json!({ "addresses": [ip], "conditions": { "ready": true } })).collect();
        json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": { "name": name, "namespace": "default", "labels": { SERVICE_NAME: "kubernetes" } },
            "addressType": kind, "endpoints": endpoints, "ports": port(*number),
        })
    };
    (endpoints, groups.iter().map(slice).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(addresses: &[&str]) -> BTreeSet<SocketAddr> {
        addresses.iter().map(|address| address.parse().unwrap()).collect()
    }

    #[test]
    fn servers_with_one_port_are_one_slice_as_upstream_has_it() {
        let (endpoints, slices) =
            desired(&set(&["10.0.0.2:6443", "10.0.0.1:6443"]), Some("10.0.0.2:6443".parse().unwrap()));
        assert_eq!(endpoints["subsets"][0]["addresses"], json!([{ "ip": "10.0.0.1" }, { "ip": "10.0.0.2" }]));
        assert_eq!(slices.len(), 1);
        assert_eq!(slices[0]["metadata"]["name"], "kubernetes");
        assert_eq!(slices[0]["endpoints"][1]["addresses"], json!(["10.0.0.2"]));
    }

    #[test]
    fn other_ports_and_families_get_slices_of_their_own() {
        let (endpoints, slices) = desired(
            &set(&["10.0.0.1:6443", "10.0.0.2:7443", "[fd00::1]:6443"]),
            Some("10.0.0.2:7443".parse().unwrap()),
        );
        let names: Vec<_> = slices.iter().map(|s| s["metadata"]["name"].as_str().unwrap()).collect();
        assert_eq!(names, ["kubernetes-ipv4-6443", "kubernetes", "kubernetes-ipv6-6443"]);
        assert_eq!(endpoints["subsets"].as_array().unwrap().len(), 2, "of the family of the leader");
    }

    #[test]
    fn what_the_server_adds_to_objects_is_no_difference() {
        let wanted = json!({ "a": [{ "ip": "x" }] });
        assert!(matches(&json!({ "a": [{ "ip": "x", "more": 1 }], "b": 2 }), &wanted));
        for stored in [json!({ "a": [] }), json!({ "a": [{ "ip": "y" }] }), json!({})] {
            assert!(!matches(&stored, &wanted), "{stored}");
        }
    }
}
