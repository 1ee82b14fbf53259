//! Which namespace may use which host name, and which protocol a port has.
//!
//! A name belongs to the namespace that used it first, for as long as it uses it. The age of objects cannot show that alone, because
//! an old object can be edited to name another's host. The leader therefore records the owners, and recorded owners precede all others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::ordering::{Gather, Order};
use serde_json::Value;

use crate::incremental::inputs::{Index, Input};
use crate::incremental::tally::Tally;
use crate::ingress::outpost;
use crate::names::Domain;
use crate::objects::{Id, Kind, Objects, annotation};
use crate::table::{Host, Name};
use crate::{HTTPS_PORT, is_ingress_port};

/// On a route or Gateway: the namespaces that may also use its host names, separated by commas, or `*`. On the Namespace `kube-system`:
/// those that may use all names.
pub const SHARE_ANNOTATION: &str = "coracle.io/share-hosts-with";
/// The key in [`config_map`]. A line is `HOST NAMESPACE`, or `:PORT PROTOCOL`. A name that came with the route of another namespace also
/// has the line `HOST NAMESPACE GUEST`, and each namespace that uses a shared name the line `HOST NAMESPACE -`.
pub const KEY: &str = "owners";
/// Its wildcard and default certificates serve the hosts of all namespaces.
pub const SYSTEM_NAMESPACE: &str = "kube-system";

/// Ends the line of a borrower. No namespace has this name, so earlier releases ignore the line.
const BORROWED: &str = " -";
/// Host names of one namespace.
pub(crate) const HOSTS_MAX: usize = 2_000;
/// Namespaces that one annotation may list.
pub const SHARES_MAX: usize = 100;
/// Bytes of the name of a namespace.
const NAMESPACE_MAX: usize = 63;
/// Bytes of the record, which must fit a ConfigMap. Names beyond it are owned by age.
const RECORD_MAX: usize = 900 * 1024;
/// Bytes of a full record that a namespace gets before any gets more.
const RECORD_SHARE: usize = 64 * 1024;

/// The ConfigMap in which the leader records the owners.
pub fn config_map() -> Name {
    Name::new("kube-system", "coracle-ingress-hosts")
}

/// An object's use of a host name.
#[derive(Debug, PartialEq)]
pub(crate) struct Claim {
    /// [`Host::Any`] claims nothing.
    pub host: Host,
    /// Of the Ingress or Gateway.
    pub namespace: String,
    /// The object's creation time.
    pub created: String,
    /// Namespaces that may use the name too; `*` is all.
    pub shared_with: Arc<[String]>,
    /// Whether it keeps the name from the routes that a Gateway admits from other namespaces.
    pub is_exclusive: bool,
    /// Whether it is that of an [outpost]. It yields to the other claims that the record ranks equally.
    pub yields: bool,
}

impl Claim {
    /// An estimate of its bytes, with the copies of its host in [`Owners`].
    pub(crate) fn size(&self) -> usize {
        256 + 4 * self.host.to_string().len() + self.namespace.len()
    }

    /// The entries of an owner's lists that admit it.
    fn users(&self) -> impl Iterator<Item = String> {
        self.yields.then(|| outpost::entry(&self.namespace)).into_iter().chain([self.namespace.clone()])
    }
}

/// The namespaces that an object lists in [`SHARE_ANNOTATION`].
pub(crate) fn shared_with(object: &Value) -> Vec<String> {
    let list = annotation(object, SHARE_ANNOTATION).unwrap_or_default().split(',').map(str::trim);
    list.filter(|name| (1..=NAMESPACE_MAX).contains(&name.len())).take(SHARES_MAX).map(str::to_owned).collect()
}

/// The namespace that holds a host name.
#[derive(Debug, PartialEq)]
pub struct Owner {
    pub namespace: String,
    /// The namespace whose route brought the name to the owner's Gateway. Later routes gain no right to it.
    guest: Option<String>,
    shared_with: BTreeSet<Arc<[String]>>,
    is_exclusive: bool,
    /// The other namespaces that use the name because it is shared, sorted.
    borrowers: Vec<String>,
    /// The recorded owner, while only borrowers use the name. It gets the name back, as when its application is installed again.
    lender: Option<String>,
    trusted: Arc<[String]>,
}

impl Owner {
    /// Whether `namespace` holds the name, or it is shared with it.
    pub fn permits(&self, namespace: &str) -> bool {
        self.holds(namespace) || self.shared_with.iter().any(|list| lists(list, namespace))
    }

