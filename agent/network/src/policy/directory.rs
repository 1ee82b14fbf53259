//! Which pod has which address, and the members of every [`Group`] in use. Pure.
//!
//! An address has one owner. For pods of this node that is known first-hand, before the API reports it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::selector::Labels;

use super::model::{Group, Pod, Query};
use super::proxies::{Persona, personas};
use crate::Protocol;
use crate::ingress::Sources;
use crate::ipam::Attachment;
use crate::proxy::desired::protocol_number;
use crate::proxy::model::Key;

/// Rules are planned again after so many changes of members, because growing sets count towards the budgets of namespaces.
const MEMBER_CHANGES_MAX: usize = 10_000;

/// Address, protocol number and port. The last two are zero in groups of pods.
pub type Member = (IpAddr, u8, u16);

/// Returns the members that a group had before this process started.
pub type Inherited<'a> = &'a mut dyn FnMut(&Group) -> Vec<Member>;

/// How much of the table has to be worked out again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Nothing,
    /// Only the members of groups: the usual effect of pods on other nodes.
    Members,
    Rules,
}

/// A group and what belongs to it. Clones share the members until they change.
#[derive(Debug, Clone)]
pub struct Membership {
    pub group: Arc<Group>,
    pub members: Arc<BTreeSet<Member>>,
}

/// A pod that is attached to this node.
#[derive(Debug)]
pub struct LocalPod {
    pub key: Key,
    /// The node's end of its link; empty if a CNI plug-in has attached it.
    pub link: String,
    /// As last reported: a pod that outlives its object keeps its labels.
    pub pod: Pod,
}

impl LocalPod {
    /// Returns whether the labels changed. The mirror of a static pod has a uid of its own and is recognized by its addresses.
    fn update(&mut self, reported: &Pod) -> bool {
        let is_same = reported.uid == self.pod.uid || reported.ips == self.pod.ips;
        let is_relabelled = is_same && reported.labels != self.pod.labels;
        if is_same {
            (self.pod.labels, self.pod.ports) = (reported.labels.clone(), reported.ports.clone());
        }
        is_relabelled
    }
}

/// All pods and namespaces.
#[derive(Debug, Default)]
struct Pods {
    namespaces: BTreeMap<String, Labels>,
    reported: BTreeMap<Arc<Key>, Pod>,
    /// The reported pods by address.
    claims: BTreeMap<IpAddr, Vec<Arc<Key>>>,
    /// By uid.
    local: BTreeMap<String, LocalPod>,
    /// The uids of local pods by address.
    local_addresses: BTreeMap<IpAddr, String>,
    /// The DNS responder, as the CoreDNS pod that policies expect in `kube-system`.
    dns: Pod,
    proxies: Sources,
    personas: Vec<Persona>,
    /// CNI plug-ins attach the pods, and may give them the addresses of `proxies`.
    has_cni: bool,
}

/// An address with the pod that has it.
struct Owner<'a> {
    ip: IpAddr,
    namespace: &'a str,
    namespace_labels: Option<&'a Labels>,
    pod: &'a Pod,
}

