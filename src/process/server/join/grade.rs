//! The token of a join request. What is wrong with it is said only to those who know its secret; to all others every token is
//! simply not good.

use coracle_apimachinery::status::Status;
use coracle_auth::bootstrap_token::{BootstrapTokens, Verdict, same};
use coracle_auth::expiring_secret;
use coracle_auth::node_claims::{Proof, REPLACEMENT_GROUP};
use coracle_auth::pki::ClusterKeys;
use coracle_common::join::Login;
use coracle_common::join::token::{AGENT_USER, SERVER_USER};
use http::{HeaderMap, StatusCode, header};

/// Whom a token lets in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenRole {
    /// Servers and agents.
    Server,
    /// Agents.
    Agent,
    /// Agents, for a time.
    Bootstrap,
    /// The same, also in place of agents that have not reported since a restore.
    Replacement,
    /// The node of this name, which has joined before.
    Node(String),
}

/// Reads the `Authorization` header.
pub fn login(headers: &HeaderMap) -> Option<Login> {
    Login::from_authorization(headers.get(header::AUTHORIZATION)?.to_str().ok()?)
}

impl TokenRole {
    /// What a token lets in.
    ///
    /// # Errors
    /// 401: nothing, with the reason if the secret is right.
    pub fn of(
        login: &Login,
        keys: &ClusterKeys,
        bootstrap: &BootstrapTokens,
        now: jiff::Timestamp,
    ) -> Result<TokenRole, Status> {
        let old = keys.old_secrets.as_ref();
        if let Some(at) = server_token_expiry(login, keys) {
            if now < at {
                return Ok(TokenRole::Server);
            }
            return Err(refused(format!(
                "the token expired at {at}: repeat `coracle node add`, or use DATA/server/token of a server"
            )));
        }
        match login {
            Login::User(user, secret) => match user.as_str() {
                SERVER_USER if good(secret, &keys.server_secret, old.map(|(server, _)| server)) => {
                    Ok(TokenRole::Server)
                }
                AGENT_USER if good(secret, &keys.agent_secret, old.map(|(_, agent)| agent)) => Ok(TokenRole::Agent),
                _ => {
                    let why = "the token's secret is not, or no longer, valid for this cluster: the current tokens \
                               are in DATA/server/token and DATA/server/agent-token on its servers";
                    Err(refused(why.to_owned()))
                }
            },
            Login::Bootstrap(token) => match bootstrap.verdict(token, now).map_err(Status::internal)? {
                Verdict::Good(user) if user.groups.iter().any(|group| group == REPLACEMENT_GROUP) => {
                    Ok(TokenRole::Replacement)
                }
                Verdict::Good(_) => Ok(TokenRole::Bootstrap),
                Verdict::Expired(at) => Err(refused(format!("the bootstrap token expired at {at}"))),
                Verdict::Unknown => Err(refused("the bootstrap token is not known to this cluster".to_owned())),
            },
        }
    }
}

/// `None` unless the login is a short-lived server token of this cluster.
fn server_token_expiry(login: &Login, keys: &ClusterKeys) -> Option<jiff::Timestamp> {
    let Login::User(user, secret) = login else { return None };
    if user != SERVER_USER {
        return None;
    }
    let old = keys.old_secrets.as_ref().map(|(server, _)| server);
    std::iter::once(&keys.server_secret).chain(old).find_map(|permanent| expiring_secret::expiry(permanent, secret))
}

/// Whether a secret is the one of now, or of before a rotation that is under way.
fn good(secret: &str, now: &str, before: Option<&String>) -> bool {
    same(secret, now) || before.is_some_and(|before| same(secret, before))
}

/// The token is of no use.
pub fn refused(why: String) -> Status {
    Status::new(StatusCode::UNAUTHORIZED, "Unauthorized", why)
}

impl TokenRole {
    /// Why its holder may claim the name of a node. A token for agents must not lead to the pods and volumes of a server.
    pub fn proof(&self, is_name_of_server: bool) -> Proof {
        match self {
            TokenRole::Server => Proof::Replacement,
            TokenRole::Replacement if !is_name_of_server => Proof::Replacement,
            TokenRole::Agent | TokenRole::Bootstrap | TokenRole::Replacement => Proof::Token,
            TokenRole::Node(_) => Proof::Certificate,
        }
    }

