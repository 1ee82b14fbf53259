//! A registry on loopback through which a CRI runtime pulls one pushed image, since the runtime cannot reach the API as the node.
//!
//! It lasts as long as the pull, serves one repository by digest, and requires a password that only the runtime receives.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::{Body, BoxError};
use coracle_common::cluster_images::{self, ErrorEntry, Errors};
use coracle_http::listener::Connections;
use coracle_http::places::ConnectionLimits;
use coracle_http::server::{self, Service};
use coracle_image_format::archive::digest_of;
use coracle_image_format::reference::is_digest;
use futures::future::BoxFuture;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, RANGE, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use tokio::net::{TcpListener, TcpStream};

use super::Credentials;
use super::client::Session;
use super::cluster::Grant;

const HOST: Ipv4Addr = Ipv4Addr::LOCALHOST;
/// A runtime opens one connection for each layer that it transfers at once.
const LIMITS: ConnectionLimits = ConnectionLimits { handshakes: 128, callers: 128, members: 0 };
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_HEADERS: [HeaderName; 2] = [ACCEPT, RANGE];
const RESPONSE_HEADERS: [HeaderName; 4] =
    [CONTENT_TYPE, CONTENT_LENGTH, CONTENT_RANGE, HeaderName::from_static("docker-content-digest")];

/// A listening gateway.
pub struct Gateway {
    /// The name under which the runtime pulls the image: `127.0.0.1:PORT/` and the cluster's name with its digest.
    pub reference: String,
    /// What the runtime must present.
    pub credentials: Credentials,
    socket: TcpListener,
    repository: Arc<Repository>,
}

struct Repository {
    session: Session,
    /// The start of its paths.
    prefix: String,
    /// The digest of the expected `Authorization`, so that the time of a comparison reveals nothing.
    authorization: String,
}

impl Gateway {
    /// Listens on a free port.
    ///
    /// # Errors
    /// When the kernel refuses the socket.
    pub async fn open(grant: &Grant) -> std::io::Result<Self> {
        let socket = TcpListener::bind((HOST, 0)).await?;
        let credentials = Credentials { username: "node".to_owned(), secret: hex::encode(rand::random::<[u8; 32]>()) };
        let repository = Repository {
            session: grant.session(),
            prefix: format!("/v2/{}/", grant.name.name),
            authorization: digest_of(credentials.basic().as_bytes()),
        };
        let reference = format!("{}/{}", socket.local_addr()?, grant.digested());
        Ok(Self { reference, credentials, socket, repository: Arc::new(repository) })
    }

    /// Serves until `pull` has ended, and then closes the port and its connections.
    pub async fn serve_during<T>(self, pull: impl Future<Output = T>) -> T {
        let serve = |stream, _, _| serve_connection(stream, self.repository.clone());
        let mut connections = Connections::new(LIMITS);
        let accept = async {
            connections.accept(&self.socket, &serve).await;
            std::future::pending().await
        };
        tokio::select! {
            outcome = pull => outcome,
            never = accept => never,
        }
    }

    /// The cluster's name of an image that a runtime has pulled through a gateway.
    #[must_use]
    pub fn cluster_name(name: &str) -> Option<&str> {
        let (registry, rest) = name.split_once('/')?;
        let address: std::net::SocketAddr = registry.parse().ok()?;
        (address.ip() == HOST && cluster_images::is_in_domain(rest)).then_some(rest)
    }
}

fn serve_connection(stream: TcpStream, repository: Arc<Repository>) -> BoxFuture<'static, ()> {
    let service = Service::new(move |request| repository.clone().respond(request.into_parts().0));
    let serving = server::http1(&server::http1_options(Some(HEAD_TIMEOUT)), Box::new(stream), service);
    Box::pin(async move {
        if let Err(error) = serving.await {
            tracing::debug!(%error, "a connection of the container runtime failed");
        }
    })
}

impl Repository {
    async fn respond(self: Arc<Self>, request: Parts) -> Response<Body> {
        let shown = request.headers.get(AUTHORIZATION).map(|value| digest_of(value.as_bytes()));
        if shown.as_ref() != Some(&self.authorization) {
            let mut response = refusal(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", "authentication is required");
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"coracle\""));
            return response;
        }
        if !matches!(request.method, Method::GET | Method::HEAD) {
            return refusal(StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED", "this registry is read-only");
        }
        let path = request.uri.path();
        match path.strip_prefix(&self.prefix).and_then(|rest| rest.split_once('/')) {
            Some((kind @ ("manifests" | "blobs"), digest)) if is_digest(digest) => {
                self.forward(&request, kind, digest).await
            }
            _ if path == "/v2/" => Response::new(Body::empty()),
            _ => refusal(StatusCode::NOT_FOUND, "NAME_UNKNOWN", "this registry serves one repository, by digest"),
        }
    }

    /// A body that breaks off ends its connection. The runtime then requests the rest, which another server sends.
    async fn forward(&self, request: &Parts, kind: &str, digest: &str) -> Response<Body> {
        let headers = only(&request.headers, &REQUEST_HEADERS);
        let upstream = match self.session.request(request.method.clone(), kind, digest, &headers).await {
            Ok(upstream) => upstream,
            Err(error) => {
                return refusal(error.status().unwrap_or(StatusCode::BAD_GATEWAY), "UNKNOWN", &error.to_string());
            }
        };
        let mut response = Response::new(());
        *response.status_mut() = upstream.status();
        *response.headers_mut() = only(upstream.headers(), &RESPONSE_HEADERS);
        let chunks = futures::stream::try_unfold(upstream, |mut upstream| async move {
            Ok::<_, BoxError>(upstream.chunk().await?.map(|chunk| (chunk, upstream)))
        });
        response.map(|()| Body::stream(chunks))
    }
}

fn only(headers: &HeaderMap, names: &[HeaderName]) -> HeaderMap {
    let wanted = headers.iter().filter(|(name, _)| names.contains(name));
    wanted.map(|(name, value)| (name.clone(), value.clone())).collect()
}

fn refusal(status: StatusCode, code: &str, message: &str) -> Response<Body> {
    let errors = Errors { errors: vec![ErrorEntry { code: code.to_owned(), message: message.to_owned() }] };
    server::respond(status, "application/json", serde_json::to_vec(&errors).unwrap_or_default().into())
}
