//! The paths and TLS entries of Ingresses, and the limits on them.

use std::collections::BTreeSet;

use k8s_openapi::api::networking::v1::{IngressBackend, IngressRule, IngressSpec, IngressTLS};
use serde::Deserialize;
use serde_json::Value;

use super::annotations::NGINX;
use super::middleware::Middlewares;
use super::{class, entry, nginx, steps, traefik};
use crate::objects::{Kind, Objects, annotation};
use crate::references::{Keys, Named};
use crate::self_signed::default_secret_name;
use crate::table::{Host, Name, Origin};

/// Paths of one Ingress, and also the hosts of its TLS entries.
pub(super) const PATHS_MAX: usize = 1_000;

/// A decoded Ingress.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Document {
    /// The object with only its metadata.
    #[serde(rename = "metadata")]
    pub head: Value,
    pub spec: IngressSpec,
    /// The mark of a [public part](crate::withheld).
    withheld: bool,
}

impl Document {
    pub(super) fn read(objects: &Objects, origin: &Origin) -> Option<Self> {
        let Self { head: metadata, spec, withheld } = objects.decode(origin)?;
        Some(Self { head: Value::from_iter([("metadata", metadata)]), spec, withheld })
    }
}

/// An Ingress of our classes.
pub(super) struct Ingress<'a> {
    pub origin: Origin,
    /// With only its metadata.
    pub object: &'a Value,
    /// Empty if it names none.
    pub class: &'a str,
    /// The hosts of its rules, each once.
    pub hosts: Vec<Host>,
    pub paths: Vec<Path<'a>>,
    pub tls: Vec<TlsEntry>,
    pub default_backend: Option<&'a IngressBackend>,
    /// Whether this node lacks the credentials in its annotations.
    pub is_withheld: bool,
}

/// A path of a rule.
pub(super) struct Path<'a> {
    pub host: Host,
    pub path: &'a str,
    pub path_type: &'a str,
    pub backend: &'a IngressBackend,
}

/// An entry of `spec.tls`.
pub(super) struct TlsEntry {
    pub secret: Name,
    /// Whether it names no Secret, which selects any certificate that covers its hosts.
    pub is_implicit: bool,
    /// Empty stands for the hosts of the rules.
    pub hosts: BTreeSet<Host>,
}

impl<'a> Ingress<'a> {
    pub(super) fn namespace(&self) -> &str {
        &self.origin.name.namespace
    }

    pub(super) fn new(origin: &Origin, document: &'a Document) -> Self {
        let (name, object, spec) = (&origin.name, &document.head, &document.spec);
        let (mut paths, mut hosts, mut seen) = (Vec::new(), Vec::new(), BTreeSet::new());
        for IngressRule { host, http } in spec.rules.iter().flatten() {
            let host = Host::of_ingress(host.as_deref().unwrap_or_default());
            paths.extend(http.iter().flat_map(|http| &http.paths).map(|path| Path {
                host: host.clone(),
                path: path.path.as_deref().unwrap_or_default(),
                path_type: &path.path_type,
                backend: &path.backend,
            }));
            if seen.insert(host.clone()) {
                hosts.push(host);
            }
        }
        let entry = |entry: &IngressTLS| {
            let listed: Vec<_> = entry.hosts.iter().flatten().map(|host| Host::of_ingress(host)).collect();
            let secret = match entry.secret_name.as_deref().unwrap_or_default() {
                "" => {
                    let first = listed.iter().chain(&hosts).find(|host| **host != Host::Any);
                    default_secret_name(&name.name, first.map(Host::to_string).as_slice())
                }
                secret => secret.to_owned(),
            };
            let is_implicit = entry.secret_name.as_ref().is_none_or(String::is_empty);
            TlsEntry { is_implicit, secret: Name::new(&name.namespace, &secret), hosts: listed.into_iter().collect() }
        };
        let mut tls: Vec<_> = spec.tls.iter().flatten().map(entry).collect();
        if tls.is_empty() && traefik::requests_certificate(object) {
            tls.push(entry(&IngressTLS::default()));
        }
        let class = class::class_of(document).unwrap_or_default();
        Self {
            origin: origin.clone(),
            object,
            class,
            hosts,
            paths,
            tls,
            default_backend: spec.default_backend.as_ref(),
            is_withheld: document.withheld,
        }
    }

    /// The limit that it exceeds by itself.
    pub(super) fn excess(&self) -> Option<String> {
        (self.paths.len() > PATHS_MAX || self.has_too_many_hosts())
            .then(|| format!("an Ingress can have at most {PATHS_MAX} paths or hosts; split it"))
    }

    pub(super) fn has_too_many_hosts(&self) -> bool {
        self.tls.iter().map(|entry| entry.hosts.len().max(1)).sum::<usize>().max(self.hosts.len()) > PATHS_MAX
    }

    /// Beyond a limit it needs only its certificates, which other Ingresses of its hosts may rely on.
    pub(super) fn references(&self, objects: &Objects) -> Named {
        let mut named = if self.excess().is_some() { Named::default() } else { self.references_of_rules(objects) };
        if !self.has_too_many_hosts() {
            self.tls.iter().for_each(|entry| named.add(Kind::Secret, entry.secret.clone(), Keys::Certificate));
            crate::tls::references(
                objects,
                self.namespace(),
                &super::tls::section(objects, self),
                &self.hosts,
                &mut named,
            );
        }
        named
    }

    fn references_of_rules(&self, objects: &Objects) -> Named {
        let mut named = Named::default();
        let backends = || self.paths.iter().map(|path| path.backend).chain(self.default_backend);
        for service in backends().filter_map(|backend| backend.service.as_ref()) {
            super::backend::references(objects, Name::new(self.namespace(), &service.name), &mut named);
        }
        nginx::references(self, &mut named);
        for middleware in Middlewares(objects).of(self).unwrap_or_default() {
            steps::references(&middleware, &mut named);
        }
        entry::of(objects, self.object, self.class)
            .into_iter()
            .for_each(|it| entry::references(objects, it, &mut named));
        // `app-root` redirects even without a backend, unless a missing Secret closes the Ingress.
        let redirects = annotation(self.object, &format!("{NGINX}app-root")).is_some();
        if nginx::is_canary(self) || !(redirects || backends().any(|backend| backend.service.is_some())) {
            named.withhold_secrets();
        }
        named
    }
}
