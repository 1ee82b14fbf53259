//! Requests to one endpoint of a registry: authorization, redirects, retries.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_apimachinery::client::Backoff;
use http::header::AUTHORIZATION;
use http::{HeaderMap, Method, StatusCode};
use parking_lot::Mutex;
use url::Url;

use super::challenge::Challenge;
use super::cluster::PodRequests;
use super::config::{Config, Endpoint};
use super::credentials::Credentials;
use super::error::RegistryError;
use super::token::{Token, TokenRequest};
use super::transport::{Clients, MAX_REDIRECTS, Request, Response, describe, is_same_server, origin, sensitive};

/// Attempts after a failure that may pass.
const RETRIES: u32 = 3;
/// How often one request may be authorized at one server: with the first challenge, and when the token has expired.
const MAX_AUTHORIZATIONS: usize = 2;
/// Longest wait for a busy registry within one request.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// The same while another endpoint remains to be tried.
const MAX_MIRROR_DELAY: Duration = Duration::from_secs(1);
/// Longest effect of a `Retry-After`: the kubelet's longest back-off.
const MAX_PAUSE: Duration = Duration::from_secs(300);

/// Repository URL, credentials, and whether it was a HEAD: Docker Hub limits GETs for each account, and HEADs not at all.
type PauseKey = (String, Option<Credentials>, bool);

/// Until when registries want no requests (`Retry-After`).
#[derive(Debug, Default)]
pub struct Pauses(Mutex<BTreeMap<PauseKey, Instant>>);

impl Pauses {
    /// A limit that applies to HEAD also applies to GET.
    fn left(&self, (repository, credentials, is_head): &PauseKey) -> Option<Duration> {
        let mut pauses = self.0.lock();
        let now = Instant::now();
        pauses.retain(|_, until| *until > now);
        let until = |head| pauses.get(&(repository.clone(), credentials.clone(), head)).copied();
        until(true).max(until(*is_head)).map(|until| until - now)
    }

    fn set(&self, key: &PauseKey, pause: Duration) {
        self.0.lock().insert(key.clone(), Instant::now() + pause.min(MAX_PAUSE));
    }
}

/// Requests for one repository at one endpoint with one set of credentials.
pub struct Session {
    endpoint: Endpoint,
    /// The endpoint's base with the scheme that it turned out to speak.
    base: OnceLock<Url>,
    route: Route,
    pauses: Arc<Pauses>,
    credentials: Option<Credentials>,
    /// Has the credentials for registries that the endpoint redirects to.
    config: Arc<Config>,
    /// By origin. Locked while a token is fetched, so that parallel requests share it.
    tokens: tokio::sync::Mutex<HashMap<String, Token>>,
    shown: AtomicBool,
}

/// How the requests of a session travel.
enum Route {
    Network(Arc<Clients>),
    Cluster(PodRequests),
}

/// The response at the end of the redirects.
struct Outcome {
    response: Response,
    /// What was last requested, with its authorization.
    request: Request,
}

impl Session {
    pub fn new(
        endpoint: Endpoint,
        clients: Arc<Clients>,
        pauses: Arc<Pauses>,
        config: Arc<Config>,
        credentials: Option<Credentials>,
    ) -> Self {
        let (base, tokens, shown) = Default::default();
        Self { endpoint, base, route: Route::Network(clients), pauses, credentials, config, tokens, shown }
    }

    pub(super) fn for_cluster(endpoint: Endpoint, requests: PodRequests) -> Self {
        let (base, pauses, config, tokens, shown) = Default::default();
        Self { endpoint, base, route: Route::Cluster(requests), pauses, credentials: None, config, tokens, shown }
    }

    /// Where the requests go.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Whether the registry wanted to see the credentials. What it gives to anybody needs none.
    pub fn credentials_shown(&self) -> bool {
        self.shown.load(Ordering::Relaxed)
    }

