//! BackendTLSPolicies: which one applies to a Service's port, and their status for each Gateway that uses it.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_apimachinery::json::text;
use serde_json::{Value, json};

use super::api::{BackendTlsPolicy, Reference, SubjectAltName};
use super::condition::{ACCEPTED, Fault, RESOLVED_REFS, unless};
use super::spec::has_members;
use super::{GROUP, reference};
use crate::CONTROLLER;
use crate::builder::Builder;
use crate::decode;
use crate::excerpts::Omission;
use crate::incremental::inputs::Input;
use crate::objects::{Kind, Objects};
use crate::references::{Keys, Named};
use crate::resolve::{ServiceSpec, parse_certificates, secret_data};
use crate::table::{BackendTls, Name, Trust};

const CA_KEY: &str = "ca.crt";

/// The policies that one route uses, each parsed once.
#[derive(Default)]
pub(super) struct Policies(BTreeMap<Name, Result<Arc<BackendTls>, Fault>>);

/// A policy for a Service.
struct Targeting<'a> {
    name: &'a Name,
    object: &'a Value,
    /// The name of a port, or empty for all.
    section: &'a str,
}

struct Parsed {
    tls: Result<Arc<BackendTls>, Fault>,
    unresolved: Option<Fault>,
}

/// Adds the ConfigMaps and Secrets with the CAs of a Service.
pub(super) fn references(objects: &Objects, service: &Name, named: &mut Named) {
    for Targeting { name, object, .. } in of_service(objects, service) {
        let (spec, _) = decode::spec::<BackendTlsPolicy<'_>>(object);
        for (kind, name) in spec.validation.ca_certificate_refs.iter().filter_map(|ca| ca_source(name, ca)) {
            named.add(kind, name, Keys::Authority);
        }
    }
}

/// Whether any policy names a Service.
pub(super) fn exists(objects: &Objects, service: &Name) -> bool {
    !of_service(objects, service).is_empty()
}

impl Policies {
    /// The TLS settings for a Service's port, if it has a policy. One for the port precedes one for the whole Service.
    pub(super) fn tls(
        &mut self,
        objects: &Objects,
        service: &Name,
        port_name: &str,
    ) -> Option<Result<Arc<BackendTls>, Fault>> {
        let policies = of_service(objects, service);
        let oldest = |wanted: &str| policies.iter().find(|policy| policy.section == wanted);
        let &Targeting { name, object, .. } = oldest(port_name).or_else(|| oldest(""))?;
        let tls = self.0.entry(name.clone()).or_insert_with(|| parse(objects, name, object).tls);
        Some(tls.clone().map_err(|fault| fault.at(&format!("BackendTLSPolicy {name}"))))
    }
}

/// Records the problems and the wanted status of a policy that our Gateways use.
pub(crate) fn add(builder: &mut Builder<'_>) {
    let (objects, links) = (builder.objects, builder.links);
    let Some((name, object)) = objects.get_with_name(Kind::BackendTlsPolicy, &builder.id.origin.name) else { return };
    // Each with the reason why the policy does not apply there.
    let mut gateways = BTreeMap::<&Name, Option<Fault>>::new();
    for (service, section) in targets(name, object) {
        for gateway in links.users(&service) {
            let known = gateways.entry(gateway).or_default();
            *known = known.take().or_else(|| check_target(objects, name, &service, section).err());
        }
    }
    if gateways.is_empty() {
        return;
    }
    let (parsed, mut ancestors) = (parse(objects, name, object), Vec::new());
    for (gateway, fault) in &gateways {
        let refusal = fault.as_ref().or(parsed.tls.as_ref().err());
        refusal.into_iter().chain(&parsed.unresolved).for_each(|fault| fault.report(builder));
        ancestors.push(json!({
            "ancestorRef": {"group": GROUP, "kind": "Gateway", "namespace": gateway.namespace, "name": gateway.name},
            "controllerName": CONTROLLER,
            "conditions": [unless(object, ACCEPTED, refusal), unless(object, RESOLVED_REFS, parsed.unresolved.as_ref())],
        }));
    }
    builder.report().status = Some(json!({"ancestors": ancestors}));
}

fn check_target(objects: &Objects, policy: &Name, service: &Name, section: &str) -> Result<(), Fault> {
    let oldest = of_service(objects, service).into_iter().find(|other| other.section == section);
    if let Some(older) = oldest.map(|oldest| oldest.name).filter(|oldest| *oldest != policy) {
        return Err(Fault::new(
            "Conflicted",
            format!("BackendTLSPolicy {older} has the same target and takes precedence"),
        ));
    }
    if !section.is_empty() && !ServiceSpec::read(objects, service).is_some_and(|spec| spec.has_port(section)) {
        return Err(Fault::new("TargetNotFound", format!("Service {service} has no port named {section:?}")));
    }
    Ok(())
}

