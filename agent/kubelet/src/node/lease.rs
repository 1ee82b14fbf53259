//! Renews the node's lease, which also lists its [fenced](crate::fence) pods.

use coracle_apimachinery::client::resource::LEASES;
use coracle_apimachinery::client::{ApiError, PatchKind};
use coracle_apimachinery::failover::{FENCED_PODS, LEASE_NAMESPACE};
use coracle_apimachinery::metered;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use crate::context::Context;

/// Fails if the lease does not exist.
pub(crate) async fn renew(context: &Context) -> Result<(), ApiError> {
    let renew_time = MicroTime(Timestamp::now());
    let fenced = context.fence.promise(renew_time.clone()).map(|fenced| serde_json::to_string(&fenced)).transpose()?;
    let mut annotations = json!({FENCED_PODS: fenced});
    if context.config.metering.is_some() {
        annotations[metered::ANNOTATION] = json!(renew_time);
    }
    let body = json!({"metadata": {"annotations": annotations}, "spec": {"renewTime": renew_time}});
    let path = LEASES.object(LEASE_NAMESPACE, &context.config.node_name);
    context.api.patch_minimal(&path, PatchKind::Merge, &body).await
}
