//! The metrics port of one component: HTTPS, GET of its paths with a bearer token, and nothing else. Those of DNS, service proxy
//! and store are plain and anonymous, as in the programs that they replace.
//!
//! A connection carries one request, so one deadline bounds everything that a client can delay.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::Client;
use coracle_apimachinery::status::Status;
use coracle_auth::pki::LiveKeys;
use coracle_common::exposition::Format;
use coracle_common::findings::Findings;
use coracle_http::bearer::bearer_token;
use coracle_http::listener::Connections;
use coracle_http::places::{ConnectionLimits, ConnectionSlot, Rank};
use coracle_http::server::{self, Service, respond};
use coracle_kubelet::metrics::Ports;
use coracle_network::scrapers::Scrapers;
use futures::FutureExt;
use http::{Method, Request, Response, StatusCode};
use ipnet::IpNet;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Semaphore};

use super::opening::Addresses;
use super::{Component, certificate, process, review};
use crate::NodeSettings;

const CONNECTIONS: ConnectionLimits = ConnectionLimits { handshakes: 32, callers: 32, members: 0 };
/// From accepting a connection to the last byte of its response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest request head, in bytes.
const MAX_HEAD: usize = 16 * 1024;
/// Concurrent reviews. They use the component's share of the API server, which strangers must not exhaust.
const MAX_REVIEWS: usize = 2;

/// A port, whether open or not.
pub struct Port {
    pub(super) component: Component,
    /// The API under the component's own identity.
    pub(super) api: Client,
    pub(super) addresses: Addresses,
    pub(super) findings: Findings,
    /// `None` for a component of the control plane.
    pub(super) node: Option<Arc<Ports>>,
    /// The cluster's pod ranges.
    pub(super) pods: Vec<IpNet>,
    /// Those of the server in this process.
    pub(super) keys: Option<LiveKeys>,
    certificate: Mutex<certificate::Held>,
    reviews: Semaphore,
}

impl Port {
    pub fn new(component: Component, settings: &NodeSettings, api: Client) -> Self {
        let (addresses, findings) = (settings.metrics, settings.findings.clone());
        let (node, pods, keys, certificate) = Default::default();
        Self {
            component,
            api,
            addresses,
            findings,
            node,
            pods,
            keys,
            certificate,
            reviews: Semaphore::new(MAX_REVIEWS),
        }
    }

    fn scrapers(&self, test: impl Fn(&Scrapers) -> bool) -> bool {
        self.node.as_ref().and_then(|node| node.scrapers.get()).is_some_and(|scrapers| test(&scrapers.borrow()))
    }

    async fn tls(&self, local: IpAddr) -> anyhow::Result<Arc<rustls::ServerConfig>> {
        let mut held = self.certificate.lock().await;
        match (&self.component, &self.keys) {
            (Component::Kubelet { node, .. }, Some(keys)) => return certificate::of_server(keys, node, local),
            (Component::Kubelet { .. }, None) if self.is_wide() => held.renew(&self.api).await,
            _ => {}
        }
        held.config()
    }

    fn is_wide(&self) -> bool {
        self.scrapers(|scrapers| scrapers.are_allowed)
    }

    pub(super) async fn serve(self: &Arc<Self>, socket: &TcpListener, is_public: bool) {
        let serve = |stream, address: SocketAddr, slot| {
            let served = self.clone().serve_connection(stream, address.ip(), is_public, slot);
            async move {
                if let Ok(Err(error)) = tokio::time::timeout(CONNECTION_TIMEOUT, served).await {
                    tracing::debug!(%error, %address, "connection to a metrics port failed");
                }
            }
            .boxed()
        };
        Connections::new(CONNECTIONS).accept(socket, &serve).await;
    }

    async fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        peer: IpAddr,
        is_public: bool,
        slot: Arc<ConnectionSlot>,
    ) -> anyhow::Result<()> {
        let local = stream.local_addr()?.ip().to_canonical();
        let is_inside = peer == local
            || peer.is_loopback()
            || self.pods.iter().any(|range| range.contains(&peer))
            || self.scrapers(|scrapers| scrapers.nodes.contains(&peer));
        anyhow::ensure!(is_inside || is_public, "the client is neither a pod nor a node");
        if let Component::Store(member) = &self.component {
            anyhow::ensure!(local.is_loopback() || member.address() == Some(local), "the address is not the member's");
        }
        let mut stream: coracle_http::Io = Box::new(stream);
        if !self.component.is_anonymous() {
            stream = coracle_http::tls::accept(self.tls(local).await?, stream).await?;
        }
        slot.promote(Rank::Stranger);
        let service = Service::new(move |request| {
            let (port, slot) = (self.clone(), slot.clone());
            async move { port.answer(request.map(drop), &slot, is_inside).await.unwrap_or_else(Status::into_response) }
        });
        let mut options = server::http1_options(None);
        Ok(server::http1(options.keep_alive(false).max_buf_size(MAX_HEAD), stream, service).await?)
    }

    async fn answer(
        &self,
        request: Request<()>,
        slot: &ConnectionSlot,
        is_inside: bool,
    ) -> Result<Response<Body>, Status> {
        let is_wide = self.is_wide();
        let path =
            self.component.paths().iter().copied().find(|path| *path == request.uri().path().trim_end_matches('/'));
        let path = path.filter(|path| path.starts_with("/metrics") || is_wide && (is_inside || *path != "/pods"));
        let mut path = path.ok_or_else(Status::no_such_resource)?;
        if request.method() != Method::GET {
            return Err(Status::method_not_allowed());
        }
        if !self.component.is_anonymous() {
            let token = bearer_token(request.headers()).ok().flatten().ok_or_else(Status::unauthorized)?;
            let _permit = self.reviews.acquire().await.map_err(Status::internal)?;
            review::check(&self.api, &self.component, &token, path).await?;
            slot.promote(Rank::Caller);
        }
        let (is_main, query) = (path == "/metrics", request.uri().query().unwrap_or_default());
        // etcd has no native histograms, and a scraper that receives them drops the classic buckets that etcd's dashboards use.
        let has_native = is_main && !matches!(self.component, Component::Store(_));
        let format = if has_native { Format::accepted(request.headers()) } else { Format::Text };
        let is_json = matches!(path, "/pods" | "/stats/summary");
        let media_type = if is_json { "application/json" } else { format.media_type() };
        if path == "/stats/summary" && query.contains("only_cpu_and_memory=true") {
            path = "/stats/summary?only_cpu_and_memory=true";
        } else if is_main && self.node.as_ref().is_some_and(|node| *node.dns.borrow()) {
            path = "/metrics?dns=false";
        }
        let (mut body, mut text) = (self.component.collect(path, format).await?, format.text());
        match self.component {
            Component::Dns => {}
            Component::Store(_) if is_main => process::write_usage(&mut text),
            Component::Kubelet { .. } if is_main && self.keys.is_none() => process::write(&mut text),
            _ if is_main => process::write_standard(&mut text),
            _ => {}
        }
        body.extend(format.encode(text));
        Ok(respond(StatusCode::OK, media_type, body.into()))
    }
}