    /// Requests `kind/name` of the repository, `manifests/latest`. The response has a status of success, or it is a range that
    /// cannot be had (416). A HEAD is not retried: its callers continue with a GET.
    ///
    /// # Errors
    /// When the registry refuses or does not respond, also after retries.
    pub async fn request(
        &self,
        method: Method,
        kind: &str,
        name: &str,
        headers: &HeaderMap,
    ) -> Result<Response, RegistryError> {
        // Content that is requested by digest is verified.
        let allows_plain = name.contains(':');
        let request = |base: &Url| {
            let url = self.url(base, kind, name)?;
            let (method, headers) = (method.clone(), headers.clone());
            Ok::<_, RegistryError>(Request { method, url, headers, body: Bytes::new(), allows_plain })
        };
        let mut base = self.base.get().unwrap_or(&self.endpoint.base).clone();
        let mut result = Box::pin(self.with_retries(&base, &request(&base)?)).await;
        let mismatch =
            |result: &Result<_, RegistryError>| result.as_ref().is_err_and(RegistryError::suggests_other_scheme);
        if self.endpoint.either_scheme && self.base.get().is_none() && mismatch(&result) {
            let scheme = if base.scheme() == "http" { "https" } else { "http" };
            // Cannot fail between these two schemes.
            let _ = base.set_scheme(scheme);
            let second = Box::pin(self.with_retries(&base, &request(&base)?)).await;
            if !mismatch(&second) {
                result = second;
            }
        }
        if !mismatch(&result) && !matches!(result, Err(RegistryError::Transport { .. })) {
            self.base.get_or_init(|| base);
        }
        result
    }

    /// A document that has a bound and is kept in memory.
    ///
    /// # Errors
    /// See [`Session::request`]; also when it is too large.
    pub async fn document(
        &self,
        kind: &str,
        name: &str,
        headers: &HeaderMap,
        limit: u64,
    ) -> Result<Vec<u8>, RegistryError> {
        match self.request(Method::GET, kind, name, headers).await?.read_bounded(limit).await {
            Err(error) if error.is_passing() => {
                self.request(Method::GET, kind, name, headers).await?.read_bounded(limit).await
            }
            result => result,
        }
    }

    fn url(&self, base: &Url, kind: &str, name: &str) -> Result<Url, RegistryError> {
        let mut url = base.clone();
        let path = format!("{}/{}/{kind}/{name}", url.path().trim_end_matches('/'), self.endpoint.repository);
        url.set_path(&path);
        // A rewritten name must not climb out of the API.
        if url.path() != path {
            return Err(RegistryError::Config(format!(
                "{:?} is not a valid repository name",
                self.endpoint.repository
            )));
        }
        if let Some(registry) = &self.endpoint.mirrored {
            url.query_pairs_mut().append_pair("ns", registry);
        }
        Ok(url)
    }

