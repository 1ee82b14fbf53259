//! The bounds on what a source holds of Secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::client::Client;
use coracle_routes::table::Name;
use coracle_routes::{Kind, Omission};
use http::{Request, Response};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::Source;
use crate::queue::TURNS;

const LATENCY: Duration = Duration::from_millis(100);
/// In base64. A namespace has room for 49 of these.
const LARGE: usize = 340_000;

/// By name; the only Ingress is `web`.
#[derive(Default)]
struct State {
    objects: BTreeMap<String, Value>,
    events: BTreeMap<String, Value>,
    /// The paths that have been watched.
    watched: BTreeSet<String>,
    /// Whether the next watch of Secrets cannot resume.
    is_history_lost: bool,
    /// How long a list takes after it has read its object, beyond [`LATENCY`].
    delay: Duration,
    lists: usize,
    listing: usize,
    listing_max: usize,
}

#[derive(Clone, Default)]
struct Api(Arc<Mutex<State>>);

impl Api {
    /// Secrets that the Ingress names, of which the last is the oldest.
    fn with_certificates(count: usize, bytes: usize) -> Self {
        let api = Self::default();
        (0..count).for_each(|number| api.certificate(number, bytes));
        let tls: Value = (0..count).map(|number| json!({"secretName": format!("s{number}")})).collect();
        api.put("web", json!({"spec": {"ingressClassName": "coracle", "tls": tls}}));
        api
    }

    fn certificate(&self, number: usize, bytes: usize) {
        let metadata =
            json!({"creationTimestamp": format!("{}-01-01T00:00:00Z", 9000 - number), "annotations": {"copy": "x"}});
        self.put(
            &format!("s{number}"),
            json!({"metadata": metadata, "data": {"tls.crt": "A".repeat(bytes), "auth": "eA=="}}),
        );
    }

    fn put(&self, name: &str, mut object: Value) {
        object["metadata"]["namespace"] = json!("shop");
        object["metadata"]["name"] = json!(name);
        let mut state = self.0.lock();
        state.events.insert(name.to_owned(), json!({"type": "MODIFIED", "object": object}));
        state.objects.insert(name.to_owned(), object);
    }

    async fn respond(&self, uri: String) -> Value {
        let selected = uri.split_once("metadata.name%3D").and_then(|(_, rest)| rest.split('&').next());
        let name = if uri.contains("/ingresses?") { "web" } else { selected.unwrap_or_default() };
        if let Some((path, _)) = uri.split_once('?').filter(|(_, query)| query.contains("watch=true")) {
            return self.event(path, uri.contains("sendInitialEvents=false")).await;
        }
        let count = usize::from(uri.contains("/shop/secrets"));
        self.0.lock().listing += count;
        let object = self.0.lock().objects.get(name).cloned();
        let delay = self.0.lock().delay;
        tokio::time::sleep(LATENCY + delay).await;
        let mut state = self.0.lock();
        state.listing_max = state.listing_max.max(state.listing);
        state.listing -= count;
        state.lists += count;
        if name == "web" {
            state.events.remove(name);
        }
        json!({"metadata": {"resourceVersion": "1"}, "items": Vec::from_iter(object)})
    }

    /// The one line of a watch.
    async fn event(&self, path: &str, begins_now: bool) -> Value {
        self.0.lock().watched.insert(path.to_owned());
        let is_watched = |name: &String| path.ends_with(if name == "web" { "/ingresses" } else { "/v1/secrets" });
        if begins_now {
            self.0.lock().events.retain(|name, _| !is_watched(name));
            return json!({"type": "BOOKMARK", "object": {"metadata": {"resourceVersion": "1"}}});
        }
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let mut state = self.0.lock();
            if path == "/api/v1/secrets" && std::mem::take(&mut state.is_history_lost) {
                return json!({"type": "ERROR", "object": {"kind": "Status", "code": 410, "reason": "Expired"}});
            }
            let name = state.events.keys().find(|name| is_watched(name)).cloned();
            if let Some(event) = name.and_then(|name| state.events.remove(&name)) {
                return event;
            }
        }
    }

    async fn source(&self) -> Source {
        let api = self.clone();
        let mut source = Source::new(Client::new(tower::service_fn(move |request: Request<Body>| {
            let api = api.clone();
            let uri = request.uri().to_string();
            async move {
                let document = api.respond(uri).await;
                Ok::<_, BoxError>(Response::new(Body::full(format!("{document}\n"))))
            }
        })));
        source.changed().await;
        source
    }
}

