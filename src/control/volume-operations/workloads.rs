//! The pods that workloads would create. They tie claims together and restrict their node, also while no pod exists.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_apimachinery::client::Resource;
use coracle_apimachinery::client::resource::{
    CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS,
};
use k8s_openapi::api::core::v1::{
    EmptyDirVolumeSource, PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, PodSpec, PodTemplateSpec,
    Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde_json::json;

use crate::cluster::{Cluster, decode};
use crate::pods::{Search, may_generate, names};
use crate::record::Claim;

pub(crate) static KINDS: [&Resource; 7] =
    [&DEPLOYMENTS, &STATEFUL_SETS, &DAEMON_SETS, &REPLICA_SETS, &REPLICATION_CONTROLLERS, &CRON_JOBS, &JOBS];

/// How long a dry run may take. A webhook may be on the very node that was lost.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// A pod that a workload would create.
pub(crate) struct Planned {
    pub pod: Pod,
    /// It belongs to a Job or CronJob, so it runs only for a while.
    pub is_batch: bool,
}

/// The fields that matter here, of any of the [`KINDS`].
#[derive(Default, Deserialize)]
#[serde(default)]
struct Workload {
    metadata: ObjectMeta,
    spec: Spec,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    template: PodTemplateSpec,
    job_template: Option<Box<Workload>>,
    volume_claim_templates: Vec<PersistentVolumeClaim>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
}

impl Cluster {
    /// The pods with claims that the workloads of a namespace would create: at least those that use the `wanted` claims, or else all.
    pub fn planned_in(&self, namespace: &str, wanted: Option<&[Claim]>) -> Search<Planned> {
        let mut all = Search { found: Vec::new(), failure: None };
        for (kind, informer) in KINDS.iter().zip(&self.workloads) {
            let is_batch = kind.group == JOBS.group;
            let objects: Vec<_> = informer.read().namespace(namespace).cloned().collect();
            for object in objects {
                // The template of a Deployment's ReplicaSet, or of a CronJob's Job, may be outdated.
                let is_derived = object.controller().is_some_and(|owner| KINDS.iter().any(|it| it.kind == owner.kind));
                if is_derived || object.deleting.is_some() {
                    continue;
                }
                let claims: Vec<String> = match wanted {
                    Some(wanted) if !wanted.iter().any(|claim| names(&object, claim)) => {
                        if !wanted.iter().any(|claim| may_generate(&object, claim)) {
                            continue;
                        }
                        wanted.iter().map(|claim| claim.name.clone()).collect()
                    }
                    _ if object.mentions("volumeClaimTemplates") => {
                        self.claims.read().namespace(namespace).map(|claim| claim.key.name().to_owned()).collect()
                    }
                    _ if object.mentions("claimName") => Vec::new(),
                    _ => continue,
                };
                match decode::<Workload>(kind, &object) {
                    Ok(workload) => {
                        all.found.extend(workload.pods(&claims).into_iter().map(|pod| Planned { pod, is_batch }))
                    }
                    Err(failure) => all.failure = Some(failure),
                }
            }
        }
        all
    }

    /// A planned pod with what defaulting and admission would add, by a dry run of its creation.
    ///
    /// If that fails, the pod is returned as it is: a full quota or an absent webhook says nothing about a node.
    pub async fn admitted(&self, planned: &Pod) -> Box<Pod> {
        let mut pod = Box::new(planned.clone());
        let name = pod.metadata.name.clone().unwrap_or_default();
        let namespace = planned.metadata.namespace.as_deref().unwrap_or_default();
        let path = format!("{}?dryRun=All", PODS.collection(namespace));
        // A pending pod may have the name itself.
        let metadata =
            json!({"generateName": name, "labels": pod.metadata.labels, "annotations": pod.metadata.annotations});
        let body = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod.spec});
        match tokio::time::timeout(ADMISSION_TIMEOUT, self.api.client().create::<_, Box<Pod>>(&path, &body)).await {
            Ok(Ok(admitted)) => {
                pod.metadata.labels = admitted.metadata.labels;
                pod.spec = admitted.spec;
            }
            Ok(Err(error)) => tracing::info!(%error, namespace, name, "a pod's dry run failed; using its template"),
            Err(_) => tracing::info!(namespace, name, "a pod's dry run timed out; using its template"),
        }
        pod
    }
}

