//! From the limits of a container that is about to start to its grants.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::device_claim;
use coracle_apimachinery::quantity::Quantity;
use coracle_common::grpc::GrpcError;
use coracle_common::pod::containers::{self, ContainerKind};
use coracle_runtime::record;
use coracle_tasks::fair::{Lane, Owner};
use k8s_openapi::api::core::v1::{Container, Pod};
use tokio::time::{Instant, timeout_at};

use super::grant::{Candidates, Grant};
use super::plugin::Plugin;
use super::{Devices, host};

/// How long one attempt waits for a plug-in to register, or for another pod to release devices.
const WAIT: Duration = Duration::from_secs(5);

/// Why a container cannot have its devices now.
#[derive(Debug, thiserror::Error)]
pub enum AllocateError {
    /// The node knows the resource, but nothing offers it.
    #[error("no device plug-in for {0} is registered")]
    NoPlugin(String),
    /// Too few devices are healthy and free.
    #[error("not enough healthy devices of {resource}: requested {requested}, available {available}")]
    Unavailable { resource: String, requested: usize, available: usize },
    /// A call failed or timed out.
    #[error("device plug-in {plugin}: {method}: {source}")]
    Call { plugin: String, method: &'static str, source: GrpcError },
    /// The response to `Allocate` is unusable.
    #[error("device plug-in {plugin}: invalid response to Allocate: {why}")]
    Response { plugin: String, why: String },
    /// The grant cannot be written.
    #[error("record the allocated devices: {0}")]
    Save(#[source] std::io::Error),
}

impl Devices {
    /// The grants of a container for one start, or without `sandbox` for the one that is about to be created. Cancel safe.
    /// A resource that was never offered here is somebody else's to count, and one that the pod's claim provides is
    /// a DRA driver's.
    ///
    /// # Errors
    /// See [`AllocateError`]. What was granted before the failure stays with the pod.
    pub async fn allocate(
        &self,
        pod: &Pod,
        sandbox: Option<&str>,
        container: &Container,
        kind: ContainerKind,
    ) -> Result<Vec<Grant>, AllocateError> {
        let mut grants = Vec::new();
        let Some(limits) = container.resources.as_ref().and_then(|own| own.limits.as_ref()) else { return Ok(grants) };
        let claimed = device_claim::extended_requests(pod);
        for (resource, limit) in limits {
            if claimed.iter().any(|one| one.container_name == container.name && one.resource_name == *resource) {
                continue;
            }
            let Some(lane) = self.0.state.lock().resources.get(resource).map(|found| found.lane.clone()) else {
                continue;
            };
            let Ok(count @ 1..) = usize::try_from(Quantity::from(limit).value()) else { continue };
            let wanted = Grant {
                container: container.name.clone(),
                resource: resource.clone(),
                is_reusable: kind == ContainerKind::Init,
                sandbox: sandbox.unwrap_or_default().to_owned(),
                ..Grant::default()
            };
            grants.push(Box::pin(self.obtain(pod, &wanted, count, &lane)).await?);
        }
        Ok(grants)
    }

    async fn obtain(&self, pod: &Pod, wanted: &Grant, count: usize, lane: &Lane) -> Result<Grant, AllocateError> {
        let (mut changes, deadline) = (self.changes(), Instant::now() + WAIT);
        loop {
            match self.attempt(pod, wanted, count, lane).await {
                Err(error @ (AllocateError::NoPlugin(_) | AllocateError::Unavailable { .. })) => {
                    if Instant::now() >= deadline || timeout_at(deadline, changes.changed()).await.is_err() {
                        return Err(error);
                    }
                }
                other => return other,
            }
        }
    }

    async fn attempt(&self, pod: &Pod, wanted: &Grant, count: usize, lane: &Lane) -> Result<Grant, AllocateError> {
        let uid = containers::uid(pod);
        let grant = match self.still_valid(uid, wanted) {
            Some(grant) => grant,
            None => {
                let _turn = lane.enter(Owner::new(containers::namespace(pod), "")).await;
                let grant = self.grant(uid, wanted, count).await?;
                self.record(uid, &grant).map_err(AllocateError::Save)?;
                grant
            }
        };
        match self.plugin_of(&grant.resource) {
            _ if wanted.sandbox.is_empty() => {}
            Some(plugin) => plugin.pre_start(&grant.ids).await?,
            None if grant.needs_plugin => return Err(AllocateError::NoPlugin(grant.resource)),
            None => {}
        }
        Ok(grant)
    }

    /// A container that restarts in its sandbox needs no plug-in. Devices of `--device` may have been plugged in anew.
    fn still_valid(&self, uid: &str, wanted: &Grant) -> Option<Grant> {
        let state = self.0.state.lock();
        let grant = state.pods.get(uid)?.iter().find(|grant| grant.has_place_of(wanted))?;
        let is_current = !wanted.sandbox.is_empty() && (grant.sandbox.is_empty() || grant.sandbox == wanted.sandbox);
        (is_current && !grant.is_host).then(|| grant.clone())
    }

    fn plugin_of(&self, resource: &str) -> Option<Arc<Plugin>> {
        self.0.state.lock().resources.get(resource)?.plugin().cloned()
    }

    async fn grant(&self, uid: &str, wanted: &Grant, count: usize) -> Result<Grant, AllocateError> {
        let name = &wanted.resource;
        let (candidates, plugin) = {
            let state = self.0.state.lock();
            let resource = state.resources.get(name).filter(|resource| resource.is_available());
            let resource = resource.ok_or_else(|| AllocateError::NoPlugin(name.clone()))?;
            (Candidates::new(wanted, uid, &resource.healthy().collect(), &state.pods), resource.plugin().cloned())
        };
        if candidates.count() < count {
            return Err(AllocateError::Unavailable {
                resource: name.clone(),
                requested: count,
                available: candidates.count(),
            });
        }
        let Some(plugin) = plugin else {
            let ids = candidates.choose(count, &[]);
            return Ok(Grant { edits: host::edits(name, &ids), ids, is_host: true, ..wanted.clone() });
        };
        let preferred = plugin.preferred(&candidates, count).await?;
        let ids = candidates.choose(count, &preferred);
        let edits = plugin.allocate(&ids).await?;
        Ok(Grant { edits, ids, needs_plugin: plugin.options.pre_start_required, ..wanted.clone() })
    }

    /// Not synced: after a power cut no container runs, and every grant is made again.
    fn record(&self, uid: &str, grant: &Grant) -> std::io::Result<()> {
        let mut grants = self.0.state.lock().pods.get(uid).cloned().unwrap_or_default();
        grants.retain(|other| !other.has_place_of(grant));
        grants.push(grant.clone());
        record::save(&self.grants_file(uid), &grants)?;
        self.0.state.lock().pods.insert(uid.to_owned(), grants);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use serde_json::json;

    use super::*;
    use crate::devices::DeviceOptions;

    #[tokio::test]
    async fn a_namespace_waits_for_one_allocation_of_another() {
        let folder = tempfile::tempdir().unwrap();
        let devices = Devices::load(folder.path().to_owned(), &DeviceOptions::default());
        let lane = Lane::new(1);
        let order = std::cell::RefCell::new(Vec::new());
        let attempt = async |namespace: &'static str| {
            let pod: Pod = serde_json::from_value(json!({"metadata": {"namespace": namespace}})).unwrap();
            let result = devices.attempt(&pod, &Grant::default(), 1, &lane).await;
            assert!(matches!(result, Err(AllocateError::NoPlugin(_))));
            order.borrow_mut().push(namespace);
        };
        let running = lane.try_enter(Owner::new("busy", ""));
        let mut all = join_all(["busy", "busy", "busy", "quiet"].map(|namespace| Box::pin(attempt(namespace))));
        assert!(futures::poll!(&mut all).is_pending());
        drop(running);
        all.await;
        assert!(order.borrow()[..2].contains(&"quiet"), "{order:?}");
    }
}
