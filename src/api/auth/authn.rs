//! Who sent this request: client certificate, bearer token (service account, kubeconfig, bootstrap, OIDC, webhook), or nobody.

use super::authn_config::AuthenticationConfig;
use super::bootstrap_token::BootstrapTokens;
use super::identity::{SYSTEM_ANONYMOUS, SYSTEM_AUTHENTICATED, SYSTEM_UNAUTHENTICATED};
use super::legacy_token::{self, LegacyTokens};
use super::pki::{ClusterKeys, LiveKeys, user_tokens};
use super::service_account::{ServiceAccountTokens, TokenError};
use super::webhooks::token::TokenWebhook;
use super::{Identity, UserInfo, jwt, x509};
use coracle_apimachinery::clock;
use coracle_http::bearer::{Malformed, bearer_token};
use coracle_http::places::network;
use coracle_storage::objects::Objects;
use coracle_tasks::fair::Owner;
use coracle_webhook::Dialer;
use http::HeaderMap;
use parking_lot::RwLock;
use rustls_pki_types::CertificateDer;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

/// The only paths that answer a caller without credentials (with their sub-paths), unless others are configured.
const ANONYMOUS_PATHS: [&str; 4] = ["/livez", "/readyz", "/healthz", "/version"];

/// What the TLS handshake brought along, judged once per connection.
#[derive(Clone, Debug)]
pub enum PeerCertificate {
    /// The client sent none.
    None,
    /// Signed by our client CA.
    Verified { user: Arc<UserInfo>, not_after: SystemTime },
    /// Anything else; such a client is not anonymous, it is refused unless it has a token.
    Rejected,
}

/// See [`Authenticator::key_changes`].
pub type KeyChanges = tokio::sync::watch::Receiver<Arc<ClusterKeys>>;

/// Why a request has no identity. Neither case reaches an authorizer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unauthenticated {
    /// The credentials are wrong, or missing where the configuration demands them: 401, without a hint which.
    #[error("Unauthorized")]
    Invalid,
    /// There are no credentials and the path is not public: 403, as under upstream's default roles.
    #[error("Forbidden")]
    Anonymous,
}

/// A token that was accepted.
#[derive(Debug)]
pub struct AcceptedToken {
    pub user: UserInfo,
    /// Audiences that token and question share.
    pub audiences: Vec<String>,
}

/// Checks credentials. Cheap to clone.
#[derive(Clone)]
pub struct Authenticator {
    keys: LiveKeys,
    certificates: Arc<x509::LiveCertificates>,
    service_accounts: ServiceAccountTokens,
    /// Service-account tokens that are kept in Secrets.
    pub legacy: LegacyTokens,
    bootstrap: BootstrapTokens,
    external: Arc<RwLock<Option<Arc<External>>>>,
}

/// What the administrator configured besides the cluster's own credentials.
pub struct External {
    pub config: Arc<AuthenticationConfig>,
    pub webhook: Option<Arc<TokenWebhook>>,
    /// No request is anonymous, whatever `config` says.
    pub no_anonymous: bool,
    pub dialer: Dialer,
}

impl External {
    /// The issuer that the token names, then the webhook. ID tokens are good for the audiences of the `api` only.
    async fn authenticate(
        &self,
        token: &str,
        wanted: &[String],
        api: &[String],
        sender: Owner,
    ) -> Result<Option<AcceptedToken>, String> {
        let audiences: Vec<String> = api.iter().filter(|audience| wanted.contains(audience)).cloned().collect();
        let issuer = jwt::unverified_issuer(token).filter(|_| !audiences.is_empty());
        let mut refusal = Ok(None);
        if let Some(oidc) = self.config.jwt.iter().find(|oidc| issuer.as_deref().is_some_and(|iss| oidc.is_issuer(iss)))
        {
            match oidc.authenticate(token, &self.dialer).await {
                Ok(user) => return Ok(Some(AcceptedToken { user, audiences })),
                Err(why) => refusal = Err(format!("oidc: {why}")),
            }
        }
        let Some(webhook) = &self.webhook else { return refusal };
        webhook
            .authenticate(token, wanted, api, &self.dialer, sender)
            .await?
            .map_or(refusal, |accepted| Ok(Some(accepted)))
    }
}

