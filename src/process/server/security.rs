//! Puts the parts together: what the server calls at start, in order.
//!
//! 1. [`Security::assemble`] over the cluster's keys, which `server::keys` opens or creates.
//! 2. `ApiServer::new` with [`Security::authorizer`] and [`Security::admission`], then [`Security::attach`].
//! 3. [`Security::listen`], and `Listener::serve` as a task.
//! 4. Namespaces `kube-system`, `kube-public`, `default`, `kube-node-lease`; then `rbac::bootstrap::reconcile` with a client
//!    as [`coracle_auth::Identity::apiserver`].
//! 5. [`Security::write_admin_kubeconfig`], and the server is ready.

use coracle_admission::Admission;
use coracle_admission::plugins::Plugins;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::clock;
use coracle_apiserver::transport::listener::{Limits, ListenError, Listener};
use coracle_apiserver::transport::protocols::Protocols;
use coracle_apiserver::{Answers, ApiServer};
use coracle_auth::pki::{LiveKeys, PkiError, ServerLeaf, files};
use coracle_auth::service_account::TokenPolicy;
use coracle_auth::{Authenticator, Authorizer, ServiceAccountTokens};
use coracle_common::dns::resolve::Resolver;
use coracle_controller_runtime::Term;
use coracle_kubelet::node::address::ServerAddress;
use coracle_storage::backend::StoreHandle;
use coracle_system_controllers::signer::{self, Signer};
use http::{HeaderValue, Response, header};
use serde_json::json;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

/// Held from reading the keys until a kubeconfig is written. The start and a rotation can write at once, and the later write would
/// otherwise bring back the keys or the address that the earlier one has replaced.
pub(crate) static KUBECONFIG_WRITE: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

/// Why the server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum SecurityError {
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error("preparing client authentication")]
    Tls(#[source] rustls::Error),
}

/// Keys and everything that decides by them. Cheap to clone.
#[derive(Clone)]
pub struct Security {
    pub keys: LiveKeys,
    pub authenticator: Authenticator,
    pub authorizer: Authorizer,
    pub admission: Admission,
    pub tokens: ServiceAccountTokens,
}

impl Security {
    /// The parts over keys that are open. `resolver` finds webhooks.
    pub fn assemble(
        keys: LiveKeys,
        backend: StoreHandle,
        cluster_domain: &str,
        policy: TokenPolicy,
        resolver: Resolver,
        plugins: Arc<Plugins>,
    ) -> Result<Security, SecurityError> {
        let authorizer = Authorizer::new(backend.store().clone());
        let objects = authorizer.objects().clone();
        let issuer = issuer(cluster_domain);
        let tokens = ServiceAccountTokens::new(keys.clone(), objects.clone(), &issuer).with_policy(policy);
        let authenticator = Authenticator::new(&keys, tokens.clone(), objects).map_err(SecurityError::Tls)?;
        let admission = Admission::with_plugins(backend, authorizer.clone(), resolver, plugins);
        Ok(Security { keys, authenticator, authorizer, admission, tokens })
    }

    /// Answers reviews, issues tokens and serves the issuer's documents through `server`, which is reached at `address`.
    pub fn attach(&self, server: &ApiServer, address: &ServerAddress) {
        server.set_answers(Answers {
            authenticator: self.authenticator.clone(),
            authorizer: self.authorizer.clone(),
            tokens: self.tokens.clone(),
        });
        self.admission.set_pod_network(Arc::new(server.links().clone()));
        server.aggregator().set_keys(self.keys.clone());
        let (address, issuer) = (address.clone(), self.tokens.issuer().to_owned());
        let jwks_uri = self.tokens.policy().jwks_uri.clone();
        let keys = self.keys.clone();
        let configuration = move || {
            let mut algorithms: Vec<_> = keys.current().service_account.iter().map(|key| key.algorithm()).collect();
            algorithms.sort_unstable();
            algorithms.dedup();
            let configuration = json!({
                "issuer": issuer,
                "jwks_uri": jwks_uri.clone().unwrap_or_else(|| format!("https://{address}/openid/v1/jwks")),
                "response_types_supported": ["id_token"],
                "subject_types_supported": ["public"],
                "id_token_signing_alg_values_supported": algorithms,
            });
            configuration.to_string()
        };
        serve_document(server, "/.well-known/openid-configuration", "application/json", configuration);
        let keys = self.keys.clone();
        let keys = move || {
            let keys: Vec<_> = keys.current().service_account.iter().map(|key| key.jwk()).collect();
            json!({ "keys": keys }).to_string()
        };
        serve_document(server, "/openid/v1/jwks", "application/jwk-set+json", keys);
    }

    /// Starts the built-in certificate signers for a term of leadership.
    pub fn start_signer(&self, term: &Term) {
        signer::start(term, Signer { keys: self.keys.clone(), authorizer: self.authorizer.clone() });
    }

    /// Binds the TLS listener; its certificate, which is returned too, is the caller's to renew, carries `names`. What is no HTTP goes to `protocols`.
    pub async fn listen(
        &self,
        address: SocketAddr,
        names: Vec<String>,
        protocols: Protocols,
    ) -> Result<(Listener, Arc<ServerLeaf>), ListenError> {
        let leaf = ServerLeaf::issue(self.keys.clone(), names, clock::now())?;
        let (authenticator, authorizer) = (self.authenticator.clone(), self.authorizer.clone());
        let listener = Listener::bind(address, leaf.clone(), authenticator, authorizer, Limits::default(), protocols);
        let listener = listener.await?;
        Ok((listener, leaf))
    }

    /// Writes the administrator's kubeconfig, by rename.
    pub fn write_admin_kubeconfig(&self, path: &Path, mode: u32, settings: &super::Settings) -> Result<(), PkiError> {
        let _turn = KUBECONFIG_WRITE.lock();
        files::write_kubeconfig(
            path,
            mode,
            &self.keys.current(),
            &settings.local_url(),
            &settings.kubeconfig_user(),
            clock::now(),
        )
    }
}

/// The issuer of service-account tokens.
pub fn issuer(cluster_domain: &str) -> String {
    format!("https://kubernetes.default.svc.{cluster_domain}")
}

fn serve_document(
    server: &ApiServer,
    path: &str,
    media_type: &'static str,
    text: impl Fn() -> String + Send + Sync + 'static,
) {
    let handler = move |_| {
        let mut response = Response::new(Body::full(text()));
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("public, max-age=3600"));
        let answer: futures::future::BoxFuture<'static, Response<Body>> = Box::pin(std::future::ready(response));
        answer
    };
    server.add_path(path, Arc::new(handler));
}
