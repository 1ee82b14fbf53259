//! This server joins a cluster: the CA is proved by the token before anything is sent, then the keys of the cluster come back
//! and are kept, and with them this server is a member whatever happens next.

use std::path::Path;
use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use coracle_agent::join::stall;
use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::error_chain::explain;
use coracle_auth::pki::{CLUSTER_KEY, ClusterKey, PkiError, record};
use coracle_common::dns::resolve::Resolver;
use coracle_common::join::pinned::ConnectError;
use coracle_common::join::request::{RequestError, post};
use coracle_common::join::token::SERVER_USER;
use coracle_common::join::{BadToken, JoinToken, Login};
use coracle_common::routes;
use http::StatusCode;
use tokio::sync::watch;

use super::protocol::{ServerRequest, ServerResponse};
use crate::cluster::remembered;
use crate::cluster_settings;
use crate::nat::listing::Listing;

/// Delays between attempts while no server answers.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(15));

/// Why this server was not let in.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// `--server` without a token.
    #[error(
        "--server needs --token or --token-file: the server token of the cluster is in DATA/server/token on any of its servers"
    )]
    NoToken,
    /// No token at all.
    #[error("--token")]
    BadToken(#[from] BadToken),
    /// A token that cannot let a server in, seen without asking.
    #[error(
        "--token: this is a token for agents; a server joins with the server token (DATA/server/token on a server of the cluster)"
    )]
    AgentToken,
    /// No server that the token proves was reached.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// Something else listens there.
    #[error(
        "--server {0}: the endpoint does not speak TLS (an HTTP proxy, or another program?); use the https:// \
         address of a Coracle server's port 6443"
    )]
    NotTls(String),
    /// It knows nothing of joining.
    #[error("--server {0}: this is not a Coracle server that other servers can join")]
    NoServer(String),
    /// The token's secret is wrong, or was changed.
    #[error("--server {server} refuses the token: {message}")]
    Token {
        /// Who.
        server: String,
        /// Its words.
        message: String,
    },
    /// It says no for another reason.
    #[error("--server {server} rejected this server: {message}")]
    Refused {
        /// Who.
        server: String,
        /// Its words.
        message: String,
    },
    /// The exchange broke, or the server is not ready for it.
    #[error("--server {server} did not respond")]
    Request {
        /// Who.
        server: String,
        /// How.
        #[source]
        source: RequestError,
    },
    /// What it sent cannot be used.
    #[error("cannot parse the response of --server {0}; if it runs an earlier version, upgrade the cluster first")]
    Answer(String),
    /// The keys cannot be kept.
    #[error("saving the cluster's keys")]
    Pki(#[from] PkiError),
}

impl JoinError {
    /// Whether trying again cannot help.
    pub fn is_final(&self) -> bool {
        match self {
            JoinError::Connect(error) => error.is_final(),
            JoinError::Request { .. } => false,
            _ => true,
        }
    }
}

/// The token of the command line, as far as it can be judged here.
///
/// # Errors
/// It is none, or not one for servers.
pub fn server_token(text: Option<&str>) -> Result<JoinToken, JoinError> {
    let token = JoinToken::parse(text.ok_or(JoinError::NoToken)?)?;
    if let JoinToken::Full(token) = &token {
        check_login(&token.login)?;
    }
    Ok(token)
}

fn check_login(login: &Login) -> Result<(), JoinError> {
    match login {
        Login::User(user, _) if user == SERVER_USER => Ok(()),
        Login::User(..) | Login::Bootstrap(_) => Err(JoinError::AgentToken),
    }
}

/// Asks until a server answers; then everything that makes this server a member is on disk. Returns that server's listings.
///
/// # Errors
/// It is refused, or what comes cannot be kept; see [`JoinError::is_final`].
pub async fn join(
    resolver: &Resolver,
    server: &str,
    token: &JoinToken,
    request: &ServerRequest,
    data_dir: &Path,
    state: &watch::Sender<Option<String>>,
) -> Result<Vec<Listing>, JoinError> {
    let mut retry = Backoff::new(RETRY.0, RETRY.1);
    loop {
        match stall::warn_during(resolver, server, Box::pin(attempt(resolver, server, token, request))).await {
            Ok(answer) => {
                let listings = answer.listings.clone();
                return keep(server, answer, data_dir).map(|()| listings);
            }
            Err(error) if error.is_final() => return Err(error),
            Err(error) => {
                let why = explain(&error);
                tracing::warn!(server, error = why, "failed to join the cluster; retrying");
                state.send_replace(Some(format!("joining: {why}")));
                tokio::time::sleep(retry.delay()).await;
            }
        }
    }
}

