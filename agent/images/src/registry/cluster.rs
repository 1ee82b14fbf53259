//! The cluster as the registry of pushed images. Requests go to the API under the node's identity, and name the pod that needs
//! the image, so no mirror, proxy, pull secret or name server is involved.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::{Backoff, Client, Exchange, Failure};
use coracle_apimachinery::error_chain::explain;
use coracle_common::cluster_images::{self, BASE, DOMAIN, Errors, POD_HEADER};
use coracle_common::pull_failure::PullFailure;
use coracle_host::contact::Contact;
use coracle_image_format::Reference;
use coracle_image_format::manifest::accept;
use coracle_image_format::reference::is_digest;
use http::{HeaderValue, Method, StatusCode};
use tokio::time::Instant;
use url::Url;

use super::client::Session;
use super::config::{Endpoint, Tls};
use super::error::{Fault, MAX_DESCRIPTION, RegistryError};
use super::transport::{READ_TIMEOUT, Request, Response, Scheme, describe};

/// How long a lookup is repeated on a node that is not alone. It outlasts an election, which must not start a stale image.
const LOOKUP_RETRY_TIME: Duration = Duration::from_secs(10);
const LOOKUP_RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));

/// Returns a client for the transfers of one pull. Its connection, if it needs one, may close when it is dropped.
pub type TransferClients = Arc<dyn Fn() -> Client + Send + Sync>;

/// The pushed images of the cluster, as a node reaches them.
#[derive(Clone)]
pub struct ClusterRegistry {
    api: Client,
    transfers: TransferClients,
    contact: Contact,
}

/// The pod that needs an image.
#[derive(Debug, Clone, Copy)]
pub struct Consumer<'a> {
    pub namespace: &'a str,
    /// `None` for a static pod, for which the node's own rights decide.
    pub name: Option<&'a str>,
}

/// An image that a server has allowed one pod to use.
pub struct Grant {
    /// The name that was looked up.
    pub name: Reference,
    /// What that name stands for now.
    pub digest: String,
    /// The pod's namespace, which is charged for the pull.
    pub(crate) namespace: String,
    endpoint: Endpoint,
    requests: PodRequests,
}

/// Why a pod gets no [`Grant`]. The texts are shown to users of pods.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    #[error("the name lacks a namespace: pushed images are named {DOMAIN}/NAMESPACE/REPOSITORY[:TAG]")]
    NoNamespace,
    #[error("{reason}: push it with `coracle images push -n {namespace} FILE|NAME --name {name}`", reason = PullFailure::NotPushed)]
    NotPushed { namespace: String, name: String },
    #[error("{reason}: {0}; pushed images are named {DOMAIN}/NAMESPACE/REPOSITORY[:TAG]", reason = PullFailure::NotPushed)]
    UnknownNamespace(String),
    /// With the server's reason and remedy.
    #[error("{reason}: {0}", reason = PullFailure::PodDenied)]
    Denied(String),
    /// Any other refusal.
    #[error("the server refused the request: {0}")]
    Refused(String),
    #[error("no server of the cluster responds: {0}")]
    Unavailable(String),
}

/// Sends requests to the API for one pod.
#[derive(Clone)]
pub(super) struct PodRequests {
    client: Client,
    pod: Option<HeaderValue>,
}

impl ClusterRegistry {
    /// Lookups use `api`, so that a pod whose image is on the node costs no new connection.
    #[must_use]
    pub fn new(api: Client, transfers: TransferClients, contact: Contact) -> Self {
        Self { api, transfers, contact }
    }

    /// For a node whose API is in its own process, where a transfer delays nothing.
    #[must_use]
    pub fn in_process(api: Client, contact: Contact) -> Self {
        let shared = api.clone();
        Self::new(api, Arc::new(move || shared.clone()), contact)
    }

    /// A client for the transfers of one image.
    #[must_use]
    pub fn transfer_client(&self) -> Client {
        (self.transfers)()
    }

    /// Requests the current digest of a pushed image, which the server returns only if the pod may use it.
    ///
    /// # Errors
    /// [`LookupError::Unavailable`] comes at once on a node that is alone, and otherwise after retries.
    pub async fn look_up(&self, name: &Reference, consumer: Consumer<'_>) -> Result<Grant, LookupError> {
        let (namespace, repository) = cluster_images::split_name(&name.name).ok_or(LookupError::NoNamespace)?;
        let endpoint = endpoint(format!("{namespace}/{repository}"))?;
        let requests = PodRequests::new(self.api.clone(), consumer);
        let mut last_failure = "the node has lost contact with the API".to_owned();
        let found = tokio::select! {
            found = find_with_retries(&requests, &endpoint, name, &mut last_failure) => Some(found),
            () = self.contact.overdue() => None,
        };
        let digest = found.unwrap_or(Err(LookupError::Unavailable(last_failure)))?;
        let requests = PodRequests::new(self.transfer_client(), consumer);
        Ok(Grant { name: name.clone(), digest, namespace: consumer.namespace.to_owned(), endpoint, requests })
    }
}

impl Grant {
    /// `name@digest`.
    #[must_use]
    pub fn digested(&self) -> String {
        format!("{}@{}", self.name.name, self.digest)
    }

    /// The tag that stands for the digest. A tag in front of a digest is only a comment.
    #[must_use]
    pub fn tagged(&self) -> Option<String> {
        if self.name.digest.is_some() { None } else { self.name.tagged() }
    }

    /// Requests for the image's repository, on behalf of the pod.
    pub(crate) fn session(&self) -> Session {
        Session::for_cluster(self.endpoint.clone(), self.requests.clone())
    }
}

