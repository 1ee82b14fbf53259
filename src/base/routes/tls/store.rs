//! Certificates that serve every host that they cover: those of TLSStores, of resolvers, and of other routes.

use std::sync::Arc;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::Value;

use super::{LAST_RESORT, RESOLVED_PREFIX, Setting, Slot};
use crate::builder::Builder;
use crate::decode::{Reader, structs};
use crate::incremental::inputs::Input;
use crate::owners::SYSTEM_NAMESPACE;
use crate::references::{Keys, Named};
use crate::resolve::CertificateError;
use crate::table::{Certificate, Host, Name, Origin};
use crate::{Kind, WantedCertificate};

/// Names of one certificate under which it is found.
const NAMES_MAX: usize = 100;

structs! {
    Spec<'a> {
        "defaultCertificate" => default: Option<Source<'a>>,
        "defaultGeneratedCert" => generated: Generated<'a>,
        "certificates" => certificates: Vec<Source<'a>>,
    }
    Source<'a> { "secretName" => secret: &'a str }
    Generated<'a> { "resolver" => resolver: &'a str, "domain" => domain: Domain<'a> }
    Domain<'a> { "main" => main: &'a str, "sans" => sans: Vec<&'a str> }
}

impl Domain<'_> {
    pub(super) fn hosts(&self) -> Vec<Host> {
        let names = [&self.main].into_iter().chain(&self.sans).flat_map(|names| names.split(','));
        names.map(|name| Host::of_ingress(name.trim())).filter(|host| *host != Host::Any).collect()
    }
}

fn decode(value: &Value) -> (Spec<'_>, Option<String>) {
    let (mut spec, mut reader) = (Spec::default(), Reader::default());
    reader.field("spec", value, &mut spec);
    if spec.default.is_some() {
        spec.generated = Generated::default();
    }
    (spec, reader.error)
}

pub(super) fn references(namespace: &str, spec: &Value, named: &mut Named) {
    let (spec, _) = decode(spec);
    for source in spec.default.iter().chain(&spec.certificates) {
        named.add(Kind::Secret, Name::new(namespace, source.secret), Keys::Certificate);
    }
    for host in spec.generated.domain.hosts() {
        named.add(Kind::Secret, resolved(spec.generated.resolver, &host), Keys::Certificate);
    }
}

/// Adds a default TLSStore.
pub(super) fn add(builder: &mut Builder<'_>, namespace: &str, spec: &Value) {
    let (spec, error) = decode(spec);
    if let Some(reason) = error.as_deref().or(builder.closure) {
        return builder.report().add("NotServed", format!("the default TLSStore has no effect: {reason}"));
    }
    let default = spec.default.and_then(|source| load(builder, Name::new(namespace, source.secret)));
    let default = default.or(resolve(builder, spec.generated.resolver, &spec.generated.domain.hosts()));
    for source in &spec.certificates {
        let Some(certificate) = load(builder, Name::new(namespace, source.secret)) else { continue };
        [namespace, LAST_RESORT].iter().for_each(|scope| _ = publish(builder, scope, &certificate, &|_| true));
    }
    let Some(default) = default else { return };
    for scope in [namespace, LAST_RESORT] {
        // With `sniStrict`, Traefik does not serve it even for its own names.
        publish(builder, scope, &default, &|_| false);
        let slot = Slot::Certificate { scope: scope.to_owned(), host: String::new() };
        builder.fragment.tls.settings.push((slot, Setting::Certificate(default.clone())));
    }
}

/// The certificate of a Secret for which none is ordered. The leader reports its absence and its expiry.
pub(super) fn load(builder: &mut Builder<'_>, secret: Name) -> Option<Arc<Certificate>> {
    let certificate = builder.certificate(&secret);
    if let Err(error @ (CertificateError::Invalid(..) | CertificateError::Omitted(..))) = &certificate {
        builder.report().add("InvalidCertificate", error.clone());
    }
    builder.want_certificate(WantedCertificate::new(secret, Vec::new(), Origin::clone(&builder.id.origin)));
    certificate.ok()
}

