//! The server's side of joining with a short token; the protocol is in [`coracle_common::join::exchange`].

use coracle_apimachinery::status::Status;
use coracle_auth::bootstrap_token::BootstrapTokens;
use coracle_auth::pki::ClusterKeys;
use coracle_common::join::exchange::{self, ExchangeRequest, ExchangeResponse, SessionBinding};
use coracle_common::join::token::{AGENT_USER, SERVER_USER};
use coracle_common::join::{CaHash, Login};

/// Proves the hash of the CA to a machine that holds one of the cluster's secrets.
///
/// # Errors
/// 400 for a malformed message.
pub fn respond(
    request: &ExchangeRequest,
    session: SessionBinding,
    keys: &ClusterKeys,
    bootstrap: &BootstrapTokens,
) -> Result<ExchangeResponse, Status> {
    let mut logins = Vec::new();
    if let Some(id) = &request.bootstrap_id {
        // An unknown id gets a reply like any other, so that the response does not show which tokens exist.
        let token = bootstrap.token_of(id).map_err(Status::internal)?;
        logins.push(Login::Bootstrap(token.unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()))));
    }
    let old = keys.old_secrets.iter().map(|(server, agent)| (server, agent));
    for (server, agent) in std::iter::once((&keys.server_secret, &keys.agent_secret)).chain(old) {
        logins.push(Login::User(SERVER_USER.to_owned(), server.clone()));
        logins.push(Login::User(AGENT_USER.to_owned(), agent.clone()));
    }
    let ca_hash = CaHash::of_pem(keys.server_ca.certificate_pem());
    let response = exchange::respond(request, session, ca_hash, &logins);
    response.ok_or_else(|| Status::bad_request("messages: expected SPAKE2 messages of 33 bytes"))
}
