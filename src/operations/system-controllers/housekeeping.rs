//! Periodic work of the leader that is no controller's: it reads the store, not at objects' specs.

use std::time::Duration;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::clock;
use coracle_apiserver::{ApiServer, client};
use coracle_auth::Identity;
use coracle_auth::bootstrap_token::BootstrapTokens;
use coracle_controller_runtime::Term;
use coracle_strategy::service::allocation;
use jiff::SignedDuration;

use super::{flow_objects, holder_records, pod_requests};
use crate::objects::delete;

/// How often reservations of addresses and ports are compared with Services, and tokens with the clock, FlowSchemas with what they should be.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Expired bootstrap tokens stay so long, so that whoever still shows one is informed that it expired.
const EXPIRED_KEPT: SignedDuration = SignedDuration::from_hours(1);

/// Starts the periodic tasks for a term of leadership.
pub fn start(term: &Term, api: &ApiServer, node: &coracle_raft::Node) {
    let (api, node) = (api.clone(), node.clone());
    term.start_task("upkeep", move || run(api.clone(), node.clone()));
}

async fn run(api: ApiServer, node: coracle_raft::Node) {
    if let Err(status) = coracle_auth::node_claims::migrate(&node).await {
        tracing::warn!(error = status.message(), "failed to write admission records for earlier nodes");
    }
    let mut suspects = Vec::new();
    let mut orphans = holder_records::Orphans::new();
    let cleaner = client(&api, Identity::controller("token-cleaner"));
    let request_cleaner = client(&api, Identity::controller("podcertificaterequestcleaner"));
    let own = client(&api, Identity::apiserver());
    let tokens = BootstrapTokens::new(api.authorizer().objects().clone());
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        if let Err(status) = allocation::sweep(api.backend(), &mut suspects).await {
            tracing::warn!(error = status.message(), "failed to reconcile address and port reservations with Services");
        }
        if let Err(error) = flow_objects::ensure(&own, api.authorizer().objects()).await {
            tracing::warn!(error = format!("{error:#}"), "failed to maintain FlowSchemas and priority levels");
        }
        match holder_records::sweep(&node, &orphans).await {
            Ok(found) => orphans = found,
            Err(error) => tracing::warn!(error = format!("{error:#}"), "failed to delete unused holder records"),
        }
        if let Err(error) = clean(&cleaner, &tokens).await {
            tracing::warn!(error = format!("{error:#}"), "deleting expired bootstrap tokens failed");
        }
        let now = clock::timestamp().as_second();
        if let Err(error) = pod_requests::sweep(&request_cleaner, api.authorizer().objects(), now).await {
            tracing::warn!(error = format!("{error:#}"), "failed to delete old PodCertificateRequests");
        }
    }
}

async fn clean(cleaner: &Client, tokens: &BootstrapTokens) -> anyhow::Result<()> {
    if !clock::is_trusted() {
        return Ok(());
    }
    for name in tokens.expired_before(clock::timestamp() - EXPIRED_KEPT)? {
        delete(cleaner, &format!("/api/v1/namespaces/kube-system/secrets/{name}")).await?;
    }
    Ok(())
}