async fn settle(source: &mut Source) {
    while tokio::time::timeout(Duration::from_secs(10), source.changed()).await.is_ok() {}
}

fn secret(source: &Source, number: usize) -> &Value {
    source.objects().get(Kind::Secret, &Name::new("shop", &format!("s{number}"))).unwrap()
}

fn omitted(source: &Source) -> Vec<&str> {
    let all = source.objects().all(Kind::Secret);
    all.filter(|(_, secret)| Omission::of(secret, &|_| true).is_some()).map(|(name, _)| name.name.as_str()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_key_is_held_only_once_a_route_reads_it() {
    let api = Api::with_certificates(1, 4);
    let mut source = api.source().await;
    assert_eq!(secret(&source, 0)["data"], json!({"tls.crt": "AAAA"}));
    assert_eq!(secret(&source, 0)["metadata"].get("annotations"), None);
    let mut ingress = api.0.lock().objects["web"].clone();
    ingress["metadata"]["annotations"] = json!({"nginx.ingress.kubernetes.io/auth-secret": "s0"});
    ingress["spec"]["defaultBackend"] = json!({"service": {"name": "web", "port": {"number": 80}}});
    api.put("web", ingress);
    source.changed().await;
    assert_eq!(secret(&source, 0)["data"], json!({"tls.crt": "AAAA", "auth": "eA=="}));
}

#[tokio::test(start_paused = true)]
async fn the_youngest_secrets_of_a_full_namespace_wait_for_room() {
    let api = Api::with_certificates(51, LARGE);
    let mut source = api.source().await;
    assert_eq!(omitted(&source), ["s0", "s1"]);
    assert_eq!(secret(&source, 0).get("data"), None);
    for (bytes, expected) in [(4, &["s0"][..]), (LARGE, &["s0", "s1"])] {
        api.certificate(50, bytes);
        settle(&mut source).await;
        assert_eq!(omitted(&source), expected);
    }
    let deleted = api.0.lock().objects.remove("s9");
    api.0.lock().events.insert("s9".to_owned(), json!({"type": "DELETED", "object": deleted}));
    settle(&mut source).await;
    assert_eq!(omitted(&source), ["s0"]);
}

#[tokio::test(start_paused = true)]
async fn a_thousand_long_chains_are_listed_in_turns_and_all_arrive_with_their_route() {
    let api = Api::with_certificates(1000, 16_000);
    let source = api.source().await;
    assert_eq!(source.objects().names(Kind::Secret).count(), 1000);
    assert_eq!(omitted(&source), [""; 0]);
    let state = api.0.lock();
    assert_eq!(state.listing_max, TURNS);
    assert_eq!(state.lists, 1000);
    assert_eq!(Vec::from_iter(state.watched.iter().filter(|path| path.ends_with("/secrets"))), ["/api/v1/secrets"]);
}

#[tokio::test(start_paused = true)]
async fn only_the_secrets_that_routes_name_are_read_after_a_change() {
    let api = Api::with_certificates(15, 4);
    let mut source = api.source().await;
    (0..20).for_each(|number| api.certificate(number, 1_100_000));
    settle(&mut source).await;
    assert_eq!(api.0.lock().lists, 2 * 15);
    assert_eq!(omitted(&source).len(), 15);
    assert!(secret(&source, 0).to_string().len() < 500);
}

#[tokio::test(start_paused = true)]
async fn changes_that_the_watch_has_missed_are_found() {
    let api = Api::with_certificates(2, 4);
    let mut source = api.source().await;
    api.certificate(0, 8);
    api.0.lock().objects.remove("s1");
    api.0.lock().is_history_lost = true;
    settle(&mut source).await;
    assert_eq!(secret(&source, 0)["data"], json!({"tls.crt": "AAAAAAAA"}));
    assert_eq!(source.objects().names(Kind::Secret).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_change_during_a_read_is_followed_by_another_read() {
    let api = Api::with_certificates(1, 4);
    let mut source = api.source().await;
    api.0.lock().delay = Duration::from_secs(3);
    for bytes in [8, 12] {
        api.certificate(0, bytes);
        _ = tokio::time::timeout(Duration::from_millis(1500), source.changed()).await;
    }
    settle(&mut source).await;
    assert_eq!(secret(&source, 0)["data"]["tls.crt"], "A".repeat(12));
}
