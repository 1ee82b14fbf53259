use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::client::Client;
use coracle_routes::Kind;
use coracle_routes::table::Name;
use http::{Request, Response};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::Source;

/// An API whose collections never change, and the last segments of the paths that were listed. `stuck` never responds.
fn api(collections: Value, stuck: &'static str) -> (Client, Arc<Mutex<BTreeSet<String>>>) {
    let listed: Arc<Mutex<BTreeSet<String>>> = Arc::default();
    let log = listed.clone();
    let service = tower::service_fn(move |request: Request<Body>| {
        let (path, query) = (request.uri().path().to_owned(), request.uri().query().unwrap_or_default().to_owned());
        let plural = path.rsplit('/').next().unwrap().to_owned();
        let mut items = collections[&plural].as_array().cloned().unwrap_or_default();
        if let Some((_, name)) = query.split_once("metadata.name%3D") {
            items.retain(|item| name.split('&').next() == item["metadata"]["name"].as_str());
        }
        log.lock().insert(plural.clone());
        async move {
            if query.contains("watch=true") || plural == stuck {
                return std::future::pending().await;
            }
            let is_missing = plural == "middlewares" || path.contains("/v1/tlsroutes");
            let list = json!({"metadata": {"resourceVersion": "1"}, "items": items});
            let response = Response::builder().status(if is_missing { 404 } else { 200 });
            response.body(Body::full(list.to_string())).map_err(BoxError::from)
        }
    });
    (Client::new(service), listed)
}

fn named(name: &str) -> Value {
    json!({"metadata": {"namespace": "shop", "name": name, "managedFields": [{}]}})
}

fn shop(class: &str) -> Value {
    let mut ingress = named("web");
    ingress["spec"] = json!({
        "ingressClassName": class,
        "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}},
        "tls": [{"hosts": ["shop.example.com"], "secretName": "certificate"}],
    });
    json!({
        "ingresses": [ingress],
        "services": [named("web"), named("database")],
        "secrets": [named("certificate"), named("password")],
    })
}

fn held(source: &Source, kind: Kind) -> Vec<&str> {
    source.objects().all(kind).map(|(name, _)| name.name.as_str()).collect()
}

#[tokio::test(start_paused = true)]
async fn the_last_valid_values_of_the_chart_outlast_a_restart() {
    let start = async |uid: &str, values: &str, secret: Option<&Value>| {
        let metadata = json!({"namespace": "kube-system", "name": "traefik", "uid": uid});
        let collections = json!({
            "helmchartconfigs": [{"metadata": metadata, "spec": {"valuesContent": values}}],
            "secrets": Vec::from_iter(secret),
        });
        let mut source = Source::new(api(collections, "").0);
        source.changed().await;
        (source.objects().cluster().entry_point(81).is_some(), source.unsaved_settings().cloned())
    };
    let valid = "ports: {web: {exposedPort: 81}}";
    let (_, record) = start("1", valid, None).await;
    for (uid, values, applies) in [("1", valid, true), ("1", "[", true), ("2", "[", false)] {
        assert_eq!(start(uid, values, record.as_ref()).await, (applies, None), "{uid} {values}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_route_of_ours_only_what_could_make_one_is_watched() {
    let idle = "customresourcedefinitions helmchartconfigs ingressclasses ingresses ingressroutes ingressroutetcps";
    for (collections, settings) in [(json!({}), ""), (shop("haproxy"), "helmcharts namespaces pods")] {
        let (client, listed) = api(collections, "");
        Source::new(client).changed().await;
        assert_eq!(
            *listed.lock(),
            BTreeSet::from_iter(idle.split(' ').chain(settings.split_whitespace()).map(str::to_owned))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_route_arrives_together_with_what_it_names_and_nothing_else() {
    let mut source = Source::new(api(shop("coracle"), "").0);
    source.changed().await;
    assert_eq!((held(&source, Kind::Service), held(&source, Kind::Secret)), (vec!["web"], vec!["certificate"]));
    let name = Name::new("shop", "certificate");
    assert!(source.is_known(Kind::Secret, &name) && !source.is_served(Kind::Middleware));
    assert_eq!(source.objects().get(Kind::Secret, &name).unwrap()["metadata"].get("managedFields"), None);
}

#[tokio::test(start_paused = true)]
async fn a_secret_that_cannot_be_listed_is_unknown_and_does_not_block_the_routes() {
    let mut source = Source::new(api(shop("coracle"), "secrets").0);
    source.changed().await;
    assert_eq!(held(&source, Kind::Ingress), ["web"]);
    assert!(!source.is_known(Kind::Secret, &Name::new("shop", "certificate")));
}

#[tokio::test(start_paused = true)]
async fn a_defined_kind_is_read_in_the_first_version_that_is_served() {
    let definitions = json!([{"metadata": {"name": "tlsroutes.gateway.networking.k8s.io"}}]);
    let mut source =
        Source::new(api(json!({"customresourcedefinitions": definitions, "tlsroutes": [named("mail")]}), "").0);
    source.changed().await;
    assert_eq!(held(&source, Kind::TlsRoute), ["mail"]);
    assert!(source.is_served(Kind::TlsRoute) && !source.is_served(Kind::Gateway));
}

#[tokio::test(start_paused = true)]
async fn gateways_that_cannot_be_listed_are_overdue() {
    let definitions = json!([{"metadata": {"name": "gateways.gateway.networking.k8s.io"}}]);
    for (stuck, is_overdue) in [("gateways", true), ("", false)] {
        let mut source = Source::new(api(json!({"customresourcedefinitions": definitions}), stuck).0);
        source.changed().await;
        assert_eq!(source.is_gateway_api_overdue(), is_overdue);
    }
}

#[tokio::test(start_paused = true)]
async fn traefiks_kinds_are_held_and_awaited() {
    let mut all = shop("coracle");
    all["ingressroutes"] = json!([named("route")]);
    let mut source = Source::new(api(all, "tlsoptions").0);
    assert!(tokio::time::timeout(std::time::Duration::from_secs(100), source.changed()).await.is_err());
    assert_eq!(held(&source, Kind::IngressRoute), ["route"]);
}

#[test]
fn a_proxy_of_the_previous_release_receives_every_switch_as_it_is_in_effect() {
    use coracle_apimachinery::defaults::{MIGRATED, RETIRED, WiderDefault};
    for (annotations, expected) in [(json!({RETIRED[1]: "false"}), "false"), (json!({MIGRATED: "true"}), "true")] {
        let system = json!({"metadata": {"annotations": annotations}});
        let settings = crate::settings_of(system, Value::Null, Vec::new(), false).unwrap();
        assert_eq!(settings["spec"]["defaults"][WiderDefault::UnverifiedBackends.annotation()], expected);
        assert!(RETIRED.iter().all(|key| settings["spec"]["defaults"][key] == "true"), "{settings}");
    }
}
