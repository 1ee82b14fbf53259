//! What each Service gets of the tables: its frontends, and how many endpoints behind each. Pure.
//!
//! Ports, addresses and endpoints multiply, so a Service and a namespace each have a budget. A cluster address goes before a load
//! balancer's, and that before one of `externalIPs`; among equals the first to claim a frontend keeps it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use super::desired::{Endpoints, Frontend, FrontendAddress, frontends};
use super::machine::{HOST_PORT, Machine, Verdict};
use super::model::{EXTERNAL_FRONTENDS_MAX, Key, Service};
use crate::nft::Family;

/// What a Service and what all Services of a namespace may cost a node, in map elements.
pub const SERVICE_BUDGET: usize = 100_000;
pub const NAMESPACE_BUDGET: usize = 300_000;
/// Endpoints behind one frontend. Each number up to this can leave a shared chain.
pub const ENDPOINTS_MAX: usize = 5_000;
/// The cost of a source range (a rule), and of an endpoint with session affinity (a set, a chain and rules).
const RANGE_COST: usize = 10;
/// The kernel searches all sets for each new one, and may not yield its core meanwhile.
const AFFINITY_COST: usize = 100;

/// Lower goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    /// Allocated by the API server.
    Allocated,
    LoadBalancer,
    /// None of our controllers corrects the status.
    ForeignLoadBalancer,
    ExternalIp,
}

/// What one Service has.
#[derive(Debug, Default)]
pub struct Grant {
    /// What it claims, sorted, and whether it has got it.
    frontends: Vec<(Frontend, bool)>,
    /// The most endpoints behind a frontend.
    pub endpoints: usize,
    cost: usize,
    /// Why it claims less than its object asks for.
    shortfall: Option<String>,
}

impl Grant {
    /// Whether the frontend leads to the Service.
    pub fn has(&self, frontend: &Frontend) -> bool {
        self.frontends.binary_search(&(*frontend, true)).is_ok()
    }

    /// The frontends that lead to the Service.
    pub fn frontends(&self) -> impl Iterator<Item = Frontend> {
        self.frontends.iter().filter(|(_, won)| *won).map(|(frontend, _)| *frontend)
    }
}

/// The grants of all Services.
#[derive(Debug, Default)]
pub struct Grants {
    granted: HashMap<Key, Grant>,
    /// The claimants of each frontend, in the order of their claims.
    claims: HashMap<Frontend, Vec<(Precedence, Arc<Key>)>>,
    /// By namespace.
    spent: HashMap<String, usize>,
    /// Services that would get more if their namespace had more left.
    starved: BTreeSet<Key>,
    /// Why a Service is not served in full.
    pub notices: BTreeMap<Key, String>,
}

/// Cluster addresses and external ones are keys of the same maps.
fn slot(frontend: Frontend) -> Frontend {
    match frontend.at {
        FrontendAddress::Cluster(ip) => Frontend { at: FrontendAddress::External(ip), ..frontend },
        _ => frontend,
    }
}

fn owner(claims: &[(Precedence, Arc<Key>)]) -> Option<&Arc<Key>> {
    claims.iter().min_by_key(|(precedence, _)| *precedence).map(|(_, key)| key)
}

fn describe(frontend: &Frontend) -> String {
    let protocol = format!("{:?}", frontend.protocol).to_uppercase();
    match frontend.at {
        FrontendAddress::Cluster(ip) | FrontendAddress::External(ip) => {
            format!("{ip} port {}/{protocol}", frontend.port)
        }
        FrontendAddress::Node(_) => format!("node port {}/{protocol}", frontend.port),
    }
}

/// The cost without endpoints, and that of one more endpoint behind each frontend.
fn cost(service: &Service) -> (usize, usize) {
    let families = service.cluster_ips.len();
    let node_ports = service.ports.iter().filter(|port| port.node_port.is_some()).count();
    let external = service.ports.len() * service.external_ips.len() + node_ports * families;
    let frontends = service.ports.len() * families + external * (1 + usize::from(service.external_local));
    let scopes = 1 + usize::from(service.external_local || service.internal_local);
    let affinity = service.affinity.map_or(0, |_| service.ports.len() * families * scopes * AFFINITY_COST);
    (frontends + service.source_ranges.len() * RANGE_COST, frontends + affinity)
}

impl Grants {
    /// That of a Service.
    pub fn get(&self, key: &Key) -> Option<&Grant> {
        self.granted.get(key)
    }

    /// What a namespace costs.
    pub fn spent(&self, namespace: &str) -> usize {
        self.spent.get(namespace).copied().unwrap_or_default()
    }

    /// The Services of a namespace that wait for its budget.
    pub fn starved(&self, namespace: &str) -> Vec<Key> {
        let first = Key { namespace: namespace.to_owned(), name: String::new() };
        self.starved.range(first..).take_while(|key| key.namespace == namespace).cloned().collect()
    }

