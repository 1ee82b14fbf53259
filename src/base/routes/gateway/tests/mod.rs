use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::json::{items, text};
use serde_json::{Value, json};

use super::*;
use crate::filter::{Filter, PathChange};
use crate::table::{Backend, Name, Origin, Protocol, Rule, Site, Target};
use crate::{CONTROLLER, Compiled, Objects, Options, compile};

/// Objects that are one second younger each, with the class `ours` and the Service `a/web`.
struct World {
    objects: Objects,
    age: u32,
}

impl World {
    fn new() -> Self {
        let mut world = Self { objects: Objects::default(), age: 0 };
        world.put(Kind::GatewayClass, "/ours", json!({"spec": {"controllerName": CONTROLLER}}));
        world.service("a/web");
        world
    }

    /// With the Gateway `a/edge`, which accepts routes of all namespaces on port 80.
    fn with_gateway() -> Self {
        let mut world = Self::new();
        let mut listener = http("http", 80, None);
        listener["allowedRoutes"] = json!({"namespaces": {"from": "All"}});
        world.gateway("a/edge", json!({"listeners": [listener]}));
        world
    }

    fn put(&mut self, kind: Kind, name: &str, mut object: Value) {
        self.age += 1;
        let (Name { namespace, name }, metadata) = (named(name), &mut object["metadata"]);
        metadata["namespace"] = namespace.into();
        metadata["name"] = name.into();
        metadata["generation"] = 3.into();
        metadata["creationTimestamp"] = format!("2026-01-01T00:00:{:02}Z", self.age).into();
        self.objects.insert(kind, Arc::new(object));
    }

    fn service(&mut self, name: &str) {
        let ports = json!([{"name": "http", "port": 80}, {"name": "tls", "port": 443, "appProtocol": "https"}]);
        self.put(Kind::Service, name, json!({"spec": {"ports": ports}}));
    }

    fn gateway(&mut self, name: &str, mut spec: Value) {
        spec["gatewayClassName"] = "ours".into();
        self.put(Kind::Gateway, name, json!({"spec": spec}));
    }

    /// The parent defaults to `a/edge`.
    fn route(&mut self, kind: Kind, name: &str, mut spec: Value) {
        if spec["parentRefs"].is_null() {
            spec["parentRefs"] = json!([{"namespace": "a", "name": "edge"}]);
        }
        self.put(kind, name, json!({"spec": spec}));
    }

    /// A certificate that is also a CA.
    fn secret(&mut self, name: &str) {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = rcgen::CertificateParams::new(["a.test".to_owned()]).unwrap().self_signed(&key).unwrap();
        let (chain, key) = (pem("CERTIFICATE", certificate.der()), pem("PRIVATE KEY", &key.serialize_der()));
        self.put(Kind::Secret, name, json!({"data": {"tls.crt": chain, "ca.crt": chain, "tls.key": key}}));
    }

    fn grant(&mut self, name: &str, from: &str, to: Value) {
        let from = json!([{"group": GROUP, "kind": from, "namespace": "a"}]);
        self.put(Kind::ReferenceGrant, name, json!({"spec": {"from": from, "to": [to]}}));
    }

    /// Compiles with only the Services, Secrets and ConfigMaps that `references` names, as the proxies do.
    fn compile(&self) -> Compiled {
        let (mut objects, references) = (self.objects.clone(), crate::references(&self.objects));
        for kind in [Kind::Service, Kind::Secret, Kind::ConfigMap] {
            for (name, _) in self.objects.all(kind).filter(|(name, _)| !references.contains(&(kind, Name::clone(name))))
            {
                objects.remove(kind, name);
            }
        }
        compile(&objects, &Options::default())
    }

    fn status(&self, kind: Kind, name: &str) -> Value {
        self.compile().reports[&Origin { kind, name: named(name) }].status.clone().unwrap()
    }

    /// The conditions of an HTTPRoute's first parent.
    fn route_status(&self, name: &str) -> String {
        faults(&self.status(Kind::HttpRoute, name)["parents"][0])
    }

    fn sites(&self, port: u16) -> Vec<Site> {
        self.compile().table.ports.remove(&port).map(|port| port.sites).unwrap_or_default()
    }

    fn rules(&self) -> Vec<Rule> {
        self.sites(80).into_iter().flat_map(|site| site.hosts).flat_map(|host| host.rules).collect()
    }

    fn backend(&self) -> Backend {
        self.rules()[0].route.backends[0].clone()
    }
}

fn pem(label: &str, der: &[u8]) -> String {
    STANDARD.encode(format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der)))
}

fn named(name: &str) -> Name {
    let (namespace, name) = name.split_once('/').unwrap();
    Name::new(namespace, name)
}

fn http(name: &str, port: u16, hostname: Option<&str>) -> Value {
    json!({"name": name, "port": port, "protocol": "HTTP", "hostname": hostname})
}

fn https(secret: Value) -> Value {
    json!({"name": "https", "port": 443, "protocol": "HTTPS", "hostname": "a.test", "tls": {"certificateRefs": [secret]}})
}

fn to_web(port: u16) -> Value {
    json!([{"backendRefs": [{"name": "web", "port": port}]}])
}

/// The conditions that are not as in a healthy object, such as `Accepted=False:NoMatchingParent`.
fn faults(holder: &Value) -> String {
    let is_fault = |it: &&Value| it["reason"] != it["type"] && it["reason"] != "NoConflicts";
    let describe = |it: &Value| format!("{}={}:{}", text(it, "type"), text(it, "status"), text(it, "reason"));
    items(&holder["conditions"]).filter(is_fault).map(describe).collect::<Vec<_>>().join(" ")
}

fn is_closed(rule: &Rule) -> bool {
    rule.route.filters == [Filter::Respond(http::StatusCode::INTERNAL_SERVER_ERROR)] && rule.route.backends.is_empty()
}

mod gateways;
mod routes;
mod status;
