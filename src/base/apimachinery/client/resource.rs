//! What a client needs to know of a resource to reach it: its names, group, version and scope.

use std::borrow::Cow;
use std::fmt;

use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope};

use super::query_escape;

/// One resource of the API, built in or found by discovery.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Resource {
    /// API group, empty for the core group.
    pub group: Cow<'static, str>,
    /// Version within the group.
    pub version: Cow<'static, str>,
    /// Plural name, as in the URL.
    pub plural: Cow<'static, str>,
    /// Kind of its objects.
    pub kind: Cow<'static, str>,
    /// Whether objects live in namespaces.
    pub namespaced: bool,
}

impl Resource {
    /// The namespaced resource of a Rust type.
    pub const fn namespaced<T: k8s_openapi::Resource<Scope = NamespaceResourceScope>>() -> Resource {
        Resource::new(T::GROUP, T::VERSION, T::URL_PATH_SEGMENT, T::KIND, true)
    }

    /// The cluster-scoped resource of a Rust type.
    pub const fn cluster<T: k8s_openapi::Resource<Scope = ClusterResourceScope>>() -> Resource {
        Resource::new(T::GROUP, T::VERSION, T::URL_PATH_SEGMENT, T::KIND, false)
    }

    const fn new(
        group: &'static str,
        version: &'static str,
        plural: &'static str,
        kind: &'static str,
        namespaced: bool,
    ) -> Resource {
        Resource {
            group: Cow::Borrowed(group),
            version: Cow::Borrowed(version),
            plural: Cow::Borrowed(plural),
            kind: Cow::Borrowed(kind),
            namespaced,
        }
    }

    /// `apiVersion` of its objects.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.to_string() } else { format!("{}/{}", self.group, self.version) }
    }

    /// Path of the collection: in one namespace, or over all when `namespace` is empty.
    pub fn collection(&self, namespace: &str) -> String {
        let root = if self.group.is_empty() { "/api/" } else { "/apis/" };
        let group = if self.group.is_empty() { String::new() } else { format!("{}/", self.group) };
        if self.namespaced && !namespace.is_empty() {
            format!("{root}{group}{}/namespaces/{}/{}", self.version, segment_escape(namespace), self.plural)
        } else {
            format!("{root}{group}{}/{}", self.version, self.plural)
        }
    }

    /// Path of one object. Names may come from anybody (an owner reference, an annotation): none leads to a subresource, another
    /// collection or a query.
    pub fn object(&self, namespace: &str, name: &str) -> String {
        format!("{}/{}", self.collection(namespace), segment_escape(name))
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.group.is_empty() { f.write_str(&self.plural) } else { write!(f, "{}.{}", self.plural, self.group) }
    }
}

/// A name as one segment of a path. The server decodes a path before it splits it, so `/` is encoded twice: what arrives is a name
/// that no object can have.
pub fn segment_escape(name: &str) -> Cow<'_, str> {
    if name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~:".contains(&byte)) {
        return Cow::Borrowed(name);
    }
    Cow::Owned(query_escape(&name.replace('%', "%25").replace('/', "%2F")))
}

