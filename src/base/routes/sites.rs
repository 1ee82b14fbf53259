//! Merges the parts of all objects into sites, so that no request for a namespace's host name reaches a route that it has not permitted.
//!
//! A site depends only on its own name and the wildcards above it, so a change rebuilds at most the sites that its name covers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::ordering::{Gather, Order};

use crate::builder::Precedence;
use crate::compiler::Changes;
use crate::names::Domain;
use crate::objects::{Id, Kind, Objects};
use crate::owners::{Owner, Owners, SYSTEM_NAMESPACE};
use crate::report::Report;
use crate::self_signed::SelfSigned;
use crate::table::{Certificate, Change, Host, Origin, Rule, Site, Stream, Tenant, Transport, VirtualHost};
use crate::{HTTP_PORT, HTTPS_PORT, challenges, is_ingress_port, self_signed};

/// Rules of less specific names that one site takes over. They are copied for each site.
pub(crate) const INHERITED_MAX: usize = 32;
/// The same for streams, which hold their own backends.
const INHERITED_STREAMS_MAX: usize = 4;
/// Bytes of an inherited match that count as one more rule.
const INHERITED_BYTES: usize = 256;
/// Hosts that are named in the report on a rule that they do not inherit.
const REPORTED_MAX: usize = 8;

/// A port and the name of a site.
pub(crate) type SiteKey = (u16, Domain);
/// A site's rules for one name, or with `None` the site itself.
pub(crate) type Place = (SiteKey, Option<Domain>);
/// The namespaces of changed parts: of the Ingress or Gateway, and of the object itself.
type Authors = BTreeSet<(String, String)>;
type Entry = (Precedence, Rule);

/// What one object adds to a [`Place`].
#[derive(Default)]
pub(crate) struct Part {
    /// Of the Ingress or Gateway through which it is served.
    pub namespace: String,
    pub transport: Transport,
    /// Whether a Gateway listens on this name.
    pub isolated: bool,
    pub certificates: Vec<Arc<Certificate>>,
    /// In order of precedence.
    pub rules: Vec<Entry>,
    pub streams: Vec<Stream>,
}

/// A site without its rules. One without namespaces only keeps a name from the routes of less specific sites.
#[derive(Default, PartialEq)]
struct Head {
    isolated: bool,
    namespaces: Box<[String]>,
    certificates: Box<[(String, Arc<Certificate>)]>,
}

impl Head {
    fn tenants(&self) -> Vec<Tenant> {
        let tenant = |namespace: &String| Tenant { namespace: namespace.clone(), certificates: Vec::new() };
        let mut tenants: Vec<_> = self.namespaces.iter().map(tenant).collect();
        for (namespace, certificate) in &self.certificates {
            if let Ok(at) = self.namespaces.binary_search(namespace) {
                tenants[at].certificates.push(certificate.clone());
            }
        }
        tenants
    }
}

/// The sites of all ports.
#[derive(Default)]
pub(crate) struct Sites {
    /// In the order that decides ties.
    parts: BTreeMap<Place, Vec<(Id, Part)>>,
    heads: BTreeMap<SiteKey, Head>,
    ports: BTreeMap<u16, Transport>,
    challenges: BTreeMap<Domain, Vec<Rule>>,
    pub self_signed: SelfSigned,
    /// The objects of which a site has not inherited all rules, and the inverse.
    cut: BTreeMap<SiteKey, Vec<Arc<Origin>>>,
    cut_from: BTreeSet<(Arc<Origin>, SiteKey)>,
    touched: BTreeMap<Place, Authors>,
    stale: BTreeSet<Place>,
}

impl Sites {
    /// Replaces the parts of an object, and returns their places.
    pub(crate) fn replace(&mut self, id: &Id, old: Vec<Place>, new: Vec<(Place, Part)>) -> Vec<Place> {
        let order = |id: &Id| (id.origin.kind != Kind::Ingress, id.clone());
        let mut touch = |place: &Place, part: &Part| {
            let authors = self.touched.entry(place.clone()).or_default();
            // Only a wildcard reaches the hosts of other namespaces.
            authors.extend(place.0.1.is_wildcard().then(|| (part.namespace.clone(), id.namespace().to_owned())));
        };
        for place in old {
            let Some(parts) = self.parts.get_mut(&place) else { continue };
            if let Ok(at) = parts.binary_search_by_key(&order(id), |(other, _)| order(other)) {
                touch(&place, &parts.remove(at).1);
            }
            if parts.is_empty() {
                self.parts.remove(&place);
            }
        }
        let places = new.iter().map(|(place, _)| place.clone()).collect();
        for (place, part) in new {
            touch(&place, &part);
            let parts = self.parts.entry(place).or_insert_with(|| Vec::with_capacity(1));
            parts.insert(parts.partition_point(|(other, _)| order(other) <= order(id)), (id.clone(), part));
        }
        places
    }

