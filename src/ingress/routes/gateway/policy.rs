//! BackendTLSPolicies: which one applies to a Service's port, and their status for each Gateway that uses it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::json::{items, text};
use serde_json::{Value, json};

use super::condition::{ACCEPTED, Fault, RESOLVED_REFS, unless};
use super::spec::has_members;
use super::{GROUP, reference};
use crate::CONTROLLER;
use crate::builder::Builder;
use crate::objects::{Kind, Objects};
use crate::resolve::{parse_certificates, secret_data};
use crate::table::{BackendTls, Name, Origin, Trust};

const CA_KEY: &str = "ca.crt";

/// All policies, the oldest first.
pub(super) struct Policies<'a> {
    objects: &'a Objects,
    policies: Vec<Policy<'a>>,
    /// By Service: the port's name, which is empty for all ports, and the policy's position.
    targets: BTreeMap<Name, Vec<(&'a str, usize)>>,
}

struct Policy<'a> {
    name: &'a Name,
    object: &'a Value,
    /// Parsed on first use.
    parsed: Option<Parsed>,
    /// The Gateways that use a target, each with the reason why the policy does not apply there.
    ancestors: BTreeMap<Name, Option<Fault>>,
}

struct Parsed {
    tls: Result<Arc<BackendTls>, Fault>,
    unresolved: Option<Fault>,
}

/// The ConfigMaps and Secrets with the CAs of `services`.
pub(super) fn references(objects: &Objects, services: &BTreeSet<Name>) -> Vec<(Kind, Name)> {
    let mut found = Vec::new();
    for (name, policy) in objects.all(Kind::BackendTlsPolicy) {
        if targets(name, policy).any(|(service, _)| services.contains(&service)) {
            found
                .extend(items(&policy["spec"]["validation"]["caCertificateRefs"]).filter_map(|ca| ca_source(name, ca)));
        }
    }
    found
}

impl<'a> Policies<'a> {
    pub(super) fn new(objects: &'a Objects) -> Self {
        let mut this = Self { objects, policies: Vec::new(), targets: BTreeMap::new() };
        for (at, (name, object)) in objects.by_age(Kind::BackendTlsPolicy).into_iter().enumerate() {
            for (service, section) in targets(name, object) {
                this.targets.entry(service).or_default().push((section, at));
            }
            this.policies.push(Policy { name, object, parsed: None, ancestors: BTreeMap::new() });
        }
        this
    }

    /// The TLS settings for a Service's port, if it has a policy. One for the port precedes one for the whole Service.
    pub(super) fn tls(&mut self, service: &Name, port_name: &str) -> Option<Result<Arc<BackendTls>, Fault>> {
        let targets = self.targets.get(service)?;
        let oldest = |wanted: &str| targets.iter().find(|(section, _)| *section == wanted);
        let (_, at) = oldest(port_name).or_else(|| oldest(""))?;
        let policy = &mut self.policies[*at];
        let field = format!("BackendTLSPolicy {}", policy.name);
        Some(policy.parsed(self.objects).tls.clone().map_err(|fault| fault.at(&field)))
    }

    /// Records that a route of `gateway` uses `service`.
    pub(super) fn mark_used(&mut self, service: &Name, gateway: &Name) {
        let Some(targets) = self.targets.get(service) else { return };
        let ports = self.objects.get(Kind::Service, service).map_or(&Value::Null, |object| &object["spec"]["ports"]);
        let mut winners = BTreeMap::new();
        for &(section, at) in targets {
            let winner = *winners.entry(section).or_insert(at);
            let fault = if winner != at {
                let older = self.policies[winner].name;
                Some(Fault::new(
                    "Conflicted",
                    format!("BackendTLSPolicy {older} has the same target and takes precedence"),
                ))
            } else if !section.is_empty() && !items(ports).any(|port| port["name"] == section) {
                Some(Fault::new("TargetNotFound", format!("Service {service} has no port named {section:?}")))
            } else {
                None
            };
            let known = self.policies[at].ancestors.entry(gateway.clone()).or_default();
            *known = known.take().or(fault);
        }
    }

