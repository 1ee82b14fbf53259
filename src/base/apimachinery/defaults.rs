//! The switches of a cluster, which are annotations of the Namespace `kube-system`.
//!
//! Each is on by default. An earlier release read a missing annotation as off, so the default applies only once [`migration`] has
//! written down what the cluster did before. That holds for every copy of the Namespace, whether cached, restored or served by an old server.

use serde_json::{Map, Value, json};

/// The Namespace that has the annotations.
pub const NAMESPACE: &str = "kube-system";
/// Its URL path.
pub const NAMESPACE_PATH: &str = "/api/v1/namespaces/kube-system";
/// Its annotation that selects the pairs of nodes whose pod traffic is encrypted.
pub const POD_ENCRYPTION: &str = "coracle.io/pod-encryption";
/// Its annotation that shows that it needs no [`migration`].
pub const MIGRATED: &str = "coracle.io/switches-migrated";
/// In the selector of the Deployments that a new cluster has there for its built-in components.
pub const BUILT_IN_LABEL: &str = "coracle.io/built-in";

/// Behaviours that are always on. The previous release has them only where it reads `true`, in the Namespace and in the feed of routes.
pub const RETIRED: [&str; 11] = [
    "defaults.coracle.io/cadvisor-series",
    "defaults.coracle.io/class-matching",
    "defaults.coracle.io/local-path-config",
    "defaults.coracle.io/manifest-fields",
    POD_NETWORK,
    PROXY_SOURCE,
    "defaults.coracle.io/separate-entrances",
    "defaults.coracle.io/soft-eviction",
    "defaults.coracle.io/strict-validation",
    "defaults.coracle.io/traefik-chart",
    "defaults.coracle.io/traefik-kinds",
];
/// This and the next are those of [`RETIRED`] that a node of the previous release needs from its cache, before it reaches a server.
pub const POD_NETWORK: &str = "defaults.coracle.io/pod-network";
/// See [`POD_NETWORK`].
pub const PROXY_SOURCE: &str = "defaults.coracle.io/proxy-source";

/// A behaviour that an administrator can turn off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WiderDefault {
    /// A backend's certificate is verified only where Traefik or ingress-nginx would verify it.
    UnverifiedBackends,
    /// Ingresses without a class are served beside the classes of other controllers.
    ClasslessIngresses,
    /// The cluster's pods and nodes reach port 10250.
    KubeletPort,
    /// NFS 3 with locks, for which rpc.statd and the kernel open ports.
    NfsLocks,
    /// Pods without state leave a dead machine early although `--failover-after` is not set.
    Failover,
    /// Permission to read from a kubelet also covers the logs of its machine.
    NodeLogs,
    /// Servers relay pod traffic between nodes that have no direct path, which passes firewalls between those nodes. See [`RelayMode`].
    Relay,
    /// Busy connections between pods skip netfilter, and with it any filter of the host that the node cannot detect.
    FastPath,
}

impl WiderDefault {
    /// Every switch.
    pub const ALL: &[Self] = &[
        Self::UnverifiedBackends,
        Self::ClasslessIngresses,
        Self::KubeletPort,
        Self::NfsLocks,
        Self::Failover,
        Self::NodeLogs,
        Self::Relay,
        Self::FastPath,
    ];

    /// The key, whose value `true` turns it on.
    #[must_use]
    pub const fn annotation(self) -> &'static str {
        match self {
            Self::UnverifiedBackends => "defaults.coracle.io/unverified-backends",
            Self::ClasslessIngresses => "defaults.coracle.io/classless-ingresses",
            Self::KubeletPort => "defaults.coracle.io/kubelet-port",
            Self::NfsLocks => "defaults.coracle.io/nfs-locks",
            Self::Failover => "defaults.coracle.io/failover",
            Self::NodeLogs => "defaults.coracle.io/node-logs",
            Self::Relay => "defaults.coracle.io/relay",
            Self::FastPath => "defaults.coracle.io/fast-path",
        }
    }

    /// `namespace` is [`NAMESPACE`]. While that is unknown, every switch is off.
    #[must_use]
    pub fn is_on_in(self, namespace: &Value) -> bool {
        self.value(namespace) == "true"
    }

    /// The command that turns it on.
    #[must_use]
    pub fn remedy(self) -> String {
        format!("kubectl annotate --overwrite namespace {NAMESPACE} {}=true", self.annotation())
    }

    fn value(self, namespace: &Value) -> &str {
        let annotations = &namespace["metadata"]["annotations"];
        match annotations[self.annotation()].as_str() {
            Some(value) => value,
            None if annotations[MIGRATED] == "true" => "true",
            // The previous release reads this value as it reads a missing one.
            None if self == Self::Relay => "encryption-only",
            None => "false",
        }
    }
}