    async fn with_retries(&self, base: &Url, request: &Request) -> Result<Response, RegistryError> {
        let is_head = request.method == Method::HEAD;
        let key = (format!("{}/{}", self.endpoint.base, self.endpoint.repository), self.credentials.clone(), is_head);
        let longest = if self.endpoint.has_fallback { MAX_MIRROR_DELAY } else { MAX_RETRY_DELAY };
        let mut budget = if is_head { Duration::ZERO } else { longest };
        if let Some(left) = self.pauses.left(&key) {
            budget = budget.checked_sub(left).ok_or_else(|| RegistryError::Status {
                request: describe(&request.method, &request.url),
                status: StatusCode::TOO_MANY_REQUESTS,
                message: format!(
                    " - the registry requires a delay of {} s before the next request",
                    left.as_secs() + 1
                ),
                retry_after: None,
            })?;
            tokio::time::sleep(left).await;
        }
        let mut delays = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));
        let mut failures = 0;
        loop {
            let error = match self.authorized(base, request).await {
                Err(error) if error.is_passing() => error,
                result => return result,
            };
            if let Some(pause) = error.retry_after() {
                self.pauses.set(&key, pause);
            }
            let delay = delays.delay().max(error.retry_after().unwrap_or_default());
            if failures >= RETRIES || delay > budget {
                return Err(error);
            }
            tracing::debug!(%error, "retrying a request to a registry");
            failures += 1;
            budget -= delay;
            tokio::time::sleep(delay).await;
        }
    }

    /// Sends the request and meets the challenges on its way.
    async fn authorized(&self, base: &Url, request: &Request) -> Result<Response, RegistryError> {
        let mut challengers = Vec::new();
        loop {
            let Outcome { response, request: last } = self.follow(base, request).await?;
            let status = response.status();
            if status.is_success() || status == StatusCode::RANGE_NOT_SATISFIABLE {
                return Ok(response);
            }
            if status != StatusCode::UNAUTHORIZED {
                return Err(RegistryError::refused(response).await);
            }
            let server = origin(&last.url);
            let before = challengers.iter().filter(|known| **known == server).count();
            let challenge = Challenge::of(response.headers());
            let hint = match &challenge {
                Some(challenge) if before < MAX_AUTHORIZATIONS && challengers.len() < MAX_REDIRECTS => {
                    match self.authorize(base, &last, challenge).await? {
                        Ok(()) => {
                            challengers.push(server);
                            continue;
                        }
                        Err(hint) => hint,
                    }
                }
                _ => "",
            };
            return Err(RegistryError::Unauthorized(format!("{}{hint}", RegistryError::refused(response).await)));
        }
    }

    /// Follows redirects. Each server gets only the authorization that was obtained for it.
    async fn follow(&self, base: &Url, first: &Request) -> Result<Outcome, RegistryError> {
        let mut request = first.clone();
        for _ in 0..=MAX_REDIRECTS {
            request.headers.remove(AUTHORIZATION);
            let token = self.tokens.lock().await.get(&origin(&request.url)).cloned();
            if let Some(token) = token.filter(|token| token.expires.is_none_or(|expires| Instant::now() < expires)) {
                request.headers.insert(AUTHORIZATION, token.header);
            }
            let response = match &self.route {
                Route::Network(clients) => clients.send(base, &first.url, &request).await?,
                Route::Cluster(requests) => requests.send(&request).await?,
            };
            match response.redirect(&request.url)? {
                Some(target) => request.url = target,
                None => return Ok(Outcome { response, request }),
            }
        }
        Err(RegistryError::Damaged(format!("{}: too many redirects", describe(&first.method, &first.url))))
    }

    /// Meets the challenge to a refused request. The inner error is a hint for the user: another attempt is of no use.
    async fn authorize(
        &self,
        base: &Url,
        refused: &Request,
        challenge: &Challenge,
    ) -> Result<Result<(), &'static str>, RegistryError> {
        let Route::Network(clients) = &self.route else { return Ok(Err("")) };
        let (server, sent) = (origin(&refused.url), refused.headers.get(AUTHORIZATION));
        let mut tokens = self.tokens.lock().await;
        let current = tokens.get(&server).filter(|token| token.expires.is_none_or(|expires| Instant::now() < expires));
        if current.is_some_and(|token| Some(&token.header) != sent) {
            // A parallel request has renewed it.
            return Ok(Ok(()));
        }
        let own = is_same_server(base, &refused.url);
        let credentials =
            if own { self.credentials.as_ref() } else { self.config.credentials_after_redirect(&refused.url) };
        if own && credentials.is_some() {
            self.shown.store(true, Ordering::Relaxed);
        }
        let token = match (challenge, credentials) {
            (Challenge::Basic, Some(_)) if sent.is_some() => return Ok(Err("")),
            (Challenge::Basic, Some(credentials)) if !credentials.username.is_empty() => {
                Token { header: sensitive(&credentials.basic())?, expires: None }
            }
            (Challenge::Basic, _) => return Ok(Err("; no basic auth credentials")),
            (Challenge::Bearer { realm, service, scope }, credentials) => {
                let pull = format!("repository:{}:pull", self.endpoint.repository);
                let mut scopes: Vec<&str> = scope.iter().flat_map(|scope| scope.split_whitespace()).collect();
                if !scopes.iter().any(|scope| scope.starts_with(&pull)) {
                    scopes.push(&pull);
                }
                let request = TokenRequest { realm, service: service.as_deref(), scopes, credentials };
                // The challenger's scheme decides whether its credentials may travel in plain text.
                let mut guard = base.clone();
                if refused.url.scheme() == "https" && base.scheme() == "http" {
                    let _ = guard.set_scheme("https");
                }
                request.fetch(clients, &guard).await.map_err(|error| RegistryError::Token(Box::new(error)))?
            }
        };
        tokens.insert(server, token);
        Ok(Ok(()))
    }
}

#[cfg(test)]
#[path = "client_tests.rs"]
mod tests;
