//! The Secrets, ConfigMaps and Services that routes name.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::budget;
use coracle_apimachinery::ordering::{Gather, Order};
use serde_json::Value;

use crate::incremental::tally::Tally;
use crate::objects::{Kind, Objects};
use crate::outlines::Outlines;
use crate::table::{Name, Origin};
use crate::{challenges, owners, resolve, self_signed};

/// The longest name of an object.
const NAME_MAX: usize = 253;

/// Which keys of a Secret or ConfigMap a reference reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Keys {
    All,
    Certificate,
    /// The CA of a BackendTLSPolicy.
    Authority,
    /// CAs, or a certificate that is pinned.
    Roots,
    /// A certificate, if the Secret also has a CA.
    ClientCertificate,
    AuthFile,
    TraefikUsers,
    /// Only the leader reads it, for events and statuses.
    Withheld,
}

impl Keys {
    fn include(self, object: &Value, key: &str) -> bool {
        match self {
            Self::All => true,
            Self::Withheld => false,
            Self::Certificate => crate::tls::CURRENT.contains(&key) || crate::tls::PREVIOUS.contains(&key),
            Self::Authority => key == "ca.crt",
            Self::Roots => matches!(key, "ca.crt" | "ca.crl" | "tls.ca" | "tls.crt"),
            Self::ClientCertificate => object["data"]["ca.crt"].is_string() && Self::Certificate.include(object, key),
            Self::AuthFile => key == "auth",
            Self::TraefikUsers if object["type"] == "kubernetes.io/basic-auth" => {
                matches!(key, "username" | "password")
            }
            Self::TraefikUsers => object["data"].as_object().is_some_and(|data| data.len() == 1),
        }
    }
}

/// The references of one object.
#[derive(Default, PartialEq)]
pub(crate) struct Named(Vec<(Origin, Keys)>);

impl Named {
    pub(crate) fn add(&mut self, kind: Kind, name: Name, keys: Keys) {
        budget::checkpoint();
        if name.namespace.len().max(name.name.len()) <= NAME_MAX {
            self.0.push((Origin { kind, name }, keys));
        }
    }

    pub(crate) fn service(&mut self, name: Name) {
        self.add(Kind::Service, name, Keys::All);
    }

    /// For a route that gets no requests: proxies get no data of the Secrets that have been added.
    pub(crate) fn withhold_secrets(&mut self) {
        self.0
            .iter_mut()
            .filter(|(origin, _)| origin.kind == Kind::Secret)
            .for_each(|(_, keys)| *keys = Keys::Withheld);
    }

    /// Removes duplicates.
    pub(crate) fn finish(&mut self) {
        self.0.order_by(Ord::cmp);
        self.0.dedup();
        self.0.shrink_to_fit();
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &(Origin, Keys)> {
        self.0.iter()
    }
}

/// The objects that compilation reads by name. They depend on no Secret or ConfigMap.
#[derive(Default)]
pub struct References {
    outlines: Outlines,
    named: Tally<(Origin, Keys)>,
    /// For each named Service of type ExternalName, the Service that it stands for.
    aliases: BTreeMap<Origin, Origin>,
    aliased: Tally<Origin>,
    /// Ingresses and Gateways of our classes.
    entrances: usize,
}

impl References {
    /// Those of all `objects`.
    pub fn of(objects: &Objects) -> Self {
        let mut references = Self::default();
        references.update(&mut objects.clone(), &objects.origins());
        references
    }