impl Authenticator {
    pub fn new(
        keys: impl Into<LiveKeys>,
        service_accounts: ServiceAccountTokens,
        objects: Objects,
    ) -> Result<Authenticator, rustls::Error> {
        let keys = keys.into();
        let legacy = LegacyTokens::new(keys.clone(), objects.clone());
        let certificates = Arc::new(x509::LiveCertificates::new(keys.clone())?);
        Ok(Authenticator {
            keys,
            certificates,
            service_accounts,
            legacy,
            bootstrap: BootstrapTokens::new(objects),
            external: Arc::default(),
        })
    }

    /// Replaces what is accepted besides the cluster's own credentials, for all clones.
    pub fn configure(&self, external: External) {
        *self.external.write() = Some(Arc::new(external));
    }

    /// The verifier that the listener gives to TLS: asks for a certificate, judges nothing (see [`PeerCertificate`]).
    pub fn tls_verifier(&self) -> Arc<dyn rustls::server::danger::ClientCertVerifier> {
        self.certificates.tls_verifier()
    }

    /// Reports when what is trusted may have changed.
    pub fn key_changes(&self) -> KeyChanges {
        self.certificates.changes()
    }

    /// Judges the chain of a handshake.
    pub fn judge(&self, chain: Option<&[CertificateDer<'_>]>, now: SystemTime) -> PeerCertificate {
        match chain {
            None | Some([]) => PeerCertificate::None,
            Some(chain) => match self.certificates.verify(chain, now) {
                Ok((user, not_after)) => PeerCertificate::Verified { user: Arc::new(user), not_after },
                Err(error) => {
                    tracing::debug!(%error, "client certificate refused");
                    PeerCertificate::Rejected
                }
            },
        }
    }

    /// Returns when a chain that was good is good no more, because it was revoked or its authority is not trusted any longer.
    /// `changes` was taken before the chain was judged.
    pub async fn distrusts(
        &self,
        mut changes: KeyChanges,
        chain: &[CertificateDer<'static>],
        now: impl Fn() -> SystemTime,
    ) {
        while changes.changed().await.is_ok() {
            if self.certificates.verify(chain, now()).is_err() {
                return;
            }
        }
        std::future::pending::<()>().await;
    }

    /// Who sent a request for `path` with these headers over a connection with this certificate.
    pub async fn authenticate(
        &self,
        peer: &PeerCertificate,
        address: IpAddr,
        headers: &HeaderMap,
        path: &str,
        now: SystemTime,
    ) -> Result<Identity, Unauthenticated> {
        if let PeerCertificate::Verified { user, not_after } = peer
            && now <= *not_after
        {
            return Ok(Identity::authenticated(user.clone()));
        }
        match bearer_token(headers).map_err(|Malformed| Unauthenticated::Invalid)? {
            Some(token) => {
                // The user is known only afterwards.
                let sender = Owner::of_address(network(address));
                let accepted = Box::pin(self.review_token(&token, &[], sender)).await.map_err(|error| {
                    tracing::debug!(error, "bearer token refused");
                    Unauthenticated::Invalid
                })?;
                Ok(Identity::authenticated(accepted.ok_or(Unauthenticated::Invalid)?.user))
            }
            None if matches!(peer, PeerCertificate::None) => {
                self.admit_anonymous(path).map(|()| Identity::authenticated(UserInfo::anonymous()))
            }
            None => Err(Unauthenticated::Invalid),
        }
    }

    fn admit_anonymous(&self, path: &str) -> Result<(), Unauthenticated> {
        let external = self.external.read();
        match external.as_ref().and_then(|external| external.config.anonymous_paths.as_ref()) {
            _ if external.as_ref().is_some_and(|external| external.no_anonymous) => Err(Unauthenticated::Invalid),
            Some(paths) if !paths.iter().any(|allowed| allowed == path) => Err(Unauthenticated::Invalid),
            None if !is_anonymous_path(path) => Err(Unauthenticated::Anonymous),
            _ => Ok(()),
        }
    }

    /// Whom `token` speaks for; `None` when it is of no kind that we know. `audiences` empty means the API server.
    /// A call of the webhook takes a turn of `sender`.
    ///
    /// # Errors
    /// Why the token was refused. One that names this cluster as its issuer is never sent to the webhook.
    pub async fn review_token(
        &self,
        token: &str,
        audiences: &[String],
        sender: Owner,
    ) -> Result<Option<AcceptedToken>, String> {
        if let Some(accepted) = self.authenticate_token(token, audiences).map_err(|error| error.to_string())? {
            return Ok(Some(accepted));
        }
        let Some(external) = self.external.read().clone() else { return Ok(None) };
        let api = self.service_accounts.api_audiences();
        let wanted = if audiences.is_empty() { &api } else { audiences };
        let mut accepted = Box::pin(external.authenticate(token, wanted, &api, sender)).await?;
        if let Some(AcceptedToken { user, .. }) = &mut accepted
            && user.name != SYSTEM_ANONYMOUS
            && !user.in_group(SYSTEM_AUTHENTICATED)
            && !user.in_group(SYSTEM_UNAUTHENTICATED)
        {
            user.groups.push(SYSTEM_AUTHENTICATED.to_owned());
        }
        Ok(accepted)
    }

    /// The same for the cluster's own tokens only.
    pub fn authenticate_token(&self, token: &str, audiences: &[String]) -> Result<Option<AcceptedToken>, TokenError> {
        if self.service_accounts.claims(token) {
            let (user, audiences) = self.service_accounts.authenticate(token, audiences)?;
            return Ok(Some(AcceptedToken { user, audiences }));
        }
        let api = self.service_accounts.api_audiences();
        let shared: Vec<String> = match audiences {
            [] => api,
            wanted => api.into_iter().filter(|a| wanted.contains(a)).collect(),
        };
        let is_user_token = user_tokens::id_of_token(token).is_some();
        if is_user_token || jwt::unverified_issuer(token).as_deref() == Some(legacy_token::ISSUER) {
            if shared.is_empty() {
                return Err(TokenError::Audience {
                    token: self.service_accounts.api_audiences(),
                    wanted: audiences.to_vec(),
                });
            }
            let user = if is_user_token {
                let user = self.keys.current().user_tokens.authenticate(token, clock::timestamp());
                user.ok_or(TokenError::UserToken)?
            } else {
                self.legacy.authenticate(token)?
            };
            return Ok(Some(AcceptedToken { user, audiences: shared }));
        }
        if shared.is_empty() {
            return Ok(None);
        }
        let user = self.bootstrap.authenticate(token, clock::timestamp())?;
        Ok(user.map(|mut user| {
            user.groups.push(SYSTEM_AUTHENTICATED.to_owned());
            AcceptedToken { user, audiences: shared }
        }))
    }
}

fn is_anonymous_path(path: &str) -> bool {
    ANONYMOUS_PATHS.iter().any(|allowed| {
        path.strip_prefix(allowed)
            .is_some_and(|rest| rest.is_empty() || (rest.starts_with('/') && *allowed != "/version"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::{LeafRequest, Usage};
    use crate::service_account::{ObjectRef, TokenSpec};
    use coracle_storage::objects::testing::World;
    use futures::FutureExt;
    use serde_json::json;
    use std::time::Duration;

    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    struct Scene {
        keys: Arc<ClusterKeys>,
        authenticator: Authenticator,
        tokens: ServiceAccountTokens,
    }

    fn scene(world: &World) -> Scene {
        let keys = Arc::new(ClusterKeys::generate(SystemTime::now()).unwrap());
        let objects = world.objects.clone();
        let tokens = ServiceAccountTokens::new(keys.clone(), objects.clone(), "https://issuer");
        let authenticator = Authenticator::new(&keys, tokens.clone(), objects).unwrap();
        Scene { keys, authenticator, tokens }
    }

    fn authorization(value: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        if !value.is_empty() {
            headers.insert(http::header::AUTHORIZATION, value.parse().unwrap());
        }
        headers
    }

    #[test]
    fn without_credentials_only_health_and_version_answer() {
        let world = World::new();
        let Scene { authenticator, .. } = scene(&world);
        let ask = |path| {
            let identity = authenticator
                .authenticate(&PeerCertificate::None, CLIENT, &HeaderMap::new(), path, SystemTime::now())
                .now_or_never()
                .unwrap();
            identity.map(|identity| identity.user().name.clone())
        };
        for path in ["/livez", "/readyz", "/healthz", "/version", "/readyz/etcd"] {
            assert_eq!(ask(path), Ok(SYSTEM_ANONYMOUS.to_owned()), "{path}");
        }
        for path in ["/", "/api", "/apis", "/livezz", "/version/x", "/metrics", "/openid/v1/jwks", "/api/v1/pods"] {
            assert_eq!(ask(path), Err(Unauthenticated::Anonymous), "{path}");
        }
    }

    #[test]
    fn a_wrong_credential_is_refused_even_where_none_is_needed() {
        let mut world = World::new();
        world.put("", "serviceaccounts", json!({ "metadata": { "namespace": "a", "name": "sa", "uid": "u" } }));
        let Scene { authenticator, tokens, .. } = scene(&world);
        let ask = |peer: &PeerCertificate, value: &str| {
            authenticator
                .authenticate(peer, CLIENT, &authorization(value), "/livez", SystemTime::now())
                .now_or_never()
                .unwrap()
                .map(|i| i.user().name.clone())
        };
        for value in
            ["Bearer x", "Basic YTpi", "Bearer", "bearer ", "x", "Bearer a.b.c", "Bearer abcdef.0123456789abcdef"]
        {
            assert_eq!(ask(&PeerCertificate::None, value), Err(Unauthenticated::Invalid), "{value}");
        }
        assert_eq!(ask(&PeerCertificate::Rejected, ""), Err(Unauthenticated::Invalid));
        let spec = TokenSpec {
            namespace: "a".into(),
            service_account: ObjectRef { name: "sa".into(), uid: "u".into() },
            audiences: tokens.api_audiences(),
            expiration: 600,
            ..TokenSpec::default()
        };
        let token = tokens.issue(&spec).unwrap();
        let name = Ok("system:serviceaccount:a:sa".to_owned());
        assert_eq!(ask(&PeerCertificate::None, &format!("Bearer {token}")), name);
        assert_eq!(ask(&PeerCertificate::Rejected, &format!("bearer  {token}")), name);
    }

    #[test]
    fn a_certificate_names_the_user_while_it_lasts() {
        let world = World::new();
        let Scene { authenticator, keys, .. } = scene(&world);
        let now = SystemTime::now();
        let request = LeafRequest { common_name: "jane", organization: Some("dev"), names: &[], usage: Usage::Client };
        let leaf = keys.client_ca.issue(&request, now).unwrap();
        let judged = authenticator.judge(Some(std::slice::from_ref(&leaf.certificate)), now);
        let ask = |peer: &PeerCertificate, now| {
            authenticator.authenticate(peer, CLIENT, &HeaderMap::new(), "/api", now).now_or_never().unwrap()
        };
        let identity = ask(&judged, now).unwrap();
        assert_eq!(identity.user().name, "jane");
        assert_eq!(identity.user().groups, ["dev", SYSTEM_AUTHENTICATED]);
        let late = now + Duration::from_secs(400 * 86_400);
        assert!(ask(&judged, late).is_err(), "a connection that outlives the certificate");
        assert!(matches!(authenticator.judge(Some(&[leaf.certificate]), late), PeerCertificate::Rejected));

        // The right name from the wrong authority, and a server's certificate, log nobody in.
        let foreign = ClusterKeys::generate(now).unwrap().client_ca.issue(&request, now).unwrap();
        assert!(matches!(authenticator.judge(Some(&[foreign.certificate]), now), PeerCertificate::Rejected));
        let server = keys.client_ca.issue(&LeafRequest { usage: Usage::Server, ..request.clone() }, now).unwrap();
        assert!(matches!(authenticator.judge(Some(&[server.certificate]), now), PeerCertificate::Rejected));
        let by_server_ca = keys.server_ca.issue(&request, now).unwrap();
        assert!(matches!(authenticator.judge(Some(&[by_server_ca.certificate]), now), PeerCertificate::Rejected));
    }
}