    /// Replaces the claims of a Service, which may be gone. Returns the Services that win or lose a frontend by that; each of them and
    /// this one are then to be [settled](Self::settle).
    pub fn claim(
        &mut self,
        key: &Key,
        service: Option<(&Service, &Endpoints<'_>)>,
        families: &[Family],
        machine: &Machine,
    ) -> BTreeSet<Arc<Key>> {
        let old = self.granted.remove(key).unwrap_or_default();
        let others = self.spent(&key.namespace) - old.cost;
        self.starved.remove(key);
        let (mut grant, mut wanted) = (Grant::default(), BTreeMap::new());
        if let Some((service, endpoints)) = service {
            let is_served = self.allot(key, service, endpoints.most(), NAMESPACE_BUDGET - others, &mut grant);
            let is_on_hosts = !service.external_ips.is_empty() && endpoints.are_all(|ip| machine.is_node(ip));
            let ports = service.ports.iter().filter(|_| is_served);
            for frontend in ports.flat_map(|port| frontends(service, port, families)) {
                let FrontendAddress::External(ip) = frontend.at else {
                    wanted.insert(frontend, Precedence::Allocated);
                    continue;
                };
                let precedence = match (service.is_load_balancer_ip(ip), service.is_unmanaged) {
                    (true, false) => Precedence::LoadBalancer,
                    (true, true) => Precedence::ForeignLoadBalancer,
                    (false, _) => Precedence::ExternalIp,
                };
                let port = (frontend.protocol, frontend.port);
                let verdict = match machine.judge(key, service, ip, port, is_on_hosts) {
                    Verdict::Serve if !old.has(&frontend) && machine.is_of_another_pod(ip, port, endpoints) => {
                        HOST_PORT
                    }
                    verdict => verdict,
                };
                match verdict {
                    Verdict::Serve => _ = wanted.insert(frontend, precedence),
                    Verdict::Forward => {}
                    Verdict::Refuse(why) => {
                        grant.shortfall.get_or_insert_with(|| format!("{} is not served: {why}", describe(&frontend)));
                    }
                }
            }
        }
        match others + grant.cost {
            0 => self.spent.remove(&key.namespace),
            spent => self.spent.insert(key.namespace.clone(), spent),
        };
        let (claimant, mut affected) = (Arc::new(key.clone()), BTreeSet::new());
        let dropped = old.frontends.iter().filter(|(frontend, _)| !wanted.contains_key(frontend));
        let changes = dropped.map(|(frontend, _)| (*frontend, None));
        for (frontend, precedence) in changes.chain(wanted.iter().map(|(frontend, rank)| (*frontend, Some(*rank)))) {
            let claims = self.claims.entry(slot(frontend)).or_insert_with(|| Vec::with_capacity(1));
            let before = owner(claims).cloned();
            claims.retain(|(rank, other)| *other != claimant || Some(*rank) == precedence);
            if !claims.iter().any(|(_, other)| *other == claimant) {
                claims.extend(precedence.map(|precedence| (precedence, claimant.clone())));
            }
            let after = owner(claims).cloned();
            if after.is_none() {
                self.claims.remove(&slot(frontend));
            }
            if before != after {
                affected.extend(before.into_iter().chain(after).filter(|other| *other != claimant));
            }
        }
        if service.is_some() {
            grant.frontends = wanted.into_keys().map(|frontend| (frontend, false)).collect();
            self.granted.insert(key.clone(), grant);
        }
        affected
    }

    /// Fits a Service with at most `most` endpoints for a port into what is `left`. False when not even one endpoint fits.
    fn allot(&mut self, key: &Key, service: &Service, most: usize, left: usize, grant: &mut Grant) -> bool {
        let (fixed, each) = cost(service);
        let fitting = |budget: usize| {
            let endpoints = (budget.checked_sub(fixed)? / each.max(1)).min(most).min(ENDPOINTS_MAX);
            (endpoints > 0 || most == 0).then_some(endpoints)
        };
        let endpoints = fitting(left.min(SERVICE_BUDGET));
        let limit = if endpoints == fitting(SERVICE_BUDGET) {
            format!("the limit of a Service ({SERVICE_BUDGET} table entries, {ENDPOINTS_MAX} endpoints for a port)")
        } else {
            self.starved.insert(key.clone());
            format!("the limit of its namespace ({NAMESPACE_BUDGET} table entries)")
        };
        grant.shortfall = match endpoints {
            None => Some(format!("it is not served: its ports, addresses and source ranges exceed {limit}")),
            Some(used) if used < most => {
                Some(format!("each node uses {used} of its {most} endpoints: using more would exceed {limit}"))
            }
            Some(_) if service.ignored_addresses > 0 => Some(format!(
                "{} of its external addresses are not served: ports times addresses exceed {EXTERNAL_FRONTENDS_MAX}",
                service.ignored_addresses
            )),
            Some(_) => None,
        };
        grant.endpoints = endpoints.unwrap_or_default();
        grant.cost = endpoints.map_or(0, |endpoints| fixed + each * endpoints);
        endpoints.is_some()
    }

    /// Gives a Service the frontends that it has won. Returns its notice if that is a new one.
    pub fn settle(&mut self, key: &Key) -> Option<String> {
        let mut notice = None;
        if let Some(grant) = self.granted.get_mut(key) {
            notice.clone_from(&grant.shortfall);
            for (frontend, won) in &mut grant.frontends {
                *won =
                    self.claims.get(&slot(*frontend)).and_then(|claims| owner(claims)).is_some_and(|one| **one == *key);
                if !*won {
                    // The owner is not named: it may be another tenant's.
                    notice.get_or_insert_with(|| {
                        format!("{} is not served: another Service uses it", describe(frontend))
                    });
                }
            }
        }
        let Some(notice) = notice else {
            self.notices.remove(key);
            return None;
        };
        (self.notices.insert(key.clone(), notice.clone()).as_ref() != Some(&notice)).then_some(notice)
    }
}
