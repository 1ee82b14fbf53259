//! The agent's request to be let into the cluster.

use coracle_apimachinery::client::{ApiResult, Client};
use coracle_common::dns::resolve::Resolver;
use coracle_common::join::pinned::ConnectError;
use coracle_common::join::protocol::{AgentRequest, AgentResponse, ClusterSettings, ServerAliases};
use coracle_common::join::request::{RequestError, post};
use coracle_common::join::token::JoinToken;
use coracle_common::routes;
use http::StatusCode;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// What an admitted agent gets.
pub struct Admitted {
    /// Client certificate, PEM.
    pub certificate: String,
    /// CA of the servers.
    pub ca: CertificateDer<'static>,
    /// Settings of the cluster.
    pub settings: ClusterSettings,
    /// `host:port` of the servers.
    pub servers: Vec<String>,
    /// How they are reached from other networks.
    pub aliases: ServerAliases,
}

/// Why an agent was not let in.
#[derive(Debug, thiserror::Error)]
pub enum AdmissionError {
    /// No server that the token proves was reached.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// Wrong, expired or deleted.
    #[error("{server} rejected the token: {message}. Run `coracle token list` on a server to see the valid tokens")]
    Token {
        /// Who.
        server: String,
        /// Its words.
        message: String,
    },
    /// The name belongs to another machine, or the request is not allowed.
    #[error("{server} refused to admit this node: {message}")]
    Refused {
        /// Who.
        server: String,
        /// Its words.
        message: String,
    },
    /// It knows nothing of joining.
    #[error("{0} is not a Coracle server that agents can join")]
    NoServer(String),
    /// It sent something that is no CA.
    #[error("invalid response from {0}; check that it runs the same version")]
    Answer(String),
    /// The exchange broke, or the server is not ready for it.
    #[error("{server} did not respond")]
    Request {
        /// Who.
        server: String,
        /// How.
        #[source]
        source: RequestError,
    },
}

impl AdmissionError {
    /// Whether trying again cannot help.
    #[must_use]
    pub fn is_final(&self) -> bool {
        match self {
            AdmissionError::Connect(error) => error.is_final(),
            AdmissionError::Token { .. } | AdmissionError::Refused { .. } | AdmissionError::NoServer(_) => true,
            AdmissionError::Answer(_) | AdmissionError::Request { .. } => false,
        }
    }
}

/// Asks one server.
///
/// # Errors
/// See [`AdmissionError`].
pub async fn request(
    resolver: &Resolver,
    server: &str,
    token: &JoinToken,
    request: &AgentRequest,
) -> Result<Admitted, AdmissionError> {
    let (connection, login) = token.connect(resolver, server).await?;
    let response = post::<AgentResponse>(connection, routes::JOIN_AGENT.path, &login, request).await;
    let response = response.map_err(|error| meaning(server, error))?;
    Admitted::read(response).ok_or_else(|| AdmissionError::Answer(server.to_owned()))
}

/// Asks for what a newcomer gets, by the certificate instead of a token: the cluster's CAs are being replaced.
///
/// # Errors
/// No server answers, or it refuses. `None`: the answer is not understood.
pub async fn request_again(api: &Client, request: &AgentRequest) -> ApiResult<Option<Admitted>> {
    api.create::<_, AgentResponse>(routes::JOIN_AGENT.path, request).await.map(Admitted::read)
}

impl Admitted {
    pub(super) fn read(response: AgentResponse) -> Option<Admitted> {
        let AgentResponse { certificate, ca, settings, servers, aliases } = response;
        let ca = CertificateDer::from_pem_slice(ca.as_bytes()).ok()?;
        Some(Admitted { certificate, ca, settings, servers, aliases })
    }
}

fn meaning(server: &str, error: RequestError) -> AdmissionError {
    let server = server.to_owned();
    match error {
        RequestError::Refused { code: StatusCode::UNAUTHORIZED, message } => AdmissionError::Token { server, message },
        RequestError::Refused { code: StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED, .. } => {
            AdmissionError::NoServer(server)
        }
        RequestError::Refused { code, message } if code.is_client_error() && code != StatusCode::TOO_MANY_REQUESTS => {
            AdmissionError::Refused { server, message }
        }
        source => AdmissionError::Request { server, source },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_may_pass_is_tried_again() {
        let of = |code: u16| {
            let code = StatusCode::from_u16(code).unwrap();
            meaning("s:1", RequestError::Refused { code, message: "no".into() })
        };
        for code in [400, 401, 403, 404] {
            assert!(of(code).is_final(), "{code}");
        }
        for code in [429, 500, 503] {
            assert!(!of(code).is_final(), "{code}");
        }
        assert!(of(401).to_string().contains("rejected the token: no"));
    }
}
