//! Connects the relay's client to the servers' hubs, and to the invitations that arrive over the tunnels.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::metrics::Text;
use coracle_common::routes;
use coracle_http::Io;
use coracle_http::progress::Progress;
use coracle_kubelet::server::{Body, IngressMetrics, NodeService, answer};
use coracle_relay::transport::Relay;
use coracle_relay::{Client, Connector};
use coracle_replicas::Replicas;
use futures::future::BoxFuture;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;

use super::dial::Protocol;
use super::{NodeIdentity, Servers};

/// What servers request of a node: the kubelet's service, its copies of volumes, and invitations to their hubs.
#[derive(Clone)]
pub struct LinkService {
    kubelet: NodeService,
    replicas: Replicas,
    client: Option<Arc<Client>>,
    /// The server at the other end, unless it is in this process. An invitation cannot name another one.
    server: Option<String>,
}

impl LinkService {
    /// The service for the server in this process.
    pub(crate) fn new(kubelet: NodeService, replicas: Replicas, client: Option<Arc<Client>>) -> Self {
        Self { kubelet, replicas, client, server: None }
    }

    /// The service for the tunnel to `server`.
    pub(super) fn for_server(&self, server: &str) -> Self {
        Self { server: Some(server.to_owned()), ..self.clone() }
    }
}

impl tower::Service<Request<Incoming>> for LinkService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.kubelet.poll_ready(context)
    }

    fn call(&mut self, request: Request<Incoming>) -> Self::Future {
        if request.method() == Method::POST
            && request.uri().path() == routes::NODE_RELAY.path
            && let Some(client) = &self.client
            && let Some(server) = self.server.clone().or_else(|| client.own_server())
        {
            client.accept_invitation(&server);
            return Box::pin(std::future::ready(Ok(answer(StatusCode::ACCEPTED, "text/plain", ""))));
        }
        if request.uri().path().starts_with(routes::NODE_REPLICAS.prefix()) {
            let replicas = self.replicas.clone();
            return Box::pin(async move { Ok(crate::replication::respond(replicas, request).await) });
        }
        self.kubelet.call(request)
    }
}

impl Connector for Servers {
    fn servers(&self) -> Vec<String> {
        self.list.current()
    }

    fn own_server(&self) -> Option<String> {
        self.own.as_ref().map(ToString::to_string)
    }

    fn connect<'a>(&'a self, server: &'a str) -> BoxFuture<'a, Option<(Io, Progress)>> {
        Box::pin(async move {
            if self.own_server().as_deref() == Some(server) {
                return Some((self.own_hub.as_ref()?.connect_own_node()?, Progress::default()));
            }
            match self.dialer.dial(server, Protocol::Relay).await {
                Ok((stream, progress)) => Some((stream as Io, progress)),
                Err(error) => {
                    tracing::debug!(error = explain(&error), server, "failed to connect to the relay");
                    None
                }
            }
        })
    }
}

/// Runs the client. Its connections end with the certificate under which they were opened.
pub(crate) async fn run(client: Arc<Client>, relay: Relay, identity: NodeIdentity) {
    let mut renewals = identity.changed();
    loop {
        tokio::select! {
            () = client.clone().run(relay.clone()) => return,
            Ok(()) = renewals.changed() => {}
        }
    }
}

/// Adds the client's metrics to those of the ingress proxy. The kubelet appends both to its own.
pub(crate) fn with_metrics(ingress: coracle_ingress::supervisor::Metrics) -> IngressMetrics {
    Arc::new(move || {
        let others = ingress.clone().collect();
        Box::pin(async move {
            let mut text = Text::default();
            coracle_relay::metrics::CLIENT.write(&mut text);
            text.append(&others.await);
            text.finish()
        })
    })
}
