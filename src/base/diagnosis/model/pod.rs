//! Pods.

use coracle_apimachinery::selector::Labels;

use super::images::ImageId;
use super::pool::Shared;
use super::{Condition, List, Metadata, Named, Port, Present, Text, Time, condition, nullable};
use crate::kind::Kind;
use crate::reference::Ref;

/// Containers of a pod whose status is examined. Each is searched in the specification.
const CONTAINERS_MAX: usize = 100;
/// The condition that becomes true when the pod has a new sandbox.
pub(crate) const SANDBOX_READY: &str = "PodReadyToStartContainers";

/// What differs between replicas is kept outside `spec` and `status`.
pub(crate) struct Pod {
    pub metadata: Metadata,
    pub node_name: Text,
    pub address: Text,
    /// When the newest of its running containers started.
    pub last_start: Time,
    pub spec: Shared<PodSpec>,
    pub status: Shared<PodStatus>,
}

/// The prefix of a container's id.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, serde::Deserialize)]
#[serde(from = "String")]
pub(crate) enum Runtime {
    Coracle,
    Containerd,
    #[default]
    Other,
}

fields! {
    struct PodSpec {
        /// Moves to [`Pod::node_name`].
        #[serde(rename = "nodeName")]
        decoded_node_name: Text,
        node_selector: Labels,
        scheduler_name: Text,
        service_account_name: Text,
        restart_policy: Text,
        host_network: bool,
        #[serde(deserialize_with = "nullable")]
        containers: Shared<List<Container>>,
        init_containers: Shared<List<Container>>,
        volumes: List<Volume>,
        image_pull_secrets: List<Named>,
        #[serde(rename = "readinessGates")]
        unmet_gates: List<ReadinessGate>,
        scheduling_gates: List<Present>,
    }

    struct Container {
        name: Text,
        image: Text,
        image_pull_policy: Text,
        /// `Always` for a sidecar.
        restart_policy: Text,
        stdin: bool,
        ports: List<ContainerPort>,
        env: List<EnvVar>,
        env_from: List<Sources>,
        resources: Resources,
        readiness_probe: Option<Box<Probe>>,
        liveness_probe: Option<Box<Probe>>,
        startup_probe: Option<Box<Probe>>,
    }

    struct ContainerPort {
        name: Text,
        container_port: u16,
        protocol: Option<Text>,
    }

    struct EnvVar {
        value_from: Option<Box<Sources>>,
    }

    /// The references of a variable, of `envFrom` or of a projection.
    struct Sources {
        #[serde(alias = "secretRef", alias = "secretKeyRef")]
        secret: Option<Box<Source>>,
        #[serde(alias = "configMapRef", alias = "configMapKeyRef")]
        config_map: Option<Box<Source>>,
    }

    struct Source {
        #[serde(alias = "secretName")]
        name: Text,
        key: Text,
        items: List<Item>,
        optional: bool,
    }

    struct Item {
        key: Text,
    }

    struct Resources {
        limits: Limits,
    }

    struct Limits {
        cpu: Option<Text>,
        memory: Option<Text>,
    }

    struct Probe {
        #[serde(alias = "httpGet", alias = "grpc")]
        tcp_socket: Option<ProbedPort>,
        initial_delay_seconds: i64,
    }

    struct ProbedPort {
        port: Option<Port>,
        path: Text,
    }

    struct Volume {
        name: Text,
        secret: Option<Box<Source>>,
        config_map: Option<Box<Source>>,
        projected: Option<Shared<Projected>>,
        persistent_volume_claim: Option<ClaimSource>,
        ephemeral: Option<Present>,
    }

    struct Projected {
        #[serde(deserialize_with = "nullable")]
        sources: List<Sources>,
    }

    struct ClaimSource {
        claim_name: Text,
    }

    struct ReadinessGate {
        condition_type: Text,
    }

    struct PodStatus {
        phase: Text,
        reason: Text,
        message: Text,
        /// Moves to [`Pod::address`].
        #[serde(rename = "podIP")]
        decoded_address: Text,
        /// The last change of a condition of a failed pod.
        #[serde(skip)]
        failed_at: Option<Time>,
        conditions: List<Condition>,
        init_container_statuses: List<ContainerStatus>,
        container_statuses: List<ContainerStatus>,
    }

    struct ContainerStatus {
        name: Text,
        #[serde(rename = "containerID")]
        runtime: Runtime,
        #[serde(rename = "imageID")]
        image_id: ImageId,
        ready: bool,
        started: Option<bool>,
        restart_count: i64,
        state: State,
        last_state: State,
    }

    struct State {
        waiting: Option<Box<Waiting>>,
        running: Option<Running>,
        terminated: Option<Box<Terminated>>,
    }

    struct Waiting {
        reason: Text,
        message: Text,
    }

    struct Running {
        started_at: Time,
    }

    struct Terminated {
        #[serde(rename = "containerID")]
        runtime: Runtime,
        exit_code: i32,
        reason: Text,
        message: Text,
        started_at: Time,
        finished_at: Time,
    }
}

