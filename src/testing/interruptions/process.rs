//! A leader's term or a process: the sender of requests, which a fault can end.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::client::Client;
use futures::future::{pending, ready};
use http::{Method, Request, Response, Uri};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::{Fault, Trial};

const LATENCY: Duration = Duration::from_millis(1);

/// Once it has ended, none of its requests has an effect.
#[derive(Clone)]
pub struct Process {
    trial: Trial,
    pub ended: CancellationToken,
}

/// A request to the API.
pub struct Call {
    pub method: Method,
    pub uri: Uri,
    pub body: Bytes,
}

/// The body of a model's response.
pub type Served = Result<Vec<u8>, Rejection>;

/// Why a model does not serve a request.
#[derive(Debug)]
pub enum Rejection {
    NotFound,
    Conflict,
    /// Admission refuses it with this message.
    Forbidden(String),
    /// Nothing listens.
    Unreachable,
    /// The response never comes.
    Stalled,
}

impl Process {
    pub fn start(trial: &Trial) -> Self {
        Self { trial: trial.clone(), ended: CancellationToken::new() }
    }

    /// Sends a request of any kind.
    ///
    /// # Errors
    /// The trial's fault applies to it, or the process has ended.
    pub fn perform<T>(&self, description: String, effect: impl FnOnce() -> T) -> Result<T, Fault> {
        if self.ended.is_cancelled() {
            return Err(Fault::End);
        }
        let Some(fault) = self.trial.record(description) else { return Ok(effect()) };
        if fault != Fault::Failure {
            effect();
        }
        if fault == Fault::End {
            self.ended.cancel();
        }
        Err(fault)
    }

    /// A client of a model. Events are discarded, since nothing depends on them.
    pub fn client(
        &self,
        describe: impl Fn(&Call) -> String + Send + Sync + 'static,
        serve: impl Fn(&Call) -> Served + Send + Sync + 'static,
    ) -> Client {
        let process = self.clone();
        let send: Arc<Sender> = Arc::new(move |call: &Call| process.perform(describe(call), || serve(call)));
        Client::new(tower::service_fn(move |request: Request<Body>| exchange(send.clone(), request)))
    }
}

type Sender = dyn Fn(&Call) -> Result<Served, Fault> + Send + Sync;

impl Call {
    pub fn description(&self) -> String {
        format!("{} {}", self.method, self.uri.path())
    }

    /// The segments of the path after the version.
    pub fn segments(&self) -> Vec<&str> {
        self.uri.path().split_once("/v1/").map(|(_, rest)| rest.split('/').collect()).unwrap_or_default()
    }

    /// The body, or null.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }
}

/// A client for informers, whose lists and watches are not interrupted.
pub fn watch_client(serve: impl Fn(&Uri) -> Body + Clone + Send + Sync + 'static) -> Client {
    Client::new(tower::service_fn(move |request: Request<Body>| {
        let response = if is_event(request.uri()) { failure(404, "") } else { Response::new(serve(request.uri())) };
        ready(Ok::<_, BoxError>(response))
    }))
}

async fn exchange(send: Arc<Sender>, request: Request<Body>) -> Result<Response<Body>, BoxError> {
    let (parts, body) = request.into_parts();
    let call = Call { method: parts.method, uri: parts.uri, body: body.whole().unwrap() };
    if is_event(&call.uri) {
        return Ok(failure(404, ""));
    }
    tokio::time::sleep(LATENCY).await;
    let outcome = send(&call);
    match outcome {
        Ok(Ok(bytes)) => Ok(Response::new(Body::full(bytes))),
        Ok(Err(Rejection::NotFound)) => Ok(failure(404, "not found")),
        Ok(Err(Rejection::Conflict)) => Ok(failure(409, "the object has been modified")),
        Ok(Err(Rejection::Forbidden(message))) => Ok(failure(403, &message)),
        Ok(Err(Rejection::Unreachable)) => Err(BoxError::from("the connection was refused")),
        Err(Fault::Failure) => Ok(failure(503, "unavailable")),
        Err(Fault::LostResponse) => Err(BoxError::from("the connection was reset")),
        Ok(Err(Rejection::Stalled)) | Err(Fault::End) => pending().await,
    }
}

fn is_event(uri: &Uri) -> bool {
    uri.path().ends_with("/events")
}

fn failure(code: u16, message: &str) -> Response<Body> {
    Response::builder().status(code).body(Body::full(json!({"message": message}).to_string())).unwrap()
}