macro_rules! resources {
    ($($name:ident = $scope:ident $type:path;)*) => {
        $(#[doc = concat!("`", stringify!($type), "`")] pub static $name: Resource = Resource::$scope::<$type>();)*
    };
}

resources! {
    PODS = namespaced k8s_openapi::api::core::v1::Pod;
    NODES = cluster k8s_openapi::api::core::v1::Node;
    NAMESPACES = cluster k8s_openapi::api::core::v1::Namespace;
    SERVICES = namespaced k8s_openapi::api::core::v1::Service;
    ENDPOINTS = namespaced k8s_openapi::api::core::v1::Endpoints;
    CONFIG_MAPS = namespaced k8s_openapi::api::core::v1::ConfigMap;
    SECRETS = namespaced k8s_openapi::api::core::v1::Secret;
    EVENTS = namespaced k8s_openapi::api::core::v1::Event;
    SERVICE_ACCOUNTS = namespaced k8s_openapi::api::core::v1::ServiceAccount;
    REPLICATION_CONTROLLERS = namespaced k8s_openapi::api::core::v1::ReplicationController;
    RESOURCE_QUOTAS = namespaced k8s_openapi::api::core::v1::ResourceQuota;
    PERSISTENT_VOLUMES = cluster k8s_openapi::api::core::v1::PersistentVolume;
    PERSISTENT_VOLUME_CLAIMS = namespaced k8s_openapi::api::core::v1::PersistentVolumeClaim;
    RESOURCE_CLAIMS = namespaced k8s_openapi::api::resource::v1::ResourceClaim;
    RESOURCE_CLAIM_TEMPLATES = namespaced k8s_openapi::api::resource::v1::ResourceClaimTemplate;
    RESOURCE_SLICES = cluster k8s_openapi::api::resource::v1::ResourceSlice;
    DEVICE_CLASSES = cluster k8s_openapi::api::resource::v1::DeviceClass;
    DEVICE_TAINT_RULES = cluster k8s_openapi::api::resource::v1::DeviceTaintRule;
    DEPLOYMENTS = namespaced k8s_openapi::api::apps::v1::Deployment;
    REPLICA_SETS = namespaced k8s_openapi::api::apps::v1::ReplicaSet;
    STATEFUL_SETS = namespaced k8s_openapi::api::apps::v1::StatefulSet;
    DAEMON_SETS = namespaced k8s_openapi::api::apps::v1::DaemonSet;
    CONTROLLER_REVISIONS = namespaced k8s_openapi::api::apps::v1::ControllerRevision;
    JOBS = namespaced k8s_openapi::api::batch::v1::Job;
    HORIZONTAL_POD_AUTOSCALERS = namespaced k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
    CRON_JOBS = namespaced k8s_openapi::api::batch::v1::CronJob;
    ENDPOINT_SLICES = namespaced k8s_openapi::api::discovery::v1::EndpointSlice;
    LEASES = namespaced k8s_openapi::api::coordination::v1::Lease;
    POD_DISRUPTION_BUDGETS = namespaced k8s_openapi::api::policy::v1::PodDisruptionBudget;
    CLUSTER_ROLES = cluster k8s_openapi::api::rbac::v1::ClusterRole;
    VOLUME_ATTRIBUTES_CLASSES = cluster k8s_openapi::api::storage::v1::VolumeAttributesClass;
    SERVICE_CIDRS = cluster k8s_openapi::api::networking::v1::ServiceCIDR;
    IP_ADDRESSES = cluster k8s_openapi::api::networking::v1::IPAddress;
    CERTIFICATE_SIGNING_REQUESTS = cluster k8s_openapi::api::certificates::v1::CertificateSigningRequest;
    CLUSTER_TRUST_BUNDLES = cluster k8s_openapi::api::certificates::v1::ClusterTrustBundle;
    POD_CERTIFICATE_REQUESTS = namespaced k8s_openapi::api::certificates::v1::PodCertificateRequest;
    FLOW_SCHEMAS = cluster k8s_openapi::api::flowcontrol::v1::FlowSchema;
    PRIORITY_LEVEL_CONFIGURATIONS = cluster k8s_openapi::api::flowcontrol::v1::PriorityLevelConfiguration;
    STORAGE_CLASSES = cluster k8s_openapi::api::storage::v1::StorageClass;
    CSI_DRIVERS = cluster k8s_openapi::api::storage::v1::CSIDriver;
    CSI_NODES = cluster k8s_openapi::api::storage::v1::CSINode;
    CSI_STORAGE_CAPACITIES = namespaced k8s_openapi::api::storage::v1::CSIStorageCapacity;
    VOLUME_ATTACHMENTS = cluster k8s_openapi::api::storage::v1::VolumeAttachment;
    CUSTOM_RESOURCE_DEFINITIONS = cluster k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
    STORAGE_VERSION_MIGRATIONS = cluster k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
    API_SERVICES = cluster k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_follow_the_url_grammar() {
        assert_eq!(PODS.object("default", "a"), "/api/v1/namespaces/default/pods/a");
        assert_eq!(PODS.collection(""), "/api/v1/pods");
        assert_eq!(DEPLOYMENTS.collection("x"), "/apis/apps/v1/namespaces/x/deployments");
        assert_eq!(NODES.object("", "n"), "/api/v1/nodes/n");
        assert_eq!(DEPLOYMENTS.api_version(), "apps/v1");
    }

    #[test]
    fn a_name_never_becomes_more_than_a_name() {
        assert_eq!(
            CLUSTER_ROLES.object("", "system:node"),
            "/apis/rbac.authorization.k8s.io/v1/clusterroles/system:node"
        );
        assert_eq!(NODES.object("", "n/proxy/x"), "/api/v1/nodes/n%252Fproxy%252Fx");
        assert_eq!(PODS.object("a", "?watch=true"), "/api/v1/namespaces/a/pods/%3Fwatch%3Dtrue");
        assert_eq!(SECRETS.object("a?", "b"), "/api/v1/namespaces/a%3F/secrets/b");
        assert_eq!(PODS.object("a", "x%2Flog"), "/api/v1/namespaces/a/pods/x%25252Flog");
    }
}