    /// Reads the leader's challenges and self-signed certificates, if they have changed.
    pub(crate) fn follow_records(&mut self, objects: &Objects, changed: &BTreeSet<Origin>) {
        if changed.contains(&Origin { kind: Kind::Secret, name: self_signed::secret() }) {
            self.stale.extend(self.self_signed.read(objects).into_iter().map(|key| (key, None)));
        }
        if !changed.contains(&Origin { kind: Kind::ConfigMap, name: challenges::config_map() }) {
            return;
        }
        let old = std::mem::replace(&mut self.challenges, challenges::read(objects));
        let ports: Vec<u16> = self.ports.keys().copied().filter(|port| self.has_challenges(*port)).collect();
        for host in old.keys().chain(self.challenges.keys()).filter(|it| old.get(*it) != self.challenges.get(*it)) {
            for port in &ports {
                self.stale.extend(host.covering().into_iter().map(|site| ((*port, site), Some(host.clone()))));
            }
        }
    }

    /// Passes what has changed to `apply`. `hosts` have another owner than before.
    pub(crate) fn flush(
        &mut self,
        owners: &Owners,
        hosts: &[Domain],
        changes: &mut Changes,
        apply: &mut dyn FnMut(Change),
    ) {
        let touched = std::mem::take(&mut self.touched);
        let ports: BTreeSet<u16> = touched.keys().map(|((port, _), _)| *port).chain([HTTP_PORT]).gather();
        ports.into_iter().for_each(|port| self.refresh_port(port, owners, apply));
        for ((key, name), authors) in touched {
            let Some(name) = name else {
                self.refresh_head(key, &authors, owners);
                continue;
            };
            let heirs =
                self.below(key.0, &name).filter(|(site, head)| !head.isolated && reaches(&authors, owners, site));
            let heirs: Vec<Place> = heirs.map(|(site, _)| ((key.0, site.clone()), None)).collect();
            self.stale.extend(heirs.into_iter().chain([(key, Some(name))]));
        }
        for host in hosts {
            apply(Change::Owner { host: host.0.clone(), owner: owners.exactly(host).cloned() });
        }
        for port in [HTTP_PORT, HTTPS_PORT] {
            hosts.iter().for_each(|host| self.spread(&(port, host.clone()), owners));
        }
        // Wildcards come first, so that each site sees the final state of those above it.
        let mut rebuilt = None;
        while let Some((key, name)) = self.stale.pop_first() {
            if rebuilt.as_ref() == Some(&key) {
                continue;
            }
            match name.filter(|_| self.has_independent_names(&key, owners)) {
                Some(name) => apply(self.name(&key, name)),
                None => {
                    self.rebuild(&key, owners, changes, apply);
                    rebuilt = Some(key);
                }
            }
        }
    }

    pub(crate) fn ports(&self) -> BTreeSet<u16> {
        self.ports.keys().copied().gather()
    }

    /// Adds the hosts that have not inherited all rules of an object.
    pub(crate) fn report(&self, origin: &Origin, report: &mut Report) {
        let from = self.cut_from.range((Arc::new(origin.clone()), (0, Domain(Host::Any)))..);
        for (_, (_, Domain(host))) in from.take_while(|(other, _)| **other == *origin).take(REPORTED_MAX) {
            let message = format!(
                "not served for host {host}, which has rules of its own and takes at most {INHERITED_MAX} from wildcards and \
                 rules without a host; name the host in this route"
            );
            report.add("LimitExceeded", message);
        }
    }