    /// Whether an object of `namespace` may use the name `through` the namespace of a Gateway, or its own.
    pub(crate) fn admits(&self, through: &str, namespace: &str) -> bool {
        self.admits_with(through, namespace, &|namespace| self.permits(namespace))
    }

    /// The same, for a caller that caches [`Self::permits`].
    pub fn admits_with(&self, through: &str, namespace: &str, permits: &dyn Fn(&str) -> bool) -> bool {
        permits(namespace) || lists(&self.trusted, namespace) || (!self.is_exclusive && permits(through))
    }

    fn holds(&self, namespace: &str) -> bool {
        self.namespace == namespace || self.guest.as_deref() == Some(namespace)
    }

    fn lines(&self, host: &Host) -> Vec<String> {
        let first = line(host, self.lender.as_ref().unwrap_or(&self.namespace));
        let borrowed = self.borrowers.iter().map(|borrower| line(host, borrower) + BORROWED);
        self.guest.as_ref().map(|guest| format!("{first} {guest}")).into_iter().chain([first]).chain(borrowed).collect()
    }
}

/// Orders claims: the least wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_new: bool,
    is_borrowed: bool,
    yields: bool,
    has_new_guest: bool,
    created: String,
    id: Id,
}

/// The names that the objects of one namespace claim.
#[derive(Default)]
struct Claimant {
    hosts: Tally<Domain>,
    /// Those beyond [`HOSTS_MAX`].
    excess: BTreeSet<Domain>,
}

/// The owner of every name in use.
#[derive(Default)]
pub(crate) struct Owners {
    claims: BTreeMap<Domain, Vec<(Id, Arc<Claim>)>>,
    claimants: BTreeMap<String, Claimant>,
    /// The stored lines, sorted.
    recorded: Vec<Box<str>>,
    by_host: BTreeMap<Domain, Box<(Arc<Owner>, Rank)>>,
    /// Whether each port of a Gateway has TLS.
    protocols: BTreeMap<u16, bool>,
    /// The lines of `by_host`.
    lines: BTreeSet<String>,
    stale: BTreeSet<Domain>,
    stale_claimants: BTreeSet<String>,
    is_changed: bool,
    /// Two of the namespaces that claim names.
    first_tenants: Vec<String>,
    /// The namespaces to which the administrator has opened all names.
    trusted: Arc<[String]>,
}

impl Owners {
    /// Reads which namespaces may use all names. `kube-system` always may: routes for all hosts are kept there.
    /// Returns whether [`Input::Tenancy`] has changed.
    pub(crate) fn read_trusted(&mut self, objects: &Objects) -> bool {
        let system = objects.get(Kind::Namespace, &Name::new("", SYSTEM_NAMESPACE));
        let mut trusted = system.map(shared_with).unwrap_or_default();
        trusted.push(SYSTEM_NAMESPACE.to_owned());
        let is_changed = *self.trusted != *trusted;
        if is_changed {
            self.trusted = trusted.into();
            self.stale.extend(self.claims.keys().cloned());
        }
        let tenants =
            self.claimants.iter().filter(|(_, it)| !it.hosts.0.is_empty()).take(2).map(|(name, _)| name.clone());
        std::mem::replace(&mut self.first_tenants, tenants.collect()) != self.first_tenants || is_changed
    }

    /// The problem of a rule that is meant to protect all hosts, if it cannot.
    pub(crate) fn unreached(&self, namespace: &str) -> Option<(&'static str, String)> {
        let what = "its rule for all hosts skips those of other namespaces";
        self.is_tenant(namespace).then(|| ("HostConflict", format!("{what}; {}", self.how_to_trust(namespace))))
    }

    /// Whether other namespaces have names that `namespace` may not use.
    pub(crate) fn is_tenant(&self, namespace: &str) -> bool {
        !self.trusts(namespace) && self.first_tenants.iter().any(|it| it != namespace)
    }

    /// A remedy whose command keeps the namespaces that may use all names already.
    pub(crate) fn how_to_trust(&self, namespace: &str) -> String {
        Input::Tenancy.read();
        let others = self.trusted.iter().map(String::as_str).filter(|it| *it != SYSTEM_NAMESPACE);
        let command = trust_command(&Vec::from_iter(others.chain([namespace])).join(","));
        format!("to let its namespace use all hosts: {command}")
    }

    /// Whether `namespace` is the owner of a name itself, or may use all names.
    pub(crate) fn controls(&self, namespace: &str, host: &Host) -> bool {
        self.of(host).is_some_and(|owner| owner.namespace == namespace) || self.trusts(namespace)
    }

    pub(crate) fn trusts(&self, namespace: &str) -> bool {
        Input::Tenancy.read();
        lists(&self.trusted, namespace)
    }

