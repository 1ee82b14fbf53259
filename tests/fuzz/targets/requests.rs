//! URLs, selectors, small values and tokens; and whole requests to a server in this process.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use coracle_admission::Admission;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::field_selector::FieldSelector;
use coracle_apimachinery::selector::Selector;
use coracle_apimachinery::{quantity, time};
use coracle_apimachinery::{schedule::Schedule, timezone};
use coracle_apiserver::kinds::{fields, resources};
use coracle_apiserver::routing::options::{ListOptions, WriteOptions};
use coracle_apiserver::routing::query::{self, Query};
use coracle_apiserver::routing::request::RequestInfo;
use coracle_apiserver::{ApiServer, Parts};
use coracle_auth::pki::ClusterKeys;
use coracle_auth::{Authenticator, Authorizer, Identity, PeerCertificate, ServiceAccountTokens, UserInfo, jwt};
use coracle_common::dns::resolve::Resolver;
use coracle_storage::backend::{Log, LogError, StoreHandle};
use coracle_storage::objects::Objects;
use coracle_store::{Command, Op, Options, Response, Store, Txn, Writer};
use coracle_strategy::address;
use coracle_strategy::service::allocation::ServiceNetwork;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{HeaderMap, Method, Request};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tower::ServiceExt;

use super::{Shape, Target, shape};
use crate::budget::Budget;

fn url(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let (method, uri) = text.split_once(' ').unwrap_or(("GET", text));
    let (path, query) = uri.split_once('?').map_or((uri, None), |(path, query)| (path, Some(query)));
    let (Some(path), Ok(method)) = (query::decode(path, false), method.parse::<Method>()) else { return };
    let query = Query::parse(query);
    if let Ok(info) = RequestInfo::new(&method, &path, &query) {
        let _ = (info.attributes(), info.is_read_only());
    }
    let pods = resources::builtin("", "pods").unwrap();
    for watch in [false, true] {
        let _ = ListOptions::new(&query, pods, watch).map(|options| options.revision());
    }
    for kind in ["CreateOptions", "PatchOptions"] {
        let _ = WriteOptions::new(&query, kind, kind == "PatchOptions");
    }
}

pub const URL: Target = Target {
    name: "url",
    run: url,
    budget: Budget { heap: (64 << 10, 256), time: (20_000, 50) },
    words: &[
        "/api/v1/",
        "/apis/apps/v1/",
        "namespaces/",
        "pods/",
        "/status",
        "/proxy/",
        "watch/",
        "?watch=1",
        "&labelSelector=a%3Db",
        "&fieldSelector=metadata.name%3Da",
        "&limit=1",
        "&continue=e30",
        "&resourceVersion=0",
        "&resourceVersionMatch=Exact",
        "&fieldManager=",
        "&dryRun=All",
        "&sendInitialEvents=true",
        "%2F",
        "%00",
        "%",
        "//",
        "/../",
    ],
    shapes: &[
        shape("GET /api/v1/pods?", "a#=b&", "watch=1"),
        shape("GET /api/v1/pods?", "dryRun=All&", "fieldManager=%00"),
        shape("GET /api/v1/pods?labelSelector=", "a,", "b"),
        shape("GET /", "a/", ""),
        shape("PATCH /?fieldManager=", "%01", ""),
    ],
};

fn selector(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let labels: BTreeMap<String, String> = [("a".to_owned(), "b".to_owned()), ("n".to_owned(), "7".to_owned())].into();
    if let Ok(selector) = Selector::parse(text) {
        selector.matches(&labels);
    }
    let pods = resources::builtin("", "pods").unwrap();
    let _ = FieldSelector::parse(text).and_then(|selector| fields::for_resource(selector, pods));
    if let Ok(object) = serde_json::from_str(text) {
        Selector::from_json(&object).map(|selector| selector.matches(&labels));
    }
}

