//! Decides which nodes hold each Secret, besides those that hold all.
//!
//! Nothing that a node writes gives it a Secret: the cluster binds pods to nodes, and static pods do not count.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::client::watch::RawObject;
use coracle_routes::table::Name;
use serde::Deserialize;

use super::Authority;
use super::nodes::Selection;
use super::uses::Needs;

/// Holders of one Secret that the other nodes learn. Each change of them goes to all nodes.
const NAMED_MAX: usize = 8;

/// What matters of an EndpointSlice with endpoints.
#[derive(Debug, PartialEq)]
pub(super) struct Placement {
    pub service: Name,
    /// Those with a pod of the Service, ready or not.
    pub nodes: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Holders {
    pub all: BTreeSet<String>,
    /// Those to which others pass clients on.
    pub named: Vec<String>,
}

#[derive(Default)]
pub(super) struct Decision {
    pub holders: BTreeMap<Name, Holders>,
    /// The Secrets of routes for which no proxy is entitled to them.
    pub unheld: BTreeSet<Name>,
}

#[derive(Deserialize)]
struct Slice {
    metadata: Metadata,
    endpoints: Vec<Endpoint>,
}

#[derive(Deserialize)]
struct Metadata {
    labels: Labels,
}

#[derive(Deserialize)]
struct Labels {
    #[serde(rename = "kubernetes.io/service-name")]
    service: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Endpoint {
    node_name: Option<String>,
    target_ref: Option<Reference>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Reference {
    kind: String,
    name: String,
}

impl Placement {
    pub(super) fn read(object: &RawObject, authority: &dyn Authority) -> Option<Self> {
        let slice = serde_json::from_slice::<Slice>(&object.json).ok().filter(|slice| !slice.endpoints.is_empty())?;
        let node = |endpoint: Endpoint| {
            let (node, pod) = (endpoint.node_name?, endpoint.target_ref.filter(|it| it.kind == "Pod")?.name);
            // A node can create only pods whose names end in its own.
            (!pod.ends_with(&node) || authority.is_ordinary_pod(&object.namespace, &pod)).then_some(node)
        };
        let service = Name::new(&object.namespace, &slice.metadata.labels.service);
        Some(Self { service, nodes: slice.endpoints.into_iter().filter_map(node).collect() })
    }
}

/// While `is_upgrading`, all proxies keep the Secrets to which none is entitled, which gives the administrator time to choose nodes.
pub(super) fn decide<'a>(
    needs: &Needs,
    placements: impl Iterator<Item = &'a Placement>,
    selection: &Selection<'_>,
    is_upgrading: bool,
) -> Decision {
    let mut by_service = BTreeMap::<&Name, Vec<&String>>::new();
    placements.for_each(|placement| by_service.entry(&placement.service).or_default().extend(&placement.nodes));
    let nodes_of = |services: &mut dyn Iterator<Item = &Option<Name>>| -> BTreeSet<String> {
        services.flatten().filter_map(|service| by_service.get(service)).flatten().copied().cloned().collect()
    };
    let (mut decision, has_complete_proxy) = (Decision::default(), selection.has_complete_proxy());
    for (secrets, services) in needs {
        let mut nodes = nodes_of(&mut services.iter());
        // Until a pod exists there is nothing to serve, and its node will hold the Secrets.
        let lacks_pods = |service: &Option<Name>| service.as_ref().is_some_and(|name| !by_service.contains_key(name));
        if !has_complete_proxy && services.is_empty() {
            // It is no route's own certificate, but each route is served with it to clients without a server name.
            nodes = nodes_of(&mut needs.values().flatten());
        } else if !has_complete_proxy && !services.iter().all(lacks_pods) && !selection.has_proxy_among(&nodes) {
            decision.unheld.extend(secrets.iter().cloned());
            if is_upgrading {
                nodes.extend(selection.proxies().map(str::to_owned));
            }
        }
        for secret in secrets {
            decision.holders.entry(secret.clone()).or_default().all.extend(nodes.iter().cloned());
        }
    }
    for Holders { all, named } in decision.holders.values_mut() {
        named.extend(all.iter().filter(|name| selection.is_worth_naming(name)).take(NAMED_MAX).cloned());
    }
    decision
}
