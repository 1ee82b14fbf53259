//! The metrics port of one component: HTTPS, GET of its metrics paths with a bearer token, and nothing else.
//!
//! A connection carries one request, so one deadline bounds everything that a client can delay. The certificate is self-signed, as
//! upstream's components have it by default: one of the cluster's CA would let a node pass for a server.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::Client;
use coracle_apimachinery::metrics::MEDIA_TYPE;
use coracle_apimachinery::status::Status;
use coracle_auth::authn::bearer_token;
use coracle_http::listener::Connections;
use coracle_http::places::{ConnectionLimits, ConnectionSlot, Rank};
use coracle_http::server::{self, Service, respond};
use coracle_tasks::Task;
use futures::FutureExt;
use http::{Method, Request, Response, StatusCode};
use rustls_pki_types::PrivatePkcs8KeyDer;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::{Component, review};

const CONNECTIONS: ConnectionLimits = ConnectionLimits { handshakes: 32, callers: 32, members: 0 };
/// From accepting a connection to the last byte of its response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest request head, in bytes.
const MAX_HEAD: usize = 16 * 1024;
/// Concurrent reviews. They use the component's share of the API server, which strangers must not exhaust.
const MAX_REVIEWS: usize = 2;

struct Port {
    component: Component,
    /// The API under the component's own identity.
    api: Client,
    tls: Arc<rustls::ServerConfig>,
    reviews: Semaphore,
}

/// Opens the port of a component on `ip` and serves it until `shutdown`.
///
/// # Errors
/// The port is in use, or the machine does not have the address.
pub async fn open(ip: IpAddr, component: Component, api: Client, shutdown: &CancellationToken) -> anyhow::Result<()> {
    let address = SocketAddr::new(ip, component.port());
    let socket = TcpListener::bind(address).await;
    let socket = socket.with_context(|| format!("--metrics-bind-address {ip}: cannot listen on {address}"))?;
    let tls = self_signed().context("create the certificate of a metrics port")?;
    let port = Arc::new(Port { component, api, tls, reviews: Semaphore::new(MAX_REVIEWS) });
    let task = Task::MetricsPort.until(shutdown).about(&address.to_string());
    coracle_tasks::spawn(task.run_with((port, socket), |(port, socket)| Box::pin(port.clone().serve(socket))));
    Ok(())
}

fn self_signed() -> anyhow::Result<Arc<rustls::ServerConfig>> {
    let key = rcgen::KeyPair::generate()?;
    let certificate = rcgen::CertificateParams::new(["localhost".to_owned()])?.self_signed(&key)?;
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], PrivatePkcs8KeyDer::from(key.serialize_der()).into())?;
    Ok(Arc::new(config))
}

impl Port {
    async fn serve(self: Arc<Self>, socket: &TcpListener) {
        let serve = |stream, address: SocketAddr, slot| {
            let port = self.clone();
            async move {
                if let Ok(Err(error)) =
                    tokio::time::timeout(CONNECTION_TIMEOUT, port.serve_connection(stream, slot)).await
                {
                    tracing::debug!(%error, %address, "connection to a metrics port failed");
                }
            }
            .boxed()
        };
        Connections::new(CONNECTIONS).accept(socket, &serve).await;
    }

    async fn serve_connection(self: Arc<Self>, stream: TcpStream, slot: Arc<ConnectionSlot>) -> anyhow::Result<()> {
        let stream = coracle_http::tls::accept(self.tls.clone(), Box::new(stream)).await?;
        slot.promote(Rank::Stranger);
        let service = Service::new(move |request| {
            let (port, slot) = (self.clone(), slot.clone());
            async move { port.answer(request.map(drop), &slot).await.unwrap_or_else(Status::into_response) }
        });
        let mut options = server::http1_options(None);
        Ok(server::http1(options.keep_alive(false).max_buf_size(MAX_HEAD), stream, service).await?)
    }

    async fn answer(&self, request: Request<()>, slot: &ConnectionSlot) -> Result<Response<Body>, Status> {
        let path = self.component.paths().iter().copied().find(|path| *path == request.uri().path());
        let path = path.ok_or_else(Status::no_such_resource)?;
        if request.method() != Method::GET {
            return Err(Status::method_not_allowed());
        }
        let token = bearer_token(request.headers()).ok().flatten().ok_or_else(Status::unauthorized)?;
        let permit = self.reviews.acquire().await.map_err(Status::internal)?;
        review::check(&self.api, &self.component, &token, path).await?;
        drop(permit);
        slot.promote(Rank::Caller);
        Ok(respond(StatusCode::OK, MEDIA_TYPE, self.component.collect(path).await?.into()))
    }
}