/// The pairs of nodes that [`WiderDefault::Relay`] lets the servers relay for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayMode {
    /// Every pair without a direct path.
    On,
    /// Only pairs that would otherwise lack the encryption that they need.
    EncryptionOnly,
    /// No pair.
    Off,
}

impl RelayMode {
    /// `namespace` is [`NAMESPACE`]. A misspelt value neither passes a firewall for every pair nor leaves one without encryption.
    #[must_use]
    pub fn of(namespace: &Value) -> Self {
        match WiderDefault::Relay.value(namespace) {
            "true" => Self::On,
            "false" => Self::Off,
            _ => Self::EncryptionOnly,
        }
    }
}

/// The annotations that a new cluster has, each with the value `true`. A node of the previous release needs them all.
pub fn of_new_cluster() -> impl Iterator<Item = &'static str> {
    WiderDefault::ALL.iter().map(|switch| switch.annotation()).chain(RETIRED).chain([MIGRATED])
}

/// The merge patch that gives every switch the value that it has in effect; `None` if [`NAMESPACE`] has had it.
/// It conflicts with any write since `namespace` was read.
#[must_use]
pub fn migration(namespace: &Value) -> Option<Value> {
    let metadata = &namespace["metadata"];
    if metadata["annotations"][MIGRATED] == "true" {
        return None;
    }
    let mut annotations = Map::new();
    for switch in WiderDefault::ALL.iter().filter(|switch| metadata["annotations"][switch.annotation()].is_null()) {
        annotations.insert(switch.annotation().to_owned(), switch.value(namespace).into());
    }
    annotations.insert(MIGRATED.to_owned(), "true".into());
    Some(json!({"metadata": {"resourceVersion": metadata["resourceVersion"], "annotations": annotations}}))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn namespace(annotations: Value) -> Value {
        let mut namespace = json!({"metadata": {"resourceVersion": "7"}});
        namespace["metadata"]["annotations"] = annotations;
        namespace
    }

    #[test]
    fn the_migration_changes_no_behaviour_and_no_stored_value_and_runs_once() {
        for &switch in WiderDefault::ALL {
            for (stored, is_on, relay) in [
                (None, false, RelayMode::EncryptionOnly),
                (Some("true"), true, RelayMode::On),
                (Some("false"), false, RelayMode::Off),
                (Some("True"), false, RelayMode::EncryptionOnly),
            ] {
                let before = namespace(stored.map_or(Value::Null, |value| json!({switch.annotation(): value})));
                let (patch, mut after) = (migration(&before).unwrap(), before.clone());
                assert_eq!(patch["metadata"]["resourceVersion"], "7");
                assert_eq!(patch["metadata"]["annotations"][switch.annotation()].is_null(), stored.is_some());
                for (key, value) in patch["metadata"]["annotations"].as_object().unwrap() {
                    after["metadata"]["annotations"][key] = value.clone();
                }
                for state in [&before, &after] {
                    assert_eq!(switch.is_on_in(state), is_on, "{state}");
                    let expected = if switch == WiderDefault::Relay { relay } else { RelayMode::EncryptionOnly };
                    assert_eq!(RelayMode::of(state), expected, "{state}");
                }
                assert_eq!(migration(&after), None);
            }
        }
    }

    #[test]
    fn a_switch_without_an_annotation_is_on_only_in_a_migrated_namespace() {
        for switch in WiderDefault::ALL {
            assert!(switch.is_on_in(&namespace(json!({MIGRATED: "true"}))));
            assert!(!switch.is_on_in(&namespace(json!({}))));
            assert!(!switch.is_on_in(&Value::Null));
        }
    }
}
