//! Requests between servers, both sides. They are at [`PEER_IMAGES`] with `SPACE/KIND/NAME`, and carry a server's certificate.

use std::sync::Arc;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_common::cluster_images::Errors;
use coracle_common::query::Query;
use coracle_common::routes::PEER_IMAGES;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, HOST, RANGE};
use http::request::Builder;
use http::{Method, Request, Response, StatusCode};
use serde::de::DeserializeOwned;

use crate::copies::Report;
use crate::error::{Error, Result};
use crate::names::{Digest, Space};
use crate::references::Blob;
use crate::service::{Call, drain_if_refused, json};
use crate::uploads::UploadId;
use crate::{Registry, Server, blobs};

/// The repository of a forwarded upload, which its responses name.
const REPOSITORY_HEADER: &str = "coracle-repository";
/// Stands for the space or the name in a path that has none.
const NONE: &str = "-";
/// The bytes of a list of files, or of a response that is no file.
const MAX_MESSAGE: usize = 256 << 10;

fn request(method: Method, space: impl std::fmt::Display, kind: &str, name: impl std::fmt::Display) -> Builder {
    Request::builder()
        .method(method)
        .uri(format!("{}{space}/{kind}/{name}", PEER_IMAGES.prefix()))
        .header(HOST, "kubernetes")
}

impl Registry {
    /// Responds to a request of another server.
    pub fn respond_to_peer(self: Arc<Self>, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        let request = drain_if_refused(request);
        async move { self.dispatch_peer(request).await.unwrap_or_else(Error::into_response) }.boxed()
    }

    async fn dispatch_peer(self: &Arc<Self>, request: Request<Body>) -> Result<Response<Body>> {
        let (parts, body) = request.into_parts();
        let path: Vec<&str> =
            parts.uri.path().strip_prefix(PEER_IMAGES.prefix()).unwrap_or_default().split('/').collect();
        if let [NONE, "needs", other] = path[..] {
            let other = other.parse().map_err(|_| Error::UnknownPath)?;
            return json(&self.needs(other).boxed().await?);
        }
        let [space, kind, name] = path[..] else { return Err(Error::UnknownPath) };
        let call = Call {
            space: Space::parse(space).ok_or(Error::UnknownPath)?,
            repository: parts
                .headers
                .get(REPOSITORY_HEADER)
                .and_then(|it| it.to_str().ok())
                .unwrap_or_default()
                .to_owned(),
            method: parts.method,
            headers: parts.headers,
            query: Query::parse(parts.uri.query().unwrap_or_default()),
        };
        match (kind, &call.method) {
            ("blobs", &Method::GET) => self.download_own(&call.space, &Digest::parse(name)?, call.header(RANGE)).await,
            ("blobs", &Method::HEAD) => {
                let digest = Digest::parse(name)?;
                let size = self.claim(&call.space, &digest).await?.ok_or_else(|| Error::UnknownBlob(digest.clone()))?;
                Ok(blobs::head(&digest, size).body(Body::empty())?)
            }
            ("copies", &Method::POST) => {
                let files: Vec<Blob> = serde_json::from_slice(&body.collect(MAX_MESSAGE).await.map_err(Status::from)?)?;
                json(&self.report_copies(&call.space, &files).boxed().await?)
            }
            ("purges", &Method::POST) => self.erase(&call.space).boxed().await.and_then(|done| json(&done)),
            ("uploads", _) => self.continue_upload(&call, &UploadId::parse(name)?, body).boxed().await,
            _ => Err(Error::UnknownPath),
        }
    }

    pub(crate) fn other_servers(&self) -> Vec<Server> {
        self.host.servers().into_iter().filter(|server| server.id != self.host.id()).collect()
    }

    async fn send(&self, server: &Server, request: Request<Body>) -> Result<Response<Body>> {
        let response = self.host.send(server.id, request).await;
        response.map_err(|error| Error::Peer { server: server.name.clone(), cause: error.to_string() })
    }