    /// Replaces the claims of an object.
    pub(crate) fn replace(&mut self, id: &Id, old: &[Arc<Claim>], new: &[Arc<Claim>]) {
        if old == new {
            return;
        }
        let claimant = self.claimants.entry(id.namespace().to_owned()).or_default();
        for host in old.iter().map(|claim| Domain(claim.host.clone())) {
            if let Some(claims) = self.claims.get_mut(&host) {
                claims.retain(|(other, _)| other != id);
            }
            claimant.hosts.remove(&host);
            self.stale.insert(host);
        }
        for claim in new.iter().filter(|claim| claim.host != Host::Any) {
            let host = Domain(claim.host.clone());
            self.claims.entry(host.clone()).or_default().push((id.clone(), claim.clone()));
            claimant.hosts.add(host.clone());
            self.stale.insert(host);
        }
        self.stale_claimants.insert(id.namespace().to_owned());
    }

    /// Reads the stored record, and adds the ports whose lines differ to `ports`.
    pub(crate) fn read_record(&mut self, objects: &Objects, ports: &mut BTreeSet<u16>) {
        let stored = objects.get(Kind::ConfigMap, &config_map()).and_then(|map| map["data"][KEY].as_str());
        self.set_record(stored.unwrap_or_default(), ports);
    }

    /// As [`Self::read_record`], from its text.
    pub(crate) fn set_record(&mut self, text: &str, ports: &mut BTreeSet<u16>) {
        let mut lines: Vec<&str> = text.lines().collect();
        lines.sort_unstable();
        // The record is long and changes by a few lines, so only the range between the first and the last difference is read.
        let start = self.recorded.iter().zip(&lines).take_while(|(old, new)| old[..] == new[..]).count();
        let ends = self.recorded[start..].iter().rev().zip(lines[start..].iter().rev());
        let kept = ends.take_while(|(old, new)| old[..] == new[..]).count();
        let (new, end) = (&lines[start..lines.len() - kept], self.recorded.len() - kept);
        let old: Vec<Box<str>> = self.recorded.splice(start..end, new.iter().map(|line| Box::from(*line))).collect();
        let (old, new): (BTreeSet<&str>, BTreeSet<&str>) =
            (old.iter().map(|it| &**it).gather(), new.iter().copied().gather());
        for subject in old.symmetric_difference(&new).filter_map(|line| line.split(' ').next()) {
            ports.extend(subject.strip_prefix(':').and_then(|port| port.parse::<u16>().ok()));
            let host = Domain(if subject.starts_with("**") {
                Host::of_gateway(&subject[1..])
            } else {
                Host::of_ingress(subject)
            });
            self.stale_claimants
                .extend(self.claims.get(&host).into_iter().flatten().map(|(id, _)| id.namespace().to_owned()));
            self.stale.insert(host);
        }
        self.is_changed = true;
    }

    /// Grants the claims that are recorded, and then the others by age. Returns the names whose owner has changed.
    pub(crate) fn decide(&mut self) -> Vec<Domain> {
        std::mem::take(&mut self.stale_claimants).into_iter().for_each(|namespace| self.count(namespace));
        let mut changed = Vec::new();
        while let Some(host) = self.stale.pop_first() {
            let (old, new) = (self.by_host.remove(&host), self.choose(&host).map(Box::new));
            if old != new {
                self.stale.extend(host.within(&self.claims).filter(|other| **other != host).cloned());
            }
            if old.as_ref().map(|it| &it.0) != new.as_ref().map(|it| &it.0) {
                old.iter().flat_map(|it| it.0.lines(&host.0)).for_each(|line| _ = self.lines.remove(&line));
                self.lines.extend(new.iter().flat_map(|it| it.0.lines(&host.0)));
                changed.push(host.clone());
            }
            if self.claims.get(&host).is_some_and(Vec::is_empty) {
                self.claims.remove(&host);
            }
            self.by_host.extend(new.map(|new| (host, new)));
        }
        self.is_changed |= !changed.is_empty();
        changed
    }

    /// Ingresses decide on their ports, then the record, then the oldest Gateway. Returns whether the protocol has changed.
    pub(crate) fn decide_protocol(&mut self, port: u16, facts: &Index) -> bool {
        let rank = |tls| Some((!self.is_recorded(&port_line(port, tls)), facts.first(Input::Port(port, tls))?, tls));
        let has_ingresses = is_ingress_port(port) && facts.first(Input::IsIngress).is_some();
        let first = [false, true].into_iter().filter_map(rank).min();
        let tls = first.map(|(_, _, tls)| if has_ingresses { port == HTTPS_PORT } else { tls });
        let is_changed = self.protocols.remove(&port) != tls;
        self.protocols.extend(tls.map(|tls| (port, tls)));
        self.is_changed |= is_changed;
        is_changed
    }