impl PodRequests {
    fn new(client: Client, consumer: Consumer<'_>) -> Self {
        // An empty header is refused, whereas a missing one would select the node's own rights.
        let header = |name| {
            HeaderValue::from_str(&format!("{}/{name}", consumer.namespace)).unwrap_or(HeaderValue::from_static(""))
        };
        Self { client: keeping_refusals(client), pod: consumer.name.map(header) }
    }

    /// Returns the response whatever its status. Every failure counts as an interruption, because another server may respond.
    pub(super) async fn send(&self, request: &Request) -> Result<Response, RegistryError> {
        let shown = describe(&request.method, &request.url);
        let outgoing = http::Request::builder().method(&request.method).uri(request.url.path()).body(Body::empty());
        let mut outgoing = outgoing.map_err(|error| RegistryError::Damaged(format!("{shown}: {error}")))?;
        *outgoing.headers_mut() = request.headers.clone();
        if let Some(pod) = &self.pod {
            outgoing.headers_mut().insert(POD_HEADER, pod.clone());
        }
        match tokio::time::timeout(READ_TIMEOUT, self.client.open(outgoing)).await {
            Ok(Ok(mut inner)) => {
                if let Some(status) = inner.extensions_mut().remove::<StatusCode>() {
                    *inner.status_mut() = status;
                }
                Ok(Response { request: shown, scheme: Scheme::Https, inner })
            }
            Ok(Err(error)) => Err(RegistryError::interrupted(shown, &explain(&error))),
            Err(_) => {
                let why = "timed out while waiting for a response".to_owned();
                Err(RegistryError::Transport { request: shown, why, fault: Fault::Timeout })
            }
        }
    }
}

/// [`Client::open`] keeps nothing of a refusal but a Kubernetes `Status`. This layer moves the code into an extension, so that
/// the errors of the distribution specification arrive.
fn keeping_refusals(client: Client) -> Client {
    client.with_layer(|request, send| -> Exchange {
        let exchange = send(request);
        Box::pin(async move {
            let mut response = exchange.await?;
            let status = std::mem::replace(response.status_mut(), StatusCode::OK);
            response.extensions_mut().insert(status);
            Ok(response)
        })
    })
}

fn endpoint(repository: String) -> Result<Endpoint, LookupError> {
    Ok(Endpoint {
        base: api_url("")?,
        repository,
        mirrored: None,
        credentials: None,
        takes_pod_credentials: false,
        tls: Tls::default(),
        either_scheme: false,
        has_fallback: false,
    })
}

/// The host appears in errors, and is never dialed.
fn api_url(rest: &str) -> Result<Url, LookupError> {
    Url::parse(&format!("https://{DOMAIN}{BASE}{rest}")).map_err(|error| LookupError::Refused(error.to_string()))
}

async fn find_with_retries(
    requests: &PodRequests,
    endpoint: &Endpoint,
    name: &Reference,
    last_failure: &mut String,
) -> Result<String, LookupError> {
    let url = api_url(&format!("/{}/manifests/{}", endpoint.repository, name.manifest()))?;
    let deadline = Instant::now() + LOOKUP_RETRY_TIME;
    let mut delays = Backoff::new(LOOKUP_RETRY_DELAY.0, LOOKUP_RETRY_DELAY.1);
    loop {
        match find(requests, &url, name).await {
            Err(LookupError::Unavailable(why)) if Instant::now() < deadline => *last_failure = why,
            outcome => return outcome,
        }
        tokio::time::sleep(delays.delay()).await;
    }
}

async fn find(requests: &PodRequests, url: &Url, name: &Reference) -> Result<String, LookupError> {
    let send = |method| async move {
        let request =
            Request { method, url: url.clone(), headers: accept(), body: bytes::Bytes::new(), allows_plain: false };
        requests.send(&request).await.map_err(|error| LookupError::Unavailable(error.to_string()))
    };
    let mut response = send(Method::HEAD).await?;
    if !response.status().is_success() {
        // Only the response to a GET explains a refusal.
        response = send(Method::GET).await?;
    }
    let status = response.status();
    if !status.is_success() {
        let body = response.read_bounded(MAX_DESCRIPTION).await;
        let body = body.map_err(|error| LookupError::Unavailable(error.to_string()))?;
        return Err(refusal(status, &body, name));
    }
    let announced = response.headers().get("docker-content-digest").and_then(|digest| digest.to_str().ok());
    let Some(announced) = announced.filter(|digest| is_digest(digest)) else {
        return Err(LookupError::Unavailable("the response has no digest".to_owned()));
    };
    Ok(name.digest.as_deref().unwrap_or(announced).to_owned())
}

/// The registry responds with the errors of the distribution specification, and the API server's front with a `Status`.
fn refusal(status: StatusCode, body: &[u8], name: &Reference) -> LookupError {
    let entry = serde_json::from_slice::<Errors>(body).ok().and_then(|list| list.errors.into_iter().next());
    let (code, message) = match entry {
        Some(entry) => (Some(entry.code), entry.message),
        None => (None, Failure::parse(status.as_u16(), body).message),
    };
    match (status.as_u16(), code.as_deref()) {
        (401 | 408 | 429 | 500.., _) => LookupError::Unavailable(message),
        (404, Some("NAME_UNKNOWN")) => LookupError::UnknownNamespace(message),
        (404, Some(_)) => not_pushed(name),
        (403, _) => LookupError::Denied(message),
        _ => LookupError::Refused(message),
    }
}

fn not_pushed(name: &Reference) -> LookupError {
    let tagged = name.tagged().unwrap_or_else(|| name.name.clone());
    match cluster_images::split_name(&tagged) {
        Some((namespace, rest)) => LookupError::NotPushed { namespace: namespace.to_owned(), name: rest.to_owned() },
        None => LookupError::NoNamespace,
    }
}