    async fn exchange<T: DeserializeOwned>(&self, server: &Server, request: Request<Body>) -> Result<T> {
        let failed = |cause| Error::Peer { server: server.name.clone(), cause };
        let (parts, mut body) = self.send(server, request).await?.into_parts();
        let mut bytes = Vec::new();
        while let Some(frame) = crate::partial::next_frame(&mut body).await?.filter(|_| bytes.len() < MAX_MESSAGE) {
            bytes.extend_from_slice(&frame);
        }
        if parts.status == StatusCode::OK {
            return Ok(serde_json::from_slice(&bytes)?);
        }
        let entry = serde_json::from_slice::<Errors>(&bytes).ok().and_then(|errors| errors.errors.into_iter().next());
        Err(failed(entry.map_or_else(|| format!("it responded with {}", parts.status), |entry| entry.message)))
    }

    /// The size of a file, if another server has it.
    pub(crate) async fn probe(&self, server: &Server, space: &Space, digest: &Digest) -> Result<Option<u64>> {
        let response = self.send(server, request(Method::HEAD, space, "blobs", digest).body(Body::empty())?).await?;
        let size = response.headers().get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        match (response.status(), size) {
            (StatusCode::OK, Some(size)) => Ok(Some(size)),
            (StatusCode::NOT_FOUND, _) => Ok(None),
            (status, _) => {
                Err(Error::Peer { server: server.name.clone(), cause: format!("it responded with {status}") })
            }
        }
    }

    /// The first other server that has a file, and the file's size. A file is unknown only if every server says so.
    pub(crate) async fn locate(&self, space: &Space, digest: &Digest) -> Result<(Server, u64)> {
        let probe = |server: Server| async move {
            Ok::<_, Error>(self.probe(&server, space, digest).await?.map(|size| (server, size)))
        };
        let mut probes: FuturesUnordered<_> =
            self.other_servers().into_iter().map(|server| probe(server).boxed()).collect();
        let mut failure = Error::UnknownBlob(digest.clone());
        while let Some(probed) = probes.next().await {
            match probed {
                Ok(Some(found)) => return Ok(found),
                Ok(None) => {}
                Err(error) => failure = Error::UnreachableBlob { digest: digest.clone(), cause: error.explain() },
            }
        }
        Err(failure)
    }

    pub(crate) async fn download_from(
        &self,
        server: &Server,
        space: &Space,
        digest: &Digest,
        range: Option<&str>,
    ) -> Result<Response<Body>> {
        let mut request = request(Method::GET, space, "blobs", digest);
        if let Some(range) = range {
            request = request.header(RANGE, range);
        }
        self.send(server, request.body(Body::empty())?).await
    }

    pub(crate) async fn request_copies(&self, server: &Server, space: &Space, files: &[Blob]) -> Result<Report> {
        let body = Body::full(serde_json::to_vec(files)?);
        self.exchange(server, request(Method::POST, space, "copies", NONE).body(body)?).await
    }

    pub(crate) async fn request_erasure(&self, server: &Server, space: &Space) -> Result<Option<String>> {
        self.exchange(server, request(Method::POST, space, "purges", NONE).body(Body::empty())?).await
    }

    pub(crate) async fn forward_upload(&self, call: &Call, id: &UploadId, body: Body) -> Result<Response<Body>> {
        let server =
            self.other_servers().into_iter().find(|server| server.id == id.server).ok_or(Error::UnknownUpload)?;
        let digest = call.query.get("digest").map(Digest::parse).transpose()?;
        let name = digest.map_or_else(|| id.to_string(), |digest| format!("{id}?digest={digest}"));
        let mut request =
            request(call.method.clone(), &call.space, "uploads", name).header(REPOSITORY_HEADER, &call.repository);
        for name in [CONTENT_LENGTH, CONTENT_RANGE] {
            if let Some(value) = call.headers.get(&name) {
                request = request.header(name, value);
            }
        }
        self.send(&server, request.body(body)?).await.map_err(|_| Error::UnknownUpload)
    }

    pub(crate) async fn request_needs(&self, server: &Server, other: u64) -> Result<bool> {
        self.exchange(server, request(Method::GET, NONE, "needs", other).body(Body::empty())?).await
    }
}