    fn refresh_port(&mut self, port: u16, owners: &Owners, apply: &mut dyn FnMut(Change)) {
        let all = (port, Domain(Host::Any));
        let first = self.parts.range((all.clone(), None)..).next().filter(|(((other, _), _), _)| *other == port);
        let for_challenges = (port == HTTP_PORT && !self.challenges.is_empty()).then(Transport::default);
        let transport = first.and_then(|(_, parts)| parts.first()).map(|(_, part)| part.transport).or(for_challenges);
        if self.ports.remove(&port) != transport {
            apply(Change::Port { port, transport });
            self.spread(&all, owners);
        }
        self.ports.extend(transport.map(|transport| (port, transport)));
    }

    fn refresh_head(&mut self, key: SiteKey, authors: &Authors, owners: &Owners) {
        let parts = || self.parts(&key, None).iter().map(|(_, part)| part);
        let namespaces: BTreeSet<&String> = parts().map(|part| &part.namespace).gather();
        let mut secrets = BTreeSet::new();
        let certificates = parts().flat_map(|part| part.certificates.iter().map(move |it| (&part.namespace, it)));
        let certificates =
            certificates.filter(|&(_, certificate)| secrets.insert((&certificate.secret, &certificate.key)));
        let head = Head {
            isolated: parts().any(|part| part.isolated),
            namespaces: namespaces.into_iter().cloned().collect(),
            certificates: certificates.map(|(namespace, it)| (namespace.clone(), it.clone())).collect(),
        };
        let is_plain = |head: &Head| !head.isolated && !head.namespaces.is_empty();
        let old = self.heads.get(&key);
        if old == Some(&head) {
            return;
        }
        let is_system = authors.iter().any(|(namespace, _)| namespace == SYSTEM_NAMESPACE);
        let is_local = old.is_some_and(is_plain) && is_plain(&head) && !is_system;
        self.heads.insert(key.clone(), head);
        if is_local {
            let heirs = self.below(key.0, &key.1).filter(|(site, _)| reaches(authors, owners, site));
            let heirs: Vec<Place> = heirs.map(|(site, _)| ((key.0, site.clone()), None)).collect();
            self.stale.extend(heirs.into_iter().chain([(key, None)]));
        } else {
            self.spread(&key, owners);
        }
    }

    /// Marks the sites at and below a name, and the names there that may need one.
    fn spread(&mut self, (port, name): &SiteKey, owners: &Owners) {
        let is_served = name.covering().into_iter().any(|wider| self.heads.contains_key(&(*port, wider)));
        let owned = owners.below(name).take_while(|_| is_served && is_ingress_port(*port));
        let sites = self.below(*port, name).map(|(site, _)| site).chain(owned).chain(name.within(&self.challenges));
        let places: Vec<Place> = sites.map(|site| ((*port, site.clone()), None)).collect();
        self.stale.extend(places);
    }

    /// Whether a name of the site can change without the others, as on a listener with thousands of routes.
    fn has_independent_names(&self, key: &SiteKey, owners: &Owners) -> bool {
        self.heads.get(key).is_some_and(|head| {
            let mut parts = self.names(key).flat_map(|(_, parts)| parts.first()).map(|(_, part)| part);
            let is_certified = || !self.is_tls(key.0) || !self.certificates(key, head, owners.of(&key.1.0)).is_empty();
            head.isolated
                && (is_certified()
                    || (!self.self_signed.serves(key)
                        && key.1.within(&self.challenges).next().is_none()
                        && parts.all(|part| part.rules.is_empty())))
        })
    }

    fn name(&self, key: &SiteKey, name: Domain) -> Change {
        let parts = self.parts(key, Some(&name));
        let rules = self.ordered(key, &name, parts.iter().flat_map(|(_, part)| &part.rules).collect());
        let streams = streams_of(key, &mut parts.iter(), usize::MAX);
        Change::Name { port: key.0, site: key.1.0.clone(), host: VirtualHost { host: name.0, rules }, streams }
    }