    /// Records the problems and the wanted status of the policies that our Gateways use.
    pub(super) fn report(self, builder: &mut Builder<'_>) {
        for mut policy in self.policies.into_iter().filter(|policy| !policy.ancestors.is_empty()) {
            let origin = Origin { kind: Kind::BackendTlsPolicy, name: policy.name.clone() };
            let (object, gateways) = (policy.object, std::mem::take(&mut policy.ancestors));
            let parsed = policy.parsed(self.objects);
            let mut ancestors = Vec::new();
            for (gateway, fault) in &gateways {
                let refusal = fault.as_ref().or(parsed.tls.as_ref().err());
                refusal.into_iter().chain(&parsed.unresolved).for_each(|fault| fault.report(builder, &origin));
                ancestors.push(json!({
                    "ancestorRef": {"group": GROUP, "kind": "Gateway", "namespace": gateway.namespace, "name": gateway.name},
                    "controllerName": CONTROLLER,
                    "conditions": [unless(object, ACCEPTED, refusal), unless(object, RESOLVED_REFS, parsed.unresolved.as_ref())],
                }));
            }
            builder.report(&origin).status = Some(json!({"ancestors": ancestors}));
        }
    }
}

impl Policy<'_> {
    fn parsed(&mut self, objects: &Objects) -> &Parsed {
        self.parsed.get_or_insert_with(|| parse(objects, self.name, &self.object["spec"]))
    }
}

fn parse(objects: &Objects, name: &Name, spec: &Value) -> Parsed {
    let validation = &spec["validation"];
    let (mut roots, mut unresolved) = (Vec::new(), None);
    for reference in items(&validation["caCertificateRefs"]) {
        match read_ca(objects, name, reference) {
            Ok(pem) => roots.extend(pem.into_iter().chain([b'\n'])),
            Err(fault) => unresolved = unresolved.or(Some(fault.at("spec.validation.caCertificateRefs"))),
        }
    }
    let invalid = |message: &str| Err(Fault::new("Invalid", message));
    let trust = match (text(validation, "wellKnownCACertificates"), &unresolved) {
        _ if has_members(&spec["options"]) => invalid("spec.options: this controller has no options; remove the field"),
        (_, Some(fault)) if roots.is_empty() => Err(Fault::new("NoValidCACertificate", fault.message.clone())),
        // The API requires connections to fail while any reference is invalid.
        (_, Some(fault)) => invalid(&fault.message),
        ("", None) if !roots.is_empty() => Ok(Trust::Roots(roots)),
        ("System", None) => Ok(Trust::System),
        _ => invalid("spec.validation: set caCertificateRefs, or wellKnownCACertificates to System"),
    };
    let alt_name = |entry: &Value| text(entry, if entry["type"] == "URI" { "uri" } else { "hostname" }).to_owned();
    let tls = trust.map(|trust| BackendTls {
        server_name: text(validation, "hostname").to_owned(),
        trust,
        subject_alt_names: items(&validation["subjectAltNames"]).map(alt_name).collect(),
        client_certificate: None,
    });
    Parsed { tls: tls.map(Arc::new), unresolved }
}

fn read_ca(objects: &Objects, policy: &Name, reference: &Value) -> Result<Vec<u8>, Fault> {
    let Some((kind, name)) = ca_source(policy, reference) else {
        let message = format!("kind {} is not supported; use a ConfigMap or a Secret", reference["kind"]);
        return Err(Fault::new("InvalidKind", message));
    };
    let invalid = |problem: &str| Fault::new("InvalidCACertificateRef", format!("{} {name} {problem}", kind.names().1));
    let object = objects.get(kind, &name).ok_or_else(|| invalid("does not exist"))?;
    let pem = match kind {
        Kind::Secret => secret_data(object, CA_KEY).unwrap_or_default(),
        _ => text(&object["data"], CA_KEY).as_bytes().to_vec(),
    };
    parse_certificates(&pem).ok_or_else(|| invalid("has no certificates in PEM under the key ca.crt"))?;
    Ok(pem)
}

fn ca_source(policy: &Name, reference: &Value) -> Option<(Kind, Name)> {
    let kind = [Kind::ConfigMap, Kind::Secret].into_iter().find(|kind| reference::is_kind(reference, *kind))?;
    Some((kind, Name::new(&policy.namespace, text(reference, "name"))))
}

/// The Services of a policy, each with the name of a port or an empty one.
fn targets<'a>(policy: &'a Name, object: &'a Value) -> impl Iterator<Item = (Name, &'a str)> {
    let services = items(&object["spec"]["targetRefs"]).filter(|target| reference::is_kind(target, Kind::Service));
    services.map(|target| (Name::new(&policy.namespace, text(target, "name")), text(target, "sectionName")))
}
