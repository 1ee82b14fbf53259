//! Nodes, storage, autoscalers, disruption budgets, extensions of the API, and events.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::images::NodeImages;
use super::pool::Shared;
use super::{Condition, Conditions, List, Metadata, Object, OwnerReference, Present, Text, Time, Uid, nullable};

pub(crate) type Node = Object<NodeSpec, NodeStatus>;
pub(crate) type Claim = Object<ClaimSpec, Phase>;
pub(crate) type PersistentVolume = Object<VolumeSpec, Phase>;
pub(crate) type Autoscaler = Object<AutoscalerSpec, Conditions>;
pub(crate) type DisruptionBudget = Object<BudgetSpec, BudgetStatus>;
/// A Namespace, an APIService or a custom resource.
pub(crate) type Conventional = Object<ConventionalSpec, Conditions>;

fields! {
    struct NodeSpec {
        unschedulable: bool,
        taints: List<Taint>,
        /// The annotation with its findings, which is kept for no other kind.
        #[serde(skip)]
        published: String,
    }

    struct NodeStatus {
        conditions: List<Condition>,
        images: Shared<NodeImages>,
    }

    struct Taint {
        key: Text,
        value: Text,
        effect: Text,
    }

    struct ClaimSpec {
        storage_class_name: Option<Text>,
        data_source_ref: Option<Present>,
        volume_name: Text,
        access_modes: List<Text>,
        volume_mode: Option<Text>,
        resources: ClaimResources,
    }

    struct ClaimResources {
        requests: Size,
    }

    struct Size {
        storage: Text,
    }

    struct Phase {
        phase: Text,
        message: Text,
        conditions: List<Condition>,
    }

    struct VolumeSpec {
        claim_ref: Option<NamespacedName>,
        storage_class_name: Text,
        node_affinity: NodeAffinity,
        access_modes: List<Text>,
        volume_mode: Option<Text>,
        capacity: Size,
    }

    struct NodeAffinity {
        required: NodeSelector,
    }

    struct NodeSelector {
        #[serde(deserialize_with = "nullable")]
        node_selector_terms: List<NodeSelectorTerm>,
    }

    struct NodeSelectorTerm {
        match_expressions: List<Requirement>,
        match_fields: List<Requirement>,
    }

    struct Requirement {
        key: Text,
        operator: Text,
        values: List<Text>,
    }

    struct ClassParameters {
        copies: Option<Text>,
    }

    struct StorageClass {
        metadata: Metadata,
        parameters: ClassParameters,
        provisioner: Text,
        volume_binding_mode: Text,
    }

    struct AutoscalerSpec {
        scale_target_ref: OwnerReference,
        min_replicas: u32,
        max_replicas: u32,
    }

    struct BudgetSpec {
        selector: Option<LabelSelector>,
    }

    struct BudgetStatus {
        expected_pods: u32,
        desired_healthy: u32,
    }

    struct ConventionalSpec {
        suspend: bool,
        secret_name: Text,
        service: Option<NamespacedName>,
    }

    struct NamespacedName {
        namespace: Text,
        name: Text,
    }

    struct WebhookConfiguration {
        metadata: Metadata,
        webhooks: List<Webhook>,
    }

    struct Webhook {
        name: Text,
        client_config: ClientConfig,
        failure_policy: Text,
    }

    struct ClientConfig {
        service: Option<NamespacedName>,
    }

    struct Event {
        metadata: EventMetadata,
        involved_object: Involved,
        #[serde(rename = "type")]
        kind: Text,
        reason: Text,
        message: Text,
        last_timestamp: Time,
        event_time: Time,
        series: Option<Series>,
    }

    struct EventMetadata {
        creation_timestamp: Time,
    }

    struct Involved {
        uid: Uid,
        /// Names the container.
        field_path: Text,
    }

    struct Series {
        last_observed_time: Time,
    }

    struct RouteFindingsMap {
        data: RouteFindingsData,
    }

    struct RouteFindingsData {
        problems: String,
    }
}

impl PersistentVolume {
    /// The name or host name of the only node that can use it.
    pub(crate) fn host(&self) -> Option<&str> {
        let [term] = &*self.spec.node_affinity.required.node_selector_terms else { return None };
        term.match_expressions.iter().chain(&term.match_fields).find_map(|one| {
            match (&*one.key, &*one.operator, &*one.values) {
                ("kubernetes.io/hostname" | "metadata.name", "In", [host]) => Some(&**host),
                _ => None,
            }
        })
    }
}

impl Event {
    pub(crate) fn time(&self) -> Time {
        let observed = self.series.as_ref().map(|series| series.last_observed_time).unwrap_or_default();
        self.last_timestamp.max(self.event_time).max(observed).max(self.metadata.creation_timestamp)
    }

    pub(crate) fn is_warning(&self) -> bool {
        &*self.kind == "Warning"
    }
}