impl Pods {
    /// An ingress proxy counts as several pods, and every other address as at most one.
    fn owners(&self, ip: IpAddr) -> Vec<Owner<'_>> {
        if !self.proxies.all.contains(&ip) || self.has_cni && self.owner(ip).is_some() {
            return self.owner(ip).into_iter().collect();
        }
        let owners = self.personas.iter().map(|Persona { namespace, namespace_labels, pod }| {
            let namespace_labels = self.namespaces.get(*namespace).or(Some(namespace_labels));
            Owner { ip, namespace, namespace_labels, pod }
        });
        owners.collect()
    }

    fn owner(&self, ip: IpAddr) -> Option<Owner<'_>> {
        let (namespace, pod) = if self.dns.ips.contains(&ip) {
            ("kube-system", &self.dns)
        } else {
            self.pod_at(ip).map(|(key, pod)| (key.namespace.as_str(), pod))?
        };
        Some(Owner { ip, namespace, namespace_labels: self.namespaces.get(namespace), pod })
    }

    fn pod_at(&self, ip: IpAddr) -> Option<(&Key, &Pod)> {
        if let Some(local) = self.local_addresses.get(&ip).and_then(|uid| self.local.get(uid)) {
            return Some((&local.key, &local.pod));
        }
        let claims = self.claims.get(&ip)?.iter().filter_map(|key| Some((&**key, self.reported.get(key)?)));
        claims.max_by_key(|(_, pod)| pod.precedence)
    }

    /// At least the addresses of all pods that `wanted` accepts, in the namespaces that `covers` accepts.
    fn candidates(&self, covers: &dyn Fn(&str) -> bool, wanted: &dyn Fn(&Pod) -> bool) -> Vec<IpAddr> {
        let start = |namespace| Key { namespace, name: String::new() };
        let local = self.local.values().filter(|local| wanted(&local.pod) && covers(&local.key.namespace));
        let mut found: Vec<IpAddr> = local.flat_map(|local| &local.pod.ips).chain(&self.dns.ips).copied().collect();
        found.extend(&self.proxies.all);
        let mut next = self.reported.keys().next();
        while let Some(first) = next {
            let end = start(format!("{}\0", first.namespace));
            if covers(&first.namespace) {
                let pods = self.reported.range::<Key, _>(&**first..&end).filter(|(_, pod)| wanted(pod));
                found.extend(pods.flat_map(|(_, pod)| &pod.ips));
            }
            next = self.reported.range::<Key, _>(&end..).next().map(|(key, _)| key);
        }
        found
    }

    fn evaluate(&self, query: &Query) -> BTreeSet<Member> {
        let labels = |name: &str| self.namespaces.get(name);
        let candidates = match query {
            Query::Pods(any) => {
                let covers = |name: &str| any.iter().any(|(scope, _)| scope.contains(name, labels(name)));
                self.candidates(&covers, &|pod| any.iter().any(|(_, selector)| selector.matches(&pod.labels)))
            }
            Query::Ports(scope, _) => {
                self.candidates(&|name| scope.contains(name, labels(name)), &|pod| !pod.ports.is_empty())
            }
        };
        candidates.into_iter().flat_map(|ip| members_of(&self.owners(ip), query)).gather()
    }
}

/// What an address with these owners contributes to a group.
fn members_of(owners: &[Owner<'_>], query: &Query) -> Vec<Member> {
    owners.iter().map(|owner| owner.members(query)).find(|members| !members.is_empty()).unwrap_or_default()
}

impl Owner<'_> {
    /// What the address contributes to a group.
    fn members(&self, query: &Query) -> Vec<Member> {
        match query {
            Query::Pods(any) => {
                let matches = any.iter().any(|(scope, selector)| {
                    scope.contains(self.namespace, self.namespace_labels) && selector.matches(&self.pod.labels)
                });
                if matches { vec![(self.ip, 0, 0)] } else { Vec::new() }
            }
            Query::Ports(scope, names) if scope.contains(self.namespace, self.namespace_labels) => {
                let named = self.pod.ports.iter().filter(|(name, protocol, _)| {
                    names.binary_search_by(|one| (one.0, one.1.as_str()).cmp(&(*protocol, &**name))).is_ok()
                });
                named.map(|(_, protocol, number)| (self.ip, protocol_number(*protocol), *number)).collect()
            }
            Query::Ports(..) => Vec::new(),
        }
    }
}

/// Pods, namespaces, and the groups that follow them.
#[derive(Debug, Default)]
pub struct Directory {
    pods: Pods,
    groups: BTreeMap<String, Membership>,
    /// Addresses whose memberships have to be evaluated again.
    dirty: BTreeSet<IpAddr>,
    /// Something changed that [`Self::refresh`] does not see in the groups.
    changed: bool,
    /// Since the rules were last planned.
    member_changes: usize,
    /// Addresses in groups that a pod has given up; the caller takes them.
    pub released: BTreeSet<IpAddr>,
}

