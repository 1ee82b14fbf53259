//! A typed request to a node, to another server or from the command line: its [`Route`], its bodies and its limits.

use std::io;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::printable;
use coracle_apimachinery::status::Status;
use coracle_http::progress::Progress;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::routes::Route;

/// How long no data may move, unless the endpoint has a deadline of its own.
pub const SILENCE: Duration = Duration::from_secs(5);
const BRIEF_LENGTH: usize = 200;

/// A route that takes a `Req` and returns a `Resp`, both as JSON. One that takes `()` has its whole request, and can be sent.
pub struct Endpoint<Req, Resp> {
    pub call: Call,
    types: PhantomData<fn(Req) -> Resp>,
}

/// The part of an [`Endpoint`] that has no types, so that the exchange is compiled once.
pub struct Call {
    path: &'static str,
    method: &'static str,
    parameters: Vec<String>,
    query: String,
    body: serde_json::Result<Vec<u8>>,
    /// These two grow with the round trip of the link.
    silence: Duration,
    total: Duration,
    fixed: Duration,
    limit: usize,
}

/// Connects to a machine.
pub type Channel<'a> = BoxFuture<'a, Result<Connection, CallError>>;
type Pending = BoxFuture<'static, io::Result<Response<Body>>>;

/// A connection for one request.
pub struct Connection {
    pub host: &'static str,
    pub progress: Progress,
    pub send: Box<dyn FnOnce(Request<Body>) -> Pending + Send>,
}

