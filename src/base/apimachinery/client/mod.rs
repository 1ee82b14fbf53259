//! One client for all who use the API: controllers, scheduler, kubelet, service proxy and DNS, in this process or over HTTP/2.
//!
//! # Layout
//! | module | what it holds | upstream (`client-go`) |
//! | --- | --- | --- |
//! | [`Client`] | requests of one identity, over any transport | `rest` |
//! | [`error`], [`backoff`] | why a request failed, when to try again | `rest`, `util/flowcontrol` |
//! | [`resource`] | names, group, version and scope of a resource | `restmapper` |
//! | [`list`], `splitter` | one collection, read once in bounded memory | `tools/pager` |
//! | [`watch`] | one collection, listed and followed for ever | `tools/cache` (reflector) |
//! | [`versions`] | lists that omit what a watcher knows | |
//! | [`object`], [`cache`], [`informer`] | the objects of a resource as last seen, with subscribers | `tools/cache` (informer) |
//! | `document` | the JSON of a cached object, compressed against a similar one | |
//! | [`usage`] | the memory of the caches, by resource | |
//! | [`metrics`] | counts and latencies of requests | `tools/metrics` |
//! | [`api`] | writes that show in the caches at once | |
//!
//! Objects stay bytes: there is one watcher and one cache for all kinds, and nothing is compiled once per kind.

pub mod api;
pub mod backoff;
pub mod cache;
mod document;
pub mod error;
pub mod informer;
pub mod list;
pub mod metrics;
pub mod object;
pub mod resource;
mod splitter;
pub mod usage;
pub mod versions;
pub mod watch;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, TryFutureExt};
use http::{HeaderValue, Method, Request, Response, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tower::{Service, ServiceExt};

use crate::body::{Body, BoxError};

pub use self::api::{Api, Deleted};
pub use self::backoff::Backoff;
pub use self::document::SizeEstimator;
pub use self::error::{ApiError, ApiResult, Failure};
pub use self::informer::{Informer, Informers, Subscription};
pub use self::object::{Key, Object};
pub use self::resource::Resource;
pub use self::splitter::ListMeta;
pub use self::watch::Target;

/// The media type of nearly everything.
pub const JSON: &str = "application/json";
/// The `Accept-Encoding` of a node for which bytes cost more than time. Plain `gzip` says nothing, because Go's clients always send it.
/// Servers compare this text exactly, so it must be the same in all releases.
pub const PREFER_GZIP: &str = "gzip, identity;q=0.5";
/// The header, with its value, by which a node declines the body of a successful response (RFC 7240).
pub const PREFER_MINIMAL: (&str, &str) = ("prefer", "return=minimal");

/// A request with this extension waits until a server can be reached, however long that takes.
#[derive(Debug, Clone, Copy)]
pub struct WaitForServer;

/// How a patch is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchKind {
    /// RFC 7386.
    Merge,
    /// Kubernetes' own, by the merge keys of the schema.
    Strategic,
    /// RFC 6902.
    Json,
    /// Server-side apply.
    Apply,
}

impl PatchKind {
    /// The `Content-Type` of such a patch.
    #[must_use]
    pub const fn media_type(self) -> &'static str {
        match self {
            PatchKind::Merge => "application/merge-patch+json",
            PatchKind::Strategic => "application/strategic-merge-patch+json",
            PatchKind::Json => "application/json-patch+json",
            PatchKind::Apply => "application/apply-patch+yaml",
        }
    }
}

/// The response to a request that has been handed to a transport.
pub type Exchange = BoxFuture<'static, Result<Response<Body>, BoxError>>;

/// One identity's way to the API. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    transport: Arc<dyn Fn(Request<Body>) -> Exchange + Send + Sync>,
    user_agent: Option<HeaderValue>,
    metrics: Option<&'static metrics::ClientMetrics>,
    cost: ByteCost,
}

/// What the bytes between a client and its server cost. Unless they are free, the transport must decode gzip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ByteCost {
    /// No CPU time or memory is spent to save them.
    Free,
    /// A watcher that has to list again requests only the changes, compressed.
    Ordinary,
    /// Also, all lists are compressed, and idle watches are silent.
    Metered,
}

impl Client {
    /// A client over a service that knows where the API is and who asks. URIs are paths.
    pub fn new<S>(service: S) -> Client
    where
        S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
        S::Error: Into<BoxError>,
    {
        Client::from_fn(move |request| service.clone().oneshot(request).map_err(Into::into).boxed())
    }

    /// As [`Client::new`], over a function.
    pub fn from_fn(transport: impl Fn(Request<Body>) -> Exchange + Send + Sync + 'static) -> Client {
        Client { transport: Arc::new(transport), user_agent: None, metrics: None, cost: ByteCost::Free }
    }

    /// The same client, which saves bytes according to their cost.
    #[must_use]
    pub fn with_cost(self, cost: ByteCost) -> Client {
        Client { cost, ..self }
    }

