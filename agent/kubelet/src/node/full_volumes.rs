//! Reports claims whose volumes are full as a finding.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::volume::claim_name;
use coracle_common::findings::{Code, Finding};
use coracle_common::pod::containers;
use coracle_volumes::Usage;
use k8s_openapi::api::core::v1::Pod;

use crate::context::Context;
use crate::worker::PodStatuses;

const INTERVAL: Duration = Duration::from_secs(30);
/// A dead NFS server must not hide the other volumes.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The threshold of the Kubernetes mixin's critical alert.
const MIN_FREE_PERCENT: u64 = 3;
/// Claims that the finding names.
const SHOWN: usize = 5;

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
    loop {
        tokio::time::sleep(INTERVAL).await;
        let pods: Vec<_> = statuses.read().values().map(|published| published.pod.clone()).collect();
        let mut full = BTreeSet::new();
        for pod in pods {
            let claims = tokio::time::timeout(TIMEOUT, of_claims(&context, &pod)).await.unwrap_or_default();
            let names = claims.into_iter().filter(|(_, usage)| is_full(usage)).map(|(claim, _)| claim);
            full.extend(names.map(|claim| format!("{}/{claim}", containers::namespace(&pod))));
        }
        context.config.findings.set(Code::FullVolumes, finding(&full));
    }
}

/// File systems without a count of blocks or inodes report a total of zero.
fn is_full(usage: &Usage) -> bool {
    let is_low = |free: u64, total: u64| u128::from(free) * 100 < u128::from(total) * u128::from(MIN_FREE_PERCENT);
    is_low(usage.available_bytes, usage.capacity_bytes) || is_low(usage.inodes_free, usage.inodes)
}

fn finding(claims: &BTreeSet<String>) -> Option<Finding> {
    let mut names: Vec<String> = claims.iter().take(SHOWN).cloned().collect();
    if claims.len() > SHOWN {
        names.push(format!("{} more", claims.len() - SHOWN));
    }
    (!names.is_empty()).then(|| {
        Finding::new(
            format!(
                "volumes are full, with under {MIN_FREE_PERCENT} % of their space or inodes free: {}",
                names.join(", ")
            ),
            "delete data, raise spec.resources.requests.storage of the claim, or free space on the underlying disk",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_and_inodes_both_count_and_unknown_totals_do_not() {
        let roomy = Usage { capacity_bytes: 100, available_bytes: 3, inodes: 100, inodes_free: 3, ..Usage::default() };
        assert!(!is_full(&roomy) && !is_full(&Usage::default()));
        assert!(is_full(&Usage { available_bytes: 2, ..roomy }) && is_full(&Usage { inodes_free: 2, ..roomy }));
    }

    #[test]
    fn the_finding_names_some_claims_and_counts_the_rest() {
        assert_eq!(finding(&BTreeSet::new()), None);
        let what = finding(&(0..7).map(|n| format!("a/{n}")).collect()).unwrap().what;
        assert!(what.ends_with(": a/0, a/1, a/2, a/3, a/4, 2 more"), "{what}");
    }
}
