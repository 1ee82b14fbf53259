//! The paths and TLS entries of Ingresses, and the limits on them.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::ordering::Gather;
use serde_json::Value;

use super::middleware::Middlewares;
use super::{class, nginx, steps, traefik};
use crate::objects::{Kind, Objects};
use crate::self_signed::default_secret_name;
use crate::table::{Host, Name, Origin};

/// Paths of one Ingress, and also the hosts of its TLS entries.
pub(super) const PATHS_MAX: usize = 1_000;
/// Secrets and Services that the Ingresses of one namespace name. Each is sent to every node.
pub(super) const REFERENCES_MAX: usize = 4_000;

/// An Ingress of our classes.
pub(super) struct Ingress<'a> {
    pub origin: Origin,
    pub object: &'a Value,
    /// Empty if it names none.
    pub class: &'a str,
    /// The hosts of its rules, each once.
    pub hosts: Vec<Host>,
    pub paths: Vec<Path<'a>>,
    pub tls: Vec<TlsEntry>,
    /// Empty if it exceeds a limit.
    pub references: BTreeSet<(Kind, Name)>,
    /// The limit that it exceeds.
    pub excess: Option<String>,
}

/// A path of a rule.
pub(super) struct Path<'a> {
    pub host: Host,
    pub path: &'a str,
    pub path_type: &'a str,
    pub backend: &'a Value,
}

/// An entry of `spec.tls`.
pub(super) struct TlsEntry {
    pub secret: Name,
    /// Empty stands for the hosts of the rules.
    pub hosts: BTreeSet<Host>,
}

impl<'a> Ingress<'a> {
    pub(super) fn namespace(&self) -> &str {
        &self.origin.name.namespace
    }

    pub(super) fn default_backend(&self) -> Option<&'a Value> {
        Some(&self.object["spec"]["defaultBackend"]).filter(|backend| backend.is_object())
    }

    fn read(name: &Name, object: &'a Value) -> Self {
        let mut paths = Vec::new();
        for rule in items(&object["spec"]["rules"]) {
            let host = Host::of_ingress(text(rule, "host"));
            paths.extend(items(&rule["http"]["paths"]).map(|path| Path {
                host: host.clone(),
                path: text(path, "path"),
                path_type: text(path, "pathType"),
                backend: &path["backend"],
            }));
        }
        let hosts = rule_hosts(object);
        let entry = |entry: &Value| {
            let listed: Vec<_> = items(&entry["hosts"]).filter_map(Value::as_str).map(Host::of_ingress).collect();
            let secret = match text(entry, "secretName") {
                "" => {
                    let first = listed.iter().chain(&hosts).find(|host| **host != Host::Any);
                    default_secret_name(&name.name, first.map(Host::to_string).as_slice())
                }
                secret => secret.to_owned(),
            };
            TlsEntry { secret: Name::new(&name.namespace, &secret), hosts: listed.into_iter().collect() }
        };
        let mut tls: Vec<_> = items(&object["spec"]["tls"]).map(entry).collect();
        if tls.is_empty() && traefik::requests_certificate(object) {
            tls.push(entry(&Value::Null));
        }
        let origin = Origin { kind: Kind::Ingress, name: name.clone() };
        let class = class::class_of(object).unwrap_or_default();
        Self { origin, object, class, hosts, paths, tls, references: BTreeSet::new(), excess: None }
    }

    fn find_references(&self, middlewares: &Middlewares<'_>) -> BTreeSet<(Kind, Name)> {
        let mut references: BTreeSet<_> = self.tls.iter().map(|entry| (Kind::Secret, entry.secret.clone())).gather();
        let backends = self.paths.iter().map(|path| path.backend).chain(self.default_backend());
        let services = backends.filter_map(|backend| backend["service"]["name"].as_str());
        references.extend(services.map(|service| (Kind::Service, Name::new(self.namespace(), service))));
        nginx::references(self, &mut references);
        for middleware in middlewares.of(self).unwrap_or_default() {
            steps::references(middleware, &mut references);
        }
        references
    }
}

/// The hosts of an Ingress's rules, each once, in the order of the rules.
pub(super) fn rule_hosts(object: &Value) -> Vec<Host> {
    let mut seen = BTreeSet::new();
    let hosts = items(&object["spec"]["rules"]).map(|rule| Host::of_ingress(text(rule, "host")));
    hosts.filter(|host| seen.insert(host.clone())).collect()
}

/// Our Ingresses, the oldest first.
pub(super) fn read_all<'a>(objects: &'a Objects, middlewares: &Middlewares<'_>) -> Vec<Ingress<'a>> {
    let mut referenced = BTreeMap::<&str, BTreeSet<(Kind, Name)>>::new();
    let mut all = Vec::new();
    for (name, object) in class::served_ingresses(objects) {
        let mut ingress = Ingress::read(name, object);
        let tls_hosts: usize = ingress.tls.iter().map(|entry| entry.hosts.len().max(1)).sum();
        if ingress.paths.len().max(ingress.hosts.len()).max(tls_hosts) > PATHS_MAX {
            ingress.excess = Some(format!("an Ingress can have at most {PATHS_MAX} paths or hosts; split it"));
        } else {
            let references = ingress.find_references(middlewares);
            let known = referenced.entry(&name.namespace).or_default();
            if known.len() + references.difference(known).count() > REFERENCES_MAX {
                let limit =
                    format!("the Ingresses of a namespace can name at most {REFERENCES_MAX} Secrets and Services");
                ingress.excess = Some(limit);
            } else {
                known.extend(references.iter().cloned());
                ingress.references = references;
            }
        }
        all.push(ingress);
    }
    all
}