pub const SELECTOR: Target = Target {
    name: "selector",
    run: selector,
    budget: Budget { heap: (64 << 10, 512), time: (20_000, 50) },
    words: &[
        " in (",
        " notin (",
        ")",
        ",",
        "!",
        "=",
        "==",
        "!=",
        ">",
        "<",
        "a/b",
        "metadata.name=",
        "\\",
        "\\=",
        "\0",
        "é",
    ],
    shapes: &[
        shape("", "a#=b,", "c"),
        shape("a in (", "b#,", "c)"),
        shape("a notin (", "b,", "c)"),
        shape("a in (", ",", ")"),
        shape("", "!", "a"),
        shape("", "=", "a"),
        shape("", "spec.nodeName!=a#,", "metadata.name=a"),
        shape("metadata.name=", "\\\\", ""),
        shape("a=", "é", ""),
        shape("{\"matchExpressions\":[", "{\"key\":\"a#\",\"operator\":\"In\",\"values\":[\"b\"]},", "{}]}"),
    ],
};

/// Every small value that has a language of its own.
fn scalar(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let _ = quantity::canonical(text);
    if let Ok(mut amount) = quantity::Quantity::parse(text) {
        amount.add(amount);
        amount.sub(quantity::Quantity::from_int(1, amount.notation));
        let _ = (amount.to_string(), amount.value(), amount.milli_value(), amount.rounded_to_milli());
    }
    let _ = (time::canonical(text), time::canonical_micro(text));
    let _ = timezone::load(text);
    let _ = address::address_faults(text);
    let _ = (coracle_common::join::Token::parse(text), coracle_common::join::Login::from_authorization(text));
    let _ = coracle_image_format::Reference::parse(text);
    let now = jiff::Timestamp::constant(1_800_000_000, 0);
    if let Ok(schedule) = Schedule::parse(text, jiff::tz::TimeZone::UTC) {
        let _ = (schedule.next(now), schedule.last_before(now));
    }
}

pub const SCALAR: Target = Target {
    name: "scalar",
    run: scalar,
    budget: Budget { heap: (64 << 10, 64), time: (200_000, 20) },
    words: &[
        "Ki",
        "Ei",
        "m",
        "n",
        "e",
        "E",
        "1e",
        "-",
        "+",
        ".",
        "0",
        "*/",
        "@every ",
        "1h",
        "@yearly",
        "mon-fri",
        " * * * *",
        "jan",
        "T",
        "Z",
        "+23:59",
        "::",
        "/64",
        "K10",
        "::node:",
        "@sha256:",
        "Europe/Vienna",
        "..",
        "/",
    ],
    shapes: &[
        shape("", "1", "Ki"),
        shape("0.", "1", "e9"),
        shape("1e", "1", ""),
        shape("", "1,", "1 * * * *"),
        shape("@every ", "1s", ""),
        shape("a/", "b/", "c:d"),
        shape("2026-01-01T00:00:00.", "1", "Z"),
    ],
};

static KEYS: LazyLock<Arc<ClusterKeys>> = LazyLock::new(|| Arc::new(ClusterKeys::generate(SystemTime::now()).unwrap()));

/// The log of a single server, in memory.
struct Memory {
    store: Store,
    writer: Mutex<Writer>,
}

impl Log for Memory {
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Response, LogError>> {
        let applied = self.writer.lock().apply(vec![command], Bytes::new());
        let answer = applied.map_err(|error| LogError::Refused(error.into())).map(|mut answers| answers.pop().unwrap());
        Box::pin(async move { answer })
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<u64, LogError>> {
        let revision = self.store.revision();
        Box::pin(async move { Ok(revision) })
    }
}

/// A backend that holds what requests need.
pub fn backend() -> StoreHandle {
    let (store, writer) = Store::open(Options::memory()).unwrap();
    let backend = StoreHandle::new(store.clone(), Arc::new(Memory { store, writer: Mutex::new(writer) }));
    let object = |kind: &str, name: &str| json!({ "apiVersion": "v1", "kind": kind, "metadata": { "namespace": "default", "name": name, "uid": "u" } });
    for (key, object) in [
        (
            "namespaces/default",
            json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "default", "uid": "n" } }),
        ),
        ("serviceaccounts/default/default", object("ServiceAccount", "default")),
        ("configmaps/default/a", object("ConfigMap", "a")),
    ] {
        let put = Op::Put { key: format!("/registry/core/{key}").into(), value: object.to_string().into(), lease: 0 };
        backend.txn(Txn { then: vec![put], ..Txn::default() }).now_or_never().unwrap().unwrap();
    }
    backend
}

