//! The audit log: who asked for what, when, from where and with what outcome, as events of upstream's `audit.k8s.io/v1`. Off by
//! default; then the API looks for an [`Auditor`], finds none and that is all.
//!
//! # Layout
//! In the order a request flows through it:
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`policy`], `policy.yaml` | which requests are recorded and how much of each; the built-in policy |
//! | [`record`] | one request from its arrival to the last byte of its answer; annotations |
//! | [`payload`] | copies of bodies |
//! | [`event`] | events as they are written |
//! | [`queue`] | the bounded way to a backend, and what happens when it is full |
//! | [`log`], [`rotate`] | the log file, and how old ones are put aside |
//! | [`webhook`] | events to a URL |
//!
//! # Tasks
//!
//! | task | owns | starts | ends |
//! | --- | --- | --- | --- |
//! | `audit-log` (a thread) | the log file | [`Auditor::start`] | when the last [`Auditor`] is gone |
//! | webhook | the batch on its way | [`Auditor::start`] | when the last [`Auditor`] is gone |

pub mod event;
pub mod log;
pub mod payload;
pub mod policy;
pub mod queue;
pub mod record;
pub mod rotate;
pub mod webhook;

use self::event::Event;
use self::policy::Policy;
use self::queue::Queue;
use self::record::Record;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::names;
use coracle_apimachinery::status::Status;
use coracle_auth::{Decision, Identity};
use coracle_common::dns::resolve::Resolver;
use coracle_http::proxy::Proxies;
use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response};
use std::convert::Infallible;
use std::sync::{Arc, OnceLock};

pub use record::{annotate, is_recorded, lasting, records_objects};

/// Names the events of a request; taken from the client if it has one, sent back, and on to aggregated servers.
const AUDIT_ID: &str = "audit-id";

/// What is recorded, and where it goes.
#[derive(Clone, Debug)]
pub struct Settings {
    pub policy: Policy,
    pub log: Option<log::Settings>,
    pub webhook: Option<webhook::Settings>,
}

/// Why recording cannot begin.
#[derive(Debug, thiserror::Error)]
pub enum AuditError {
    #[error("--audit-log-path {path:?}: cannot be written")]
    Log {
        path: String,
        #[source]
        source: std::io::Error,
    },
}

/// A request that the listener refused; an extension of the request, which goes to the API without an [`Identity`] so that it is
/// recorded like any other.
#[derive(Clone)]
pub struct Refused {
    /// None when nobody could be authenticated.
    pub caller: Option<Identity>,
    pub status: Status,
}

/// The answer to a request without an identity.
pub fn refusal(extensions: &http::Extensions) -> Status {
    extensions.get::<Refused>().map_or_else(Status::unauthorized, |refused| refused.status.clone())
}

/// The annotation with the verdict of authorization.
const DECISION: &str = "authorization.k8s.io/decision";

/// Notes what the authorizer said about the request that this task works on.
pub fn authorized(decision: &Decision) {
    if !is_recorded() {
        return;
    }
    annotate(DECISION, || if decision.allowed { "allow" } else { "forbid" }.to_owned());
    annotate("authorization.k8s.io/reason", || decision.reason.clone());
}

/// Records requests. Cheap to clone.
#[derive(Clone)]
pub struct Auditor {
    inner: Arc<Inner>,
}

struct Inner {
    policy: Policy,
    queues: Vec<Queue>,
    proxies: Arc<OnceLock<Arc<Proxies>>>,
}

impl Auditor {
    /// Opens the backends. `resolver` finds the webhook.
    ///
    /// # Errors
    /// The log file cannot be written.
    pub fn start(settings: &Settings, resolver: Resolver) -> Result<Auditor, AuditError> {
        let (mut queues, proxies) = (Vec::new(), Arc::new(OnceLock::new()));
        if let Some(log) = &settings.log {
            let path = log.path.as_ref().map_or("-".to_owned(), |path| path.display().to_string());
            queues.push(log::start(log).map_err(|source| AuditError::Log { path, source })?);
        }
        if let Some(webhook) = &settings.webhook {
            queues.push(webhook::start(webhook, resolver, proxies.clone()));
        }
        Ok(Auditor { inner: Arc::new(Inner { policy: settings.policy.clone(), queues, proxies }) })
    }

    /// Sets the webhook's proxies, once and before the first event. A joining server learns their exceptions, the cluster's
    /// ranges, only after the backends were opened.
    pub fn set_proxies(&self, proxies: Arc<Proxies>) {
        let _ = self.inner.proxies.set(proxies);
    }

    /// From now on a backend that fails is a finding.
    pub fn report_to(&self, findings: &coracle_common::findings::Findings) {
        self.inner.queues.iter().for_each(|queue| queue.report_to(findings));
    }

    fn policy(&self) -> &Policy {
        &self.inner.policy
    }

    /// Runs a request and records its stages.
    pub fn observe(
        &self,
        mut request: Request<Body>,
        handle: impl FnOnce(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send + 'static,
    ) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
        let auditor = self.clone();
        Box::pin(async move {
            let given = request.headers().get(AUDIT_ID).filter(|id| !id.is_empty()).cloned();
            let audit_id = given.unwrap_or_else(|| {
                HeaderValue::from_str(&names::uuid()).unwrap_or(HeaderValue::from_static("unknown"))
            });
            request.headers_mut().insert(AUDIT_ID, audit_id.clone());
            let record = Record::begin(&auditor, &request, &String::from_utf8_lossy(audit_id.as_bytes()));
            let mut response = match record {
                Some(record) => record.run(request, handle).await,
                None => handle(request).await,
            };
            response.headers_mut().entry(AUDIT_ID).or_insert(audit_id);
            Ok(response)
        })
    }

    /// Hands an event to all backends, which may hold the request up. False when it may not go on.
    async fn put(&self, event: Arc<Event>) -> bool {
        let mut may_go_on = true;
        for queue in &self.inner.queues {
            may_go_on &= queue.put(event.clone()).await;
        }
        may_go_on
    }

    /// Hands an event to all backends without waiting.
    fn offer(&self, event: &Arc<Event>) {
        for queue in &self.inner.queues {
            queue.offer(event.clone());
        }
    }

    /// Waits until everything recorded so far is written or sent.
    pub async fn flush(&self) {
        futures::future::join_all(self.inner.queues.iter().map(Queue::flush)).await;
    }
}

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