    /// The same with a `User-Agent`, whose first part names the manager of the fields that are written.
    #[must_use]
    pub fn with_user_agent(mut self, name: &'static str) -> Client {
        self.user_agent = Some(HeaderValue::from_static(name));
        self
    }

    /// The same, counting its requests.
    #[must_use]
    pub fn with_metrics(mut self, metrics: &'static metrics::ClientMetrics) -> Client {
        self.metrics = Some(metrics);
        self
    }

    /// The same, passing each request to `layer` together with the function that sends it.
    #[must_use]
    pub fn with_layer<L>(self, layer: L) -> Client
    where
        L: Fn(Request<Body>, &dyn Fn(Request<Body>) -> Exchange) -> Exchange + Send + Sync + 'static,
    {
        let inner = self.transport;
        let transport = move |request: Request<Body>| layer(request, &*inner);
        Client { transport: Arc::new(transport), ..self }
    }

    /// The same, notifying `doubt` of each request that no server handles, or whose response has not begun after `slow`.
    #[must_use]
    pub fn with_doubts(self, slow: Duration, doubt: Arc<Notify>) -> Client {
        self.with_layer(move |request, send| -> Exchange {
            let (mut exchange, doubt) = (send(request), doubt.clone());
            Box::pin(async move {
                let Ok(outcome) = tokio::time::timeout(slow, &mut exchange).await else {
                    doubt.notify_one();
                    return exchange.await;
                };
                if matches!(outcome.as_ref().map(|response| response.status().as_u16()), Err(_) | Ok(401 | 500..)) {
                    doubt.notify_one();
                }
                outcome
            })
        })
    }

    /// Sends a request as it is and hands the answer back unread, unless it is a failure.
    ///
    /// # Errors
    /// Everything but a 2xx answer.
    pub async fn open(&self, mut request: Request<Body>) -> ApiResult<Response<Body>> {
        crate::budget::checkpoint();
        if let Some(name) = &self.user_agent {
            request.headers_mut().entry(header::USER_AGENT).or_insert_with(|| name.clone());
        }
        let (method, begin) = (request.method().clone(), Instant::now());
        let response = (self.transport)(request).await;
        if let Some(metrics) = self.metrics {
            metrics.observe(&method, response.as_ref().ok().map(Response::status), begin.elapsed());
        }
        let response = response.map_err(ApiError::Transport)?;
        let code = response.status();
        if code.is_success() {
            return Ok(response);
        }
        let body = read(response).await?;
        Err(ApiError::Status(Box::new(Failure::parse(code.as_u16(), &body))))
    }

    /// Sends a request and reads the whole answer.
    ///
    /// # Errors
    /// See [`ApiError`]; so for all requests below.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: impl Into<Bytes>,
    ) -> ApiResult<Bytes> {
        self.send_bytes(method, path, content_type, body.into()).await
    }

    /// Boxed, because the body of an `async fn` is compiled again in each crate that awaits it.
    fn send_bytes(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: Bytes,
    ) -> BoxFuture<'_, ApiResult<Bytes>> {
        let mut request = Request::builder().method(method).uri(path).header(header::ACCEPT, JSON);
        if !body.is_empty() {
            request = request.header(header::CONTENT_TYPE, content_type);
        }
        async move { read(self.open(request.body(Body::full(body)).map_err(ApiError::transport)?).await?).await }
            .boxed()
    }

    async fn exchange<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: Vec<u8>,
    ) -> ApiResult<T> {
        Ok(crate::json::from_slice(&self.send(method, path, content_type, body).await?)?)
    }

    /// GET of an object. Collections are read with [`Client::scan`].
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> ApiResult<T> {
        self.exchange(Method::GET, path, JSON, Vec::new()).await
    }

    /// GET of an object or list as it was sent.
    pub async fn get_bytes(&self, path: &str) -> ApiResult<Bytes> {
        self.send(Method::GET, path, JSON, Bytes::new()).await
    }

    /// GET of one page of a list, whose items hold nothing but their metadata.
    pub async fn list_metadata(&self, path: &str) -> ApiResult<Bytes> {
        self.get_as(path, watch::LIST_METADATA).await
    }

    /// GET of nothing but the metadata of an object.
    pub async fn get_metadata(&self, path: &str) -> ApiResult<Bytes> {
        self.get_as(path, watch::OBJECT_METADATA).await
    }

    async fn get_as(&self, path: &str, accept: &'static str) -> ApiResult<Bytes> {
        let request = Request::get(path).header(header::ACCEPT, accept).body(Body::empty());
        read(self.open(request.map_err(ApiError::transport)?).await?).await
    }

    /// POST of an object to a path: usually its collection.
    pub async fn create<B: Serialize, T: DeserializeOwned>(&self, path: &str, body: &B) -> ApiResult<T> {
        self.exchange(Method::POST, path, JSON, serde_json::to_vec(body)?).await
    }

    /// PUT of an object.
    pub async fn update<B: Serialize, T: DeserializeOwned>(&self, path: &str, body: &B) -> ApiResult<T> {
        self.exchange(Method::PUT, path, JSON, serde_json::to_vec(body)?).await
    }

    /// PATCH of an object.
    pub async fn patch<B: Serialize, T: DeserializeOwned>(
        &self,
        path: &str,
        kind: PatchKind,
        body: &B,
    ) -> ApiResult<T> {
        self.exchange(Method::PATCH, path, kind.media_type(), serde_json::to_vec(body)?).await
    }

    /// As [`Client::patch`], without the object in the response.
    pub async fn patch_minimal(&self, path: &str, kind: PatchKind, body: &serde_json::Value) -> ApiResult<()> {
        let request = Request::patch(path)
            .header(header::ACCEPT, JSON)
            .header(header::CONTENT_TYPE, kind.media_type())
            .header(PREFER_MINIMAL.0, PREFER_MINIMAL.1)
            .body(Body::full(serde_json::to_vec(body)?))
            .map_err(ApiError::transport)?;
        read(self.open(request).await?).await.map(drop)
    }

    /// DELETE of an object; `options` are `metav1.DeleteOptions`, or `()` for none.
    pub async fn delete<B: Serialize>(&self, path: &str, options: &B) -> ApiResult<()> {
        let options = Some(serde_json::to_vec(options)?).filter(|options| options != b"null").unwrap_or_default();
        self.send(Method::DELETE, path, JSON, options).await.map(drop)
    }

    /// DELETE at once (grace period 0), only if the object still has this uid.
    pub async fn delete_now(&self, path: &str, uid: &str) -> ApiResult<()> {
        let preconditions = serde_json::json!({"uid": uid});
        let options = serde_json::json!({
            "apiVersion": "v1", "kind": "DeleteOptions", "gracePeriodSeconds": 0, "preconditions": preconditions,
        });
        self.delete(path, &options).await
    }
}