    /// Follows the objects that have `changed`. Returns the objects that are now named or not, or of which other keys are read.
    pub fn update(&mut self, objects: &mut Objects, changed: &BTreeSet<Origin>) -> BTreeSet<Origin> {
        let (had_routes, mut differing) = (self.has_routes(), BTreeSet::new());
        let Self { outlines, named, entrances, .. } = self;
        outlines.update(objects, changed, &mut |delta| {
            for reference in delta.new.into_iter().flat_map(|outline| outline.references.iter()) {
                differing.extend(named.add(reference.clone()).then(|| reference.0.clone()));
            }
            for reference in delta.old.into_iter().flat_map(|outline| outline.references.iter()) {
                differing.extend(named.remove(reference).then(|| reference.0.clone()));
            }
            if delta.id.origin.kind.is_ingress() || delta.id.origin.kind == Kind::Gateway {
                *entrances = *entrances + usize::from(delta.new.is_some()) - usize::from(delta.old.is_some());
            }
        });
        if self.has_routes() != had_routes {
            for record in records() {
                differing.insert(record.clone());
                let reference = (record, Keys::All);
                _ = if had_routes { self.named.remove(&reference) } else { self.named.add(reference) };
            }
        }
        let services: Vec<_> = changed.union(&differing).filter(|it| it.kind == Kind::Service).cloned().collect();
        for service in services {
            self.follow_alias(objects, service, &mut differing);
            objects.trim();
        }
        objects.release();
        differing
    }

    /// When an update is needed even without changes, to retry an object.
    pub fn retry_at(&self) -> Option<std::time::Instant> {
        self.outlines.retries.due_at()
    }

    /// Whether any Ingress or Gateway of our classes exists.
    pub fn has_routes(&self) -> bool {
        self.entrances > 0
    }

    /// Whether routes name an object, which need not exist.
    pub fn contains(&self, origin: &Origin) -> bool {
        self.keys(origin).next().is_some() || self.aliased.count(origin) > 0
    }

    /// All that routes name.
    pub fn all(&self) -> BTreeSet<Origin> {
        self.named.0.keys().map(|(origin, _)| origin).chain(self.aliased.0.keys()).cloned().gather()
    }

    /// The data of a Secret or ConfigMap without the keys that no route reads.
    pub fn data_in_use(&self, origin: &Origin, object: &Value) -> Value {
        let uses: Vec<Keys> = self.keys(origin).collect();
        // Traefik refuses a Secret with several keys, and the proxy must still see that.
        let counts_keys = uses.contains(&Keys::TraefikUsers);
        let kept = object["data"].as_object().into_iter().flatten().filter_map(|(key, value)| {
            let value = uses.iter().any(|keys| keys.include(object, key)).then(|| value.clone());
            Some((key.clone(), value.or(counts_keys.then_some(Value::Null))?))
        });
        Value::Object(kept.collect())
    }

    /// As [`Self::data_in_use`], but with the data that is withheld from proxies.
    pub(crate) fn data_for_leader(&self, origin: &Origin, object: &Value) -> Value {
        if self.keys(origin).any(|keys| keys == Keys::Withheld) {
            object["data"].clone()
        } else {
            self.data_in_use(origin, object)
        }
    }

    fn keys(&self, origin: &Origin) -> impl Iterator<Item = Keys> {
        let from = self.named.0.range((origin.clone(), Keys::All)..).map(|(reference, _)| reference);
        from.take_while(move |(other, _)| other == origin).map(|(_, keys)| *keys)
    }

    fn follow_alias(&mut self, objects: &Objects, service: Origin, differing: &mut BTreeSet<Origin>) {
        let spec = self.keys(&service).next().and_then(|_| resolve::ServiceSpec::read(objects, &service.name));
        let target = spec.and_then(|spec| resolve::service_of_host(spec.external_name()?));
        let old = self.aliases.remove(&service);
        if let Some((name, _)) = target {
            let target = Origin { kind: Kind::Service, name };
            differing.extend(self.aliased.add(target.clone()).then(|| target.clone()));
            self.aliases.insert(service, target);
        }
        differing.extend(old.filter(|old| self.aliased.remove(old)));
    }
}

/// What the leader stores for the proxies.
pub(crate) fn records() -> [Origin; 3] {
    [
        Origin { kind: Kind::ConfigMap, name: owners::config_map() },
        Origin { kind: Kind::ConfigMap, name: challenges::config_map() },
        Origin { kind: Kind::Secret, name: self_signed::secret() },
    ]
}