impl Workload {
    /// A StatefulSet has a pod for each ordinal that has one of the existing `claims`, whatever its replicas are.
    fn pods(&self, claims: &[String]) -> Vec<Pod> {
        let is_end = |it: &Condition| it.status == "True" && matches!(it.r#type.as_str(), "Complete" | "Failed");
        if self.status.conditions.iter().any(is_end) {
            return Vec::new();
        }
        let name = self.metadata.name.as_deref().unwrap_or_default();
        let templates: Vec<_> =
            self.spec.volume_claim_templates.iter().filter_map(|it| it.metadata.name.as_deref()).collect();
        if templates.is_empty() {
            return vec![self.pod(name, &[])];
        }
        let mut ordinals = BTreeSet::<u32>::new();
        for template in &templates {
            let prefix = format!("{template}-{name}-");
            ordinals.extend(claims.iter().filter_map(|claim| claim.strip_prefix(&prefix)?.parse::<u32>().ok()));
        }
        ordinals.iter().map(|ordinal| self.pod(&format!("{name}-{ordinal}"), &templates)).collect()
    }

    fn pod(&self, name: &str, claim_templates: &[&str]) -> Pod {
        let template = &self.spec.job_template.as_deref().unwrap_or(self).spec.template;
        let mut spec = template.spec.clone().unwrap_or_default();
        let volumes = spec.volumes.get_or_insert_default();
        volumes.retain(|volume| !claim_templates.contains(&volume.name.as_str()));
        // A new pod gets new ephemeral claims on any node, but its mounts must stay valid.
        for volume in volumes.iter_mut().filter(|volume| volume.ephemeral.is_some()) {
            volume.ephemeral = None;
            volume.empty_dir = Some(EmptyDirVolumeSource::default());
        }
        for template in claim_templates {
            let claim = PersistentVolumeClaimVolumeSource { claim_name: format!("{template}-{name}"), read_only: None };
            volumes.push(Volume {
                name: (*template).to_owned(),
                persistent_volume_claim: Some(claim),
                ..Volume::default()
            });
        }
        add_pod_defaults(&mut spec);
        let metadata = ObjectMeta {
            name: Some(name.to_owned()),
            namespace: self.metadata.namespace.clone(),
            uid: self.metadata.uid.as_ref().map(|uid| format!("{uid}-{name}")),
            ..template.metadata.clone().unwrap_or_default()
        };
        Pod { metadata, spec: Some(spec), status: None }
    }
}

/// The API gives these defaults to pods, but not to templates. They must also count if the dry run fails.
fn add_pod_defaults(spec: &mut PodSpec) {
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        if let Some(resources) = &mut container.resources {
            for (resource, limit) in resources.limits.clone().unwrap_or_default() {
                resources.requests.get_or_insert_default().entry(resource).or_insert(limit);
            }
        }
        if spec.host_network == Some(true) {
            for port in container.ports.iter_mut().flatten() {
                port.host_port = Some(port.container_port);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::volume::claim_names;
    use serde_json::Value;

    use super::*;

    fn claims(spec: &Value, status: &Value) -> Vec<String> {
        let workload = json!({"metadata": {"name": "db"}, "spec": spec, "status": status});
        let existing = ["data-db-0", "wal-db-0", "wal-db-3", "data-db-other-1"].map(str::to_owned);
        let pods = serde_json::from_value::<Workload>(workload).unwrap().pods(&existing);
        pods.iter().map(|pod| claim_names(pod).collect::<Vec<_>>().join(" ")).collect()
    }

    #[test]
    fn a_workload_without_pods_has_its_claims_until_it_has_ended() {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "files"}}]);
        let mut spec = json!({"replicas": 0, "template": {"spec": {"containers": [], "volumes": volumes}}});
        assert_eq!(claims(&spec, &json!({})), ["files"]);
        assert_eq!(claims(&json!({"jobTemplate": {"spec": spec}}), &json!({})), ["files"]);
        assert!(claims(&spec, &json!({"conditions": [{"type": "Complete", "status": "True"}]})).is_empty());
        spec["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}}, {"metadata": {"name": "wal"}}]);
        assert_eq!(claims(&spec, &json!({})), ["files data-db-0 wal-db-0", "files data-db-3 wal-db-3"]);
    }
}
