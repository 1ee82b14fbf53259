//! HTTPS servers in pods, for tests: the pod network leads to a function.
#![allow(clippy::disallowed_methods, reason = "a peer that is independent of coracle-http")]

use super::dial::PodNetwork;
use super::endpoints::Pod;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::body::Body;
use coracle_http::Io;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;

type Answer = Arc<dyn Fn(Request<Value>) -> Response<Body> + Send + Sync>;

/// The server behind every pod.
pub struct HttpsPods {
    /// Who vouches for it: PEM in base64.
    pub ca_bundle: String,
    tls: TlsAcceptor,
    answer: Answer,
}

impl HttpsPods {
    /// A server of this name. It answers only clients that `authority` vouches for, if there is one.
    pub fn new(
        host: &str,
        authority: Option<CertificateDer<'static>>,
        answer: impl Fn(Request<Value>) -> Response<Body> + Send + Sync + 'static,
    ) -> Arc<HttpsPods> {
        let own = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der()).into();
        let provider = Arc::new(coracle_http::tls::provider());
        let tls = rustls::ServerConfig::builder_with_provider(provider.clone());
        let tls = tls.with_safe_default_protocol_versions().unwrap();
        let tls = match authority {
            None => tls.with_no_client_auth(),
            Some(authority) => {
                let mut roots = RootCertStore::empty();
                roots.add(authority).unwrap();
                let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build().unwrap();
                tls.with_client_cert_verifier(verifier)
            }
        };
        let tls = Arc::new(tls.with_single_cert(vec![own.cert.der().clone()], key).unwrap()).into();
        Arc::new(HttpsPods { ca_bundle: STANDARD.encode(own.cert.pem()), tls, answer: Arc::new(answer) })
    }

    /// A Service of this name and an endpoint behind it, for the API.
    pub fn service(name: &str, port: u16) -> [(&'static str, Value); 2] {
        let labels = json!({ "kubernetes.io/service-name": name });
        let endpoint =
            json!({ "addresses": ["10.42.0.5"], "nodeName": "n1", "targetRef": { "kind": "Pod", "name": "p" } });
        [
            (
                "/api/v1/namespaces/default/services",
                json!({ "metadata": { "name": name }, "spec": { "ports": [{ "port": port }] } }),
            ),
            (
                "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
                json!({ "metadata": { "name": name, "labels": labels }, "addressType": "IPv4",
                    "ports": [{ "name": "", "port": 8443 }], "endpoints": [endpoint] }),
            ),
        ]
    }
}

impl PodNetwork for HttpsPods {
    fn is_here(&self) -> bool {
        false
    }

    fn connect<'a>(&'a self, _: &'a Pod, _: u16) -> BoxFuture<'a, Result<Io, String>> {
        let (client, server) = tokio::io::duplex(64 * 1024);
        let (tls, answer) = (self.tls.clone(), self.answer.clone());
        tokio::spawn(async move {
            let Ok(stream) = tls.accept(server).await else { return };
            let service = service_fn(move |request: Request<hyper::body::Incoming>| {
                let answer = answer.clone();
                async move {
                    let (parts, body) = request.into_parts();
                    let body = Body::new(body).collect(1 << 20).await.unwrap();
                    let body = serde_json::from_slice(&body).unwrap_or_default();
                    Ok::<_, Infallible>(answer(Request::from_parts(parts, body)))
                }
            });
            // A client may leave whenever it likes.
            let _ = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
        });
        std::future::ready(Ok(Box::new(client) as Io)).boxed()
    }
}
