//! Servers of the administrator's that authenticate tokens or authorize requests.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | here | what both share: the call, its bounds, the cache |
//! | [`token`] | TokenReview |
//! | [`access`] | SubjectAccessReview |

pub mod access;
pub mod token;

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_http::kubeconfig::Kubeconfig;
use coracle_tasks::fair::{Lane, Owner};
use coracle_webhook::{Client, Dialer};
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// The versions of both reviews.
pub const VERSIONS: [&str; 2] = ["v1", "v1beta1"];
/// Calls of one webhook at once. One user gets half of them.
const MAX_CALLS: usize = 128;
/// Bytes of one response.
const MAX_RESPONSE: usize = 256 * 1024;
/// Bytes of the responses that one webhook's cache holds, and what an entry counts besides.
const MAX_CACHED: usize = 4 << 20;
const ENTRY_OVERHEAD: usize = 512;
/// Between two log lines about failures of one webhook; strangers can cause them.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Why a review has no status.
#[derive(Debug, thiserror::Error)]
enum CallError {
    /// The webhook was not called.
    #[error("too many webhook calls are pending")]
    Overloaded,
    #[error("{0}")]
    Failed(String),
}

struct Reviewer {
    client: Client,
    api_version: String,
    kind: &'static str,
    timeout: Duration,
    calls: Lane,
    cache: Mutex<Cache>,
    logged: Mutex<Option<Instant>>,
}

/// Statuses and when they expire, by the hash of the request, so that no token is kept. Emptied when it is full.
#[derive(Default)]
struct Cache {
    entries: HashMap<[u8; 32], (Instant, Arc<Value>)>,
    bytes: usize,
}

/// The status in a webhook's response; none if that is malformed or too large.
pub fn read_status(response: &[u8]) -> Option<Value> {
    if response.len() > MAX_RESPONSE {
        return None;
    }
    let mut review: Value = serde_json::from_slice(response).ok()?;
    review.get_mut("status").map(Value::take).filter(Value::is_object)
}

impl Reviewer {
    fn new(kubeconfig: &Path, api_version: String, kind: &'static str, timeout: Duration) -> Result<Reviewer, String> {
        let client = Client::of_kubeconfig(Kubeconfig::read(kubeconfig).map_err(|error| error.to_string())?)?;
        Ok(Reviewer {
            client,
            api_version,
            kind,
            timeout,
            calls: Lane::new(MAX_CALLS),
            cache: Mutex::default(),
            logged: Mutex::default(),
        })
    }

    /// The status of a review of `spec`, which is cached for `ttl(status)`. Failures are not cached.
    async fn review(
        &self,
        dialer: &Dialer,
        owner: Owner,
        spec: Value,
        ttl: &(dyn Fn(&Value) -> Duration + Sync),
    ) -> Result<Arc<Value>, CallError> {
        let request = json!({ "apiVersion": self.api_version, "kind": self.kind, "spec": spec }).to_string();
        let key: [u8; 32] = Sha256::digest(&request).into();
        if let Some((_, status)) = self.cache.lock().entries.get(&key).filter(|(end, _)| *end > Instant::now()) {
            return Ok(status.clone());
        }
        let _turn =
            tokio::time::timeout(self.timeout, self.calls.enter(owner)).await.map_err(|_| CallError::Overloaded)?;
        let response = self.client.post(dialer, request.into(), self.timeout).await.map_err(|why| self.failed(why))?;
        let status = Arc::new(read_status(&response).ok_or_else(|| {
            self.failed(format!("expected a {} with a status, of at most {MAX_RESPONSE} bytes", self.kind))
        })?);
        let mut cache = self.cache.lock();
        if cache.bytes > MAX_CACHED {
            *cache = Cache::default();
        }
        cache.bytes += response.len() + ENTRY_OVERHEAD;
        cache.entries.extend(Instant::now().checked_add(ttl(&status)).map(|end| (key, (end, status.clone()))));
        Ok(status)
    }

    fn failed(&self, error: String) -> CallError {
        let mut logged = self.logged.lock();
        if logged.is_none_or(|at| at.elapsed() > LOG_INTERVAL) {
            *logged = Some(Instant::now());
            tracing::warn!(review = self.kind, error, "a webhook failed");
        }
        CallError::Failed(error)
    }
}
