//! The certificates of an Ingress.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustls::server::ParsedCertificate;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName};

use super::annotations::Findings;
use super::spec::{Ingress, TlsEntry};
use crate::HTTPS_PORT;
use crate::builder::{Builder, Listener};
use crate::report::{WantedCertificate, uses_cert_manager};
use crate::resolve::CertificateError;
use crate::table::{Certificate, Host};

/// Entries whose certificates are searched for a host that no entry lists.
const SEARCHED_MAX: usize = 16;

/// Attaches the certificates of all TLS entries. `hosts` are the hosts of the rules that the namespace may use.
pub(super) fn add(builder: &mut Builder<'_>, ingress: &Ingress<'_>, hosts: &[Host], findings: &mut Findings) {
    let mut entries: Vec<Entry<'_>> =
        ingress.tls.iter().map(|spec| Entry::read(builder, ingress, spec, findings)).collect();
    for host in hosts {
        let covering = host.covering();
        let lists = |name: &Host| entries.iter().position(|entry| entry.spec.hosts.contains(name));
        let listing = covering.iter().take(2).find_map(lists);
        let valid = || entries.iter().take(SEARCHED_MAX).position(|entry| entry.is_valid_for(host));
        let hostless = || entries.iter().position(|entry| entry.spec.hosts.is_empty());
        if let Some(at) = listing.or_else(valid).or_else(hostless) {
            entries[at].served.insert(host.clone());
        }
    }
    for Entry { spec, certificate, listed, served, .. } in entries {
        let wanted = if spec.hosts.is_empty() { &served } else { &listed };
        builder.want_certificate(WantedCertificate {
            secret: spec.secret.clone(),
            hosts: wanted.iter().filter(|host| **host != Host::Any).map(Host::to_string).collect(),
            owner: ingress.origin.clone(),
            cert_manager: uses_cert_manager(ingress.object),
        });
        let Some(certificate) = certificate else { continue };
        for host in listed.union(&served) {
            let listener =
                Listener { namespace: ingress.namespace().to_owned(), port: HTTPS_PORT, tls: true, host: host.clone() };
            builder.add_certificate(&listener, certificate.clone());
        }
    }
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
        if let Err(error @ CertificateError::Invalid(..)) = &certificate {
            findings.problems.push(("InvalidCertificate", error.to_string()));
        }
        let mut listed = BTreeSet::new();
        for host in &spec.hosts {
            match builder.owners.of(host).map(|_| builder.owners.check(ingress.namespace(), host)) {
                // A copy of a shared wildcard certificate still serves the hosts of this Ingress.
                Some(Err(_)) if !matches!(host, Host::Exact(_)) => {}
                Some(Err(message)) => findings.problems.push(("HostConflict", message)),
                _ => listed.extend([host.clone()]),
            }
        }
        let certificate = certificate.ok();
        let leaf = certificate.as_ref().and_then(|it| CertificateDer::from_pem_slice(&it.chain).ok());
        Self { spec, certificate, leaf, listed, served: BTreeSet::new() }
    }

    fn is_valid_for(&self, host: &Host) -> bool {
        let (Host::Exact(name), Some(leaf)) = (host, &self.leaf) else { return false };
        let (Ok(name), Ok(leaf)) = (ServerName::try_from(name.as_str()), ParsedCertificate::try_from(leaf)) else {
            return false;
        };
        rustls::client::verify_server_name(&leaf, &name).is_ok()
    }
}
