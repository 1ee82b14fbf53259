//! An API server over a store in memory, for tests.

use super::{ApiServer, Parts};
use coracle_apimachinery::body::Body;
use coracle_auth::Identity;
use coracle_common::dns::resolve::Resolver;
use coracle_storage::backend::memory;
use coracle_store::{Op, Txn};
use coracle_strategy::service::allocation::ServiceNetwork;
use futures::FutureExt;
use http::{Request, Response};
use serde_json::{Value, json};
use tower::ServiceExt;

pub struct Harness {
    pub server: ApiServer,
}

impl Harness {
    pub fn new() -> Harness {
        let backend = memory::backend();
        for (key, object) in [
            (
                "/registry/core/namespaces/default",
                json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "default", "uid": "n" } }),
            ),
            (
                "/registry/core/serviceaccounts/default/default",
                json!({ "apiVersion": "v1", "kind": "ServiceAccount",
                    "metadata": { "namespace": "default", "name": "default", "uid": "s" } }),
            ),
        ] {
            let put = Op::Put { key: key.into(), value: object.to_string().into(), lease: 0 };
            let written = backend.txn(Txn { then: vec![put], ..Txn::default() }).now_or_never();
            written.unwrap().unwrap();
        }
        let authorizer = coracle_auth::Authorizer::new(backend.store().clone());
        let server = ApiServer::new(Parts {
            admission: coracle_admission::Admission::new(
                backend.clone(),
                authorizer.clone(),
                Resolver::new("/dev/null".into()),
            ),
            authorizer,
            backend,
            address: "10.0.0.1:6443".to_owned(),
            services: ServiceNetwork {
                ranges: vec!["10.43.0.0/16".parse().unwrap()],
                node_ports: 30000..=32767,
                load_balancer_pool: "192.0.2.200-192.0.2.210".parse().unwrap(),
            },
            shutdown: Default::default(),
        });
        Harness { server }
    }

    pub async fn raw(&self, method: &str, url: &str, headers: &[(&str, &str)], body: String) -> Response<Body> {
        self.raw_as(&Identity::apiserver(), method, url, headers, body).await
    }

    /// The same for another caller.
    pub async fn raw_as(
        &self,
        caller: &Identity,
        method: &str,
        url: &str,
        headers: &[(&str, &str)],
        body: String,
    ) -> Response<Body> {
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut request = request.body(Body::from(body)).unwrap();
        request.extensions_mut().insert(caller.clone());
        self.server.clone().oneshot(request).await.unwrap()
    }

    pub async fn send(&self, method: &str, url: &str, headers: &[(&str, &str)], body: Value) -> (u16, Value) {
        self.send_as(&Identity::apiserver(), method, url, headers, body).await
    }

    /// The same for another caller.
    pub async fn send_as(
        &self,
        caller: &Identity,
        method: &str,
        url: &str,
        headers: &[(&str, &str)],
        body: Value,
    ) -> (u16, Value) {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = self.raw_as(caller, method, url, headers, body).await;
        let code = response.status().as_u16();
        let bytes = response.into_body().collect(1 << 24).await.unwrap();
        (code, serde_json::from_slice(&bytes).unwrap_or_else(|_| json!(String::from_utf8_lossy(&bytes))))
    }

    pub async fn get(&self, url: &str) -> (u16, Value) {
        self.send("GET", url, &[], Value::Null).await
    }

    pub async fn post(&self, url: &str, body: Value) -> (u16, Value) {
        self.send("POST", url, &[], body).await
    }
}
