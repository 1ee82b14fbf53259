//! The bytes that the compiler of routes and the proxy hold. `src/api/apiserver/footprint/derived.rs` relies on them.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_proxy::Proxy;
use coracle_routes::{Compiler, Kind, Objects};
use serde_json::{Value, json};

use crate::budget::{held, measure};

const SITES: usize = 200;

fn put(objects: &mut Objects, kind: Kind, name: &str, mut object: Value) {
    object["metadata"]["namespace"] = json!("shop");
    object["metadata"]["name"] = json!(name);
    objects.insert(kind, Arc::new(object));
}

fn with_service() -> Objects {
    let mut objects = Objects::default();
    put(&mut objects, Kind::Service, "web", json!({"spec": {"ports": [{"port": 80}]}}));
    objects
}

fn rule(host: &str, paths: usize) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let path = |number| json!({"path": format!("/{number}"), "pathType": "Prefix", "backend": backend});
    json!({"host": host, "http": {"paths": (0..paths).map(path).collect::<Value>()}})
}

/// What the process of a proxy holds besides the objects. No route may have a problem.
fn serve(objects: &mut Objects) -> (Compiler, Proxy) {
    let (mut compiler, proxy) = (Compiler::default(), Proxy::new(Default::default()));
    let all = objects.origins();
    proxy.change_table(|apply| drop(compiler.update(objects, &all, apply)));
    for origin in all.iter().filter(|origin| origin.kind == Kind::Ingress) {
        assert_eq!(compiler.report(origin).unwrap().problems, []);
    }
    (compiler, proxy)
}

/// The result of `work`, and the bytes that it holds for each site.
fn per_site<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let before = held();
    let result = work();
    (result, (held() - before) as usize / SITES)
}

#[test]
fn a_certificate_is_held_once_by_all_caches_and_tables() {
    let certificate = |number| {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let leaf = rcgen::CertificateParams::new([format!("s{number}.test")]).unwrap().self_signed(&key).unwrap();
        [leaf.pem().repeat(8), key.serialize_pem()]
    };
    let certificates = Vec::from_iter((0..SITES).map(certificate));
    let load = || {
        let mut objects = with_service();
        for (number, pems) in certificates.iter().enumerate() {
            let (name, host) = (format!("s{number}"), format!("s{number}.test"));
            let [chain, key] = pems.each_ref().map(|pem| BASE64_STANDARD.encode(pem));
            put(&mut objects, Kind::Secret, &name, json!({"data": {"tls.crt": chain, "tls.key": key}}));
            let spec = json!({"rules": [rule(&host, 1)], "tls": [{"hosts": [host], "secretName": name}]});
            put(&mut objects, Kind::Ingress, &name, json!({"spec": spec}));
        }
        objects
    };
    let pem = certificates[0].concat().len();
    let (mut objects, first) = per_site(load);
    let (_others, second) = per_site(load);
    let ((_compiler, proxy), served) = per_site(|| serve(&mut objects));
    println!("PEM: {pem}, first cache: {first}, second cache: {second}, compiled and served: {served}");
    assert_eq!(proxy.certificates(443, "s7.test")[0].name, "s7");
    assert!(first < pem + 2000, "{first} bytes in the first cache, for {pem} of PEM");
    assert!(second < 1000, "{second} bytes in the second cache");
    assert!(served < 10_000, "{served} bytes in the compiler and the proxy");
}

#[test]
fn the_paths_of_an_ingress_do_not_multiply_its_annotations() {
    let peak = |annotations: Value| {
        let mut objects = with_service();
        let ingress = json!({"metadata": {"annotations": annotations}, "spec": {"rules": [rule("a.test", SITES)]}});
        put(&mut objects, Kind::Ingress, "web", ingress);
        measure(|| drop(serve(&mut objects))).heap
    };
    let plain = peak(json!({}));
    let nginx = |name: &str| format!("nginx.ingress.kubernetes.io/{name}");
    for annotations in [
        json!({nginx("enable-cors"): "true", nginx("cors-allow-headers"): "a,".repeat(3000)}),
        json!({nginx("denylist-source-range"): "192.0.2.1,".repeat(2000)}),
        json!({nginx("auth-url"): "http://web/", nginx("auth-response-headers"): "a,".repeat(1000)}),
    ] {
        let extra = peak(annotations.clone()).saturating_sub(plain);
        assert!(extra < 1 << 20, "{extra} bytes for {:.100}", annotations.to_string());
    }
}
