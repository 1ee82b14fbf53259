//! Service account tokens: requested for the pod, renewed long before they expire, kept for times without a server.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use coracle_apimachinery::client::Client;
use coracle_apimachinery::clock;
use coracle_common::pod::containers;
use coracle_host::key_generation::KeyGeneration;
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestStatus};
use k8s_openapi::api::core::v1::Pod;

use super::VolumeError;
use super::payload::TokenSpec;
use crate::reads::Reads;

/// No token is used longer than this before it is renewed.
const MAX_AGE: Duration = Duration::from_secs(24 * 3600);

/// The shortest lifetime that a server grants, in seconds.
const MIN_LIFETIME: i64 = 600;
/// When a renewal that failed is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// When a token that a full disk did not take is replaced. Until then the pod could not start offline.
const UNCACHED_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Where a token is kept for times without a server.
fn file(spec: &TokenSpec) -> String {
    format!("token/{}/{}", spec.audience, spec.expiration_seconds)
}

#[derive(Debug, Clone)]
struct Issued {
    token: String,
    renew_at: SystemTime,
    /// Of the keys at the time of the request.
    generation: u64,
}

/// The tokens of one pod.
#[derive(Debug, Default)]
pub struct Tokens {
    issued: BTreeMap<TokenSpec, Issued>,
    /// The [`clock::step_count`] under which their renewals were planned.
    clock_steps: u64,
}

impl Tokens {
    /// A token that is good for a while.
    ///
    /// # Errors
    /// When the API refuses and there is no token yet; a failed renewal keeps the old one, which a restarted agent finds
    /// among the pod's copies.
    pub async fn get(
        &mut self,
        reads: &Reads,
        keys: &KeyGeneration,
        pod: &Pod,
        spec: &TokenSpec,
    ) -> Result<String, VolumeError> {
        let (now, generation) = (SystemTime::now(), keys.certificate());
        if std::mem::replace(&mut self.clock_steps, clock::step_count()) != self.clock_steps {
            self.issued.values_mut().for_each(|issued| issued.renew_at = now);
        }
        let good = |issued: &&Issued| issued.renew_at > now && issued.generation >= generation;
        if let Some(issued) = self.issued.get(spec).filter(good) {
            return Ok(issued.token.clone());
        }
        let name = file(spec);
        let status = tokio::select! {
            status = request(&reads.api, pod, spec) => status,
            error = reads.overdue(&name) => Err(error.into()),
        };
        let answer = status.map(|status| issued(status, spec, generation));
        let result = self.take(answer, reads, pod, spec, now).await;
        keys.note_tokens(containers::uid(pod), self.generation());
        result
    }

    /// Keeps an answer; a refusal leaves the token of before.
    async fn take(
        &mut self,
        answer: Result<Issued, VolumeError>,
        reads: &Reads,
        pod: &Pod,
        spec: &TokenSpec,
        now: SystemTime,
    ) -> Result<String, VolumeError> {
        match answer {
            Ok(mut issued) => {
                let token = issued.token.clone();
                if !reads.keep(&file(spec), &token).await {
                    issued.renew_at = now + UNCACHED_RETRY_DELAY;
                }
                self.issued.insert(spec.clone(), issued);
                Ok(token)
            }
            Err(error) => {
                let known = self.issued.get(spec).map(|issued| (issued.token.clone(), issued.generation));
                let known = match known {
                    None if matches!(&error, VolumeError::Api(error) if reads.is_outage(error)) => {
                        reads.recall(&file(spec)).await.map(|token| (token, 0))
                    }
                    known => known,
                };
                let Some((token, generation)) = known else { return Err(error) };
                tracing::warn!(%error, pod = containers::describe(pod), "failed to renew a token");
                self.issued
                    .insert(spec.clone(), Issued { token: token.clone(), renew_at: now + RETRY_DELAY, generation });
                Ok(token)
            }
        }
    }

    /// Generation of the oldest token.
    fn generation(&self) -> u64 {
        self.issued.values().map(|issued| issued.generation).min().unwrap_or(u64::MAX)
    }

    /// When the first token is to be renewed.
    pub fn renew_at(&self) -> Option<SystemTime> {
        self.issued.values().map(|issued| issued.renew_at).min()
    }
}

/// The name of the pod's service account.
pub(crate) fn account(pod: &Pod) -> &str {
    containers::spec(pod).service_account_name.as_deref().filter(|name| !name.is_empty()).unwrap_or("default")
}

/// A new token that is bound to the pod.
pub(crate) async fn request(api: &Client, pod: &Pod, spec: &TokenSpec) -> Result<TokenRequestStatus, VolumeError> {
    let (namespace, account) = (containers::namespace(pod), account(pod));
    let audiences: Vec<&str> = if spec.audience.is_empty() { Vec::new() } else { vec![&spec.audience] };
    let body = serde_json::json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "metadata": {"name": account, "namespace": namespace},
        "spec": {
            "audiences": audiences, "expirationSeconds": spec.expiration_seconds,
            "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": containers::name(pod), "uid": containers::uid(pod)},
        },
    });
    let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token");
    let answer: TokenRequest = api.create(&path, &body).await?;
    let status = answer.status.filter(|status| status.token.is_some());
    status.ok_or_else(|| VolumeError::Invalid("the API server's response contains no token".to_owned()))
}

fn issued(status: TokenRequestStatus, spec: &TokenSpec, generation: u64) -> Issued {
    let now = SystemTime::now();
    let left = status.expiration_timestamp.map_or(0, |end| end.0.duration_since(clock::timestamp()).as_secs());
    // More than was requested means that the clocks differ, and so does less than a server grants.
    let left = if clock::is_future(left, spec.expiration_seconds) { 0 } else { left };
    let life = Duration::from_secs(left.max(MIN_LIFETIME).min(spec.expiration_seconds).unsigned_abs());
    // Spread, so that a thousand pods don't renew together.
    let renew_in = life.mul_f64(rand::random_range(0.78..0.8)).min(MAX_AGE);
    Issued { token: status.token.unwrap_or_default(), renew_at: now + renew_in, generation }
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::body::Body;

    use super::*;

    #[tokio::test]
    async fn a_token_that_cannot_be_cached_is_renewed_soon() {
        let (dir, now) = (tempfile::tempdir().unwrap(), SystemTime::now());
        std::fs::write(dir.path().join("file"), "").unwrap();
        let unused = |_: http::Request<Body>| std::future::pending::<std::io::Result<http::Response<Body>>>();
        let spec = TokenSpec { audience: String::new(), expiration_seconds: 3600 };
        for (folder, delay) in [("file", UNCACHED_RETRY_DELAY), ("folder", MAX_AGE)] {
            let reads = Reads::new(Client::new(tower::service_fn(unused)), dir.path().join(folder));
            let issued = Issued { token: "token".to_owned(), renew_at: now + MAX_AGE, generation: 0 };
            let mut tokens = Tokens::default();
            tokens.take(Ok(issued), &reads, &Pod::default(), &spec, now).await.unwrap();
            assert_eq!(tokens.renew_at(), Some(now + delay));
        }
    }
}
