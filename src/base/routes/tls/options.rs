//! Finds and translates TLSOptions. Errors are messages for users.

use std::sync::Arc;

use rustls::NamedGroup;
use rustls::crypto::ring::ALL_CIPHER_SUITES;
use serde_json::Value;

use super::{Clients, DEFAULT, Policy, Setting, Slot};
use crate::builder::Builder;
use crate::decode::{Reader, owned, structs};
use crate::owners::SYSTEM_NAMESPACE;
use crate::references::{Keys, Named};
use crate::resolve::{parse_certificates, secret_data};
use crate::table::Name;
use crate::{Kind, Objects, traefik_kinds};

/// Secrets with CAs, and also ALPN protocols.
const ITEMS_MAX: usize = 16;
/// Bytes of CAs in DER, which each handshake reads.
const ROOTS_MAX: usize = 64 << 10;
const VERSIONS: [&str; 4] = ["VersionTLS10", "VersionTLS11", "VersionTLS12", "VersionTLS13"];

structs! {
    Spec<'a> {
        "minVersion" => min_version: &'a str,
        "maxVersion" => max_version: &'a str,
        "cipherSuites" => suites: Vec<&'a str>,
        "curvePreferences" => curves: Vec<&'a str>,
        "clientAuth" => clients: ClientAuth<'a>,
        "sniStrict" => is_strict: bool,
        "alpnProtocols" => protocols: Option<Vec<&'a str>>,
        "disableSessionTickets" => has_no_tickets: bool,
    }
    ClientAuth<'a> { "secretNames" => secrets: Vec<&'a str>, "clientAuthType" => kind: &'a str }
}

/// The name and `spec` of the option that `reference` names in `namespace`. `None` is the cluster's default.
pub(super) fn find<'a>(
    objects: &'a Objects,
    namespace: &str,
    reference: &str,
) -> Result<Option<(Name, &'a Value)>, String> {
    let of_object = |(name, object): (&Name, &'a Value)| (name.clone(), &object["spec"]);
    // A route that names the default may rely on one that is dormant, or left to a real Traefik.
    if reference.is_empty() || (reference == DEFAULT && traefik_kinds::are_ours(objects)) {
        let own = traefik_kinds::get(objects, Kind::TlsOption, &Name::new(namespace, DEFAULT));
        return Ok(own.filter(|_| traefik_kinds::are_ours(objects)).map(of_object));
    }
    let qualified = reference.strip_prefix("kube-system-").and_then(|rest| rest.strip_suffix("@kubernetescrd"));
    if let Some(name) = qualified.or((namespace == SYSTEM_NAMESPACE).then_some(reference))
        && let Some(spec) = objects.cluster().tls_options.get(name)
    {
        return Ok(Some((Name::new(SYSTEM_NAMESPACE, name), spec)));
    }
    traefik_kinds::find(objects, Kind::TlsOption, namespace, reference)
        .map(of_object)
        .map(Some)
        .map_err(|error| error.text)
}

pub(crate) fn check(objects: &Objects, namespace: &str, reference: &str) -> Result<(), String> {
    find(objects, namespace, reference)?.map_or(Ok(()), |(name, spec)| compile(objects, &name, spec).map(drop))
}

pub(super) fn references(name: &Name, spec: &Value, named: &mut Named) {
    for secret in decode(spec).unwrap_or_default().clients.secrets {
        named.add(Kind::Secret, Name::new(&name.namespace, secret), Keys::Roots);
    }
}

/// Only the default of `kube-system` applies to all, since it can refuse every client. Routes find that of their own namespace.
pub(super) fn add_default(builder: &mut Builder<'_>, name: &Name, spec: &Value) {
    let policy = compile(builder.objects, name, spec);
    if name.namespace != SYSTEM_NAMESPACE {
        let reason = if policy.is_ok_and(|it| it.clients.is_none()) { "IgnoredScope" } else { "NotServed" };
        let message = "it applies only to the routes of its namespace; for all hosts, move it to kube-system";
        return builder.report().add(reason, message.to_owned());
    }
    let policy = policy.unwrap_or_else(|error| {
        builder.report().add("RouteClosed", format!("handshakes without another TLSOption are refused: {error}"));
        Arc::default()
    });
    builder.fragment.tls.settings.push((Slot::DefaultPolicy, Setting::Policy(policy)));
}

pub(crate) fn compile(objects: &Objects, name: &Name, spec: &Value) -> Result<Arc<Policy>, String> {
    let policy = decode(spec).and_then(|spec| {
        Ok(Policy {
            name: name.clone(),
            suites: suites(&spec)?,
            groups: groups(&spec.curves)?,
            clients: clients(objects, &name.namespace, &spec.clients)?,
            is_strict: spec.is_strict,
            protocols: spec.protocols.as_deref().map(owned),
            has_tickets: !spec.has_no_tickets,
            description: None,
        })
    });
    policy.map(Arc::new).map_err(|error| format!("TLSOption {name}: {error}"))
}

fn decode(value: &Value) -> Result<Spec<'_>, String> {
    let (mut spec, mut reader) = (Spec::default(), Reader::default());
    reader.field("spec", value, &mut spec);
    // Traefik ignores the first, and the chart adds the second to the object.
    if let Some((key, _)) =
        reader.unknown.iter().find(|(key, _)| !matches!(*key, "preferServerCipherSuites" | "labels"))
    {
        return Err(format!("the field {key:.100} is not supported"));
    }
    let is_long = |list: &[&str]| list.len() > ITEMS_MAX || list.iter().any(|item| !(1..=255).contains(&item.len()));
    if is_long(&spec.clients.secrets) || spec.protocols.as_deref().is_some_and(is_long) {
        return Err(format!("secretNames and alpnProtocols can have {ITEMS_MAX} items of 1 to 255 bytes"));
    }
    reader.error.map_or(Ok(spec), Err)
}

