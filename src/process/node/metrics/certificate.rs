//! The certificates of the ports. Each is made when a client connects, so a port that nobody scrapes costs nothing.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_apimachinery::client::{Backoff, Client};
use coracle_apimachinery::clock;
use coracle_auth::pki::{LeafRequest, LiveKeys, Usage};
use coracle_common::routes;
use rustls::ServerConfig;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use serde_json::Value;

/// Also how long a certificate lags behind a new CA or address.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(300);
/// Short at first, because the port opens before the Node is registered.
const RETRY_DELAY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// A scrape waits for it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// The certificate of a port that has no CA in its process.
#[derive(Default)]
pub(super) struct Held {
    config: Option<Arc<ServerConfig>>,
    due: Option<Instant>,
    backoff: Option<Backoff>,
    /// The last one that was logged.
    failure: String,
}

impl Held {
    /// Requests one of the cluster's CA, when that is due. After a failure the previous one stays.
    pub(super) async fn renew(&mut self, api: &Client) {
        self.renew_with(|| Box::pin(request(api))).await;
    }

    async fn renew_with<F: Future<Output = anyhow::Result<Arc<ServerConfig>>>>(&mut self, issue: impl FnOnce() -> F) {
        if !self.begin_attempt(Instant::now()) {
            return;
        }
        match issue().await {
            Ok(config) => {
                *self = Self { config: Some(config), due: Some(Instant::now() + RENEWAL_INTERVAL), ..Self::default() };
            }
            Err(error) => {
                // Counted from its end, so that connections that have waited do not each wait for another attempt.
                self.delay(Instant::now());
                let previous = std::mem::replace(&mut self.failure, error.to_string());
                if previous != self.failure {
                    tracing::warn!(%error, "failed to get a certificate for port 10250; retrying");
                }
            }
        }
    }

    /// Whether one is due. It also counts if its connection is evicted, or anonymous clients could cause any number of requests.
    fn begin_attempt(&mut self, now: Instant) -> bool {
        let is_due = self.due.is_none_or(|due| due <= now);
        if is_due {
            self.due = Some(now + REQUEST_TIMEOUT);
        }
        is_due
    }

    fn delay(&mut self, now: Instant) {
        self.due = Some(now + self.backoff.get_or_insert(RETRY_DELAY).delay());
    }

    /// Self-signed unless a server has issued one, as upstream's components have it by default.
    pub(super) fn config(&mut self) -> anyhow::Result<Arc<ServerConfig>> {
        if let Some(config) = &self.config {
            return Ok(config.clone());
        }
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let chain = vec![rcgen::CertificateParams::new(["localhost".to_owned()])?.self_signed(&key)?.der().clone()];
        Ok(self.config.insert(config(chain, PrivatePkcs8KeyDer::from(key.serialize_der()).into())?).clone())
    }
}

/// A server issues a certificate for each connection, which so follows its address and its CA.
pub(super) fn of_server(keys: &LiveKeys, node: &str, local: IpAddr) -> anyhow::Result<Arc<ServerConfig>> {
    let (keys, names) = (keys.current(), [node.to_owned(), local.to_string()]);
    let request = LeafRequest { common_name: node, organization: None, names: &names, usage: Usage::Server };
    let leaf = keys.server_ca.issue_own(&request, None, clock::now())?;
    config([vec![leaf.certificate.clone()], keys.server_intermediates()].concat(), leaf.key_der())
}

async fn request(api: &Client) -> anyhow::Result<Arc<ServerConfig>> {
    let (key, params) =
        (rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?, rcgen::CertificateParams::default());
    let request = Value::from(params.serialize_request(&key)?.pem()?);
    let pem: Value =
        tokio::time::timeout(REQUEST_TIMEOUT, api.create(routes::KUBELET_CERTIFICATE.path, &request)).await??;
    let chain = CertificateDer::pem_slice_iter(pem.as_str().unwrap_or_default().as_bytes()).flatten().collect();
    config(chain, PrivatePkcs8KeyDer::from(key.serialize_der()).into())
}

fn config(chain: Vec<CertificateDer<'static>>, key: PrivateKeyDer<'static>) -> anyhow::Result<Arc<ServerConfig>> {
    let builder = ServerConfig::builder_with_provider(Arc::new(coracle_http::tls::server_provider()));
    Ok(Arc::new(builder.with_safe_default_protocol_versions()?.with_no_client_auth().with_single_cert(chain, key)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_are_spaced_and_a_first_failure_is_retried_within_a_second() {
        let (mut held, start) = (Held::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!([0, 1].map(|seconds| held.begin_attempt(at(seconds))), [true, false]);
        held.delay(start);
        assert_eq!([0, 1].map(|seconds| held.begin_attempt(at(seconds))), [false, true]);
        (0..10).for_each(|_| held.delay(start));
        assert_eq!([14, 30].map(|seconds| held.begin_attempt(at(seconds))), [false, true]);
    }

    #[tokio::test]
    async fn a_certificate_is_replaced_when_it_is_due_and_kept_after_a_failure() {
        let (mut held, issue) = (Held::default(), || async { Held::default().config() });
        held.renew_with(issue).await;
        let first = held.config().unwrap();
        held.renew_with(issue).await;
        held.due = held.due.and_then(|due| due.checked_sub(RENEWAL_INTERVAL));
        held.renew_with(|| async { Err(anyhow::anyhow!("no server")) }).await;
        assert!(Arc::ptr_eq(&first, &held.config().unwrap()) && held.failure == "no server");
        held.due = Some(Instant::now());
        held.renew_with(issue).await;
        assert!(!Arc::ptr_eq(&first, &held.config().unwrap()));
    }
}
