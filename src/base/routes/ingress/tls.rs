//! The certificates of an Ingress.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustls::server::ParsedCertificate;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName};
use serde_json::{Value, json};

use super::annotations::{Findings, TRAEFIK, boolean};
use super::spec::{Ingress, TlsEntry};
use crate::builder::{Builder, Listener};
use crate::incremental::inputs::Input;
use crate::objects::{Objects, annotation};
use crate::report::{WantedCertificate, uses_cert_manager};
use crate::resolve::CertificateError;
use crate::table::{Certificate, Host};
use crate::tls::{self, LAST_RESORT, store};

/// Entries whose certificates are searched for a host that no entry lists.
const SEARCHED_MAX: usize = 16;
pub(super) const OPTIONS: &str = "traefik.ingress.kubernetes.io/router.tls.options";

/// The annotations as the `tls` of an IngressRoute. A resolver that is not defined only stands for a TLS entry, unless it has domains.
pub(super) fn section(objects: &Objects, ingress: &Ingress<'_>) -> Value {
    let (class, ingress) = (ingress.class, ingress.object);
    let read = |name: &str| annotation(ingress, &format!("{TRAEFIK}router.tls{name}")).unwrap_or_default().trim();
    let all = ingress["metadata"]["annotations"].as_object().into_iter().flatten();
    let domains =
        all.filter(|(key, _)| key.strip_prefix(TRAEFIK).is_some_and(|it| it.starts_with("router.tls.domains")));
    let domains: Vec<Value> = domains.map(|(_, names)| json!({"main": names})).collect();
    let (resolver, options) = (read(".certresolver").to_ascii_lowercase(), option(ingress).unwrap_or_default());
    if resolver.is_empty() && options.is_empty() && domains.is_empty() && boolean(read("")) != Some(true) {
        // The defaults of Traefik's entry points are not those of ingress-nginx.
        return if class == "nginx" { json!({}) } else { Value::Null };
    }
    let resolver = Some(resolver).filter(|name| !domains.is_empty() || objects.cluster().resolvers.contains(name));
    json!({"certResolver": resolver, "domains": domains, "options": {"name": options}})
}

/// The TLSOption that it names.
pub(super) fn option(ingress: &Value) -> Option<&str> {
    annotation(ingress, OPTIONS).map(str::trim).filter(|name| !name.is_empty())
}

/// Whether it names a usable TLSOption. An unusable one closes the Ingress on the ports without TLS too.
pub(super) fn has_option(objects: &Objects, ingress: &Ingress<'_>, findings: &mut Findings) -> bool {
    option(ingress.object).is_some_and(|name| {
        let checked = tls::check_option(objects, ingress.namespace(), name);
        findings.required(checked.map_err(|error| format!("annotation {OPTIONS}: {error}"))).is_some()
    })
}

/// Attaches the certificates of all TLS entries. `hosts` are the hosts of the rules that the namespace may use.
pub(super) fn add(builder: &mut Builder<'_>, ingress: &Ingress<'_>, hosts: &[Host], findings: &mut Findings) {
    let mut entries: Vec<Entry<'_>> =
        ingress.tls.iter().map(|spec| Entry::read(builder, ingress, spec, findings)).collect();
    for host in hosts.iter().filter(|host| !builder.outposts.contains(*host)) {
        let covering = host.covering();
        let lists = |name: &Host| entries.iter().position(|entry| entry.spec.hosts.contains(name));
        let listing = covering.iter().take(2).find_map(lists);
        let valid = || entries.iter().take(SEARCHED_MAX).position(|entry| entry.is_valid_for(host));
        let hostless = || entries.iter().position(|entry| entry.spec.hosts.is_empty());
        if let Some(at) = listing.or_else(valid).or_else(hostless) {
            entries[at].served.insert(host.clone());
        }
    }
    let (objects, namespace, cert_manager) = (builder.objects, ingress.namespace(), uses_cert_manager(ingress.object));
    let entry_points = super::entry::of(objects, ingress.object, ingress.class);
    let ports: Vec<u16> = entry_points.iter().filter(|entry| entry.tls).map(|entry| entry.port).collect();
    for Entry { spec, certificate, listed, served, .. } in &entries {
        let Some(certificate) = certificate else {
            // Other routes must not order certificates while cert-manager obtains their wildcard.
            let pending = listed.iter().filter(|_| cert_manager && !spec.is_implicit);
            builder.fragment.facts.extend(pending.map(|host| Input::Certified(namespace, host).token()));
            continue;
        };
        store::publish(builder, namespace, certificate, &|host| {
            !matches!(host, Host::Exact(_)) || !served.contains(host)
        });
        for (host, port) in listed.union(served).flat_map(|host| ports.iter().map(move |port| (host.clone(), *port))) {
            builder.add_certificate(
                &Listener { namespace: namespace.to_owned(), port, tls: true, host },
                certificate.clone(),
            );
        }
    }
    let selected = super::entry::select(objects, ingress.object, ingress.class, &mut Findings::default());
    let selected: Vec<u16> = selected.iter().filter(|entry| entry.tls).map(|entry| entry.port).collect();
    let section = section(objects, ingress);
    let is_resolved = !cert_manager && tls::uses_resolver(objects, &section, &selected);
    for entry in entries.iter().filter(|entry| !is_resolved || entry.certificate.is_some()) {
        entry.want(builder, ingress, cert_manager);
    }
    let source = annotation(ingress.object, OPTIONS).map(|_| format!("annotation {OPTIONS}: ")).unwrap_or_default();
    findings.required(tls::add(builder, &section, hosts, &selected).map_err(|error| source + &error));
    builder.fragment.tls.ports = ports.into();
}