/// Reads a whole answer. The API server is trusted with our memory as with everything else.
pub(crate) async fn read(response: Response<Body>) -> ApiResult<Bytes> {
    // The room for it is known only at its end.
    let body = std::pin::pin!(response.into_body().collect(usize::MAX));
    let bytes = crate::budget::unmetered(body).await.map_err(ApiError::transport)?;
    crate::budget::allow_input(bytes.len());
    Ok(bytes)
}

/// Percent-encodes all but unreserved characters (RFC 3986 section 2.3): a value for a query string.
#[must_use]
pub fn query_escape(value: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(value, ESCAPED).to_string()
}

/// Answers for tests of whoever uses the API.
pub mod testing {
    use std::collections::VecDeque;
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::{Body, BoxError, Client, Request, Response};

    /// An API that gives these answers one by one and then hangs, and the requests it got (method and URI).
    pub fn scripted(answers: Vec<(u16, String)>) -> (Client, Arc<Mutex<Vec<String>>>) {
        let answers = Arc::new(Mutex::new(VecDeque::from(answers)));
        let requests: Arc<Mutex<Vec<String>>> = Arc::default();
        let log = requests.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            log.lock().push(format!("{} {}", request.method(), request.uri()));
            let answer = answers.lock().pop_front();
            async move {
                let Some((code, body)) = answer else { return std::future::pending().await };
                Response::builder().status(code).body(Body::full(body)).map_err(BoxError::from)
            }
        });
        (Client::new(service), requests)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[tokio::test]
    async fn a_long_list_does_not_end_the_unit_that_receives_it() {
        let chunk = futures::stream::once(async {
            crate::budget::count(200 << 20);
            tokio::task::yield_now().await;
            Ok(Bytes::from_static(b"[]"))
        });
        let reading = std::pin::pin!(read(Response::new(Body::stream(chunk))));
        assert_eq!(crate::budget::Budget::OBJECT.drive(reading).await.unwrap().unwrap(), "[]");
    }

    #[tokio::test]
    async fn answers_are_decoded_and_failures_carry_the_servers_words() {
        let refused = json!({"reason": "NotFound", "message": "pods \"a\" not found"}).to_string();
        let (client, requests) = testing::scripted(vec![(200, r#"{"a":1}"#.to_owned()), (404, refused)]);
        assert_eq!(client.get::<Value>("/api/v1/pods/a").await.unwrap(), json!({"a": 1}));
        let error = client.delete("/api/v1/pods/a", &()).await.unwrap_err();
        assert!(error.is_not_found());
        assert_eq!(error.to_string(), "pods \"a\" not found");
        assert_eq!(*requests.lock(), ["GET /api/v1/pods/a", "DELETE /api/v1/pods/a"]);
    }

    #[test]
    fn query_values_are_escaped() {
        assert_eq!(query_escape("a in (b,c)"), "a%20in%20%28b%2Cc%29");
    }
}
