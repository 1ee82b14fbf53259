//! One PodCertificateRequest: its creation and its signer's response.

use std::time::Duration;

use coracle_apimachinery::client::resource::{NODES, POD_CERTIFICATE_REQUESTS, SERVICE_ACCOUNTS};
use coracle_apimachinery::client::{ApiResult, Backoff, Client};
use coracle_common::pem;
use coracle_common::pod::containers;
use coracle_common::pod_key::PodKey;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    PodCertificateRequest, PodCertificateRequestSpec, PodCertificateRequestStatus,
};
use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde::Deserialize;

use super::{Credential, Refusal};
use crate::token;

/// Requests are polled: with a watch each, pods without a signer could hold thousands of the node's streams.
const POLL: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(60));

/// A signer's response.
pub(super) type Outcome = Result<Credential, Refusal>;

#[derive(Deserialize)]
struct Identified {
    metadata: Identity,
}

#[derive(Deserialize)]
struct Identity {
    name: String,
    uid: String,
}

#[derive(Deserialize)]
struct Polled {
    #[serde(default)]
    status: PodCertificateRequestStatus,
}

/// Returns the name of the new request.
pub(super) async fn create(
    api: &Client,
    pod: &Pod,
    source: &PodCertificateProjection,
    key: &PodKey,
) -> ApiResult<String> {
    let (namespace, node_name) = (containers::namespace(pod), containers::spec(pod).node_name.as_deref());
    let node: Identified = api.get(&NODES.object("", node_name.unwrap_or_default())).await?;
    let account: Identified = api.get(&SERVICE_ACCOUNTS.object(namespace, token::account(pod))).await?;
    let spec = PodCertificateRequestSpec {
        signer_name: source.signer_name.clone(),
        max_expiration_seconds: source.max_expiration_seconds,
        unverified_user_annotations: source.user_annotations.clone(),
        node_name: node.metadata.name,
        node_uid: node.metadata.uid,
        pod_name: containers::name(pod).to_owned(),
        pod_uid: containers::uid(pod).to_owned(),
        service_account_name: account.metadata.name,
        service_account_uid: account.metadata.uid,
        stub_pkc_s10_request: ByteString(key.request.clone()),
    };
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        name: spec.pod_name.clone(),
        uid: spec.pod_uid.clone(),
        ..OwnerReference::default()
    };
    let metadata = ObjectMeta {
        generate_name: Some("req-".to_owned()),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    };
    let request = PodCertificateRequest { metadata, spec, status: None };
    let created: Identified = api.create(&POD_CERTIFICATE_REQUESTS.collection(namespace), &request).await?;
    Ok(created.metadata.name)
}

/// Waits for the signer. `None` when the request is gone.
pub(super) async fn outcome(api: &Client, namespace: &str, name: &str, key: &PodKey) -> Option<Outcome> {
    let (path, mut poll) = (POD_CERTIFICATE_REQUESTS.object(namespace, name), POLL);
    loop {
        tokio::time::sleep(poll.delay()).await;
        match api.get::<Polled>(&path).await {
            Ok(Polled { status }) => {
                if let Some(outcome) = read_status(status, name, key) {
                    return Some(outcome);
                }
            }
            // A node may read only the requests that name it, so a deleted one is forbidden.
            Err(error) if matches!(error.code(), Some(403 | 404)) => return None,
            Err(error) => tracing::debug!(%error, path, "failed to read a PodCertificateRequest"),
        }
    }
}

/// The API has checked that an issued status is complete and that its certificate is for this key.
fn read_status(status: PodCertificateRequestStatus, name: &str, key: &PodKey) -> Option<Outcome> {
    let condition = status.conditions?.into_iter().next()?;
    if let Some(outcome) = ["Denied", "Failed"].into_iter().find(|outcome| *outcome == condition.type_) {
        let (reason, message) = (condition.reason, condition.message);
        return Some(Err(Refusal { request: name.to_owned(), outcome, reason, message }));
    }
    let chain = status.certificate_chain?;
    Some(Ok(Credential {
        private_key: key.private_key.clone(),
        chain: pem::api_blocks(&chain).map(|block| pem::encode(pem::CERTIFICATE, &block.der)).collect(),
        not_before: status.not_before?.0.as_second(),
        begin_refresh_at: status.begin_refresh_at?.0.as_second(),
        not_after: status.not_after?.0.as_second(),
    }))
}