    fn rebuild(&mut self, key: &SiteKey, owners: &Owners, changes: &mut Changes, apply: &mut dyn FnMut(Change)) {
        let existed = self.heads.contains_key(key);
        let exists = !self.parts(key, None).is_empty() || self.needs_own_site(key, owners);
        if exists != existed {
            self.heads.entry(key.clone()).or_default();
            self.spread(key, owners);
        }
        if !exists && self.heads.remove(key).is_none() {
            return;
        }
        let mut cut = Vec::new();
        let mut site = self.heads.get(key).map(|head| self.site(key, head, owners.of(&key.1.0), &mut cut));
        let is_tls = self.is_tls(key.0);
        self.self_signed.certify(
            key,
            site.as_mut().filter(|site| is_tls || site.streams.iter().any(|it| it.terminate)),
            &mut changes.self_signed,
        );
        apply(Change::Site { port: key.0, host: key.1.0.clone(), site });

        for origin in self.cut.remove(key).unwrap_or_default() {
            changes.reports.insert(Origin::clone(&origin));
            self.cut_from.remove(&(origin, key.clone()));
        }
        changes.reports.extend(cut.iter().map(|origin| Origin::clone(origin)));
        self.cut_from.extend(cut.iter().map(|origin| (origin.clone(), key.clone())));
        self.cut.extend((!cut.is_empty()).then(|| (key.clone(), cut)));
    }

    /// On the ports of Ingresses an owned name needs one, unless it is served by a listener that only permitted namespaces use.
    /// A challenge needs one only where none would serve it, because a new site hides the routes of a less specific one.
    fn needs_own_site(&self, key: &SiteKey, owners: &Owners) -> bool {
        match self.above(key).first() {
            Some(_) if !is_ingress_port(key.0) || key.1.0.is_port() => false,
            Some((_, serving)) => owners
                .exactly(&key.1)
                .is_some_and(|owner| !serving.isolated || !serving.namespaces.iter().all(|name| owner.permits(name))),
            None => self.has_challenges(key.0) && self.challenges.contains_key(&key.1),
        }
    }

    fn site(&self, key: &SiteKey, head: &Head, owner: Option<&Owner>, cut: &mut Vec<Arc<Origin>>) -> Site {
        let (mut rules, mut streams) = (BTreeMap::<Domain, Vec<&Entry>>::new(), Vec::<Stream>::new());
        for (name, parts) in self.names(key) {
            rules.insert(name.clone(), parts.iter().flat_map(|(_, part)| &part.rules).collect());
            streams.extend(streams_of(key, &mut parts.iter(), usize::MAX));
        }
        let (has_rules, mut inherited) = (rules.values().any(|entries| !entries.is_empty()), 0);
        for (wider, wider_head) in self.above(key).into_iter().filter(|_| !head.isolated) {
            for name in key.1.covering() {
                let parts = self.parts(&wider, Some(&name)).iter();
                let parts =
                    parts.filter(|(id, part)| owner.is_none_or(|it| it.admits(&part.namespace, id.namespace())));
                if !has_rules && streams.is_empty() {
                    streams.extend(streams_of(key, &mut parts.clone(), INHERITED_STREAMS_MAX));
                }
                let most = if name == key.1 { usize::MAX } else { INHERITED_MAX + 1 };
                let mut entries: Vec<&Entry> = parts.flat_map(|(_, part)| part.rules.iter().take(most)).collect();
                if name != key.1 {
                    cut.extend(truncate(&mut entries, &mut inherited));
                }
                rules.entry(name).or_default().extend(entries);
            }
            if wider_head.isolated && wider_head.namespaces.iter().any(|name| owner.is_none_or(|it| it.permits(name))) {
                break;
            }
        }
        for name in key.1.within(&self.challenges).filter(|name| name.covering().contains(&key.1)) {
            rules.entry(name.clone()).or_default();
        }
        let hosts =
            rules.into_iter().map(|(name, all)| VirtualHost { rules: self.ordered(key, &name, all), host: name.0 });
        let mut hosts: Vec<_> = hosts.filter(|host| !host.rules.is_empty()).collect();
        hosts.order_by(|a, b| a.host.cmp(&b.host));
        streams.order_by(|a, b| a.host.cmp(&b.host));
        let tenants = if is_ingress_port(key.0) { Vec::new() } else { head.tenants() };
        Site { host: key.1.0.clone(), certificates: self.certificates(key, head, owner), hosts, streams, tenants }
    }

