//! Defaults that expose more than those of earlier releases, so that an upgrade must not turn them on.
//!
//! Each is an annotation of the Namespace `kube-system`, which is created with all of them and cannot be deleted. So the write that
//! founds a cluster decides, every snapshot keeps the decision, and an earlier binary ignores it.

use std::collections::BTreeMap;

/// The Namespace that has the annotations.
pub const NAMESPACE: &str = "kube-system";
/// Its URL path.
pub const NAMESPACE_PATH: &str = "/api/v1/namespaces/kube-system";
/// Its annotation that selects the pairs of nodes whose pod traffic is encrypted.
pub const POD_ENCRYPTION: &str = "coracle.io/pod-encryption";
/// In the selector of the Deployments that a new cluster has there for its built-in components.
pub const BUILT_IN_LABEL: &str = "coracle.io/built-in";

/// A behaviour of k3s that new clusters have, and that the administrator of an existing one can turn on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WiderDefault {
    /// IngressRoutes and Traefik's other kinds are served.
    TraefikKinds,
    /// A backend's certificate is verified only where Traefik or ingress-nginx would verify it.
    UnverifiedBackends,
    /// Ingresses without a class are served beside the classes of other controllers.
    ClasslessIngresses,
    /// The cluster's pods and nodes reach port 10250.
    KubeletPort,
    /// The ConfigMap `local-path-config` also applies to storage classes without parameters.
    LocalPathConfig,
    /// `/metrics/cadvisor` has cAdvisor's cgroups, labels and meanings also where earlier releases had others.
    CadvisorSeries,
    /// Bandwidth annotations and Multus apply to the built-in network, and without an overlay a new node waits for a CNI plug-in.
    PodNetwork,
    /// The HelmChartConfig `kube-system/traefik` takes effect, and Traefik's Services can lead to the proxy from outside.
    TraefikChart,
    /// Gateways and classes that are meant for another network leave the shared addresses.
    SeparateEntrances,
    /// The classes `traefik` and `nginx` select requests as their controllers do, where those depart from the Ingress API.
    ClassMatching,
    /// Backends see the ingress proxy inside the pod range also on its own node.
    ProxySource,
    /// NFS 3 with locks, for which rpc.statd and the kernel open ports.
    NfsLocks,
    /// Soft eviction thresholds and minimum reclaims take effect.
    SoftEviction,
    /// An object in the manifests directory is applied without its unknown fields.
    ManifestFields,
    /// Pods without state leave a dead machine early although `--failover-after` is not set.
    Failover,
    /// Validation that earlier releases lacked refuses a write, instead of warning.
    StrictValidation,
    /// Permission to read from a kubelet also covers the logs of its machine.
    NodeLogs,
    /// Servers relay pod traffic between nodes that have no direct path, which passes firewalls between those nodes.
    Relay,
    /// Busy connections between pods skip netfilter, and with it any filter of the host that the node cannot detect.
    FastPath,
}

impl WiderDefault {
    /// Those that a new cluster gets.
    pub const ALL: &[Self] = &[
        Self::TraefikKinds,
        Self::UnverifiedBackends,
        Self::ClasslessIngresses,
        Self::KubeletPort,
        Self::LocalPathConfig,
        Self::CadvisorSeries,
        Self::PodNetwork,
        Self::TraefikChart,
        Self::SeparateEntrances,
        Self::ClassMatching,
        Self::ProxySource,
        Self::NfsLocks,
        Self::SoftEviction,
        Self::ManifestFields,
        Self::Failover,
        Self::StrictValidation,
        Self::NodeLogs,
        Self::Relay,
        Self::FastPath,
    ];

    /// The key, whose value `true` turns it on.
    #[must_use]
    pub const fn annotation(self) -> &'static str {
        match self {
            Self::TraefikKinds => "defaults.coracle.io/traefik-kinds",
            Self::UnverifiedBackends => "defaults.coracle.io/unverified-backends",
            Self::ClasslessIngresses => "defaults.coracle.io/classless-ingresses",
            Self::KubeletPort => "defaults.coracle.io/kubelet-port",
            Self::LocalPathConfig => "defaults.coracle.io/local-path-config",
            Self::CadvisorSeries => "defaults.coracle.io/cadvisor-series",
            Self::PodNetwork => "defaults.coracle.io/pod-network",
            Self::TraefikChart => "defaults.coracle.io/traefik-chart",
            Self::SeparateEntrances => "defaults.coracle.io/separate-entrances",
            Self::ClassMatching => "defaults.coracle.io/class-matching",
            Self::ProxySource => "defaults.coracle.io/proxy-source",
            Self::NfsLocks => "defaults.coracle.io/nfs-locks",
            Self::SoftEviction => "defaults.coracle.io/soft-eviction",
            Self::ManifestFields => "defaults.coracle.io/manifest-fields",
            Self::Failover => "defaults.coracle.io/failover",
            Self::StrictValidation => "defaults.coracle.io/strict-validation",
            Self::NodeLogs => "defaults.coracle.io/node-logs",
            Self::Relay => "defaults.coracle.io/relay",
            Self::FastPath => "defaults.coracle.io/fast-path",
        }
    }

    /// `annotations` are those of [`NAMESPACE`].
    #[must_use]
    pub fn is_on(self, annotations: Option<&BTreeMap<String, String>>) -> bool {
        annotations.and_then(|all| all.get(self.annotation())).is_some_and(|value| value == "true")
    }

    /// As [`Self::is_on`], for the Namespace as JSON.
    #[must_use]
    pub fn is_on_in(self, namespace: &serde_json::Value) -> bool {
        namespace["metadata"]["annotations"][self.annotation()] == "true"
    }

    /// The remedy of a finding that either value ends.
    #[must_use]
    pub fn choice(self) -> String {
        format!("{}, or =false to keep it so", self.remedy())
    }

    /// The command that turns it on.
    #[must_use]
    pub fn remedy(self) -> String {
        format!("kubectl annotate --overwrite namespace {NAMESPACE} {}=true", self.annotation())
    }
}