/// Why a request has no result. Unless it is invalid or the node is not connected, it may have had its effect.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("invalid request: {0}")]
    Invalid(String),
    #[error("it is not connected to this server")]
    NotConnected,
    #[error(transparent)]
    Transport(#[from] io::Error),
    #[error("no response within {} s", .0.as_secs_f32())]
    Timeout(Duration),
    #[error("it responded with {code}: {message}")]
    Status { code: StatusCode, message: String },
    #[error("its response exceeds {0} bytes")]
    TooLarge(usize),
    #[error("its response cannot be decoded: {0}")]
    Undecodable(#[from] serde_json::Error),
}

impl<Req, Resp> Endpoint<Req, Resp> {
    /// By default, a response has at most 1 MiB.
    pub const fn new(route: Route) -> Self {
        let call = Call {
            path: route.path,
            method: route.method,
            parameters: Vec::new(),
            query: String::new(),
            body: Ok(Vec::new()),
            silence: SILENCE,
            total: Duration::MAX,
            fixed: Duration::MAX,
            limit: 1 << 20,
        };
        Self { call, types: PhantomData }
    }

    /// For a route that has all methods. The default is `GET`.
    pub const fn method(mut self, method: &'static str) -> Self {
        self.call.method = method;
        self
    }

    /// A deadline that includes the connection, and that a slow link does not extend.
    pub const fn within(mut self, fixed: Duration) -> Self {
        self.call.fixed = fixed;
        self.following_link(fixed, fixed)
    }

    /// How long no data may move, and how long the exchange may take. The slack of the link is added to both.
    pub const fn following_link(mut self, silence: Duration, total: Duration) -> Self {
        self.call.silence = silence;
        self.call.total = total;
        self
    }

    /// The bytes of the longest response.
    pub const fn limit(mut self, bytes: usize) -> Self {
        self.call.limit = bytes;
        self
    }

    /// Fills the next `*` of the path with an escaped segment.
    pub fn at(mut self, segment: impl ToString) -> Self {
        self.call.parameters.push(segment.to_string());
        self
    }

    /// Sets the escaped query.
    pub fn query(mut self, query: &str) -> Self {
        query.clone_into(&mut self.call.query);
        self
    }

    pub fn with(self, request: &Req) -> Endpoint<(), Resp>
    where
        Req: Serialize,
    {
        Endpoint { call: Call { body: serde_json::to_vec(request), ..self.call }, types: PhantomData }
    }

    /// The request, as the handler receives it.
    pub fn decode(&self, body: &[u8]) -> Result<Req, Status>
    where
        Req: DeserializeOwned,
    {
        serde_json::from_slice(body).map_err(|error| Status::bad_request(format!("invalid request body: {error}")))
    }

    /// The response of the handler.
    pub fn respond(&self, response: &Resp) -> Result<Response<Body>, Status>
    where
        Resp: Serialize,
    {
        let json = serde_json::to_vec(response).map_err(Status::internal)?;
        Ok(coracle_http::server::respond(StatusCode::OK, "application/json", json.into()))
    }
}

impl<Resp> Endpoint<Vec<u8>, Resp> {
    /// For a request that is not JSON.
    pub fn with_bytes(self, bytes: Vec<u8>) -> Endpoint<(), Resp> {
        Endpoint { call: Call { body: Ok(bytes), ..self.call }, types: PhantomData }
    }
}

impl<Resp: DeserializeOwned> Endpoint<(), Resp> {
    pub async fn send(self, channel: Channel<'_>) -> Result<Resp, CallError> {
        Ok(serde_json::from_slice(&success(self.call.exchange(channel).await?)?)?)
    }
}

impl Call {
    pub fn into_request(self) -> Result<Request<Bytes>, CallError> {
        let parameters = self.parameters.iter().map(String::as_str).chain(std::iter::repeat(""));
        let path: String = self.path.split('*').zip(parameters).flat_map(<[&str; 2]>::from).collect();
        let target = if self.query.is_empty() { path } else { format!("{path}?{}", self.query) };
        let method = if self.method == "*" { "GET" } else { self.method };
        let body = self.body.map_err(|error| CallError::Invalid(error.to_string()))?;
        let request = Request::builder().method(method).uri(target).body(body.into());
        request.map_err(|error| CallError::Invalid(error.to_string()))
    }

    /// The whole response, whatever its status.
    pub fn exchange(self, channel: Channel<'_>) -> BoxFuture<'_, Result<Response<Bytes>, CallError>> {
        let Call { silence, total, fixed, limit, .. } = self;
        let exchange = async move {
            let mut request = self.into_request()?.map(Body::from);
            let Connection { host, progress, send } = channel.await?;
            request.headers_mut().insert(header::HOST, header::HeaderValue::from_static(host));
            let received = progress.within(total, receive(&progress, send(request), silence, limit));
            received.await.ok_or(CallError::Timeout(total))?
        };
        Box::pin(async move { tokio::time::timeout(fixed, exchange).await.map_err(|_| CallError::Timeout(fixed))? })
    }
}

impl CallError {
    /// For a finding. The text of another machine may have any length and any character.
    pub fn brief(&self) -> String {
        explain(self).chars().filter(|character| !printable::is_unsafe(*character)).take(BRIEF_LENGTH).collect()
    }

    /// Whether the connection has failed with this error.
    pub fn is_caused_by<E: std::error::Error + 'static>(&self) -> bool {
        matches!(self, Self::Transport(error) if error.get_ref().is_some_and(|cause| cause.is::<E>()))
    }
}

/// The body of a successful response.
pub fn success(response: Response<Bytes>) -> Result<Bytes, CallError> {
    let (code, body) = (response.status(), response.into_body());
    if code.is_success() { Ok(body) } else { Err(CallError::Status { code, message: message(&body) }) }
}

/// The explanation in a failed response. Servers send a `Status`, and nodes plain text.
pub fn message(body: &[u8]) -> String {
    let status: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    status["message"].as_str().unwrap_or(String::from_utf8_lossy(body).trim()).to_owned()
}

async fn receive(
    progress: &Progress,
    response: Pending,
    silence: Duration,
    limit: usize,
) -> Result<Response<Bytes>, CallError> {
    let response = progress.unless_stalled(silence, response).await.ok_or(CallError::Timeout(silence))??;
    let (head, mut body) = response.into_parts();
    let mut bytes = Vec::new();
    while let Some(frame) = progress.unless_stalled(silence, body.frame()).await.ok_or(CallError::Timeout(silence))? {
        bytes.extend_from_slice(&frame.map_err(io::Error::other)?.into_data().unwrap_or_default());
        if bytes.len() > limit {
            return Err(CallError::TooLarge(limit));
        }
    }
    Ok(Response::from_parts(head, bytes.into()))
}

#[cfg(test)]
mod tests {
    use futures::future::{FutureExt, pending, ready};

    use super::*;
    use crate::routes;

    const NUMBER: Endpoint<(), u8> = Endpoint::new(routes::NODE_USAGE).within(Duration::from_secs(2)).limit(20);

    async fn outcome(response: Option<(u16, &'static str)>) -> String {
        let response = response.map(|(code, text)| Response::builder().status(code).body(Body::full(text)).unwrap());
        let response = response.map_or(pending().boxed(), |response| ready(Ok(response)).boxed());
        let connection = Connection { host: "node", progress: Progress::default(), send: Box::new(|_| response) };
        let outcome = NUMBER.send(ready(Ok(connection)).boxed()).await;
        outcome.map_or_else(|error| error.to_string(), |number| number.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn each_failure_keeps_its_cause() {
        assert_eq!(outcome(Some((200, "7"))).await, "7");
        assert_eq!(outcome(None).await, "no response within 2 s");
        assert_eq!(outcome(Some((409, "busy\n"))).await, "it responded with 409 Conflict: busy");
        assert_eq!(outcome(Some((403, r#"{"message":"no"}"#))).await, "it responded with 403 Forbidden: no");
        assert_eq!(outcome(Some((200, "111111111111111111111"))).await, "its response exceeds 20 bytes");
        assert!(outcome(Some((200, "[]"))).await.starts_with("its response cannot be decoded: invalid type"));
        let undialled = NUMBER.send(pending().boxed()).await;
        assert!(matches!(undialled, Err(CallError::Timeout(_))), "{undialled:?}");
    }

    #[test]
    fn a_request_has_the_parameters_the_query_and_the_body() {
        let endpoint = Endpoint::<u8, ()>::new(routes::POD_USAGE).at("*").at("web").query("a=b");
        let request = endpoint.with(&7).call.into_request().unwrap();
        assert_eq!(format!("{} {}", request.method(), request.uri()), "GET /coracle/usage/*/web?a=b");
        assert_eq!(request.body(), "7");
    }
}
