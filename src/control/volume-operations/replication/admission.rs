//! A new claim of a replicated class gets its volume only once it can have both copies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::PERSISTENT_VOLUME_CLAIMS;
use coracle_apimachinery::client::{Backoff, Key, PatchKind};
use coracle_controller_runtime::EventType;
use coracle_controllers::local_path::copies::{APPROVED_NODE, unapproved_node};
use coracle_controllers::local_path::{SELECTED_NODE, class_of};
use futures::FutureExt;
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use super::growth::requested_bytes;
use super::nodes::NewCopy;
use super::secondary::Obstacle;
use super::signals::Signals;
use crate::cluster::{Cluster, Outcome};
use crate::record::Claim;
use crate::volume::annotation;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));
/// The nodes that are tried in place of the scheduler's choice.
const ALTERNATIVES_MAX: usize = 3;

/// The claims take turns, so those of one pod see each other's approvals.
pub(super) async fn run(cluster: Arc<Cluster>, signals: Arc<Signals>) {
    let mut retries = BTreeMap::<Key, (Instant, Backoff)>::new();
    loop {
        let waiting = signals.claims();
        retries.retain(|key, _| waiting.contains(key));
        for key in waiting {
            let claim = Claim::of(&key);
            let (due, backoff) = retries.entry(key).or_insert((Instant::now(), RETRY_BACKOFF));
            if *due > Instant::now() {
                continue;
            }
            if let Err(error) = cluster.admit(&claim).boxed().await {
                tracing::debug!(%error, %claim, "failed to admit a replicated claim; retrying");
            }
            *due = Instant::now() + backoff.delay();
        }
        match retries.values().map(|(due, _)| *due).min() {
            Some(next) => drop(timeout_at(next, signals.claims_changed.notified()).await),
            None => signals.claims_changed.notified().await,
        }
    }
}

impl Cluster {
    async fn admit(&self, claim: &Claim) -> Outcome {
        let request = self.request(claim)?;
        let Some(selected) = unapproved_node(&request, &self.class(&request)) else { return Ok(()) };
        // The provisioner keeps a clone on the node of its source.
        let is_clone = request.spec.as_ref().is_some_and(|it| it.data_source.is_some() || it.data_source_ref.is_some());
        let node = match self.first_node(claim, selected, is_clone).await {
            Ok(node) => node,
            Err(obstacle) => {
                let class = class_of(&request);
                let message = format!("failed to provision volume with StorageClass {class:?}: {obstacle}");
                self.event(claim, EventType::Warning, "ProvisioningFailed", message);
                return Ok(());
            }
        };
        // The scheduler then places the claim's pod there too.
        let annotations = json!({SELECTED_NODE: node, APPROVED_NODE: node});
        let patch =
            json!({"metadata": {"resourceVersion": request.metadata.resource_version, "annotations": annotations}});
        Ok(self.api.patch(&PERSISTENT_VOLUME_CLAIMS, &claim.key(), "", PatchKind::Merge, &patch).await.map(drop)?)
    }

    /// The node for the primary. The obstacle is that of the first candidate.
    async fn first_node(&self, claim: &Claim, selected: &str, is_clone: bool) -> Result<String, Obstacle> {
        self.require_quorum()?;
        let group = self.replicated_group(claim);
        let lacks_copies = |member: &&Claim| self.record_of(member).is_none();
        let requests = group.iter().filter(lacks_copies).filter_map(|member| self.request(member).ok());
        let bytes = requests.map(|request| requested_bytes(&request)).fold(0, u64::saturating_add);
        let followed = group.iter().filter(|other| *other != claim).find_map(|other| self.decided_node(other));
        let is_fixed = is_clone || followed.is_some();
        let first = followed.filter(|_| !is_clone).unwrap_or_else(|| selected.to_owned());
        let obstacle = match self.require_pair(&group, &first, bytes).await {
            Ok(()) => return Ok(first),
            Err(obstacle) if is_fixed => return Err(obstacle),
            Err(obstacle) => obstacle,
        };
        let (mut tried, copy) = (vec![first], NewCopy { bytes, peer: None, preferred: &[] });
        while tried.len() <= ALTERNATIVES_MAX
            && let Ok(node) = self.search_node(&group, &tried, Some(&copy)).await?
        {
            if self.require_pair(&group, &node, bytes).await.is_ok() {
                return Ok(node);
            }
            tried.push(node);
        }
        Err(obstacle)
    }

    async fn require_pair(&self, group: &[Claim], node: &str, bytes: u64) -> Result<(), Obstacle> {
        self.require_fit(node, &NewCopy { bytes, peer: None, preferred: &[] }).await?;
        self.second_node(group, node, Vec::new(), bytes).await.map(drop)
    }

    /// The node on which a claim has its volume, or may get it.
    fn decided_node(&self, claim: &Claim) -> Option<String> {
        if let Ok(volume) = self.volume(claim) {
            return Some(volume.site.node);
        }
        let annotations = self.request(claim).ok()?.metadata.annotations;
        let approved = annotation(&annotations, APPROVED_NODE)?;
        (annotation(&annotations, SELECTED_NODE) == Some(approved)).then(|| approved.to_owned())
    }
}
