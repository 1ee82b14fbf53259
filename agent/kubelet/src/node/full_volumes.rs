//! Measures the volumes of all pods periodically, so that no diagnosis waits for a file system.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::volume::{claim_name, claim_names};
use coracle_common::pod::containers;
use coracle_volumes::Usage;
use coracle_volumes::sizes::{Presence, Sizes};
use k8s_openapi::api::core::v1::Pod;

use crate::context::Context;
use crate::evidence::volumes;
use crate::status::is_terminal;
use crate::worker::PodStatuses;

const INTERVAL: Duration = Duration::from_secs(30);
/// A dead NFS server must not hide the other volumes.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The usage of the volumes of a pod's claims, by the claim's name. It costs one `statfs(2)` each.
pub async fn of_claims(context: &Context, pod: &Pod) -> Vec<(String, Usage)> {
    let volumes = containers::spec(pod).volumes.iter().flatten();
    let claims: BTreeMap<String, String> =
        volumes.filter_map(|volume| Some((volume.name.clone(), claim_name(pod, volume)?))).gather();
    if claims.is_empty() {
        return Vec::new();
    }
    let wanted = claims.clone();
    let measured = context.volumes.usage(containers::uid(pod), move |name| wanted.contains_key(name)).await;
    measured.into_iter().filter_map(|(volume, usage)| Some((claims.get(&volume)?.clone(), usage))).collect()
}

/// Never returns.
pub async fn watch(context: Arc<Context>, statuses: PodStatuses) {
    let with_claims = || {
        let all = statuses.read();
        let unfinished = all.values().filter(|one| !is_terminal(one.status.phase.as_deref()));
        let users = unfinished.filter(|one| claim_names(&one.pod).next().is_some());
        users.map(|one| (one.pod.clone(), one.status.phase.as_deref() == Some("Running"))).collect::<Vec<_>>()
    };
    let sizes = Box::pin(Sizes::global().watch(&context.volumes, with_claims));
    tokio::join!(sizes, Box::pin(watch_file_systems(&context, &statuses)));
}

async fn watch_file_systems(context: &Context, statuses: &PodStatuses) {
    let mut mounted = BTreeSet::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let pods: Vec<_> = statuses.read().values().map(|published| published.pod.clone()).collect();
        let mut full = Vec::new();
        let mut folders = Sizes::global().all();
        folders.retain(|folder| folder.is_bound);
        let earlier = std::mem::take(&mut mounted);
        for pod in pods {
            let claims = tokio::time::timeout(TIMEOUT, of_claims(context, &pod)).await.unwrap_or_default();
            for (claim, usage) in &claims {
                let folder =
                    folders.iter().find(|it| it.claim == *claim && it.namespace == containers::namespace(&pod));
                let key = (containers::uid(&pod).to_owned(), claim.clone());
                // Only its file system describes a volume that is never walked. The folder of a new mount may not be known yet.
                let is_unwalked = match folder {
                    Some(folder) => folder.presence == Presence::Exists && folder.device.is_none(),
                    None => earlier.contains(&key),
                };
                if is_unwalked {
                    context.history.note_claim(&pod, claim, usage);
                }
                mounted.insert(key);
            }
            full.extend(volumes::of_pod(context, &pod, &claims).await);
        }
        volumes::publish(context, full);
    }
}
