//! What one pod may cost its node. The API accepts longer lists than the kubelet can multiply with each other.

use k8s_openapi::api::core::v1::{ConfigMap, Container, Pod, PodSpec, Secret};

use super::containers;

/// The reason with which a pod past a limit is refused.
pub const REASON: &str = "PodTooLarge";
/// Containers of all kinds.
const CONTAINERS: usize = 256;
/// Volumes, each source of a projected one counted: every source is a watch or a token.
const VOLUME_SOURCES: usize = 1024;
/// Each needs a key, which may take seconds to generate.
const POD_CERTIFICATES: usize = 64;
/// Volume mounts and devices of all containers.
const MOUNTS: usize = 4096;
/// `PATH_MAX`.
const MOUNT_PATH: usize = 4096;
/// The status of every container repeats them.
const GROUPS: usize = 1024;
const DNS_OPTIONS: usize = 256;
/// Bytes of the ConfigMaps and Secrets that one environment, or the volumes of one pod, read.
const OBJECT_BYTES: usize = 32 << 20;
/// Bytes of the commands, arguments and environments of all containers.
pub const PROGRAM_BYTES: usize = 32 << 20;
/// What an entry of a map takes beside its text.
const ENTRY: usize = 128;

/// A limit was passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{what} exceed the limit of {} MiB", .limit >> 20)]
pub struct Exceeded {
    what: &'static str,
    limit: usize,
}

/// Bytes that may still be spent on something.
#[derive(Debug, Clone)]
pub struct Budget {
    limit: Exceeded,
    spent: usize,
}

impl Budget {
    /// `limit` bytes for `what`, a plural.
    pub fn new(what: &'static str, limit: usize) -> Self {
        Self { limit: Exceeded { what, limit }, spent: 0 }
    }

    /// For the objects that are read for a pod.
    pub fn of_objects() -> Self {
        Self::new("the ConfigMaps and Secrets that the pod refers to", OBJECT_BYTES)
    }

    /// What has been taken.
    pub fn spent(&self) -> usize {
        self.spent
    }

    /// Takes `bytes`.
    ///
    /// # Errors
    /// Fewer are left.
    pub fn take(&mut self, bytes: usize) -> Result<(), Exceeded> {
        coracle_apimachinery::budget::checkpoint();
        self.spent = self.spent.saturating_add(bytes);
        if self.spent > self.limit.limit { Err(self.limit) } else { Ok(()) }
    }

    /// Takes the size of a ConfigMap's data, and returns nothing but that data.
    ///
    /// # Errors
    /// Fewer bytes are left.
    pub fn config_map(&mut self, map: ConfigMap) -> Result<ConfigMap, Exceeded> {
        let texts = map.data.iter().flatten().map(|(key, value)| key.len() + value.len() + ENTRY);
        let binary = map.binary_data.iter().flatten().map(|(key, value)| key.len() + value.0.len() + ENTRY);
        self.take(texts.chain(binary).sum())?;
        Ok(ConfigMap { data: map.data, binary_data: map.binary_data, ..ConfigMap::default() })
    }

    /// The same for a Secret.
    ///
    /// # Errors
    /// Fewer bytes are left.
    pub fn secret(&mut self, secret: Secret) -> Result<Secret, Exceeded> {
        self.take(secret.data.iter().flatten().map(|(key, value)| key.len() + value.0.len() + ENTRY).sum())?;
        Ok(Secret { data: secret.data, ..Secret::default() })
    }
}

fn count<T>(list: Option<&Vec<T>>) -> usize {
    list.map_or(0, Vec::len)
}

/// The limit that a pod passes. One that already runs has been paid for, and goes on.
pub fn exceeded(pod: &Pod) -> Option<String> {
    if pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running")) {
        return None;
    }
    past_limit(pod)
}

