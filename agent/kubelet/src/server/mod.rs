//! The node's HTTP service: what the API server requests. Reached only over [`coracle_common::link::NodeLink`].
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`logs`], [`log_file`] | `/containerLogs` |
//! | `deleted_pods` | `/coracle/deleted-pods`, `/coracle/purged-pods` |
//! | `image_copies` | `/coracle/removed-images` |
//! | `saved_images` | `/coracle/images` |
//! | [`node_logs`] | `/logs/` |
//! | [`exec`], [`channel`] | `/exec`, `/attach` over WebSocket |
//! | `stream_exec` | the same over SPDY streams |
//! | `stream_setup` | the wait for a WebSocket client that may not have its streams yet |
//! | [`port_forward`] | `/portForward`: which ports, which protocol |
//! | [`channel_forward`] | ports over the channels of a WebSocket |
//! | [`stream_forward`], [`spdy`] | ports over SPDY streams, as kubectl does |
//! | here | `/coracle/keys/<generation>`: how far the node has followed the cluster's keys |
//! | [`local_path`] | `/coracle/local-path/<folder>`: volumes of the storage class `local-path` |
//! | here | `/coracle/usage`: what `metrics.k8s.io` is made of |
//! | here | `/coracle/load-balancer`: addresses that this node announces |
//! | here | `/coracle/network`, `/coracle/paths`: the probes of `coracle status` |
//! | here | `/coracle/peers/<node>`: whether another machine responds to this one |
//! | `evidence` | `/coracle/evidence` |
//! | [`upgrade`] | `/coracle/upgrade` |
//! | [`cadvisor`] | `/metrics/cadvisor` |
//! | here | `/metrics/probes`, `/statusz` |
//! | [`summary`] | `/stats/summary` |
//! | [`sample`] | what one scrape reads |
//! | [`stats`], [`volume_stats`] | `/metrics`, `/metrics/resource` |

pub mod cadvisor;
pub mod channel;
pub mod channel_forward;
mod deleted_pods;
mod evidence;
pub mod exec;
mod image_copies;
pub mod local_path;
pub mod log_file;
pub mod logs;
pub mod node_logs;
pub mod port_forward;
pub mod sample;
mod saved_images;
pub mod spdy;
pub mod stats;
mod stream_exec;
pub mod stream_forward;
mod stream_setup;
pub mod summary;
pub mod upgrade;
pub mod volume_stats;

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};

use bytes::Bytes;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::metrics::{MEDIA_TYPE, Text};
use coracle_apimachinery::statusz::Statusz;
use coracle_common::evidence::Source;
use coracle_common::exposition::Format;
use coracle_common::pod::containers;
use coracle_common::query::Query;
use coracle_common::routes::{self, Entrance, Route};
use coracle_network::announce::Announcer;
use coracle_network::{Network, diagnosis};
use coracle_runtime::{ContainerFilter, ContainerState, ContainerStatus};
use coracle_volume_types::{READ, WORK, WRITE};
use futures::future::BoxFuture;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::json;

use super::context::Context;
use super::probe::ATTEMPTS;
use super::worker::{PodStatuses, Published};
use crate::node::usage::Usage;

/// The longest list of addresses, in bytes.
const MAX_ADDRESSES: usize = 256 << 10;

/// Body of every answer.
pub type Body = BoxBody<Bytes, std::io::Error>;

/// A refusal: plain text, as the kubelet's.
#[derive(Debug)]
pub struct Refusal(pub StatusCode, pub String);

impl Refusal {
    fn not_found(text: impl Into<String>) -> Self {
        Self(StatusCode::NOT_FOUND, text.into())
    }

    fn bad_request(text: impl Into<String>) -> Self {
        Self(StatusCode::BAD_REQUEST, text.into())
    }

    /// It is logged too, because a server that calls many nodes reports only which of them have failed.
    fn failed(what: &str, error: &(dyn std::error::Error + 'static)) -> Self {
        tracing::warn!(error = explain(error), "{what}");
        Self(StatusCode::INTERNAL_SERVER_ERROR, what.to_owned())
    }
}

/// A whole answer.
pub fn answer(status: StatusCode, kind: &str, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Full::new(text.into()).map_err(|never| match never {}).boxed());
    *response.status_mut() = status;
    if let Ok(kind) = kind.parse() {
        response.headers_mut().insert(header::CONTENT_TYPE, kind);
    }
    response
}

