//! What a pod needs of its node's kubelet, and what that kubelet can do (KEP-5328).
//!
//! Upstream's kubelet lists some features in `status.declaredFeatures`. It has no name for others, which follow from its version.

use std::fmt;

use k8s_openapi::api::core::v1::{Container, Node, Pod};

use crate::kubernetes;
use crate::resource::Requirements;

/// Something that not every kubelet can do, by the name of upstream's gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// The projected source `clusterTrustBundle`.
    ClusterTrustBundleProjection,
    /// The claim in `status.extendedResourceClaimStatus`.
    DraExtendedResource,
    /// WebSockets for exec, attach and port-forward.
    ExtendWebSocketsToKubelet,
    /// Changes of `spec.resources`.
    InPlacePodLevelResourcesVerticalScaling,
    /// Changes of the resources of an init container that is no sidecar.
    InPlacePodVerticalScalingInitContainers,
    /// The projected source `podCertificate`.
    PodCertificateRequest,
    /// The action `RestartAllContainers`.
    RestartAllContainersOnContainerExits,
}

struct Row {
    feature: Feature,
    name: &'static str,
    /// The first minor version whose kubelet has it by default.
    since: u32,
    /// It is listed in `status.declaredFeatures`.
    is_declared: bool,
}

const fn by_name(feature: Feature, name: &'static str, since: u32) -> Row {
    Row { feature, name, since, is_declared: true }
}

const fn by_version(feature: Feature, name: &'static str, since: u32) -> Row {
    Row { feature, name, since, is_declared: false }
}

/// Sorted by name.
static ROWS: [Row; 7] = [
    by_version(Feature::ClusterTrustBundleProjection, "ClusterTrustBundleProjection", 37),
    by_version(Feature::DraExtendedResource, "DRAExtendedResource", 36),
    by_name(Feature::ExtendWebSocketsToKubelet, "ExtendWebSocketsToKubelet", 36),
    by_name(Feature::InPlacePodLevelResourcesVerticalScaling, "InPlacePodLevelResourcesVerticalScaling", 36),
    by_name(Feature::InPlacePodVerticalScalingInitContainers, "InPlacePodVerticalScalingInitContainers", 36),
    by_version(Feature::PodCertificateRequest, "PodCertificateRequest", 37),
    by_name(Feature::RestartAllContainersOnContainerExits, "RestartAllContainersOnContainerExits", 36),
];

/// `status.declaredFeatures` of this binary's kubelet, sorted.
#[must_use]
pub fn declared() -> Vec<String> {
    let rows = ROWS.iter().filter(|row| row.is_declared);
    rows.map(|row| row.name.to_owned()).collect()
}

/// A set of features. `Display` lists their names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features(u32);

impl From<Feature> for Features {
    fn from(feature: Feature) -> Features {
        Features(1 << feature as u32)
    }
}

impl Features {
    fn matching(has: &dyn Fn(&Row) -> bool) -> Features {
        Features(ROWS.iter().filter(|row| has(row)).fold(0, |bits, row| bits | Features::from(row.feature).0))
    }

    /// What the node of a pod must have.
    #[must_use]
    pub fn of_pod(pod: &Pod) -> Features {
        let Some(spec) = &pod.spec else { return Features::default() };
        let sources = || {
            let projected = spec.volumes.iter().flatten().filter_map(|volume| volume.projected.as_ref());
            projected.flat_map(|projected| projected.sources.iter().flatten())
        };
        let restarts_all = |container: &Container| {
            container.restart_policy_rules.iter().flatten().any(|rule| rule.action == "RestartAllContainers")
        };
        Features::matching(&|row| match row.feature {
            Feature::ClusterTrustBundleProjection => sources().any(|source| source.cluster_trust_bundle.is_some()),
            Feature::PodCertificateRequest => sources().any(|source| source.pod_certificate.is_some()),
            Feature::RestartAllContainersOnContainerExits => {
                spec.containers.iter().chain(spec.init_containers.iter().flatten()).any(restarts_all)
            }
            _ => false,
        })
    }

    /// What the node of a pod must have to carry out a change of its specification.
    #[must_use]
    pub fn of_update(old: &Pod, new: &Pod) -> Features {
        let (Some(old), Some(new)) = (&old.spec, &new.spec) else { return Features::default() };
        let is_resized = |(old, new): (&Container, &Container)| {
            old.restart_policy.as_deref() != Some("Always")
                && Requirements::from_api(old.resources.as_ref()) != Requirements::from_api(new.resources.as_ref())
        };
        Features::matching(&|row| match row.feature {
            Feature::InPlacePodLevelResourcesVerticalScaling => {
                Requirements::from_api(old.resources.as_ref()) != Requirements::from_api(new.resources.as_ref())
            }
            Feature::InPlacePodVerticalScalingInitContainers => {
                old.init_containers.iter().flatten().zip(new.init_containers.iter().flatten()).any(is_resized)
            }
            _ => false,
        })
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Whether this one is among them.
    #[must_use]
    pub fn contains(self, feature: Feature) -> bool {
        self.0 & Features::from(feature).0 != 0
    }
}

impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = ROWS.iter().filter(|row| self.contains(row.feature)).map(|row| row.name).collect();
        f.write_str(&names.join(", "))
    }
}

