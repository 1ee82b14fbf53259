//! The connections that policies have dropped, as evidence for the diagnosis.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use super::kernel::Kernel;
use super::model::Direction;
use super::objects::Objects;
use super::ruleset::{Chain, Ruleset, Set, of_family};
use crate::NetworkConfig;
use crate::attempts::{Attempt, Log, Subject};
use crate::netlink::NetlinkError;
use crate::nft::Family;
use crate::nft::expr::{Address, Expr, STATE_NEW};
use crate::proxy::model::Key;
use crate::proxy::tables::{state, within};

const EGRESS: Log = Log { name: "dropped-egress", subject: Subject::FromPod };
const FROM_PODS: Log = Log { name: "dropped-from-pods", subject: Subject::FromPod };
const FROM_OUTSIDE: Log = Log { name: "dropped-from-outside", subject: Subject::ToPod };

/// What a node's policies have dropped, and what is known of the addresses.
#[derive(Debug, Default)]
pub struct Drops {
    pub egress: Vec<Attempt>,
    pub ingress: Vec<Attempt>,
    /// The pods of any node that have addresses of these attempts.
    pub pods: BTreeMap<IpAddr, Key>,
    /// The addresses of the ingress proxies.
    pub proxies: BTreeSet<IpAddr>,
    /// When the policies of a namespace last changed. They may allow an earlier attempt by now.
    pub edited: BTreeMap<String, Instant>,
}

/// Jumps to the chain that notes a packet which is about to be dropped. That chain always returns.
pub fn note(direction: Direction) -> Expr {
    Expr::Jump(chain(direction))
}

fn chain(direction: Direction) -> String {
    format!("{}-drops", direction.name())
}

/// The chains of [`note`] as the rules that enforce policies have them.
pub fn empty_chains() -> BTreeMap<String, Chain> {
    Direction::ALL.map(|direction| (chain(direction), Chain { hook: None, rules: Vec::new() })).into()
}

/// What replaces the [`empty_chains`] if the kernel accepts it.
pub fn logs(config: &NetworkConfig) -> Ruleset {
    let mut ruleset = Ruleset::default();
    for direction in Direction::ALL {
        let mut rules = Vec::new();
        for pods in &config.cluster_cidrs {
            let family = Family::of(pods.addr());
            let logs = match direction {
                Direction::Egress => vec![(EGRESS, true)],
                Direction::Ingress => vec![(FROM_PODS, true), (FROM_OUTSIDE, false)],
            };
            for (log, is_from_pod) in logs {
                add_log(&mut ruleset, log, family);
                let jump = vec![Expr::Jump(log.name(family))];
                let rule = [within(Address::Source, *pods, is_from_pod), state(STATE_NEW), jump].concat();
                rules.push(of_family(family, rule));
            }
        }
        ruleset.chains.insert(chain(direction), Chain { hook: None, rules });
    }
    ruleset
}

fn add_log(ruleset: &mut Ruleset, log: Log, family: Family) {
    for (name, spec) in log.sets(family) {
        ruleset.sets.insert(name, Set { family, spec, elements: [].into() });
    }
    let rules = log.rules(family).into_iter().map(|rule| of_family(family, rule)).collect();
    ruleset.chains.insert(log.name(family), Chain { hook: None, rules });
}

/// Reads the sets.
pub fn read(kernel: &mut Kernel, objects: &Objects) -> Result<Drops, NetlinkError> {
    let egress = kernel.attempts(EGRESS)?;
    let ingress = [kernel.attempts(FROM_PODS)?, kernel.attempts(FROM_OUTSIDE)?].concat();
    let mut pods = BTreeMap::new();
    for ip in egress.iter().chain(&ingress).flat_map(|attempt| [attempt.source, attempt.destination]) {
        if let Some(key) = objects.directory.pod_at(ip) {
            pods.entry(ip).or_insert_with(|| key.clone());
        }
    }
    Ok(Drops { egress, ingress, pods, proxies: objects.directory.proxies().clone(), edited: objects.edited.clone() })
}
