//! How much volumes hold: all of a pod in `/stats/summary`, claims in `/metrics`.

use std::collections::BTreeMap;
use std::fmt::Write;

use coracle_apimachinery::volume::claim_name;
use coracle_common::pod::containers;
use coracle_volumes::Usage;
use coracle_volumes::sizes::{Measured, Sizes};
use serde_json::{Value, json};

use crate::context::Context;
use crate::worker::PodStatuses;

/// Name, meaning and value of a metric.
type Metric = (&'static str, &'static str, fn(&Usage) -> u64);

/// The metrics that upstream's kubelet has.
const METRICS: [Metric; 6] = [
    ("available_bytes", "Number of available bytes in the volume", |usage| usage.available_bytes),
    ("capacity_bytes", "Capacity in bytes of the volume", |usage| usage.capacity_bytes),
    ("inodes", "Maximum number of inodes in the volume", |usage| usage.inodes),
    ("inodes_free", "Number of free inodes in the volume", |usage| usage.inodes_free),
    ("inodes_used", "Number of used inodes in the volume", |usage| usage.inodes_used),
    ("used_bytes", "Number of used bytes in the volume", |usage| usage.used_bytes),
];

/// `volume` of a pod in `/stats/summary`; `time` is now.
pub async fn summary(context: &Context, statuses: &PodStatuses, uid: &str, time: &str) -> Vec<Value> {
    let Some(pod) = statuses.read().get(uid).map(|published| published.pod.clone()) else { return Vec::new() };
    let measured = context.volumes.usage(uid, |_| true).await;
    let stats = measured.into_iter().map(|(name, usage)| {
        let claim = containers::spec(&pod).volumes.iter().flatten().find(|volume| volume.name == name);
        let claim = claim.and_then(|volume| claim_name(&pod, volume));
        json!({
            "time": time, "name": name, "usedBytes": usage.used_bytes, "capacityBytes": usage.capacity_bytes,
            "availableBytes": usage.available_bytes, "inodesUsed": usage.inodes_used, "inodes": usage.inodes,
            "inodesFree": usage.inodes_free,
            "pvcRef": claim.map(|claim| json!({"name": claim, "namespace": containers::namespace(&pod)})),
        })
    });
    stats.collect()
}

/// `kubelet_volume_stats_*` of the claims that pods of this node use.
pub async fn metrics(context: &Context, statuses: &PodStatuses) -> String {
    let pods: Vec<_> = statuses.read().values().map(|published| published.pod.clone()).collect();
    let mut claims = BTreeMap::new();
    for pod in pods {
        for (claim, usage) in crate::node::full_volumes::of_claims(context, &pod).await {
            claims.insert((containers::namespace(&pod).to_owned(), claim), usage);
        }
    }
    render(&claims) + &render_sizes(&Sizes::global().all())
}

/// Upstream's metrics describe the whole file system, on which alerts about full volumes rely. This one describes the claim.
fn render_sizes(folders: &[Measured]) -> String {
    const NAME: &str = "coracle_volume_used_bytes";
    let bound = folders.iter().filter(|folder| folder.is_bound);
    let sizes: BTreeMap<_, _> = bound.filter_map(|it| Some(((&it.namespace, &it.claim), it.size?.bytes))).collect();
    if sizes.is_empty() {
        return String::new();
    }
    let mut out =
        format!("# HELP {NAME} Bytes that the files of a claim take on the node's disk\n# TYPE {NAME} gauge\n");
    for ((namespace, claim), bytes) in sizes {
        let _ = writeln!(out, "{NAME}{{namespace={namespace:?},persistentvolumeclaim={claim:?}}} {bytes}");
    }
    out
}

/// By namespace and name. Nothing at all without claims, as upstream.
fn render(claims: &BTreeMap<(String, String), Usage>) -> String {
    let mut out = String::new();
    for (name, help, value) in METRICS.iter().filter(|_| !claims.is_empty()) {
        let name = format!("kubelet_volume_stats_{name}");
        let _ = writeln!(out, "# HELP {name} [ALPHA] {help}\n# TYPE {name} gauge");
        for ((namespace, claim), usage) in claims {
            let _ = writeln!(out, "{name}{{namespace={namespace:?},persistentvolumeclaim={claim:?}}} {}", value(usage));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_are_found_where_dashboards_look() {
        let usage = Usage { used_bytes: 7, ..Usage::default() };
        let text = render(&[(("default".to_owned(), "data".to_owned()), usage)].into());
        let line = "kubelet_volume_stats_used_bytes{namespace=\"default\",persistentvolumeclaim=\"data\"} 7\n";
        assert!(text.contains(line), "{text}");
        assert_eq!(render(&BTreeMap::new()), "");
    }

    #[test]
    fn only_the_measured_folder_of_a_bound_claim_has_a_size() {
        let size = coracle_volumes::sizes::Size { bytes: 7, inodes: 1, growth: 0, at: std::time::Instant::now() };
        let retained = Measured { namespace: "a".into(), claim: "b".into(), size: Some(size), ..Measured::default() };
        let bound = Measured { is_bound: true, ..retained.clone() };
        assert_eq!(render_sizes(&[retained, Measured { size: None, ..bound.clone() }]), "");
        assert!(render_sizes(&[bound]).ends_with("_used_bytes{namespace=\"a\",persistentvolumeclaim=\"b\"} 7\n"));
    }
}