/// What the kubelet of a node cannot do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Kubelet {
    lacks: Features,
    /// An agent of an earlier release. Unlike upstream's kubelet, it does not reject a pod whose fields it does not know.
    pub is_outdated_agent: bool,
}

impl Kubelet {
    /// Reads a node's status. A kubelet without a readable version counts as current.
    #[must_use]
    pub fn of(node: &Node) -> Kubelet {
        let status = node.status.as_ref();
        let version = status.and_then(|status| status.node_info.as_ref()).map_or("", |info| &info.kubelet_version);
        let is_outdated_agent = is_outdated_agent(version);
        let names = status.and_then(|status| status.declared_features.as_deref()).unwrap_or_default();
        let lacks = Features::matching(&|row| {
            if !row.is_declared {
                return predates(version, row.since);
            }
            // An agent that does not know the field leaves in it what a newer one wrote.
            !names.iter().any(|name| name == row.name) || (is_outdated_agent && predates(version, row.since))
        });
        Kubelet { lacks, is_outdated_agent }
    }

    /// Those of the features that it lacks.
    #[must_use]
    pub fn missing(self, needed: Features) -> Features {
        Features(needed.0 & self.lacks.0)
    }

    /// Whether it has a feature.
    #[must_use]
    pub fn has(self, feature: Feature) -> bool {
        !self.lacks.contains(feature)
    }
}

/// Whether a `kubeletVersion` is that of an agent of an earlier release.
#[must_use]
pub fn is_outdated_agent(version: &str) -> bool {
    version.ends_with(kubernetes::BUILD_SUFFIX) && predates(version, kubernetes::MINOR)
}

fn predates(version: &str, minor: u32) -> bool {
    let own = version.strip_prefix("v1.").and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
    own.is_some_and(|own| own < minor)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn pod(spec: Value) -> Pod {
        from_value(json!({"spec": spec})).unwrap()
    }

    #[test]
    fn upstreams_names_are_declared() {
        let names = declared();
        assert!(names.is_sorted() && names.len() == 4 && names[0] == "ExtendWebSocketsToKubelet");
    }

    #[test]
    fn a_node_has_what_it_declares_and_what_its_version_brings() {
        let sources = json!([{"clusterTrustBundle": {"path": "a"}}]);
        let needed = Features::of_pod(&pod(json!({
            "containers": [{"name": "c", "restartPolicyRules": [{"action": "RestartAllContainers"}]}],
            "volumes": [{"name": "v", "projected": {"sources": sources}}]})));
        let missing = |version: &str, names: Vec<String>| {
            let status = json!({"nodeInfo": {"kubeletVersion": version}, "declaredFeatures": names});
            Kubelet::of(&from_value(json!({"status": status})).unwrap()).missing(needed).to_string()
        };
        assert_eq!(missing(kubernetes::GIT_VERSION, declared()), "");
        assert_eq!(missing("fake", Vec::new()), "RestartAllContainersOnContainerExits");
        let both = "ClusterTrustBundleProjection, RestartAllContainersOnContainerExits";
        assert_eq!(missing(&["v1.35.4", kubernetes::BUILD_SUFFIX].concat(), declared()), both);
        assert!(Features::of_pod(&pod(json!({"containers": [{"name": "c"}]}))).is_empty());
    }

    #[test]
    fn resizing_the_pod_or_an_init_container_needs_a_feature() {
        let sized = |[own, init, sidecar]: [&str; 3]| {
            let cpu = |amount: &str| json!({"requests": {"cpu": amount}});
            pod(json!({"containers": [], "resources": cpu(own), "initContainers": [
                {"name": "i", "resources": cpu(init)},
                {"name": "s", "restartPolicy": "Always", "resources": cpu(sidecar)}]}))
        };
        let needed = |new| Features::of_update(&sized(["1", "1", "1"]), &sized(new));
        assert!(needed(["1000m", "1", "2"]).is_empty());
        assert_eq!(needed(["2", "1", "1"]), Feature::InPlacePodLevelResourcesVerticalScaling.into());
        assert_eq!(needed(["1", "2", "1"]), Feature::InPlacePodVerticalScalingInitContainers.into());
    }
}