    /// Whether a server may join.
    ///
    /// # Errors
    /// 403 with what would do.
    pub fn admits_server(&self) -> Result<(), Status> {
        let kind = match self {
            TokenRole::Server => return Ok(()),
            TokenRole::Agent => "this is an agent token, which is valid for agents only",
            TokenRole::Bootstrap | TokenRole::Replacement => {
                "this is a bootstrap token, which is valid for agents only"
            }
            TokenRole::Node(_) => "this is the certificate of a node",
        };
        let why =
            format!("{kind}: a server joins with the server token (DATA/server/token on a server of the cluster)");
        Err(Status::new(StatusCode::FORBIDDEN, "Forbidden", why))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::{Engine, engine::general_purpose::STANDARD};
    use coracle_storage::objects::testing::World;
    use serde_json::json;
    use std::time::SystemTime;

    #[test]
    fn each_token_lets_in_what_it_is_for_and_wrong_ones_nothing() {
        let mut world = World::new();
        let data = |expiration: &str| {
            let fields = [
                ("token-id", "abcdef"),
                ("token-secret", "0123456789abcdef"),
                ("usage-bootstrap-authentication", "true"),
                ("expiration", expiration),
            ];
            let data: serde_json::Map<_, _> =
                fields.iter().map(|(key, value)| ((*key).to_owned(), STANDARD.encode(value).into())).collect();
            let meta = json!({ "namespace": "kube-system", "name": "bootstrap-token-abcdef" });
            json!({ "metadata": meta, "type": "bootstrap.kubernetes.io/token", "data": data })
        };
        let bootstrap = BootstrapTokens::new(world.objects.clone());
        let mut keys = ClusterKeys::generate(SystemTime::now()).unwrap();
        keys.old_secrets = Some(("before".into(), "earlier".into()));
        let now: jiff::Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let grade = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::AUTHORIZATION, value.parse().unwrap());
            let login = login(&headers).ok_or_else(|| refused("none".into()))?;
            TokenRole::of(&login, &keys, &bootstrap, now)
        };
        let basic = |user: &str, secret: &str| format!("Basic {}", STANDARD.encode(format!("{user}:{secret}")));
        assert_eq!(grade(&basic("server", &keys.server_secret)), Ok(TokenRole::Server));
        assert_eq!(grade(&basic("node", &keys.agent_secret)), Ok(TokenRole::Agent));
        assert_eq!(
            (grade(&basic("server", "before")), grade(&basic("node", "earlier"))),
            (Ok(TokenRole::Server), Ok(TokenRole::Agent))
        );
        for (user, secret) in
            [("server", "earlier"), ("server", keys.agent_secret.as_str()), ("node", &keys.server_secret), ("root", "")]
        {
            assert_eq!(grade(&basic(user, secret)).unwrap_err().code(), 401, "{user}");
        }
        let later = now + jiff::SignedDuration::from_secs(1);
        let expiring = |permanent: &str, at| grade(&basic("server", &expiring_secret::derive(permanent, at)));
        assert_eq!(expiring(&keys.server_secret, later), Ok(TokenRole::Server));
        assert_eq!(expiring("before", later), Ok(TokenRole::Server));
        assert!(expiring(&keys.server_secret, now).unwrap_err().message().contains("expired at 2026-01-01"));
        assert_eq!(expiring(&keys.agent_secret, later).unwrap_err().code(), 401);
        for none in ["Basic ???", "Digest x", "Bearer"] {
            assert!(grade(none).is_err(), "{none}");
        }
        let good = "Bearer abcdef.0123456789abcdef";
        assert!(grade(good).unwrap_err().message().contains("not known"));
        world.put("", "secrets", data("2026-01-02T00:00:00Z"));
        assert_eq!(grade(good), Ok(TokenRole::Bootstrap));
        world.put("", "secrets", data("2025-12-31T00:00:00Z"));
        assert_eq!(grade(good).unwrap_err().message(), "the bootstrap token expired at 2025-12-31T00:00:00Z");
        // Without the secret there is nothing to learn, not even that the token was one.
        assert!(grade("Bearer abcdef.0000000000000000").unwrap_err().message().contains("not known"));
        let proofs = |role: TokenRole| [false, true].map(|is_name_of_server| role.proof(is_name_of_server));
        assert_eq!(proofs(TokenRole::Server), [Proof::Replacement; 2]);
        assert_eq!(proofs(TokenRole::Replacement), [Proof::Replacement, Proof::Token]);
        assert!(TokenRole::Server.admits_server().is_ok());
        assert!(TokenRole::Agent.admits_server().unwrap_err().message().contains("agent token"));
        assert_eq!(TokenRole::Bootstrap.admits_server().unwrap_err().code(), 403);
    }
}