fn authenticator(backend: &StoreHandle) -> Authenticator {
    let objects = Objects::new(backend.store().clone());
    let tokens = ServiceAccountTokens::new(KEYS.clone(), objects.clone(), "https://kubernetes.default.svc");
    Authenticator::new(KEYS.clone(), tokens, objects).unwrap()
}

/// A user with a client certificate.
pub fn identity(backend: &StoreHandle, name: &str, group: &str) -> Identity {
    let user = Arc::new(UserInfo { name: name.to_owned(), groups: vec![group.to_owned()], ..UserInfo::default() });
    let peer = PeerCertificate::Verified { user, not_after: SystemTime::now() + Duration::from_secs(60) };
    authenticator(backend)
        .authenticate(&peer, [127, 0, 0, 1].into(), &HeaderMap::new(), "/", SystemTime::now())
        .now_or_never()
        .unwrap()
        .unwrap()
}

/// A token as it stands, and one with these claims that is signed by the right key.
fn token(bytes: &[u8]) {
    static AUTHENTICATOR: LazyLock<Authenticator> = LazyLock::new(|| authenticator(&backend()));
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let _ = (jwt::unverified_issuer(text), jwt::verify::<Value>(text, &KEYS.service_account));
    let _ = AUTHENTICATOR.authenticate_token(text, &[]);
    if let Ok(claims) = serde_json::from_str(text) {
        let signed = KEYS.service_account[0].sign(&claims).unwrap();
        let _ = AUTHENTICATOR.authenticate_token(&signed, &["a".to_owned()]);
        let _ = AUTHENTICATOR.authenticate_token(&signed, &[]);
    }
    let mut headers = HeaderMap::new();
    if let Ok(value) = text.parse() {
        headers.insert(http::header::AUTHORIZATION, value);
        let _ = AUTHENTICATOR
            .authenticate(&PeerCertificate::None, [127, 0, 0, 1].into(), &headers, "/livez", SystemTime::now())
            .now_or_never();
    }
}

pub const TOKEN: Target = Target {
    name: "token",
    run: token,
    budget: Budget { heap: (64 << 10, 512), time: (50_000, 50) },
    words: &[
        "Bearer ",
        "Basic ",
        "eyJhbGciOiJFUzI1NiJ9",
        ".",
        "\"iss\":\"https://kubernetes.default.svc\",",
        "\"aud\":[\"a\"],",
        "\"aud\":\"a\",",
        "\"exp\":9999999999,",
        "\"nbf\":0,",
        "\"sub\":\"system:serviceaccount:default:default\",",
        "\"kubernetes.io\":{",
        "\"serviceaccount\":{\"name\":\"default\",\"uid\":\"u\"},",
        "\"namespace\":\"default\",",
        "null",
    ],
    shapes: &[
        shape("{\"iss\":\"https://kubernetes.default.svc\",\"aud\":[", "\"a#\",", "\"b\"]}"),
        shape("", "a.", "b"),
        shape("Bearer ", "a", ""),
    ],
};

/// Requests to a fresh server from somebody who may do everything: `METHOD URL`, headers, an empty line and the body; `%%` on a line
/// of its own is between two.
fn request(bytes: &[u8]) {
    thread_local! {
        static RUNTIME: tokio::runtime::Runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    }
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let backend = backend();
    let authorizer = Authorizer::new(backend.store().clone());
    let identity = identity(&backend, "admin", "system:masters");
    let server = ApiServer::new(Parts {
        admission: Admission::new(backend.clone(), authorizer.clone(), Resolver::new("/dev/null".into())),
        authorizer,
        backend,
        address: "10.0.0.1:6443".to_owned(),
        services: ServiceNetwork {
            ranges: vec!["10.43.0.0/16".parse().unwrap()],
            node_ports: 30000..=32767,
            load_balancer_pool: Default::default(),
        },
        shutdown: Default::default(),
    });
    for text in text.split("\n%%\n").take(8) {
        let (head, body) = text.split_once("\n\n").unwrap_or((text, ""));
        let mut lines = head.lines();
        let (method, url) = lines.next().and_then(|line| line.split_once(' ')).unwrap_or(("GET", "/"));
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in lines.filter_map(|line| line.split_once(": ")) {
            request = request.header(name, value);
        }
        let Ok(mut request) = request.body(Body::from(body.to_owned())) else { continue };
        request.extensions_mut().insert(identity.clone());
        RUNTIME.with(|runtime| {
            runtime.block_on(async {
                let response = server.clone().oneshot(request).await.unwrap();
                // A watch has no end.
                let Some(Ok(answer)) = response.into_body().collect(1 << 24).now_or_never() else { return };
                // Upstream answers some bad input with 500 too, but then without this reason.
                assert!(!String::from_utf8_lossy(&answer).contains("\"reason\":\"InternalError\""), "{text}");
            });
        });
    }
}