async fn attempt(
    resolver: &Resolver,
    server: &str,
    token: &JoinToken,
    request: &ServerRequest,
) -> Result<ServerResponse, JoinError> {
    let (connection, login) = token.connect(resolver, server).await.map_err(|error| match &error {
        ConnectError::Connect(_, io) if speaks_no_tls(io) => JoinError::NotTls(server.to_owned()),
        _ => error.into(),
    })?;
    check_login(&login)?;
    let answer = post::<ServerResponse>(connection, routes::JOIN_SERVER.path, &login, request).await;
    answer.map_err(|error| meaning(server, error))
}

/// Whether the peer answered with something that is no TLS at all.
fn speaks_no_tls(error: &std::io::Error) -> bool {
    let of_tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    matches!(of_tls, Some(rustls::Error::InvalidMessage(_)))
}

fn meaning(server: &str, error: RequestError) -> JoinError {
    let server = server.to_owned();
    match error {
        RequestError::Refused { code: StatusCode::UNAUTHORIZED, message } => JoinError::Token { server, message },
        RequestError::Refused { code: StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED, .. } => {
            JoinError::NoServer(server)
        }
        RequestError::Refused { code, message } if code.is_client_error() && code != StatusCode::TOO_MANY_REQUESTS => {
            JoinError::Refused { server, message }
        }
        RequestError::Answer(_) => JoinError::Answer(server),
        source => JoinError::Request { server, source },
    }
}

/// The sealed keys are written last: where they are, this server is a member.
fn keep(server: &str, answer: ServerResponse, data_dir: &Path) -> Result<(), JoinError> {
    let wrong = || JoinError::Answer(server.to_owned());
    let sealed = STANDARD.decode(&answer.keys).map_err(|_| wrong())?;
    let key = ClusterKey::install(&data_dir.join(CLUSTER_KEY), &answer.cluster_key)?;
    record::open(&key, &sealed).map_err(|_| wrong())?;
    remembered::write(data_dir, &answer.members)?;
    cluster_settings::keep_received(data_dir, answer.settings)?;
    record::write_cache(data_dir, &sealed)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Member;
    use crate::join::agreement::Agreement;
    use coracle_auth::pki::ClusterKeys;
    use std::time::SystemTime;

    #[test]
    fn tokens_that_cannot_let_a_server_in_are_known_beforehand() {
        let hash = "ab".repeat(32);
        assert!(server_token(Some(&format!("K10{hash}::server:secret"))).is_ok());
        assert!(matches!(server_token(None), Err(JoinError::NoToken)));
        assert!(matches!(server_token(Some("secret")), Ok(JoinToken::Short(_))));
        for token in ["node:secret", "abcdef.0123456789abcdef"] {
            let token = format!("K10{hash}::{token}");
            assert!(matches!(server_token(Some(&token)), Err(JoinError::AgentToken)), "{token}");
        }
    }

    #[test]
    fn refusals_are_final_and_silence_is_not() {
        let of = |code: u16| {
            let code = StatusCode::from_u16(code).unwrap();
            meaning("s:1", RequestError::Refused { code, message: "no".into() })
        };
        for code in [400, 401, 403, 404, 409] {
            assert!(of(code).is_final(), "{code}");
        }
        for code in [429, 500, 503] {
            assert!(!of(code).is_final(), "{code}");
        }
        assert_eq!(of(401).to_string(), "--server s:1 refuses the token: no");
    }

    #[test]
    fn what_was_let_in_has_the_keys_on_disk() {
        let (there, here) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let key = ClusterKey::load_or_create(&there.path().join(CLUSTER_KEY)).unwrap();
        let keys = ClusterKeys::generate(SystemTime::now()).unwrap();
        let sealed = record::seal(&key, &keys).unwrap();
        let answer = |keys: &[u8]| ServerResponse {
            listings: Vec::new(),
            cluster_key: key.text(),
            keys: STANDARD.encode(keys),
            members: vec![Member::new(1, "n1", "10.0.0.1:6443")],
            settings: Agreement::default(),
        };
        assert!(matches!(keep("s:1", answer(b"nonsense"), here.path()), Err(JoinError::Answer(_))));
        assert!(!record::cache_path(here.path()).exists());
        keep("s:1", answer(&sealed), here.path()).unwrap();
        let key = ClusterKey::load(&here.path().join(CLUSTER_KEY)).unwrap().unwrap();
        let opened = record::read_cache(here.path(), &key).unwrap().unwrap();
        assert_eq!(opened.server_secret, keys.server_secret);
        assert_eq!(remembered::read(here.path()).len(), 1);
    }
}