/// States that the names of a certificate need no other within `scope`, and offers it for those that `needs_slot` selects.
/// Returns the names.
pub(crate) fn publish(
    builder: &mut Builder<'_>,
    scope: &str,
    certificate: &Arc<Certificate>,
    needs_slot: &dyn Fn(&Host) -> bool,
) -> Vec<Host> {
    let Ok(leaf) = CertificateDer::from_pem_slice(&certificate.chain) else { return Vec::new() };
    let Ok(leaf) = webpki::EndEntityCert::try_from(&leaf) else { return Vec::new() };
    let names: Vec<Host> = leaf.valid_dns_names().map(Host::of_ingress).collect();
    for host in names.iter().take(NAMES_MAX) {
        builder.fragment.facts.push(Input::Certified(scope, host).token());
        if needs_slot(host) {
            let slot = Slot::Certificate { scope: scope.to_owned(), host: host.to_string() };
            builder.fragment.tls.settings.push((slot, Setting::Certificate(certificate.clone())));
        }
    }
    names
}

/// Whether a certificate of the host's owner or of `kube-system` covers it. Those of others must not prevent an order.
pub(crate) fn is_covered(builder: &Builder<'_>, host: &Host) -> bool {
    is_covered_in(builder, SYSTEM_NAMESPACE, host)
        || builder.owners.of(host).is_some_and(|owner| is_covered_in(builder, &owner.namespace, host))
}

pub(crate) fn is_covered_in(builder: &Builder<'_>, scope: &str, host: &Host) -> bool {
    host.covering().iter().take(2).any(|name| {
        let fact = Input::Certified(scope, name);
        fact.read();
        // The index still has the object's own facts from its previous result.
        builder.facts.get(fact.token()).any(|id| id != builder.id) || builder.fragment.facts.contains(&fact.token())
    })
}

/// The Secret of a resolver's certificate. Each name has its own, which all routes share.
pub(super) fn resolved(resolver: &str, host: &Host) -> Name {
    let digest =
        ring::digest::digest(&ring::digest::SHA256, format!("{} {host}", resolver.to_ascii_lowercase()).as_bytes());
    let digest = digest.as_ref().iter().take(12).fold(0, |sum, byte| sum << 8 | u128::from(*byte));
    let stem = crate::traefik_kinds::normalize(&host.to_string().replace('*', "wildcard"));
    Name::new(SYSTEM_NAMESPACE, &format!("{RESOLVED_PREFIX}{stem:.100}-{digest:x}"))
}

/// Requests a resolver's certificates for the names that have no other, and returns the first that is issued.
pub(super) fn resolve(builder: &mut Builder<'_>, resolver: &str, hosts: &[Host]) -> Option<Arc<Certificate>> {
    let (mut first, owners, id) = (None, builder.owners, builder.id);
    let namespace = id.namespace();
    for host in hosts.iter().filter(|_| !resolver.is_empty()) {
        let is_foreign = owners.of(host).is_some_and(|owner| !owner.admits(namespace, namespace));
        if let Host::Exact(name) = host {
            // Routes of many namespaces commonly repeat one wildcard together with its domain.
            if hosts.contains(&host.covering()[1])
                || (is_foreign && !hosts.contains(&Host::OneLabel(format!(".{name}"))))
            {
                continue;
            }
        }
        let secret = resolved(resolver, host);
        match builder.certificate(&secret) {
            Ok(certificate) => {
                // One of several resolvers is commonly a staging CA, which a tenant must not choose for the names of others.
                let is_only = builder.objects.cluster().resolvers.iter().all(|it| it.eq_ignore_ascii_case(resolver));
                if is_only || owners.trusts(namespace) {
                    publish(builder, SYSTEM_NAMESPACE, &certificate, &|_| true);
                } else {
                    let owner = owners.of(host).filter(|_| !is_foreign && matches!(host, Host::Exact(_)));
                    for scope in [owner.map_or(namespace, |owner| owner.namespace.as_str()), LAST_RESORT] {
                        publish(builder, scope, &certificate, &|_| true);
                    }
                }
                first.get_or_insert(certificate);
            }
            Err(_) if is_covered(builder, host) => continue,
            Err(_) => {}
        }
        let wanted = WantedCertificate::new(secret, vec![host.to_string()], Origin::clone(&builder.id.origin));
        builder.want_certificate(WantedCertificate { resolver: Some(resolver.to_ascii_lowercase()), ..wanted });
    }
    first
}