/// `/metrics/probes`
fn probe_metrics() -> Response<Body> {
    let mut text = Text::default();
    ATTEMPTS.write(&mut text);
    answer(StatusCode::OK, MEDIA_TYPE, text.finish())
}

/// Collects the metrics of the ingress proxy, which is another process.
pub type IngressMetrics = Arc<dyn Fn() -> BoxFuture<'static, String> + Send + Sync>;

/// The service; clones are one.
#[derive(Clone)]
pub struct NodeService {
    context: Arc<Context>,
    statuses: PodStatuses,
    usage: Usage,
    announcer: Announcer,
    ingress: IngressMetrics,
    network: Network,
    evidence: Arc<[Source]>,
    statusz: Statusz,
}

impl NodeService {
    /// Serves the pods in `statuses`.
    pub fn new(
        context: Arc<Context>,
        statuses: PodStatuses,
        usage: Usage,
        announcer: Announcer,
        ingress: IngressMetrics,
        network: Network,
        evidence: Vec<Source>,
    ) -> Self {
        let paths = &["/healthz", "/logs", "/metrics", "/pods", "/runningpods", "/stats/summary"];
        let statusz = Statusz { component: "kubelet", started: jiff::Timestamp::now(), paths };
        Self { context, statuses, usage, announcer, ingress, network, evidence: evidence.into(), statusz }
    }

    async fn respond(self, request: Request<Incoming>) -> Response<Body> {
        let path = request.uri().path().to_owned();
        let query = Query::parse(request.uri().query().unwrap_or_default());
        let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
        let own = [Entrance::NodeProxy, Entrance::Link]
            .map(|entrance| routes::find(entrance, request.method().as_str(), &path));
        let result = match parts.as_slice() {
            _ if let [Some(route), _] | [_, Some(route)] = own => {
                self.respond_own(route, &route.parameters(&path), &query, request).await
            }
            ["healthz"] => {
                let mut response = answer(StatusCode::OK, "text/plain; charset=utf-8", "ok");
                // Servers compare clocks by it, and hyper's cached one stands still after the clock was set back.
                let date = jiff::Timestamp::now().strftime("%a, %d %b %Y %H:%M:%S GMT").to_string();
                response.headers_mut().extend(http::HeaderValue::try_from(date).map(|date| (http::header::DATE, date)));
                Ok(response)
            }
            ["statusz"] => {
                let accept = request.headers().get(header::ACCEPT).and_then(|accept| accept.to_str().ok());
                let (kind, page) = self.statusz.render(accept.unwrap_or_default(), jiff::Timestamp::now());
                Ok(answer(StatusCode::OK, kind, page))
            }
            ["logs", ..] => {
                let (root, method) = (Path::new(node_logs::ROOT), request.method().clone());
                let below = path.split_once("logs").map_or("", |(_, below)| below);
                Box::pin(node_logs::respond(root, &self.context.config.logs, &method, below, &query)).await
            }
            ["pods"] => Ok(self.pods(|_| true)),
            ["runningpods"] => Ok(self.pods(super::status::has_running_container)),
            ["metrics", "cadvisor"] => cadvisor::metrics(&self.context, &self.statuses).await,
            ["stats", "summary"] => {
                let is_full = query.get("only_cpu_and_memory") != Some("true");
                summary::respond(&self.context, &self.statuses, self.usage.clone(), is_full).await
            }
            ["metrics"] => {
                let (has_dns, format) = (query.get("dns") != Some("false"), Format::accepted(request.headers()));
                Ok(stats::metrics(&self.context, &self.statuses, &(self.ingress)().await, has_dns, format).await)
            }
            ["metrics", "probes"] => Ok(probe_metrics()),
            ["metrics", "resource"] => stats::resource_metrics(&self.context, &self.statuses).await,
            ["containerLogs", namespace, pod, container] => self.logs(namespace, pod, container, &query).await,
            ["exec", namespace, pod, container] | ["exec", namespace, pod, _, container] => {
                self.exec(request, namespace, pod, container, &query, exec::Mode::Exec).await
            }
            ["attach", namespace, pod, container] | ["attach", namespace, pod, _, container] => {
                self.exec(request, namespace, pod, container, &query, exec::Mode::Attach).await
            }
            ["portForward", namespace, pod] | ["portForward", namespace, pod, _] => {
                self.port_forward(request, namespace, pod, &query).await
            }
            _ => Err(Refusal::not_found("404 page not found")),
        };
        result.unwrap_or_else(|Refusal(status, text)| answer(status, "text/plain; charset=utf-8", text))
    }

