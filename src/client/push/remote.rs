//! Requests to the cluster, their errors, and when they are repeated.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::client::{Backoff, Client, Exchange, Failure, query_escape};
use coracle_apimachinery::status::Status;
use coracle_common::cluster_client::{Caller, Cause, Cluster, read_short};
use coracle_common::cluster_images::{BASE, ErrorEntry, Errors, Listing, Purge, listing_path};
use coracle_http::pool::PoolOptions;
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::name::Name;

const POOL: PoolOptions = PoolOptions {
    user_agent: "coracle-images",
    lenient: false,
    idle_timeout: Duration::from_secs(20),
    max_idle_per_host: 8,
    buffer_max: 512 << 10,
};
/// How long no data may move.
const STALL_LIMIT: Duration = Duration::from_secs(60);
/// For a manifest the limit doubles up to this, because a server sends nothing while it copies the layers to the others.
const STALL_LIMIT_MAX: Duration = Duration::from_secs(32 * 60);
/// How long requests are repeated without progress. It outlasts a server's restart and an election.
const RETRY_PERIOD: Duration = Duration::from_secs(120);
/// The same while the cluster has not responded at all, which usually means that the kubeconfig is outdated.
const FIRST_CONTACT_PERIOD: Duration = Duration::from_secs(5);
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(4));
const LISTING_MAX: usize = 256 << 20;
const RBAC_REMEDY: &str =
    "the ClusterRole system:coracle:image-pusher allows pushing, edit also removal, and admin also purging";

/// Why a request has failed.
#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    #[error("{message}")]
    NoResponse { cause: Cause, message: String },
    #[error("{}", .0.error.message)]
    Refused(Box<Refusal>),
    #[error("the cluster's response is not usable")]
    Malformed(#[source] BoxError),
}

/// An unsuccessful response.
#[derive(Debug)]
pub struct Refusal {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) error: ErrorEntry,
}

/// Receives what the user should know while a command runs.
pub type Notify = Box<dyn Fn(&str) + Send + Sync>;

/// The API of one cluster. Clones share the connections.
#[derive(Clone)]
pub struct Remote(Arc<Shared>);

struct Shared {
    cluster: Cluster,
    caller: Caller,
    has_responded: AtomicBool,
    /// Parallel requests fail together, and one note about that is enough.
    is_failing: AtomicBool,
    notify: Notify,
}

/// The failures of one operation since it last made progress.
pub(crate) struct Retry<'a> {
    remote: &'a Remote,
    delays: Backoff,
    failing_since: Option<Instant>,
    was_unauthorized: bool,
    pub stall_limit: Duration,
    /// Whether the request writes a manifest.
    pub awaits_copies: bool,
    pub has_repeated: bool,
}

impl RemoteError {
    pub fn status(&self) -> Option<StatusCode> {
        self.refusal().map(|refusal| refusal.status)
    }

    pub(crate) fn has_code(&self, code: &str) -> bool {
        self.refusal().is_some_and(|refusal| refusal.error.code == code)
    }

    fn refusal(&self) -> Option<&Refusal> {
        match self {
            RemoteError::Refused(refusal) => Some(refusal),
            RemoteError::NoResponse { .. } | RemoteError::Malformed(_) => None,
        }
    }

    fn is_transient(&self) -> bool {
        match self {
            RemoteError::NoResponse { cause, .. } => *cause != Cause::Lasting,
            RemoteError::Refused(refusal) => matches!(refusal.status.as_u16(), 408 | 429 | 500 | 502..=504),
            RemoteError::Malformed(_) => false,
        }
    }

    pub(crate) fn malformed(cause: impl Into<BoxError>) -> RemoteError {
        RemoteError::Malformed(cause.into())
    }
}

impl Remote {
    pub fn new(cluster: Cluster, notify: Notify) -> Remote {
        Remote(Arc::new(Shared {
            cluster: cluster.with_pool(POOL),
            caller: Caller::default(),
            has_responded: AtomicBool::new(false),
            is_failing: AtomicBool::new(false),
            notify,
        }))
    }

    /// The URL of the API server.
    pub fn server(&self) -> &str {
        self.0.cluster.server()
    }

    /// The pushed images of one namespace, or of all.
    ///
    /// # Errors
    /// The cluster is unreachable or refuses.
    pub async fn list(&self, namespace: Option<&str>) -> Result<Listing, RemoteError> {
        self.read(Method::GET, &listing_path(namespace)).await
    }