struct Entry<'a> {
    spec: &'a TlsEntry,
    certificate: Option<Arc<Certificate>>,
    leaf: Option<CertificateDer<'static>>,
    /// Its hosts, without those of other namespaces.
    listed: BTreeSet<Host>,
    /// The hosts of rules that get its certificate.
    served: BTreeSet<Host>,
}

impl<'a> Entry<'a> {
    fn read(builder: &mut Builder<'_>, ingress: &Ingress<'_>, spec: &'a TlsEntry, findings: &mut Findings) -> Self {
        let certificate = builder.certificate(&spec.secret);
        // The leader reports a missing Secret, together with the state of its issuance.
        if let Err(error @ (CertificateError::Invalid(..) | CertificateError::Omitted(..))) = &certificate {
            findings.add("InvalidCertificate", error.clone());
        }
        let mut listed = BTreeSet::new();
        for host in spec.hosts.iter().filter(|host| !builder.outposts.contains(*host)) {
            match builder.owners.of(host).map(|_| builder.owners.check(ingress.namespace(), host)) {
                // A copy of a shared wildcard certificate still serves the hosts of this Ingress.
                Some(Err(_)) if !matches!(host, Host::Exact(_)) => {}
                Some(Err(message)) => findings.add("HostConflict", message),
                _ => listed.extend([host.clone()]),
            }
        }
        let certificate = certificate.ok();
        let leaf = certificate.as_ref().and_then(|it| CertificateDer::from_pem_slice(&it.chain).ok());
        Self { spec, certificate, leaf, listed, served: BTreeSet::new() }
    }

    fn want(&self, builder: &mut Builder<'_>, ingress: &Ingress<'_>, cert_manager: bool) {
        let all = if self.spec.hosts.is_empty() { &self.served } else { &self.listed };
        let mut hosts = Vec::from_iter(all);
        if self.spec.is_implicit {
            // Its own certificate is served first, so it must still be renewed.
            let is_own = |host: &Host| self.is_valid_for(&Host::Exact(host.to_string().replace('*', "any--label")));
            hosts.retain(|host| is_own(host) || !store::is_covered(builder, host));
        }
        if hosts.is_empty() && self.certificate.is_none() && !(all.is_empty() && builder.outposts.is_empty()) {
            return;
        }
        let is_substituted =
            |host: &&Host| store::is_covered(builder, host) || store::is_covered_in(builder, LAST_RESORT, host);
        let has_substitute = self.certificate.is_none() && !hosts.is_empty() && hosts.iter().all(is_substituted);
        let hosts = hosts.into_iter().filter(|host| **host != Host::Any).map(Host::to_string).collect();
        let wanted = WantedCertificate::new(self.spec.secret.clone(), hosts, ingress.origin.clone());
        builder.want_certificate(WantedCertificate { cert_manager, has_substitute, ..wanted });
    }

    fn is_valid_for(&self, host: &Host) -> bool {
        let (Host::Exact(name), Some(leaf)) = (host, &self.leaf) else { return false };
        let (Ok(name), Ok(leaf)) = (ServerName::try_from(name.as_str()), ParsedCertificate::try_from(leaf)) else {
            return false;
        };
        rustls::client::verify_server_name(&leaf, &name).is_ok()
    }
}
