//! From a request to its handler.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError};
use coracle_common::cluster_images::{BASE, Route, Target, discard_body};
use coracle_common::query::Query;
use coracle_tasks::fair::{Owner, Turn};
use futures::future::{BoxFuture, FutureExt};
use futures::stream;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderName};
use http::{HeaderMap, Method, Request, Response, Version};
use http_body_util::BodyExt;
use serde::Serialize;
use tokio::sync::mpsc;

use crate::Registry;
use crate::error::{Error, Result};
use crate::names::{Digest, Space, excerpt};
use crate::partial::{PIECE, next_frame};

/// The digest of a response's content, or of what a request has stored.
pub const DIGEST_HEADER: &str = "docker-content-digest";
/// How long a request waits for its turn. A node gives up after 30 s.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a client may take for one piece of a response. At 64 kbit/s, three downloads at once need 100 s.
const READER_TIMEOUT: Duration = Duration::from_secs(180);

/// A request for a valid repository of an existing namespace.
pub struct Call {
    pub space: Space,
    pub repository: String,
    pub method: Method,
    pub headers: HeaderMap,
    pub query: Query,
}

impl Call {
    /// The path of something in this repository.
    pub fn path(&self, rest: impl std::fmt::Display) -> String {
        format!("{BASE}/{}/{}/{rest}", self.space.namespace(), self.repository)
    }

    pub fn header(&self, name: HeaderName) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap_or_default())
    }
}

impl Registry {
    /// Responds to a request below [`BASE`]. `path` is the decoded path for which it was authorized.
    pub fn respond(self: Arc<Self>, path: String, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        let request = drain_if_refused(request);
        async move { self.admit(&path, request).await.unwrap_or_else(Error::into_response) }.boxed()
    }

    async fn admit(self: &Arc<Self>, path: &str, request: Request<Body>) -> Result<Response<Body>> {
        let route = Route::parse(path).ok_or(Error::UnknownPath)?;
        let lane = match (route.target, request.method()) {
            (_, &Method::HEAD) => &self.heads,
            (_, &Method::DELETE) => &self.lookups,
            (Target::Blob(_) | Target::Uploads | Target::Upload(_), _) => &self.transfers,
            (_, &Method::GET) => &self.lookups,
            _ => &self.transfers,
        };
        let turn = tokio::time::timeout(QUEUE_TIMEOUT, lane.enter(Owner::new(route.namespace, ""))).await;
        let turn = turn.map_err(|_| Error::Busy("requests at once"))?;
        self.backend.barrier().await?;
        let response = self.dispatch(route, request).await?;
        Ok(response.map(|body| send_in_turn(body, turn)))
    }

    async fn dispatch(self: &Arc<Self>, route: Route<'_>, request: Request<Body>) -> Result<Response<Body>> {
        let (parts, body) = request.into_parts();
        let is_read = matches!(parts.method, Method::GET | Method::HEAD);
        if route.namespace.is_empty() {
            return if is_read { self.list_all().boxed().await } else { Err(Error::UnsupportedMethod) };
        }
        let space = match (Space::current(self.backend.store(), route.namespace)?, route.target) {
            (None, Target::Purge(reference)) => self.former_space(route.namespace, route.repository, reference).await?,
            (current, _) => current,
        };
        let space = space.ok_or_else(|| Error::UnknownNamespace(excerpt(route.namespace)))?;
        if route.target != Target::Listing {
            space.check_repository(route.repository)?;
        }
        let call = Call {
            space,
            repository: route.repository.to_owned(),
            method: parts.method,
            headers: parts.headers,
            query: Query::parse(parts.uri.query().unwrap_or_default()),
        };
        let handler = match (route.target, &call.method) {
            (Target::Listing, _) if is_read => self.list_namespace(&call).boxed(),
            (Target::Tags, _) if is_read => self.list_tags(&call).boxed(),
            (Target::Referrers(digest), _) if is_read => self.list_referrers(&call, Digest::parse(digest)?).boxed(),
            (Target::Blob(digest), _) if is_read => self.get_blob(&call, Digest::parse(digest)?).boxed(),
            (Target::Manifest(reference), _) if is_read => self.get_manifest(&call, reference).boxed(),
            (Target::Manifest(reference), &Method::PUT) => self.put_manifest(&call, reference, body).boxed(),
            (Target::Manifest(reference), &Method::DELETE) => self.delete_manifest(&call, reference).boxed(),
            (Target::Purge(reference), &Method::GET | &Method::POST) => self.purge(&call, reference).boxed(),
            (Target::Uploads, &Method::POST) => self.start_upload(&call, body).boxed(),
            (Target::Upload(id), _) => self.route_upload(&call, id, body).boxed(),
            _ => return Err(Error::UnsupportedMethod),
        };
        handler.await
    }
}

/// A successful response with a value as JSON.
pub fn json(value: &impl Serialize) -> Result<Response<Body>> {
    document("application/json", serde_json::to_vec(value)?.into())
}

/// A successful response. It is sent in pieces, so that a long one keeps its turn until the client has read it.
pub fn document(media_type: &str, bytes: Bytes) -> Result<Response<Body>> {
    let response = Response::builder().header(CONTENT_TYPE, media_type).header(CONTENT_LENGTH, bytes.len());
    let starts = (0..bytes.len()).step_by(PIECE);
    let pieces = starts.map(move |start| Ok(bytes.slice(start..bytes.len().min(start + PIECE))));
    Ok(response.body(Body::stream(stream::iter(pieces)))?)
}

/// A body whose rest is read in the background when it is dropped.
struct Draining(Body);

impl Drop for Draining {
    fn drop(&mut self) {
        discard_body(std::mem::take(&mut self.0));
    }
}

/// Lets the client of a refused upload receive the reason. HTTP/2 ends the stream without losing the response.
pub fn drain_if_refused(request: Request<Body>) -> Request<Body> {
    if request.version() == Version::HTTP_2 || request.body().whole().is_some() {
        return request;
    }
    request.map(|body| {
        let mut body = Draining(body);
        Body::stream(stream::poll_fn(move |context| {
            let body = &mut body;
            body.0.frame().poll_unpin(context).map_ok(|frame| frame.into_data().unwrap_or_default())
        }))
    })
}

/// Keeps a turn while a body is sent. A client that stops reading loses both, and its response ends early.
fn send_in_turn(mut body: Body, turn: Turn) -> Body {
    if body.whole().is_some() {
        return body;
    }
    let (sender, mut receiver) = mpsc::channel(1);
    coracle_tasks::spawn(async move {
        let _turn = turn;
        while let Ok(Ok(slot)) = tokio::time::timeout(READER_TIMEOUT, sender.reserve()).await {
            let Some(frame) = next_frame(&mut body).await.transpose() else { return };
            let has_failed = frame.is_err();
            slot.send(frame.map_err(BoxError::from));
            if has_failed {
                return;
            }
        }
    });
    Body::stream(stream::poll_fn(move |context| receiver.poll_recv(context)))
}