    /// What a purge of this image would erase.
    ///
    /// # Errors
    /// The cluster is unreachable or refuses, or knows no such image.
    pub async fn plan_purge(&self, name: &Name) -> Result<Purge, RemoteError> {
        self.read(Method::GET, &name.path(format_args!("purges/{}", name.reference()))).await
    }

    /// Purges a digest of the name's repository. The request may be repeated, in which time a tag could move.
    ///
    /// # Errors
    /// As for [`Remote::plan_purge`].
    pub async fn purge(&self, name: &Name, digest: &str) -> Result<Purge, RemoteError> {
        self.read(Method::POST, &name.path(format_args!("purges/{}", query_escape(digest)))).await
    }

    async fn read<T: DeserializeOwned>(&self, method: Method, path: &str) -> Result<T, RemoteError> {
        let response = self.call(method, path).await?;
        let body = response.into_body().collect(LISTING_MAX).await.map_err(RemoteError::malformed)?;
        serde_json::from_slice(&body).map_err(RemoteError::malformed)
    }

    /// Checks that the cluster stores images and has the namespace.
    ///
    /// # Errors
    /// It does not, or it is unreachable.
    pub async fn check(&self, namespace: &str) -> Result<(), RemoteError> {
        match self.call(Method::GET, &listing_path(Some(namespace))).await {
            // A user may have the right to push without the right to list.
            Err(error) if error.status() == Some(StatusCode::FORBIDDEN) => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    pub(crate) fn notify(&self, text: &str) {
        (self.0.notify)(text);
    }

    /// Removes a tag, or a manifest with all its tags. An image goes with its last tag.
    ///
    /// # Errors
    /// The cluster is unreachable or refuses, or has no such image.
    pub async fn remove(&self, name: &Name) -> Result<(), RemoteError> {
        let request = Request::delete(name.path(format_args!("manifests/{}", name.reference()))).body(Bytes::new());
        let mut retry = self.retry();
        match retry.send(&request.map_err(RemoteError::malformed)?).await {
            // The response to an earlier attempt may have been lost.
            Err(error) if retry.has_repeated && error.has_code("MANIFEST_UNKNOWN") => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    /// Sends a request without a body until it succeeds or fails permanently.
    pub(crate) async fn call(&self, method: Method, path: &str) -> Result<Response<Body>, RemoteError> {
        let request = Request::builder().method(method).uri(path).body(Bytes::new());
        self.retry().send(&request.map_err(RemoteError::malformed)?).await
    }

    /// A client for Kubernetes objects.
    pub(crate) fn client(&self) -> Client {
        let remote = self.clone();
        Client::from_fn(move |request| -> Exchange {
            let remote = remote.clone();
            Box::pin(async move {
                let request = request.map(|body| body.whole().unwrap_or_default());
                match remote.retry().send(&request).await {
                    Err(RemoteError::Refused(it)) => Ok(Status::new(it.status, "", it.error.message).into_response()),
                    outcome => Ok(outcome?),
                }
            })
        })
    }

    pub(crate) fn retry(&self) -> Retry<'_> {
        Retry {
            remote: self,
            delays: RETRY_DELAYS,
            failing_since: None,
            was_unauthorized: false,
            stall_limit: STALL_LIMIT,
            awaits_copies: false,
            has_repeated: false,
        }
    }

    /// Sends a request once. Every status but 2xx is an error.
    pub(crate) async fn attempt(&self, request: Request<Body>, limit: Duration) -> Result<Response<Body>, RemoteError> {
        let is_about_images = request.uri().path().starts_with(BASE);
        let sent = Box::pin(self.0.cluster.transfer(request, &self.0.caller, limit)).await;
        let response =
            sent.map_err(|it| RemoteError::NoResponse { cause: it.cause, message: it.status.message().to_owned() })?;
        self.0.has_responded.store(true, Ordering::Relaxed);
        let (parts, body) = response.map(Body::new).into_parts();
        if parts.status.is_success() {
            self.0.is_failing.store(false, Ordering::Relaxed);
            return Ok(Response::from_parts(parts, unless_stalled(body, limit)));
        }
        let error = error_in(parts.status, &read_short(body).await, is_about_images);
        Err(RemoteError::Refused(Box::new(Refusal { status: parts.status, headers: parts.headers, error })))
    }
}

impl Retry<'_> {
    /// Sends a request until it succeeds or fails permanently.
    pub async fn send(&mut self, request: &Request<Bytes>) -> Result<Response<Body>, RemoteError> {
        loop {
            match self.remote.attempt(request.clone().map(Body::full), self.stall_limit).await {
                Ok(response) => return Ok(response),
                Err(error) => self.after(error).await?,
            }
        }
    }

    /// Waits before the next attempt, or returns the error if that would fail too.
    pub async fn after(&mut self, error: RemoteError) -> Result<(), RemoteError> {
        let has_responded = self.remote.0.has_responded.load(Ordering::Relaxed);
        match &error {
            // The credential is read again after a rejection, so one more attempt may succeed.
            _ if error.status() == Some(StatusCode::UNAUTHORIZED) && !self.was_unauthorized => {
                self.was_unauthorized = true;
                Ok(())
            }
            RemoteError::NoResponse { cause: Cause::Timeout, .. } if self.awaits_copies => {
                if self.stall_limit >= STALL_LIMIT_MAX {
                    return Err(error);
                }
                self.stall_limit *= 2;
                self.has_repeated = true;
                self.note_progress();
                self.remote.notify("still waiting for the servers to store the image");
                Ok(())
            }
            RemoteError::NoResponse { cause: Cause::Timeout, .. } if !has_responded => Err(error),
            _ if error.is_transient() => self.wait(error).await,
            _ => Err(error),
        }
    }

    /// As [`Retry::after`], for an error that the caller knows to be transient.
    pub async fn wait(&mut self, error: RemoteError) -> Result<(), RemoteError> {
        let shared = &self.remote.0;
        let period = if shared.has_responded.load(Ordering::Relaxed) { RETRY_PERIOD } else { FIRST_CONTACT_PERIOD };
        if self.failing_since.get_or_insert_with(Instant::now).elapsed() >= period {
            return Err(error);
        }
        if !shared.is_failing.swap(true, Ordering::Relaxed) {
            self.remote.notify(&format!("retrying: {error}"));
        }
        self.has_repeated = true;
        let requested = error.refusal().and_then(|refusal| number(&refusal.headers, header::RETRY_AFTER.as_str()));
        let requested = Duration::from_secs(requested.unwrap_or(0)).min(period);
        tokio::time::sleep(self.delays.delay().max(requested)).await;
        Ok(())
    }

    pub fn note_progress(&mut self) {
        self.delays.reset();
        self.failing_since = None;
        self.was_unauthorized = false;
    }
}

pub(crate) fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

pub(crate) fn number(headers: &HeaderMap, name: &str) -> Option<u64> {
    text(headers, name)?.parse().ok()
}

/// The error of the distribution specification in a response, or one made of the API server's `Status`.
fn error_in(status: StatusCode, body: &[u8], is_about_images: bool) -> ErrorEntry {
    if let Some(own) = serde_json::from_slice::<Errors>(body).ok().and_then(|all| all.errors.into_iter().next()) {
        return own;
    }
    let message = Failure::parse(status.as_u16(), body).message;
    let (code, message) = match status.as_u16() {
        401 => ("UNAUTHORIZED", "the cluster rejects the credential of the kubeconfig".to_owned()),
        403 if is_about_images => ("DENIED", format!("{message}; {RBAC_REMEDY}")),
        429 => ("TOOMANYREQUESTS", message),
        _ => ("UNKNOWN", message),
    };
    ErrorEntry { code: code.to_owned(), message }
}

/// Ends a body with an error when its reader has waited `limit` for the next bytes.
fn unless_stalled(body: Body, limit: Duration) -> Body {
    if http_body::Body::is_end_stream(&body) {
        return Body::empty();
    }
    Body::stream(futures::stream::try_unfold(body, move |mut body| async move {
        let Some(frame) = tokio::time::timeout(limit, body.frame()).await? else { return Ok(None) };
        Ok::<_, BoxError>(Some((frame?.into_data().unwrap_or_default(), body)))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_becomes_an_error_of_the_distribution_specification() {
        let own = error_in(StatusCode::NOT_FOUND, br#"{"errors":[{"code":"NAME_UNKNOWN","message":"m"}]}"#, true);
        assert_eq!(own, ErrorEntry { code: "NAME_UNKNOWN".into(), message: "m".into() });
        let denied = error_in(StatusCode::FORBIDDEN, br#"{"kind":"Status","message":"jane cannot"}"#, true);
        assert_eq!(denied, ErrorEntry { code: "DENIED".into(), message: format!("jane cannot; {RBAC_REMEDY}") });
        assert!(error_in(StatusCode::NOT_FOUND, b"404 page not found", false).message.contains("page not found"));
    }
}