/// The limit that a pod's specification passes. The API applies it to ephemeral containers, which join a running pod.
pub fn past_limit(pod: &Pod) -> Option<String> {
    let spec = containers::spec(pod);
    let all = containers::containers(pod);
    let all = || all.iter().map(|found| &*found.container);
    let projected = spec.volumes.iter().flatten().map(|volume| volume.projected.as_ref());
    let certificates = projected.clone().flatten().flat_map(|projected| projected.sources.iter().flatten());
    let certificates = certificates.filter(|source| source.pod_certificate.is_some());
    let sources = projected.map(|projected| count(projected.and_then(|projected| projected.sources.as_ref())).max(1));
    let mounts = all().map(|one| count(one.volume_mounts.as_ref()) + count(one.volume_devices.as_ref()));
    let paths = all().flat_map(|one| one.volume_mounts.iter().flatten()).map(|mount| mount.mount_path.len());
    let groups = spec.security_context.as_ref().and_then(|context| context.supplemental_groups.as_ref());
    let options = spec.dns_config.as_ref().and_then(|config| config.options.as_ref());
    let sizes = [
        ("containers", all().count(), CONTAINERS),
        ("volumes and sources of projected volumes", sources.sum(), VOLUME_SOURCES),
        ("podCertificate sources", certificates.count(), POD_CERTIFICATES),
        ("volume mounts and devices", mounts.sum(), MOUNTS),
        ("bytes in a mountPath", paths.max().unwrap_or(0), MOUNT_PATH),
        ("supplementalGroups", count(groups), GROUPS),
        ("dnsConfig.options", count(options), DNS_OPTIONS),
    ];
    let (what, size, limit) = sizes.into_iter().find(|(_, size, limit)| size > limit)?;
    Some(format!("the pod has {size} {what}; the limit is {limit}"))
}

/// What is needed to stop a pod and to report that, for one that is too expensive to work on as it is.
pub fn stripped(pod: &Pod) -> Pod {
    let spec = containers::spec(pod);
    let strip = |list: &[Container]| -> Vec<Container> {
        let named = list.iter().take(CONTAINERS).map(|container| Container {
            name: container.name.clone(),
            image: container.image.clone(),
            restart_policy: container.restart_policy.clone(),
            ..Container::default()
        });
        named.collect()
    };
    let spec = PodSpec {
        containers: strip(&spec.containers),
        init_containers: spec.init_containers.as_deref().map(strip),
        host_network: spec.host_network,
        node_name: spec.node_name.clone(),
        restart_policy: spec.restart_policy.clone(),
        termination_grace_period_seconds: spec.termination_grace_period_seconds,
        ..PodSpec::default()
    };
    Pod { metadata: pod.metadata.clone(), spec: Some(spec), status: pod.status.clone() }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"spec": spec})).unwrap()
    }

    #[test]
    fn each_list_of_a_pod_is_admitted_at_its_limit_and_named_past_it() {
        let mount = |path: String| json!({"name": "v", "mountPath": path});
        let spec = |what: &str, n: usize| match what {
            "containers" => json!({"containers": vec![json!({"name": "c"}); n]}),
            "volumes" => {
                json!({"containers": [], "volumes": [{"name": "v", "projected": {"sources": vec![json!({}); n]}}]})
            }
            "podCertificate" => {
                let sources = vec![json!({"podCertificate": {}}); n];
                json!({"containers": [], "volumes": [{"name": "v", "projected": {"sources": sources}}]})
            }
            "volume mounts" => json!({"containers": [{"name": "c", "volumeMounts": vec![mount("/".into()); n]}]}),
            "bytes" => json!({"containers": [{"name": "c", "volumeMounts": [mount("/".repeat(n))]}]}),
            "supplementalGroups" => json!({"containers": [], "securityContext": {"supplementalGroups": vec![1; n]}}),
            _ => json!({"containers": [], "dnsConfig": {"options": vec![json!({"name": "o"}); n]}}),
        };
        let limits = [256, 1024, 64, 4096, 4096, 1024, 256];
        let names =
            ["containers", "volumes", "podCertificate", "volume mounts", "bytes", "supplementalGroups", "dnsConfig"];
        for (what, limit) in names.into_iter().zip(limits) {
            assert_eq!(exceeded(&pod(spec(what, limit))), None);
            let mut past = pod(spec(what, limit + 1));
            let message = exceeded(&past).unwrap();
            assert!(message.contains(&format!("{} {what}", limit + 1)) && message.ends_with(&format!(" {limit}")));
            assert_eq!(exceeded(&stripped(&past)), None);
            past.status.get_or_insert_default().phase = Some("Running".to_owned());
            assert_eq!(exceeded(&past), None);
        }
    }

    #[test]
    fn the_objects_of_a_pod_have_a_budget() {
        let map =
            |bytes: usize| ConfigMap { data: Some([("k".into(), "x".repeat(bytes))].into()), ..ConfigMap::default() };
        let mut budget = Budget::of_objects();
        for _ in 0..32 {
            budget.config_map(map((1 << 20) - 1 - ENTRY)).unwrap();
        }
        let refused = budget.config_map(map(0)).unwrap_err().to_string();
        assert_eq!(refused, "the ConfigMaps and Secrets that the pod refers to exceed the limit of 32 MiB");
    }
}