pub const REQUEST: Target = Target {
    name: "request",
    run: request,
    budget: Budget { heap: (16 << 20, 4096), time: (500_000, 500) },
    words: &[
        "\n%%\n",
        "\n\n",
        "GET ",
        "POST ",
        "PUT ",
        "PATCH ",
        "DELETE ",
        "/api/v1/namespaces/default/",
        "/apis/apps/v1/namespaces/default/",
        "pods",
        "configmaps/a",
        "services",
        "deployments",
        "/status",
        "/scale",
        "/log",
        "/binding",
        "/eviction",
        "?dryRun=All",
        "?fieldManager=m&force=true",
        "?watch=1&timeoutSeconds=1",
        "content-type: application/merge-patch+json\n",
        "content-type: application/apply-patch+yaml\n",
        "accept: application/json;as=Table;g=meta.k8s.io;v=v1\n",
        "accept: application/vnd.kubernetes.protobuf\n",
        "accept: application/yaml\n",
        "\"metadata\":{\"name\":\"a\"}",
        "\"spec\":{",
        "\"type\":\"NodePort\",",
        "\"clusterIP\":\"None\",",
        "\"ports\":[{\"port\":80}],",
        "null",
        "{}",
        "[]",
        "\"\"",
    ],
    shapes: REQUESTS,
};

const REQUESTS: &[Shape] = &[
    shape(
        "POST /api/v1/namespaces/default/pods\n\n{\"metadata\":{\"name\":\"a\"},\"spec\":{\"containers\":[",
        "{\"name\":\"c#\",\"image\":\"i\"},",
        "{\"name\":\"c\",\"image\":\"i\"}]}}",
    ),
    shape(
        "POST /api/v1/namespaces/default/pods\n\n{\"metadata\":{\"name\":\"a\"},\"spec\":{\"containers\":[{\"name\":\"c\",\"image\":\"i\",\"env\":[",
        "{\"name\":\"c#\"},",
        "{\"name\":\"c\"}]}]}}",
    ),
    shape(
        "POST /api/v1/namespaces/default/pods\n\n{\"metadata\":{\"name\":\"a\"},\"spec\":{\"containers\":[{\"name\":\"c\",\"image\":\"i\",\"volumeMounts\":[",
        "{\"name\":\"c\",\"mountPath\":\"/a#\"},",
        "{}]}]}}",
    ),
    shape(
        "POST /api/v1/namespaces/default/pods\n\n{\"metadata\":{\"name\":\"a\"},\"spec\":{\"containers\":[{\"name\":\"c\",\"image\":\"i\"}],\"volumes\":[",
        "{\"name\":\"c#\",\"emptyDir\":{}},",
        "{}]}}",
    ),
    shape(
        "POST /api/v1/namespaces/default/services\n\n{\"metadata\":{\"name\":\"a\"},\"spec\":{\"ports\":[",
        "{\"name\":\"c#\",\"port\":#},",
        "{\"port\":1}]}}",
    ),
    shape(
        "POST /api/v1/namespaces/default/configmaps\n\n{\"metadata\":{\"name\":\"b\",\"ownerReferences\":[",
        "{\"apiVersion\":\"v1\",\"kind\":\"Pod\",\"name\":\"a#\",\"uid\":\"#\"},",
        "{}]}}",
    ),
    shape(
        "POST /apis/rbac.authorization.k8s.io/v1/clusterroles\n\n{\"metadata\":{\"name\":\"a\"},\"rules\":[",
        "{\"apiGroups\":[\"a#\"],\"resources\":[\"b\"],\"verbs\":[\"get\"]},",
        "{\"verbs\":[]}]}",
    ),
];