impl Directory {
    /// Knows only the DNS responder, on these addresses.
    pub fn new(cluster_dns: &[IpAddr]) -> Self {
        let dns = Pod {
            labels: Labels::from_pairs([("k8s-app", "kube-dns")]),
            ips: cluster_dns.into(),
            ports: [
                ("dns".into(), Protocol::Udp, crate::dns::PORT),
                ("dns-tcp".into(), Protocol::Tcp, crate::dns::PORT),
            ]
            .into(),
            ..Pod::default()
        };
        Self { pods: Pods { dns, ..Pods::default() }, ..Self::default() }
    }

    /// Replaces the addresses of the ingress proxies.
    pub fn set_proxies(&mut self, sources: Sources) {
        self.dirty.extend(self.pods.proxies.all.symmetric_difference(&sources.all));
        self.changed |= self.pods.proxies.own != sources.own;
        self.pods.personas = if sources.all.is_empty() { Vec::new() } else { personas() };
        self.pods.proxies = sources;
    }

    /// Notes that CNI plug-ins have taken over the pods.
    pub fn set_cni(&mut self) {
        self.changed |= !std::mem::replace(&mut self.pods.has_cni, true);
    }

    /// Whether CNI plug-ins attach the pods.
    pub fn has_cni(&self) -> bool {
        self.pods.has_cni
    }

    /// The addresses of this node's ingress proxy.
    pub fn own_proxy(&self) -> &[IpAddr] {
        &self.pods.proxies.own
    }

    /// The addresses of the ingress proxies of all nodes.
    pub fn proxies(&self) -> &BTreeSet<IpAddr> {
        &self.pods.proxies.all
    }

    /// The pod that has an address.
    pub fn pod_at(&self, ip: IpAddr) -> Option<&Key> {
        self.pods.pod_at(ip).map(|(key, _)| key)
    }

    /// The pods of this node.
    pub fn local(&self) -> impl Iterator<Item = &LocalPod> {
        self.pods.local.values()
    }

    /// The number of pods that a new group is evaluated for.
    pub fn pod_count(&self) -> usize {
        self.pods.reported.len() + self.pods.local.len()
    }

    /// The pods that the API has reported.
    pub fn pod_keys(&self) -> BTreeSet<Key> {
        self.pods.reported.keys().map(|key| Key::clone(key)).gather()
    }

    /// The namespaces that the API has reported.
    pub fn namespace_keys(&self) -> BTreeSet<Key> {
        self.pods.namespaces.keys().map(|name| Key { namespace: String::new(), name: name.clone() }).gather()
    }

    /// Adds, changes or (`None`) removes a namespace.
    pub fn set_namespace(&mut self, name: &str, labels: Option<Labels>) {
        if self.pods.namespaces.get(name) == labels.as_ref() {
            return;
        }
        match labels {
            Some(labels) => self.pods.namespaces.insert(name.to_owned(), labels),
            None => self.pods.namespaces.remove(name),
        };
        if !self.groups.is_empty() {
            self.dirty.extend(self.pods.candidates(&|namespace| namespace == name, &|_| true));
        }
    }

    /// Adds, changes or (`None`) removes a pod of any node.
    pub fn set_pod(&mut self, key: Key, pod: Option<Pod>) {
        if self.pods.reported.get(&key) == pod.as_ref() {
            return;
        }
        let key = Arc::new(key);
        let old = self.pods.reported.remove(&key).unwrap_or_default();
        for &ip in &old.ips {
            let mut claims = self.pods.claims.remove(&ip).unwrap_or_default();
            claims.retain(|other| *other != key);
            if !claims.is_empty() {
                self.pods.claims.insert(ip, claims);
            } else if !pod.as_ref().is_some_and(|new| new.uid == old.uid && new.ips.contains(&ip)) {
                self.release(ip);
            }
            self.dirty.insert(ip);
        }
        let Some(pod) = pod else { return };
        for &ip in &pod.ips {
            if !old.ips.contains(&ip) && self.pods.claims.contains_key(&ip) {
                self.release(ip);
            }
            self.pods.claims.entry(ip).or_insert_with(|| Vec::with_capacity(1)).push(key.clone());
            self.dirty.insert(ip);
        }
        for local in self.pods.local.values_mut().filter(|local| local.key == *key) {
            self.changed |= local.update(&pod);
            self.dirty.extend(&local.pod.ips);
        }
        self.pods.reported.insert(key, pod);
    }