    /// Whether the stored or the wanted record has changed since the last call.
    pub(crate) fn take_is_changed(&mut self) -> bool {
        std::mem::take(&mut self.is_changed)
    }

    /// Whether a port of a Gateway has TLS.
    pub(crate) fn has_tls(&self, port: u16) -> Option<bool> {
        Input::Protocol(port).read();
        self.protocols.get(&port).copied()
    }

    pub(crate) fn exactly(&self, host: &Domain) -> Option<&Arc<Owner>> {
        Input::Owner(&host.0).read();
        self.by_host.get(host).map(|entry| &entry.0)
    }

    /// The owner of the most specific name that covers `host`.
    pub(crate) fn of(&self, host: &Host) -> Option<&Owner> {
        let host = Domain(host.clone());
        self.exactly(&host)
            .or_else(|| host.covering().iter().skip(1).find_map(|wider| self.exactly(wider)))
            .map(Arc::as_ref)
    }

    /// The owned names at and below `host`.
    pub(crate) fn below<'a>(&'a self, host: &'a Domain) -> impl Iterator<Item = &'a Domain> {
        host.within(&self.by_host)
    }

    /// Whether `namespace` may use a name that it has claimed. The error is a message for users.
    pub(crate) fn check(&self, namespace: &str, host: &Host) -> Result<(), String> {
        self.check_through(namespace, namespace, host)
    }

    /// As [`Self::check`], for a route on a Gateway in the namespace `through`.
    pub(crate) fn check_through(&self, through: &str, namespace: &str, host: &Host) -> Result<(), String> {
        match self.of(host) {
            Some(owner) if owner.admits(through, namespace) => Ok(()),
            Some(owner) => Err(format!(
                "host {host} belongs to namespace {}; to share it, annotate its route or Gateway there with \
                 {SHARE_ANNOTATION}={namespace}, or if all namespaces trust each other: {}",
                owner.namespace,
                trust_command("'*'")
            )),
            None if *host == Host::Any => Ok(()),
            None => Err(format!("host {host} is not served: a namespace can have at most {HOSTS_MAX} host names")),
        }
    }

    /// The text for [`KEY`].
    pub(crate) fn record(&self) -> String {
        let ports: Vec<String> = self.protocols.iter().map(|(port, tls)| port_line(*port, *tls)).collect();
        let mut lines: Vec<&str> = ports.iter().chain(&self.lines).map(String::as_str).collect();
        let by_priority;
        if lines.iter().map(|line| line.len() + 1).sum::<usize>() > RECORD_MAX {
            by_priority = self.lines_by_priority();
            let mut size = 0;
            lines = ports.iter().chain(&by_priority).map(String::as_str).collect();
            lines.retain(|line| {
                size += line.len() + 1;
                size <= RECORD_MAX
            });
        }
        lines.sort_unstable();
        lines.into_iter().flat_map(|line| [line, "\n"]).collect()
    }

    /// The [`RECORD_SHARE`] of each namespace comes first. Within and beyond it, stored lines precede new ones.
    fn lines_by_priority(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (host, entry) in &self.by_host {
            let own = entry.0.lines(&host.0).into_iter();
            lines.extend(own.map(|line| (!self.is_recorded(&line), entry.1.id.namespace(), line)));
        }
        lines.order_by(Ord::cmp);
        let (mut sizes, mut within, mut beyond) = (BTreeMap::<&str, usize>::new(), Vec::new(), Vec::new());
        for (_, namespace, line) in lines {
            let size = sizes.entry(namespace).or_default();
            *size += line.len() + 1;
            if *size <= RECORD_SHARE { within.push(line) } else { beyond.push(line) }
        }
        within.append(&mut beyond);
        within
    }

    /// Applies [`HOSTS_MAX`]. The names of a route count for its own namespace, so that it cannot exhaust that of a Gateway.
    fn count(&mut self, namespace: String) {
        let Some(mut claimant) = self.claimants.remove(&namespace) else { return };
        let mut ranked = Vec::new();
        for host in claimant.hosts.0.keys().take_while(|_| claimant.hosts.0.len() > HOSTS_MAX) {
            let own = self.claims.get(host).into_iter().flatten().filter(|(id, _)| id.namespace() == namespace);
            ranked.push((own.map(|(id, claim)| self.rank(id, claim)).min(), host));
        }
        ranked.order_by(Ord::cmp);
        let excess: BTreeSet<Domain> = ranked.into_iter().skip(HOSTS_MAX).map(|(_, host)| host.clone()).gather();
        self.stale.extend(claimant.excess.symmetric_difference(&excess).cloned());
        claimant.excess = excess;
        if !claimant.hosts.0.is_empty() {
            self.claimants.insert(namespace, claimant);
        }
    }