    async fn respond_own(
        &self,
        route: Route,
        parameters: &[&str],
        query: &Query,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, Refusal> {
        let json = |text: String| Ok(answer(StatusCode::OK, "application/json", text));
        match (route, parameters) {
            (routes::NODE_DELETED_PODS, []) => deleted_pods::list(&self.context, query).await,
            (routes::NODE_DELETED_POD_LOG, [uid]) => deleted_pods::log(&self.context, uid, query).await,
            (routes::NODE_PURGED_PODS, []) => deleted_pods::purge(&self.context, query).await,
            (routes::NODE_REMOVED_IMAGES, []) => image_copies::remove(self.context.clone(), query).await,
            (routes::NODE_IMAGES, []) => saved_images::list(&self.context).await,
            (routes::NODE_SAVED_IMAGE, []) => saved_images::describe(&self.context, query).await,
            (routes::NODE_SAVED_LAYER, [digest]) => saved_images::layer(&self.context, digest),
            (routes::NODE_KEYS, [generation]) => self.keys(generation),
            (routes::NODE_LOCAL_PATH, [name @ (WORK | READ | WRITE)]) if request.method() == Method::POST => {
                Box::pin(local_path::work(&self.context, name, query, request.into_body())).await
            }
            (routes::NODE_LOCAL_PATH, [folder]) => {
                Ok(local_path::respond(&self.context, request.method(), folder, query).await)
            }
            (routes::NODE_PEERS, [node]) => json(json!(self.network.sighting(node)).to_string()),
            (routes::NODE_EVIDENCE, []) => {
                Box::pin(evidence::respond(&self.evidence, &self.context.volumes, query.get("namespace"), request))
                    .await
            }
            (routes::NODE_HISTORY, []) => {
                Ok(answer(StatusCode::OK, "application/json", self.context.history.clone().respond(query).await))
            }
            (routes::NODE_USAGE, []) => self.usage(),
            (routes::POD_USAGE, [namespace, pod]) => json(self.usage.history(namespace, pod).to_string()),
            (routes::NODE_UPGRADE, []) => upgrade::respond(self.context.config.upgrade.as_ref(), request).await,
            (routes::NODE_NETWORK, []) => self.probe_network().await,
            (routes::NODE_PATHS, []) => {
                let paths = self.network.measure_paths().await;
                json(json!(paths).to_string())
            }
            (routes::NODE_LOAD_BALANCER, []) => self.announce(request).await,
            _ => Err(Refusal::not_found("404 page not found")),
        }
    }

    /// A server names the generation of the cluster's keys; the answer is how far this node has followed.
    fn keys(&self, generation: &str) -> Result<Response<Body>, Refusal> {
        let named = generation.parse().map_err(|_| Refusal::bad_request("the generation is not a number"))?;
        Ok(answer(StatusCode::OK, "application/json", self.context.volumes.keys.name(named).to_string()))
    }

    /// A server says which addresses of load balancers this node announces, or asks.
    async fn announce(&self, request: Request<Incoming>) -> Result<Response<Body>, Refusal> {
        let addresses = match *request.method() {
            Method::PUT => {
                let body = Limited::new(request.into_body(), MAX_ADDRESSES).collect().await;
                let body = body.map_err(|error| Refusal::bad_request(error.to_string()))?.to_bytes();
                Some(serde_json::from_slice(&body).map_err(|error| Refusal::bad_request(error.to_string()))?)
            }
            _ => None,
        };
        let announced = self.announcer.announce(addresses).await;
        let announced = announced.and_then(|announced| serde_json::to_string(&announced).ok());
        let text = announced
            .ok_or_else(|| Refusal(StatusCode::SERVICE_UNAVAILABLE, "this node announces no addresses".to_owned()))?;
        Ok(answer(StatusCode::OK, "application/json", text))
    }

    async fn probe_network(&self) -> Result<Response<Body>, Refusal> {
        let agent_dir = self.context.config.agent_dir();
        let failures = coracle_tasks::spawn_blocking(move || diagnosis::run(&agent_dir, std::process::id())).await;
        let failures = failures.map_err(|error| Refusal(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
        Ok(answer(StatusCode::OK, "application/json", json!(failures).to_string()))
    }

    /// What `metrics.k8s.io` says about this node and its pods.
    fn usage(&self) -> Result<Response<Body>, Refusal> {
        let metrics = self.usage.metrics();
        let metrics = metrics.ok_or_else(|| {
            Refusal(StatusCode::SERVICE_UNAVAILABLE, "no statistics have been collected yet".to_owned())
        })?;
        Ok(answer(StatusCode::OK, "application/json", metrics.to_string()))
    }

    fn pods(&self, is_shown: fn(&PodStatus) -> bool) -> Response<Body> {
        let shown: Vec<Published> =
            self.statuses.read().values().filter(|one| is_shown(&one.status)).cloned().collect();
        // One pod is decoded at a time, since thousands may have finished.
        let mut list = r#"{"kind":"PodList","apiVersion":"v1","metadata":{},"items":["#.to_owned();
        for (at, published) in shown.iter().enumerate() {
            if at > 0 {
                list.push(',');
            }
            list.push_str(&json!(published.whole_pod()).to_string());
        }
        list.push_str("]}");
        answer(StatusCode::OK, "application/json", list)
    }

    fn find(&self, namespace: &str, name: &str) -> Result<Published, Refusal> {
        let statuses = self.statuses.read();
        let found = statuses.values().filter(|published| {
            containers::namespace(&published.pod) == namespace && containers::name(&published.pod) == name
        });
        // While a pod of the same name comes and another goes, the younger one is meant.
        let youngest = found.max_by_key(|published| published.pod.metadata.creation_timestamp.clone());
        youngest.cloned().ok_or_else(|| Refusal::not_found(format!("pod {name:?} does not exist")))
    }

    /// The newest running container of this name.
    async fn running(&self, pod: &Pod, name: &str) -> Result<ContainerStatus, Refusal> {
        let selector = [
            (coracle_runtime::labels::POD_UID.to_owned(), containers::uid(pod).to_owned()),
            (coracle_runtime::labels::CONTAINER_NAME.to_owned(), name.to_owned()),
        ];
        let filter = ContainerFilter { label_selector: selector.into(), ..ContainerFilter::default() };
        let listed = self.context.runtime.list_containers(&filter).await;
        let mut listed = listed.map_err(|error| Refusal(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
        listed.retain(|container| container.state == ContainerState::Running);
        listed
            .into_iter()
            .max_by_key(|container| container.created_at)
            .ok_or_else(|| Refusal::not_found(format!("container not found ({name:?})")))
    }

    async fn logs(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
        query: &Query,
    ) -> Result<Response<Body>, Refusal> {
        let published = self.find(namespace, pod)?;
        if containers::find(&published.whole_pod(), container).is_none() {
            return Err(Refusal::not_found(format!("container {container:?} not found in pod {pod:?}")));
        }
        logs::answer(&self.context, &published, container, query).await
    }

    async fn exec(
        &self,
        request: Request<Incoming>,
        namespace: &str,
        pod: &str,
        container: &str,
        query: &Query,
        mode: exec::Mode,
    ) -> Result<Response<Body>, Refusal> {
        let published = self.find(namespace, pod)?;
        let whole = Box::new(published.whole_pod());
        let found = containers::find(&whole, container)
            .ok_or_else(|| Refusal::not_found(format!("container {container:?} not found in pod {pod:?}")))?;
        let running = self.running(&published.pod, container).await?;
        exec::answer(self.context.streams.clone(), request, running.id, query, mode, &found.container)
    }

    async fn port_forward(
        &self,
        request: Request<Incoming>,
        namespace: &str,
        pod: &str,
        query: &Query,
    ) -> Result<Response<Body>, Refusal> {
        let published = self.find(namespace, pod)?;
        port_forward::answer(self.context.clone(), request, &published.pod, query).await
    }
}

impl tower::Service<Request<Incoming>> for NodeService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut TaskContext<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Incoming>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move { Ok(service.respond(request).await) })
    }
}

/// The answer that switches a connection to another protocol.
fn switching_to(protocol: &'static str) -> Response<Body> {
    let mut response = Response::new(Full::default().map_err(|never| match never {}).boxed());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::UPGRADE, header::HeaderValue::from_static(protocol));
    headers.insert(header::CONNECTION, header::HeaderValue::from_static("Upgrade"));
    response
}