/// The oldest first.
fn of_service<'a>(objects: &'a Objects, service: &Name) -> Vec<Targeting<'a>> {
    let mut found = Vec::new();
    for policy in objects.lookup(Input::Policies(service)) {
        let Some((name, object)) = objects.get_with_name(policy.kind, &policy.name) else { continue };
        let sections = targets(name, object).filter(|(target, _)| target == service);
        found.extend(sections.map(|(_, section)| Targeting { name, object, section }));
    }
    found
}

fn parse(objects: &Objects, name: &Name, object: &Value) -> Parsed {
    let (spec, malformed) = decode::spec::<BackendTlsPolicy<'_>>(object);
    let validation = &spec.validation;
    let (mut roots, mut unresolved) = (Vec::new(), None);
    for reference in &validation.ca_certificate_refs {
        match read_ca(objects, name, reference) {
            Ok(pem) => roots.extend(pem.into_iter().chain(*b"\n")),
            Err(fault) => unresolved = unresolved.or(Some(fault.at("spec.validation.caCertificateRefs"))),
        }
    }
    let invalid = |message: &str| Err(Fault::new("Invalid", message));
    let trust = match (validation.well_known_ca_certificates, &unresolved) {
        _ if has_members(spec.options) => invalid("spec.options: this controller has no options; remove the field"),
        (_, Some(fault)) if roots.is_empty() => Err(Fault::new("NoValidCACertificate", fault.message.clone())),
        // The API requires connections to fail while any reference is invalid.
        (_, Some(fault)) => invalid(&fault.message),
        ("", None) if !roots.is_empty() => Ok(Trust::Roots(crate::table::pem(roots))),
        ("System", None) => Ok(Trust::System),
        _ => invalid("spec.validation: set caCertificateRefs, or wellKnownCACertificates to System"),
    };
    let alt_name =
        |entry: &SubjectAltName<'_>| String::from(if entry.kind == "URI" { entry.uri } else { entry.hostname });
    let tls = malformed.as_deref().map_or(trust, invalid).map(|trust| BackendTls {
        server_name: validation.hostname.to_owned(),
        trust,
        subject_alt_names: validation.subject_alt_names.iter().map(alt_name).collect(),
        client_certificate: None,
    });
    Parsed { tls: tls.map(Arc::new), unresolved }
}

fn read_ca(objects: &Objects, policy: &Name, reference: &Reference<'_>) -> Result<Vec<u8>, Fault> {
    let Some((kind, name)) = ca_source(policy, reference) else {
        let message =
            format!("kind {:?} is not supported; use a ConfigMap or a Secret", reference.kind.unwrap_or_default());
        return Err(Fault::new("InvalidKind", message));
    };
    let invalid = |problem: &str| Fault::new("InvalidCACertificateRef", format!("{} {name} {problem}", kind.names().1));
    let object = objects.get(kind, &name).ok_or_else(|| invalid("does not exist"))?;
    if let Some(omission) = Omission::of(object, &|key| key == CA_KEY) {
        return Err(invalid(&omission.to_string()));
    }
    let pem = match kind {
        Kind::Secret => secret_data(object, CA_KEY).unwrap_or_default(),
        _ => text(&object["data"], CA_KEY).as_bytes().to_vec(),
    };
    parse_certificates(&pem).ok_or_else(|| invalid("has no certificates in PEM under the key ca.crt"))?;
    Ok(pem)
}

fn ca_source(policy: &Name, reference: &Reference<'_>) -> Option<(Kind, Name)> {
    let kind = [Kind::ConfigMap, Kind::Secret].into_iter().find(|kind| reference::is_kind(reference, *kind))?;
    Some((kind, Name::new(&policy.namespace, reference.name)))
}

/// The Services of a policy, each with the name of a port or an empty one.
pub(super) fn targets<'a>(policy: &'a Name, object: &'a Value) -> impl Iterator<Item = (Name, &'a str)> {
    let (spec, _) = decode::spec::<BackendTlsPolicy<'a>>(object);
    let services = spec.target_refs.into_iter().filter(|target| reference::is_kind(target, Kind::Service));
    services.map(|target| (Name::new(&policy.namespace, target.name), target.section_name.unwrap_or_default()))
}