    /// The owners of the wildcards above `host` must be final.
    fn choose(&self, host: &Domain) -> Option<(Arc<Owner>, Rank)> {
        let claims = self.claims.get(host)?;
        let wider: Vec<_> = host.covering().iter().skip(1).filter_map(|name| self.by_host.get(name)).collect();
        let grantable = claims.iter().filter_map(|(id, claim)| {
            let rank = self.rank(id, claim);
            let earlier = wider.iter().find(|wider| rank.is_new && wider.1 < rank);
            let is_free = earlier
                .is_none_or(|it| it.0.permits(&claim.namespace) && it.0.admits(&claim.namespace, id.namespace()));
            (is_free && !self.claimants.get(id.namespace())?.excess.contains(host)).then_some((rank, &claim.namespace))
        });
        let (rank, namespace) = grantable.min()?;
        let sharing = claims.iter().filter(|(_, claim)| claim.namespace == *namespace && !claim.shared_with.is_empty());
        let mut owner = Owner {
            namespace: namespace.clone(),
            guest: Some(rank.id.namespace().to_owned()).filter(|guest| guest != namespace),
            shared_with: sharing.map(|(_, claim)| claim.shared_with.clone()).gather(),
            is_exclusive: false,
            borrowers: Vec::new(),
            lender: self.recorded_owner(&host.0).filter(|_| rank.is_borrowed).map(str::to_owned),
            trusted: self.trusted.clone(),
        };
        let users: BTreeSet<String> = claims.iter().flat_map(|(_, claim)| claim.users()).gather();
        let borrows = |user: &String| match owner.lender {
            Some(_) => self.has_borrowed(&host.0, user),
            None => !owner.holds(user) && owner.admits(user, user),
        };
        owner.borrowers = users.into_iter().filter(borrows).take(SHARES_MAX).collect();
        owner.shared_with.extend(owner.lender.is_some().then(|| Arc::from(&owner.borrowers[..])));
        owner.is_exclusive = claims.iter().any(|(_, claim)| claim.is_exclusive && owner.holds(&claim.namespace));
        Some((Arc::new(owner), rank))
    }

    fn rank(&self, id: &Id, claim: &Claim) -> Rank {
        let line = line(&claim.host, &claim.namespace);
        let is_owner = self.is_recorded(&line);
        let is_borrowed = !is_owner && claim.users().any(|user| self.has_borrowed(&claim.host, &user));
        let is_new = !is_owner && !is_borrowed;
        let is_guest = id.namespace() != claim.namespace;
        let has_new_guest = !is_new && is_guest && !self.is_recorded(&format!("{line} {}", id.namespace()));
        Rank {
            yields: claim.yields,
            is_new,
            is_borrowed,
            has_new_guest,
            created: claim.created.clone(),
            id: id.clone(),
        }
    }

    fn recorded_owner(&self, host: &Host) -> Option<&str> {
        let start = line(host, "");
        let from = &self.recorded[self.recorded.partition_point(|line| line[..] < start[..])..];
        from.iter().map_while(|line| line.strip_prefix(&start)).find(|rest| !rest.contains(' '))
    }

    fn has_borrowed(&self, host: &Host, user: &str) -> bool {
        self.is_recorded(&(line(host, user) + BORROWED))
    }

    fn is_recorded(&self, line: &str) -> bool {
        self.recorded.binary_search_by(|other| other[..].cmp(line)).is_ok()
    }
}

/// A wildcard of the Gateway API covers more than that of an Ingress, and is recorded with two stars.
fn line(host: &Host, namespace: &str) -> String {
    let star = if matches!(host, Host::Suffix(_)) { "*" } else { "" };
    format!("{star}{host} {namespace}")
}

fn trust_command(namespaces: &str) -> String {
    format!("kubectl annotate --overwrite namespace {SYSTEM_NAMESPACE} {SHARE_ANNOTATION}={namespaces}")
}

fn lists(list: &[String], namespace: &str) -> bool {
    list.iter().any(|other| other == "*" || other == namespace)
}

fn port_line(port: u16, tls: bool) -> String {
    format!(":{port} {}", if tls { "TLS" } else { "HTTP" })
}
