//! Host names on a port that the Gateways of several namespaces share.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_apimachinery::regexp::Steps;
use coracle_routes::{CONTROLLER, Compiler, Kind, Objects};
use serde_json::{Value, json};

use super::support::certificate;
use crate::{Options, Proxy};

fn put(objects: &mut Objects, kind: Kind, namespace: &str, mut object: Value) {
    let created = format!("{:04}", objects.origins().len());
    object["metadata"] = json!({"namespace": namespace, "name": "x", "creationTimestamp": created});
    objects.insert(kind, Arc::new(object));
}

/// `shop` owns `shop.test` and `cart.shop.test`. Each namespace has a listener and a route without a host name.
fn proxy(port: u16, protocol: &str, kind: Kind, gateways: &[(&str, &str)]) -> Proxy {
    let objects = &mut Objects::default();
    put(objects, Kind::GatewayClass, "", json!({"spec": {"controllerName": CONTROLLER}}));
    put(
        objects,
        Kind::Ingress,
        "shop",
        json!({"spec": {"rules": [{"host": "shop.test"}, {"host": "cart.shop.test"}]}}),
    );
    for (namespace, host) in gateways {
        let pem = certificate(&["shop.test"]);
        let data =
            json!({"tls.crt": BASE64_STANDARD.encode(&pem.chain[..]), "tls.key": BASE64_STANDARD.encode(&pem.key[..])});
        put(objects, Kind::Secret, namespace, json!({"data": data}));
        let tls = json!({"certificateRefs": [{"name": "x"}]});
        let listener = json!({"name": "l", "port": port, "protocol": protocol, "hostname": host, "tls": tls});
        put(objects, Kind::Gateway, namespace, json!({"spec": {"gatewayClassName": "x", "listeners": [listener]}}));
        put(objects, kind, namespace, json!({"spec": {"parentRefs": [{"name": "x"}], "rules": [{}]}}));
    }
    let (proxy, all) = (Proxy::new(Options::default()), objects.origins());
    proxy.change_table(|apply| drop(Compiler::new(Default::default()).update(objects, &all, apply)));
    proxy
}

#[test]
fn an_owned_name_reaches_only_its_owner_on_every_port() {
    let gateways = [("any", ""), ("wild", "*.shop.test"), ("shop", "")];
    let (request, ()) = http::Request::new(()).into_parts();
    for (port, count, owner) in [(443, 2, None), (8443, 2, None), (443, 3, Some("shop")), (8443, 3, Some("shop"))] {
        let router = proxy(port, "HTTPS", Kind::HttpRoute, &gateways[..count]).0.router();
        let served_by = |host| {
            let subject = coracle_routes::condition::Subject { host, ..Default::default() };
            let route = router.port(port)?.route(None, subject, &request, &mut Steps::new(1000)).ok()?;
            Some(route.stats.origin.as_ref()?.name.namespace.as_str())
        };
        let found = ["free.test", "a.shop.test", "shop.test", "cart.shop.test"].map(served_by);
        assert_eq!(found, [Some("any"), Some("wild"), owner, owner], "{port}");
        if owner.is_some() {
            let [all, own] = ["free.test", "cart.shop.test"].map(|name| router.handshake(port, name).1);
            assert!(own.len() == 1 && Arc::ptr_eq(&own[0], &all[1]), "{port}");
        }
    }
}

#[test]
fn a_stream_of_another_namespace_neither_takes_nor_hides_an_owned_name() {
    for port in [443, 8443] {
        for (gateways, owner) in [(&[("any", "")][..], None), (&[("any", ""), ("shop", "")][..], Some("shop"))] {
            let router = proxy(port, "TLS", Kind::TlsRoute, gateways).0.router();
            let served_by = |name| Some(router.handshake(port, name).0?.stats.origin.as_ref()?.name.namespace.clone());
            assert_eq!((served_by("free.test").as_deref(), served_by("shop.test").as_deref()), (Some("any"), owner));
        }
    }
}
