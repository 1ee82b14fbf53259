//! `/coracle/upgrade`: passes the requests of servers to the process around this node, which owns the binary.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;

use super::{Body, Refusal, answer};

type Handler = dyn Fn(Bytes) -> BoxFuture<'static, Result<String, String>> + Send + Sync;

/// Turns the body of a request into JSON, or into the text of a refusal.
#[derive(Clone)]
pub struct UpgradeEndpoint {
    limit: usize,
    handler: Arc<Handler>,
}

impl std::fmt::Debug for UpgradeEndpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UpgradeEndpoint").finish_non_exhaustive()
    }
}

impl UpgradeEndpoint {
    /// For bodies of up to `limit` bytes.
    pub fn new<F>(limit: usize, handler: impl Fn(Bytes) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, String>> + Send + 'static,
    {
        Self { limit, handler: Arc::new(move |body| handler(body).boxed()) }
    }
}

/// The node of a server has no endpoint: servers upgrade each other over the peer API.
pub(super) async fn respond(
    endpoint: Option<&UpgradeEndpoint>,
    request: Request<Incoming>,
) -> Result<Response<Body>, Refusal> {
    let endpoint = endpoint.ok_or_else(|| Refusal(StatusCode::CONFLICT, "this node is part of a server".to_owned()))?;
    let body = Limited::new(request.into_body(), endpoint.limit).collect().await;
    let body = body.map_err(|error| Refusal::bad_request(error.to_string()))?.to_bytes();
    let state = (endpoint.handler)(body).await.map_err(|why| Refusal(StatusCode::CONFLICT, why))?;
    Ok(answer(StatusCode::OK, "application/json", state))
}
