//! A registry for tests: answers as a function says, on a port of the loopback address.
#![allow(clippy::disallowed_methods, reason = "a peer that is independent of coracle-http")]

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use coracle_common::dns::resolve::Resolver;
use coracle_http::proxy::Proxies;
use futures::{StreamExt, stream};
use http::request::Parts;
use http::{Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

use super::Credentials;
use super::client::{Pauses, Session};
use super::config::{Config, Endpoint, Tls};
use super::transport::Clients;

/// A session for the repository `a/b`. Certificates are not verified.
pub struct SessionBuilder {
    pub endpoint: Endpoint,
    pub credentials: Option<Credentials>,
    /// Whether the registry counts as one on this machine.
    pub loopback: bool,
    pub proxies: Proxies,
    pub pauses: Arc<Pauses>,
    pub config: Arc<Config>,
}

impl SessionBuilder {
    pub fn new(origin: &str) -> Self {
        let endpoint = Endpoint {
            base: format!("{origin}/v2").parse().unwrap(),
            repository: "a/b".to_owned(),
            mirrored: None,
            credentials: None,
            takes_pod_credentials: true,
            tls: Tls { insecure_skip_verify: true, ..Tls::default() },
            either_scheme: false,
            has_fallback: false,
        };
        let (proxies, pauses, config) = Default::default();
        Self { endpoint, credentials: None, loopback: true, proxies, pauses, config }
    }

    pub fn build(self) -> Session {
        let resolver = Resolver::new("/none".into());
        let clients = Clients::new(&self.endpoint.tls, self.loopback, &resolver, Arc::new(self.proxies)).unwrap();
        Session::new(self.endpoint, Arc::new(clients), self.pauses, self.config, self.credentials)
    }
}

/// What the registry answers.
#[derive(Debug, Clone, Default)]
pub struct Answer {
    pub status: u16,
    pub headers: Vec<(&'static str, String)>,
    pub body: Vec<u8>,
    /// The connection breaks after so many bytes of the body.
    pub cut: Option<usize>,
}

impl Answer {
    pub fn status(status: u16) -> Self {
        Self { status, ..Self::default() }
    }

    pub fn ok(body: impl Into<Vec<u8>>) -> Self {
        Self { status: 200, body: body.into(), ..Self::default() }
    }

    pub fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }
}

/// A running registry. Ends when it is dropped.
pub struct FakeRegistry {
    /// `127.0.0.1:PORT`.
    pub host: String,
    requests: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

impl FakeRegistry {
    /// `answer` gets the request and the host of this registry.
    pub async fn start(answer: impl Fn(&Parts, &str) -> Answer + Send + Sync + 'static) -> Self {
        Self::start_with(None, answer).await
    }

    /// The same, with TLS if there is an acceptor.
    pub async fn start_with(
        tls: Option<TlsAcceptor>,
        answer: impl Fn(&Parts, &str) -> Answer + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let requests: Arc<Mutex<Vec<String>>> = Arc::default();
        let (answer, log, own) = (Arc::new(answer), requests.clone(), host.clone());
        let task = tokio::spawn(async move {
            loop {
                let Ok((stream, _)) = listener.accept().await else { return };
                let (answer, log, own) = (answer.clone(), log.clone(), own.clone());
                let service = service_fn(move |request: Request<Incoming>| {
                    let (answer, log, own) = (answer.clone(), log.clone(), own.clone());
                    async move {
                        let (parts, body) = request.into_parts();
                        let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
                        log.lock().push(describe(&parts, &body));
                        Ok::<_, Infallible>(respond(answer(&parts, &own)))
                    }
                });
                let tls = tls.clone();
                tokio::spawn(async move {
                    let stream = match tls {
                        Some(tls) => {
                            let Ok(stream) = tls.accept(stream).await else { return };
                            Either::Left(stream)
                        }
                        None => Either::Right(stream),
                    };
                    let _ = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service)
                        .await;
                });
            }
        });
        Self { host, requests, task }
    }

    /// `METHOD /path range authorization form`, without what is missing.
    pub fn requests(&self) -> Vec<String> {
        self.requests.lock().clone()
    }
}

impl Drop for FakeRegistry {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn describe(parts: &Parts, body: &[u8]) -> String {
    let mut text = format!("{} {}", parts.method, parts.uri);
    for name in ["range", "authorization", "proxy-authorization"] {
        if let Some(value) = parts.headers.get(name) {
            text = format!("{text} {}", value.to_str().unwrap());
        }
    }
    if body.is_empty() { text } else { format!("{text} {}", String::from_utf8_lossy(body)) }
}

fn respond(answer: Answer) -> Response<UnsyncBoxBody<Bytes, io::Error>> {
    let mut response = Response::builder().status(answer.status).header("content-length", answer.body.len());
    for (name, value) in answer.headers {
        response = response.header(name, value);
    }
    let length = answer.cut.unwrap_or(answer.body.len());
    let first = stream::iter([Ok(Frame::data(Bytes::from(answer.body[..length].to_vec())))]);
    // What comes first is sent before the connection breaks.
    let rest = stream::iter(answer.cut).then(|_| async {
        tokio::task::yield_now().await;
        Err::<Frame<Bytes>, _>(io::Error::from(io::ErrorKind::ConnectionReset))
    });
    response.body(BodyExt::boxed_unsync(StreamBody::new(first.chain(rest)))).unwrap()
}
