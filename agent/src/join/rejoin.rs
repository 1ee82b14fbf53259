//! A node whose certificate the servers do not accept gets another one with its node secret.

use coracle_apimachinery::client::Client;
use coracle_common::dns::resolve::Resolver;
use coracle_common::join::protocol::AgentRequest;
use coracle_common::join::rejoin::{RejoinError, post};
use coracle_common::routes;
use rustls::pki_types::CertificateDer;

use super::admission::Admitted;
use super::{AdmissionError, MembershipError, stall};
use crate::servers::dial::Protocol;
use crate::servers::{DialError, ServerList, Servers};

/// Whether the servers refuse the certificate or have another CA. The dates do not show that, since this clock may be wrong.
pub(crate) async fn is_locked_out(api: &Client, servers: &Servers) -> bool {
    let is_accepted = || servers.is_accepted.load(std::sync::atomic::Ordering::Relaxed);
    if is_accepted() {
        return false;
    }
    let Err(error) = api.get_bytes("/readyz").await else { return false };
    if error.code() == Some(401) {
        return true;
    }
    // The server that responds without being ready may have missed the same rotation.
    for address in servers.list.all() {
        // The link may have returned meanwhile, and each handshake costs 3 KB.
        if is_accepted() {
            return false;
        }
        if matches!(servers.dialer.dial(&address, Protocol::Api).await, Err(DialError::OtherCa(_))) {
            return true;
        }
    }
    false
}

/// Tries every known server, since after a long time some addresses belong to other machines. A refusal outranks other errors.
pub(super) async fn request(
    resolver: &Resolver,
    list: &ServerList,
    root: &CertificateDer<'static>,
    request: &AgentRequest,
) -> Result<Admitted, MembershipError> {
    let (body, mut failure) = (serde_json::json!(request), None);
    for server in list.all() {
        let attempt = Box::pin(post(resolver, &server, root, routes::JOIN_REJOIN_AGENT.path, &body));
        let result = stall::warn_during(resolver, &server, attempt).await;
        match result {
            Ok(response) => {
                let admitted = serde_json::from_value(response).ok().and_then(Admitted::read);
                return admitted.ok_or(AdmissionError::Answer(server).into());
            }
            Err(error) => failure = failure.filter(RejoinError::is_refusal).or(Some(error)),
        }
    }
    Err(failure.map_or(MembershipError::NoServer, Into::into))
}
