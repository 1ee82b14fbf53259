//! The ingress proxies as peers of policies.
//!
//! A proxy shares its node's network, whose own traffic passes no policy. So its packets are recognized by their socket's user, get
//! a source address that nothing else has, and then pass the same rules as those of a pod on another node.

use coracle_apimachinery::selector::Labels;
use coracle_common::ingress::{NAMESPACE, SERVICE};

use super::base;
use super::model::{Direction, Pod};
use super::ruleset::{ANY, Chain, Ruleset, of_family};
use crate::NetworkConfig;
use crate::nft::expr::Expr;
use crate::nft::{Family, Hook};
use crate::proxy::tables::{NF_POSTROUTING, from_ingress, translate_ingress};

/// Before the source NAT of the service proxy: the first chain that translates a connection decides.
const NAT_PRIORITY: i32 = 99;
/// After all source NAT.
const FILTER_PRIORITY: i32 = 110;
const FILTER: &str = "proxy-ingress";
const NAME: &str = "app.kubernetes.io/name";
const INSTANCE: &str = "app.kubernetes.io/instance";

/// A pod that the proxies count as.
#[derive(Debug)]
pub struct Persona {
    pub namespace: &'static str,
    /// The labels of that namespace if it does not exist.
    pub namespace_labels: Labels,
    pub pod: Pod,
}

/// Coracle's own, and those of the controllers whose classes it serves, as k3s and their charts install them.
pub fn personas() -> Vec<Persona> {
    let persona = |namespace, labels: &[(&str, &str)]| Persona {
        namespace,
        namespace_labels: Labels::from_pairs(
            ["kubernetes.io/metadata.name", "name", NAME, INSTANCE].map(|key| (key, namespace)),
        ),
        pod: Pod { labels: Labels::from_pairs(labels.iter().copied()), ..Pod::default() },
    };
    let nginx = [(NAME, "ingress-nginx"), (INSTANCE, "ingress-nginx"), ("app.kubernetes.io/component", "controller")];
    vec![
        persona(NAMESPACE, &[(NAME, SERVICE)]),
        persona(NAMESPACE, &[(NAME, "traefik"), (INSTANCE, "traefik-kube-system")]),
        persona("ingress-nginx", &nginx),
    ]
}

/// Adds the chains for this node's proxy. Without `sources` it has the node's address, and is filtered all the same.
pub fn add_chains(ruleset: &mut Ruleset, config: &NetworkConfig, sources: &[std::net::IpAddr]) {
    let hook = |kind, priority| Some(Hook { kind, number: NF_POSTROUTING, priority });
    let translate = config.cluster_cidrs.iter().filter_map(|pods| {
        let source = *sources.iter().find(|ip| pods.contains(*ip))?;
        Some(of_family(Family::of(source), translate_ingress(*pods, source)))
    });
    let rules: Vec<_> = translate.collect();
    if !rules.is_empty() {
        ruleset.chains.insert("postrouting-source".into(), Chain { hook: hook("nat", NAT_PRIORITY), rules });
    }
    let rules = vec![(ANY, [from_ingress(), vec![Expr::Jump(FILTER.into())]].concat())];
    ruleset.chains.insert("postrouting-ingress".into(), Chain { hook: hook("filter", FILTER_PRIORITY), rules });
    ruleset.chains.insert(FILTER.into(), Chain { hook: None, rules: base::filter(Direction::Ingress, Vec::new()) });
}