    /// Notes that an address changes its owner.
    fn release(&mut self, ip: IpAddr) {
        let is_remote = !self.pods.local_addresses.contains_key(&ip);
        if is_remote && self.groups.values().any(|group| group.members.contains(&(ip, 0, 0))) {
            self.released.insert(ip);
        }
    }

    /// Adds a pod of this node. False when it is attached already.
    pub fn attach(&mut self, attachment: &Attachment) -> bool {
        let Attachment { uid, namespace, name, ips, link, labels, .. } = attachment;
        if self.pods.local.contains_key(uid) {
            return false;
        }
        let labels = Labels::from_pairs(labels);
        let pod = Pod { uid: uid.as_str().into(), labels, ips: ips.as_slice().into(), ..Pod::default() };
        let key = Key { namespace: namespace.clone(), name: name.clone() };
        let mut local = LocalPod { key, link: link.clone(), pod };
        if let Some(reported) = self.pods.reported.get(&local.key).filter(|reported| reported.uid == local.pod.uid) {
            local.update(reported);
        }
        self.pods.local.insert(uid.clone(), local);
        self.pods.local_addresses.extend(ips.iter().map(|ip| (*ip, uid.clone())));
        self.dirty.extend(ips);
        self.changed = true;
        true
    }

    /// Removes a pod of this node.
    pub fn detach(&mut self, uid: &str) {
        let Some(local) = self.pods.local.remove(uid) else { return };
        self.pods.local_addresses.retain(|_, owner| owner != uid);
        self.dirty.extend(&local.pod.ips);
        self.changed = true;
    }

    /// Brings the groups up to date.
    pub fn refresh(&mut self) -> Change {
        let mut change = Change::Nothing;
        for ip in std::mem::take(&mut self.dirty) {
            let owners = self.pods.owners(ip);
            for Membership { group, members } in self.groups.values_mut() {
                let new = members_of(&owners, &group.query);
                let old: Vec<Member> = members.range((ip, 0, 0)..=(ip, u8::MAX, u16::MAX)).copied().collect();
                if old != new {
                    let members = Arc::make_mut(members);
                    for member in &old {
                        members.remove(member);
                    }
                    self.member_changes += old.len() + new.len();
                    members.extend(new);
                    change = Change::Members;
                }
            }
        }
        if std::mem::take(&mut self.changed) || self.member_changes > MEMBER_CHANGES_MAX {
            Change::Rules
        } else {
            change
        }
    }

    /// The members of a group. Inherited members count only while nothing is known of their address.
    pub fn membership(&self, group: &Arc<Group>, inherited: Inherited<'_>) -> Membership {
        self.groups.get(&group.name).cloned().unwrap_or_else(|| {
            let mut members = self.pods.evaluate(&group.query);
            members.extend(inherited(group).into_iter().filter(|(ip, ..)| self.pods.owners(*ip).is_empty()));
            Membership { group: group.clone(), members: Arc::new(members) }
        })
    }

    /// Keeps these groups up to date from now on, and no others.
    pub fn track(&mut self, groups: BTreeMap<String, Membership>) {
        (self.groups, self.member_changes) = (groups, 0);
    }

    /// The groups that are kept up to date.
    pub fn groups(&self) -> &BTreeMap<String, Membership> {
        &self.groups
    }
}