/// As in Go, the list does not restrict TLS 1.3.
fn suites(spec: &Spec<'_>) -> Result<Vec<rustls::CipherSuite>, String> {
    let minor = |field: &str, text: &str, default| {
        let known = VERSIONS.iter().position(|version| *version == text).or(text.is_empty().then_some(default));
        known.ok_or_else(|| format!("{field} is \"{text:.100}\" but must be VersionTLS12 or VersionTLS13"))
    };
    let versions = minor("minVersion", spec.min_version, 0)?..=minor("maxVersion", spec.max_version, 3)?;
    if let Some(name) = spec.suites.iter().find(|name| !name.starts_with("TLS_")) {
        return Err(format!(
            "cipherSuites has \"{name:.100}\" but needs names such as TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"
        ));
    }
    let mut suites = Vec::new();
    for suite in ALL_CIPHER_SUITES {
        let name = suite.suite().as_str().unwrap_or_default().trim_end_matches("_SHA256");
        let is_listed = spec.suites.is_empty() || spec.suites.iter().any(|it| it.trim_end_matches("_SHA256") == name);
        if if suite.tls13().is_some() { versions.contains(&3) } else { versions.contains(&2) && is_listed } {
            suites.push(suite.suite());
        }
    }
    if suites.is_empty() {
        Err("it must allow TLS 1.3, or TLS 1.2 with ECDHE and GCM or ChaCha20".to_owned())
    } else {
        Ok(suites)
    }
}

fn groups(curves: &[&str]) -> Result<Vec<NamedGroup>, String> {
    const KNOWN: [(&str, &str, NamedGroup); 3] = [
        ("X25519", "x25519", NamedGroup::X25519),
        ("CurveP256", "secp256r1", NamedGroup::secp256r1),
        ("CurveP384", "secp384r1", NamedGroup::secp384r1),
    ];
    let listed = KNOWN.iter().filter(|(go, iana, _)| curves.is_empty() || curves.contains(go) || curves.contains(iana));
    let groups: Vec<_> = listed.map(|known| known.2).collect();
    if groups.is_empty() {
        Err("curvePreferences must have X25519, CurveP256 or CurveP384".to_owned())
    } else {
        Ok(groups)
    }
}

fn clients(objects: &Objects, namespace: &str, spec: &ClientAuth<'_>) -> Result<Option<Clients>, String> {
    let is_required = match spec.kind {
        "" if spec.secrets.is_empty() => return Ok(None),
        "NoClientCert" => return Ok(None),
        "RequestClientCert" => return Ok(Some(Clients { is_required: false, roots: None })),
        "RequireAnyClientCert" => return Ok(Some(Clients { is_required: true, roots: None })),
        "VerifyClientCertIfGiven" => false,
        "" | "RequireAndVerifyClientCert" => true,
        other => {
            return Err(format!(
                "clientAuthType is \"{other:.100}\" but must be one such as RequireAndVerifyClientCert"
            ));
        }
    };
    // Deleting the Secret of one CA withdraws only that one.
    let mut roots = Vec::new();
    for name in &spec.secrets {
        let secret = objects.get(Kind::Secret, &Name::new(namespace, name));
        if let Some(pem) = secret.and_then(|it| secret_data(it, "tls.ca").or_else(|| secret_data(it, "ca.crt"))) {
            roots.extend(parse_certificates(&pem).ok_or_else(|| format!("Secret {name} has no certificates in PEM"))?);
        }
    }
    if !(1..=ROOTS_MAX).contains(&roots.iter().map(|root| root.len()).sum()) {
        return Err(
            "clientAuth.secretNames must name existing Secrets with up to 64 KiB of CAs in tls.ca or ca.crt".to_owned()
        );
    }
    Ok(Some(Clients { is_required, roots: Some(roots) }))
}