    /// Those of the name's owner precede others.
    fn certificates(&self, key: &SiteKey, head: &Head, owner: Option<&Owner>) -> Vec<Arc<Certificate>> {
        if !is_ingress_port(key.0) {
            return head.certificates.iter().map(|(_, certificate)| certificate.clone()).collect();
        }
        let mut chosen: Vec<_> = head.certificates.iter().collect();
        chosen.order_by_key(|(namespace, _)| owner.is_some_and(|owner| owner.namespace != *namespace));
        for (_, wider) in self.above(key) {
            if chosen.is_empty() {
                let is_usable = |from: &str| from == SYSTEM_NAMESPACE || owner.is_none_or(|owner| owner.permits(from));
                chosen.extend(wider.certificates.iter().filter(|(from, _)| is_usable(from)).take(INHERITED_MAX));
            }
        }
        chosen.into_iter().map(|(_, certificate)| certificate.clone()).collect()
    }

    /// The rules of a name by precedence, after its challenges.
    fn ordered(&self, key: &SiteKey, name: &Domain, mut entries: Vec<&Entry>) -> Vec<Rule> {
        entries.order_by_key(|(precedence, _)| Reverse(*precedence));
        let challenges = self.challenges.get(name).filter(|_| self.has_challenges(key.0)).into_iter().flatten();
        challenges.chain(entries.into_iter().map(|(_, rule)| rule)).cloned().collect()
    }

    fn parts(&self, key: &SiteKey, name: Option<&Domain>) -> &[(Id, Part)] {
        self.parts.get(&(key.clone(), name.cloned())).map_or(&[], Vec::as_slice)
    }

    fn names<'a>(&'a self, key: &'a SiteKey) -> impl Iterator<Item = (&'a Domain, &'a [(Id, Part)])> {
        let places = self.parts.range((key.clone(), None)..).take_while(move |((other, _), _)| other == key);
        places.filter_map(|((_, name), parts)| Some((name.as_ref()?, &parts[..])))
    }

    /// The less specific sites, the nearest first.
    fn above(&self, (port, name): &SiteKey) -> Vec<(SiteKey, &Head)> {
        let keys = name.covering().into_iter().skip(1).map(|wider| (*port, wider));
        keys.filter_map(|key| self.heads.get(&key).map(|head| (key, head))).collect()
    }

    /// The sites at and below a name.
    fn below<'a>(&'a self, port: u16, name: &'a Domain) -> impl Iterator<Item = (&'a Domain, &'a Head)> {
        let from = self.heads.range((port, name.clone())..);
        from.take_while(move |((other, site), _)| *other == port && name.spans(site))
            .map(|((_, site), head)| (site, head))
    }

    fn is_tls(&self, port: u16) -> bool {
        self.ports.get(&port).is_some_and(|transport| transport.tls)
    }

    /// A tunnel or a CDN may forward the CA's request to HTTPS, or redirect it there.
    fn has_challenges(&self, port: u16) -> bool {
        self.ports.get(&port).is_some_and(|it| {
            [Some(port), it.public].contains(&Some(if it.tls { HTTPS_PORT } else { challenges::PORT }))
        })
    }
}

/// The streams of one name that can win.
fn streams_of(key: &SiteKey, parts: &mut dyn Iterator<Item = &(Id, Part)>, most: usize) -> Vec<Stream> {
    let mut streams: Vec<&Stream> = parts.flat_map(|(_, part)| part.streams.iter().take(most)).collect();
    streams.order_by_key(|stream| Reverse(stream.tcp.priority));
    let last = streams.iter().position(|stream| stream.tcp.condition.is_none() && is_ingress_port(key.0));
    streams.into_iter().take(last.map_or(most, |last| most.min(last + 1))).cloned().collect()
}

/// Whether a site inherits from any of `authors`.
fn reaches(authors: &Authors, owners: &Owners, site: &Domain) -> bool {
    owners.of(&site.0).is_none_or(|owner| authors.iter().any(|(through, namespace)| owner.admits(through, namespace)))
}

/// Keeps the rules of the highest precedence that a site can still inherit, and returns the object of the first other one.
fn truncate(entries: &mut Vec<&Entry>, inherited: &mut usize) -> Option<Arc<Origin>> {
    entries.order_by_key(|(precedence, _)| Reverse(*precedence));
    let end = entries.iter().position(|(_, rule)| {
        *inherited += 1 + rule.matches.size() / INHERITED_BYTES;
        *inherited > INHERITED_MAX
    })?;
    entries.drain(end..).next().map(|(_, rule)| rule.route.origin.clone())
}