impl PodSpec {
    pub(crate) fn all_containers(&self) -> impl Iterator<Item = &Container> {
        self.init_containers.iter().chain(self.containers.iter())
    }

    pub(crate) fn ports(&self) -> impl Iterator<Item = &ContainerPort> {
        self.all_containers().flat_map(|container| &container.ports)
    }

    /// The number of a port of this pod.
    pub(crate) fn resolve(&self, port: &Port) -> Option<u16> {
        match port {
            Port::Number(number) => Some(*number),
            Port::Name(name) => self.ports().find(|one| one.name == *name).map(|one| one.container_port),
        }
    }

    /// The Secrets and ConfigMaps without which it cannot start.
    pub(crate) fn required_sources(&self) -> Vec<(Kind, &Source)> {
        let mut pairs = Vec::new();
        for volume in &self.volumes {
            pairs.push((&volume.secret, &volume.config_map));
            pairs.extend(volume.projected.iter().flat_map(|it| &it.sources).map(|it| (&it.secret, &it.config_map)));
        }
        for container in self.all_containers() {
            let variables = container.env.iter().filter_map(|variable| variable.value_from.as_deref());
            pairs.extend(variables.chain(&container.env_from).map(|it| (&it.secret, &it.config_map)));
        }
        let both = pairs.into_iter().flat_map(|(secret, map)| [(Kind::Secret, secret), (Kind::ConfigMap, map)]);
        both.filter_map(|(kind, source)| Some((kind, source.as_deref().filter(|source| !source.optional)?))).collect()
    }
}

impl ContainerPort {
    pub(crate) fn protocol(&self) -> &str {
        self.protocol.as_deref().unwrap_or("TCP")
    }
}

impl From<String> for Runtime {
    fn from(id: String) -> Runtime {
        match id.split_once("://") {
            Some(("coracle", _)) => Runtime::Coracle,
            Some(("containerd", _)) => Runtime::Containerd,
            _ => Runtime::Other,
        }
    }
}

impl PodStatus {
    pub(crate) fn all_containers(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.init_container_statuses.iter().chain(&self.container_statuses)
    }
}

impl Pod {
    pub(crate) fn id(&self) -> Ref<'_> {
        Kind::Pod.named(&self.metadata.namespace, &self.metadata.name)
    }

    /// It has neither ended nor been deleted.
    pub(crate) fn is_active(&self) -> bool {
        !matches!(&*self.status.phase, "Succeeded" | "Failed") && !self.metadata.is_deleted()
    }

    /// Since when it is ready.
    pub(crate) fn ready_since(&self) -> Option<Time> {
        condition(&self.status.conditions, "Ready", true).filter(|_| self.is_active()).map(|it| it.last_transition_time)
    }

    /// The pod of a running Job needs no readiness.
    pub(crate) fn is_starting(&self) -> bool {
        let is_batch = self.metadata.controller().is_some_and(|owner| owner.is(Kind::Job));
        self.is_active() && self.ready_since().is_none() && !(is_batch && &*self.status.phase == "Running")
    }

    /// Each container that has a status, the init containers first.
    pub(crate) fn containers(&self) -> impl Iterator<Item = (&Container, &ContainerStatus)> {
        self.status
            .all_containers()
            .take(CONTAINERS_MAX)
            .filter_map(|status| Some((self.spec.all_containers().find(|it| it.name == status.name)?, status)))
    }

    /// Whether the pod waits for the container to complete.
    pub(crate) fn is_init(&self, container: &Container) -> bool {
        &*container.restart_policy != "Always" && self.spec.init_containers.iter().any(|it| it.name == container.name)
    }
}
