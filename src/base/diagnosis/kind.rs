//! The kinds that the rules read.

use crate::trace::TraceError;

/// Where the objects of a kind are listed for the diagnosis of one namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Cluster,
    Namespace,
    /// Other namespaces refer to them: in all namespaces if that is permitted, else in the one.
    Shared,
}

/// How to list a kind.
#[derive(Debug)]
pub struct KindInfo {
    pub api_version: &'static str,
    pub group: &'static str,
    pub version: &'static str,
    pub plural: &'static str,
    pub kind: &'static str,
    short_name: &'static str,
    pub scope: Scope,
    /// Only the existence of its objects matters.
    pub is_name_only: bool,
}

macro_rules! kinds {
    ($($name:ident $group:literal $version:literal $plural:literal $short_name:literal $scope:ident,)*) => {
        /// A kind of API objects.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind {
            $($name,)*
        }

        impl Kind {
            pub const ALL: &[Kind] = &[$(Kind::$name,)*];
        }

        static INFOS: [KindInfo; Kind::ALL.len()] = [$(KindInfo {
            api_version: if $group.is_empty() { $version } else { concat!($group, "/", $version) },
            group: $group,
            version: $version,
            plural: $plural,
            kind: stringify!($name),
            short_name: $short_name,
            scope: Scope::$scope,
            is_name_only: matches!(
                Kind::$name,
                Kind::Secret | Kind::ConfigMap | Kind::ServiceAccount | Kind::GatewayClass | Kind::IngressClass
            ),
        },)*];
    };
}

// Pods precede what they refer to, so that an object which is created meanwhile is not missed. The workloads are adjacent.
kinds! {
    Pod "" "v1" "pods" "po" Namespace,
    Deployment "apps" "v1" "deployments" "deploy" Namespace,
    ReplicaSet "apps" "v1" "replicasets" "rs" Namespace,
    StatefulSet "apps" "v1" "statefulsets" "sts" Namespace,
    DaemonSet "apps" "v1" "daemonsets" "ds" Namespace,
    ReplicationController "" "v1" "replicationcontrollers" "rc" Namespace,
    Job "batch" "v1" "jobs" "" Namespace,
    CronJob "batch" "v1" "cronjobs" "cj" Namespace,
    Ingress "networking.k8s.io" "v1" "ingresses" "ing" Namespace,
    HTTPRoute "gateway.networking.k8s.io" "v1" "httproutes" "" Namespace,
    GRPCRoute "gateway.networking.k8s.io" "v1" "grpcroutes" "" Namespace,
    TLSRoute "gateway.networking.k8s.io" "v1" "tlsroutes" "" Namespace,
    IngressRoute "traefik.io" "v1alpha1" "ingressroutes" "" Namespace,
    Gateway "gateway.networking.k8s.io" "v1" "gateways" "gtw" Shared,
    GatewayClass "gateway.networking.k8s.io" "v1" "gatewayclasses" "gc" Cluster,
    IngressClass "networking.k8s.io" "v1" "ingressclasses" "" Cluster,
    Service "" "v1" "services" "svc" Shared,
    EndpointSlice "discovery.k8s.io" "v1" "endpointslices" "" Namespace,
    NetworkPolicy "networking.k8s.io" "v1" "networkpolicies" "netpol" Namespace,
    PersistentVolumeClaim "" "v1" "persistentvolumeclaims" "pvc" Namespace,
    PersistentVolume "" "v1" "persistentvolumes" "pv" Cluster,
    StorageClass "storage.k8s.io" "v1" "storageclasses" "sc" Cluster,
    HorizontalPodAutoscaler "autoscaling" "v2" "horizontalpodautoscalers" "hpa" Namespace,
    PodDisruptionBudget "policy" "v1" "poddisruptionbudgets" "pdb" Namespace,
    Node "" "v1" "nodes" "no" Cluster,
    Namespace "" "v1" "namespaces" "ns" Cluster,
    ValidatingWebhookConfiguration "admissionregistration.k8s.io" "v1" "validatingwebhookconfigurations" "" Cluster,
    MutatingWebhookConfiguration "admissionregistration.k8s.io" "v1" "mutatingwebhookconfigurations" "" Cluster,
    APIService "apiregistration.k8s.io" "v1" "apiservices" "" Cluster,
    Certificate "cert-manager.io" "v1" "certificates" "cert" Namespace,
    Issuer "cert-manager.io" "v1" "issuers" "" Namespace,
    ClusterIssuer "cert-manager.io" "v1" "clusterissuers" "" Cluster,
    HelmRelease "helm.toolkit.fluxcd.io" "v2" "helmreleases" "hr" Namespace,
    Kustomization "kustomize.toolkit.fluxcd.io" "v1" "kustomizations" "ks" Namespace,
    Event "" "v1" "events" "ev" Namespace,
    Secret "" "v1" "secrets" "" Namespace,
    ConfigMap "" "v1" "configmaps" "cm" Namespace,
    ServiceAccount "" "v1" "serviceaccounts" "sa" Namespace,
}

impl Kind {
    #[must_use]
    pub fn info(self) -> &'static KindInfo {
        &INFOS[self as usize]
    }

    /// The kind that kubectl takes a word for.
    ///
    /// # Errors
    /// No rule judges objects of that kind.
    pub fn parse(word: &str) -> Result<Kind, TraceError> {
        let lower = word.to_ascii_lowercase();
        let (name, group) = lower.split_once('.').unwrap_or((&lower, ""));
        let is_meant = |kind: &Kind| {
            let info = kind.info();
            let has_name = name == info.plural || name == info.short_name || name.eq_ignore_ascii_case(info.kind);
            has_name && !name.is_empty() && (group.is_empty() || group == info.group) && !kind.is_evidence()
        };
        Kind::ALL.iter().copied().find(is_meant).ok_or_else(|| TraceError::UnknownKind(word.to_owned()))
    }

    /// The kind of a reference.
    pub(crate) fn of(api_version: &str, kind: &str) -> Option<Kind> {
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        Kind::ALL.iter().copied().find(|one| one.info().kind == kind && one.info().group == group)
    }

    pub(crate) fn is_workload(self) -> bool {
        (Kind::Deployment..=Kind::CronJob).contains(&self)
    }

    /// Whether a rule reads the events of its objects. These kinds precede [`Kind::Event`].
    pub(crate) fn has_events(self) -> bool {
        self.is_workload() || matches!(self, Kind::Pod | Kind::Service | Kind::PersistentVolumeClaim)
    }

    /// Its objects are not judged, and only explain others.
    pub(crate) fn is_evidence(self) -> bool {
        self.info().is_name_only || matches!(self, Kind::Event | Kind::EndpointSlice | Kind::StorageClass)
    }
}
