//! `RESOURCES`: the rows of all built-in kinds.

use super::resources::{Dependents, Resource, Scope, SubresourceKind, Verbs, Virtual};
use crate::definitions;
use crate::encoding::convert;
use crate::table::{Printing, cluster as print, extensions, pod, storage, workloads as work};
use coracle_apimachinery::budget::Lazy;
use coracle_strategy::fixed;
use std::sync::Arc;

/// All built-in kinds in the order discovery lists groups.
pub static RESOURCES: Lazy<Vec<Arc<Resource>>> = Lazy::new(|| rows().into_iter().map(Arc::new).collect());

/// The row of a built-in kind.
pub fn builtin(group: &str, plural: &str) -> Option<&'static Resource> {
    RESOURCES.iter().find(|r| r.group == group && r.plural == plural).map(Arc::as_ref)
}

/// Fields of `Event` that selectors may name, in the core version.
const EVENT_FIELDS: [&str; 11] = [
    "involvedObject.kind",
    "involvedObject.namespace",
    "involvedObject.name",
    "involvedObject.uid",
    "involvedObject.apiVersion",
    "involvedObject.resourceVersion",
    "involvedObject.fieldPath",
    "reason",
    "reportingComponent",
    "source",
    "type",
];

const ORPHANED_PODS: &str = "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress this warning";

/// How long events live.
const EVENT_TTL_SECONDS: u64 = 3600;

fn rows() -> Vec<Resource> {
    let mut rows = core();
    rows.extend(workloads());
    rows.extend(cluster());
    rows.extend(extension());
    rows.extend(reviews());
    rows.extend(usage());
    rows
}

fn core() -> Vec<Resource> {
    use Scope::{Cluster, Namespaced};
    use SubresourceKind as S;
    let row = |kind: &'static str, plural: &'static str, scope| Resource::new("", &["v1"], kind, plural, scope);
    let mut event = row("Event", "events", Namespaced).short(&["ev"]).fields(&EVENT_FIELDS).any_finalizer();
    event.ttl_seconds = EVENT_TTL_SECONDS;
    event.printing = Printing::Builtin(&print::EVENT);
    event.strategy = &coracle_strategy::event::CORE;
    event.dependents = Dependents::None;
    vec![
        row("Binding", "bindings", Namespaced).verbs(Verbs::CREATE).answers(Virtual::Binding),
        row("ComponentStatus", "componentstatuses", Cluster)
            .short(&["cs"])
            .prints(&print::COMPONENT)
            .deprecated("v1 ComponentStatus is deprecated in v1.19+")
            .verbs(Verbs::GET.or(Verbs::LIST))
            .answers(Virtual::ComponentStatus),
        row("ConfigMap", "configmaps", Namespaced)
            .prints(&print::CONFIG_MAP)
            .strategy(&coracle_strategy::config::CONFIG_MAP)
            .short(&["cm"]),
        row("Endpoints", "endpoints", Namespaced)
            .prints(&print::ENDPOINTS)
            .short(&["ep"])
            .deprecated("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice")
            .strategy(&coracle_strategy::endpoints::ENDPOINTS),
        event,
        row("LimitRange", "limitranges", Namespaced)
            .short(&["limits"])
            .strategy(&coracle_strategy::resources::LIMIT_RANGE),
        row("Namespace", "namespaces", Cluster)
            .prints(&print::NAMESPACE)
            .returned()
            .short(&["ns"])
            .verbs(Verbs::ALL.without(Verbs::DELETECOLLECTION))
            .strategy(&coracle_strategy::config::NAMESPACE)
            .fields(&["status.phase"])
            .sub("finalize", S::Finalize, Verbs::UPDATE)
            .status(),
        row("Node", "nodes", Cluster)
            .prints(&print::NODE)
            .strategy(&coracle_strategy::node::NODE)
            .short(&["no"])
            .fields(&["spec.unschedulable"])
            .sub_of("proxy", S::Proxy, Verbs::PROXY, ("", "", "NodeProxyOptions"))
            .status()
            .comes_with_status(),
        row("PersistentVolumeClaim", "persistentvolumeclaims", Namespaced)
            .prints(&storage::CLAIM)
            .strategy(&coracle_strategy::volume::CLAIM)
            .returned()
            .short(&["pvc"])
            .status(),
        row("PersistentVolume", "persistentvolumes", Cluster)
            .prints(&storage::VOLUME)
            .strategy(&coracle_strategy::volume::VOLUME)
            .returned()
            .short(&["pv"])
            .status(),
        row("Pod", "pods", Namespaced)
            .prints(&pod::POD)
            .marks_rows(pod::conditions)
            .returned()
            .short(&["po"])
            .category("all")
            .strategy(&coracle_strategy::pod::POD)
            .fields(&[
                "spec.nodeName",
                "spec.restartPolicy",
                "spec.schedulerName",
                "spec.serviceAccountName",
                "spec.hostNetwork",
                "status.phase",
                "status.podIP",
                "status.podIPs",
                "status.nominatedNodeName",
            ])
            .sub_of("attach", S::Attach, Verbs::CONNECT, ("", "", "PodAttachOptions"))
            .sub_of("binding", S::Binding, Verbs::CREATE, ("", "", "Binding"))
            .sub("ephemeralcontainers", S::EphemeralContainers, Verbs::GET_PATCH_UPDATE)
            .sub_of("eviction", S::Eviction, Verbs::CREATE, ("policy", "v1", "Eviction"))
            .sub_of("exec", S::Exec, Verbs::CONNECT, ("", "", "PodExecOptions"))
            .sub("log", S::Log, Verbs::GET)
            .sub_of("portforward", S::PortForward, Verbs::CONNECT, ("", "", "PodPortForwardOptions"))
            .sub_of("proxy", S::Proxy, Verbs::PROXY, ("", "", "PodProxyOptions"))
            .sub("resize", S::Resize, Verbs::GET_PATCH_UPDATE)
            .status(),
        row("PodTemplate", "podtemplates", Namespaced)
            .prints(&work::POD_TEMPLATE)
            .returned()
            .strategy(&coracle_strategy::pod::TEMPLATE),
        row("ReplicationController", "replicationcontrollers", Namespaced)
            .prints(&work::REPLICAS)
            .orphans()
            .short(&["rc"])
            .category("all")
            .strategy(&coracle_strategy::workload::REPLICATION_CONTROLLER)
            .fields(&["status.replicas"])
            .scale()
            .status(),
        row("ResourceQuota", "resourcequotas", Namespaced)
            .prints(&print::QUOTA)
            .strategy(&coracle_strategy::resources::QUOTA)
            .returned()
            .short(&["quota"])
            .status(),
        row("Secret", "secrets", Namespaced)
            .prints(&print::SECRET)
            .strategy(&coracle_strategy::config::SECRET)
            .fields(&["type"]),
        row("ServiceAccount", "serviceaccounts", Namespaced)
            .prints(&print::NAME_AND_AGE)
            .returned()
            .short(&["sa"])
            .strategy(&coracle_strategy::config::SERVICE_ACCOUNT)
            .sub_of("token", S::Token, Verbs::CREATE, ("authentication.k8s.io", "v1", "TokenRequest")),
        row("Service", "services", Namespaced)
            .prints(&print::SERVICE)
            .returned()
            .short(&["svc"])
            .category("all")
            .strategy(&coracle_strategy::service::SERVICE)
            .fields(&["spec.clusterIP", "spec.type"])
            .sub_of("proxy", S::Proxy, Verbs::PROXY, ("", "", "ServiceProxyOptions"))
            .status(),
    ]
}

fn workloads() -> Vec<Resource> {
    use Scope::Namespaced;
    let apps = |kind: &'static str, plural: &'static str| Resource::new("apps", &["v1"], kind, plural, Namespaced);
    let batch = |kind: &'static str, plural: &'static str| Resource::new("batch", &["v1"], kind, plural, Namespaced);
    vec![
        apps("ControllerRevision", "controllerrevisions")
            .prints(&work::CONTROLLER_REVISION)
            .fixed(fixed::CONTROLLER_REVISION)
            .strategy(&fixed::REVISION),
        apps("DaemonSet", "daemonsets")
            .prints(&work::DAEMON_SET)
            .converts(&convert::DAEMON_SET)
            .short(&["ds"])
            .category("all")
            .strategy(&coracle_strategy::workload::DAEMON_SET)
            .status(),
        apps("Deployment", "deployments")
            .prints(&work::DEPLOYMENT)
            .short(&["deploy"])
            .category("all")
            .strategy(&coracle_strategy::workload::DEPLOYMENT)
            .scale()
            .status(),
        apps("ReplicaSet", "replicasets")
            .prints(&work::REPLICAS)
            .short(&["rs"])
            .category("all")
            .strategy(&coracle_strategy::workload::REPLICA_SET)
            .fields(&["status.replicas"])
            .scale()
            .status(),
        apps("StatefulSet", "statefulsets")
            .prints(&work::STATEFUL_SET)
            .short(&["sts"])
            .category("all")
            .strategy(&coracle_strategy::workload::STATEFUL_SET)
            .later_defaults()
            .scale()
            .status(),
        Resource::new("autoscaling", &["v2", "v1"], "HorizontalPodAutoscaler", "horizontalpodautoscalers", Namespaced)
            .prints(&work::AUTOSCALER)
            .converts(&convert::AUTOSCALER)
            .strategy(&coracle_strategy::autoscaler::AUTOSCALER)
            .short(&["hpa"])
            .category("all")
            .status(),
        batch("CronJob", "cronjobs")
            .prints(&work::CRON_JOB)
            .short(&["cj"])
            .category("all")
            .strategy(&coracle_strategy::job::CRON_JOB)
            .status(),
        batch("Job", "jobs")
            .prints(&work::JOB)
            .orphans()
            .warns_of_orphans(ORPHANED_PODS)
            .category("all")
            .strategy(&coracle_strategy::job::JOB)
            .fields(&["status.successful"])
            .status(),
        Resource::new("policy", &["v1"], "PodDisruptionBudget", "poddisruptionbudgets", Namespaced)
            .prints(&work::DISRUPTION_BUDGET)
            .any_finalizer()
            .short(&["pdb"])
            .strategy(&coracle_strategy::fixed::BUDGET)
            .status(),
    ]
}

fn cluster() -> Vec<Resource> {
    use Scope::{Cluster, Namespaced};
    let row = |group: &'static str, kind: &'static str, plural: &'static str, scope| {
        Resource::new(group, &["v1"], kind, plural, scope)
    };
    let (net, rbac, storage) = ("networking.k8s.io", "rbac.authorization.k8s.io", "storage.k8s.io");
    let (resource, flow) = ("resource.k8s.io", "flowcontrol.apiserver.k8s.io");
    let mut event = row("events.k8s.io", "Event", "events", Namespaced).short(&["ev"]).fields(&[
        "regarding.kind",
        "regarding.namespace",
        "regarding.name",
        "regarding.uid",
        "regarding.apiVersion",
        "regarding.resourceVersion",
        "regarding.fieldPath",
        "reason",
        "reportingController",
        "type",
    ]);
    event.ttl_seconds = EVENT_TTL_SECONDS;
    event.printing = Printing::Builtin(&print::EVENT);
    event.strategy = &coracle_strategy::event::EVENTS;
    event.dependents = Dependents::None;
    event.conversion = &convert::EVENT;
    event.set_storage(Some(("", "v1", "events")));
    vec![
        event,
        row("certificates.k8s.io", "CertificateSigningRequest", "certificatesigningrequests", Cluster)
            .prints(&print::SIGNING_REQUEST)
            .strategy(&coracle_strategy::certificate::REQUEST)
            .short(&["csr"])
            .fields(&["spec.signerName"])
            .sub("approval", SubresourceKind::Approval, Verbs::GET_PATCH_UPDATE)
            .status(),
        row("certificates.k8s.io", "ClusterTrustBundle", "clustertrustbundles", Cluster)
            .prints(&print::TRUST_BUNDLE)
            .strategy(&coracle_strategy::certificate::trust_bundle::TRUST_BUNDLE)
            .fields(&["spec.signerName"]),
        row("certificates.k8s.io", "PodCertificateRequest", "podcertificaterequests", Namespaced)
            .prints(&print::POD_CERTIFICATE_REQUEST)
            .strategy(&coracle_strategy::certificate::pod_request::POD_REQUEST)
            .fixed(fixed::SPEC)
            .fields(&["spec.signerName", "spec.podName", "spec.nodeName"])
            .status(),
        row(net, "IngressClass", "ingressclasses", Cluster)
            .prints(&print::INGRESS_CLASS)
            .fixed(fixed::INGRESS_CLASS)
            .strategy(&coracle_strategy::network::INGRESS_CLASS),
        row(net, "Ingress", "ingresses", Namespaced)
            .prints(&print::INGRESS)
            .short(&["ing"])
            .strategy(&coracle_strategy::network::INGRESS)
            .status(),
        row(net, "IPAddress", "ipaddresses", Cluster)
            .prints(&print::IP_ADDRESS)
            .fixed(fixed::IP_ADDRESS)
            .short(&["ip"])
            .strategy(&coracle_strategy::address::ADDRESS),
        row(net, "NetworkPolicy", "networkpolicies", Namespaced)
            .prints(&print::NETWORK_POLICY)
            .short(&["netpol"])
            .strategy(&coracle_strategy::network::POLICY),
        row(net, "ServiceCIDR", "servicecidrs", Cluster)
            .prints(&print::SERVICE_CIDR)
            .strategy(&coracle_strategy::address::RANGE)
            .status(),
        row(rbac, "ClusterRoleBinding", "clusterrolebindings", Cluster)
            .prints(&print::BINDING)
            .strategy(&coracle_strategy::rbac::CLUSTER_ROLE_BINDING),
        row(rbac, "ClusterRole", "clusterroles", Cluster).strategy(&coracle_strategy::rbac::CLUSTER_ROLE),
        row(rbac, "RoleBinding", "rolebindings", Namespaced)
            .prints(&print::BINDING)
            .strategy(&coracle_strategy::rbac::ROLE_BINDING),
        row(rbac, "Role", "roles", Namespaced).strategy(&coracle_strategy::rbac::ROLE),
        row(storage, "CSIDriver", "csidrivers", Cluster)
            .prints(&storage::CSI_DRIVER)
            .fixed(fixed::CSI_DRIVER)
            .later_defaults()
            .returned()
            .strategy(&coracle_strategy::storage::DRIVER),
        row(storage, "CSINode", "csinodes", Cluster)
            .prints(&storage::CSI_NODE)
            .returned()
            .strategy(&coracle_strategy::storage::NODE)
            .status(),
        row(storage, "CSIStorageCapacity", "csistoragecapacities", Namespaced)
            .fixed(fixed::CSI_CAPACITY)
            .strategy(&coracle_strategy::storage::CAPACITY),
        row(storage, "StorageClass", "storageclasses", Cluster)
            .prints(&storage::STORAGE_CLASS)
            .fixed(fixed::STORAGE_CLASS)
            .strategy(&coracle_strategy::storage::CLASS)
            .returned()
            .short(&["sc"]),
        row(storage, "VolumeAttachment", "volumeattachments", Cluster)
            .prints(&storage::ATTACHMENT)
            .fixed(fixed::ATTACHMENT)
            .returned()
            .strategy(&coracle_strategy::storage::ATTACHMENT)
            .status(),
        row(storage, "VolumeAttributesClass", "volumeattributesclasses", Cluster)
            .prints(&storage::ATTRIBUTES_CLASS)
            .fixed(fixed::ATTRIBUTES_CLASS)
            .strategy(&coracle_strategy::storage::ATTRIBUTES_CLASS)
            .returned()
            .short(&["vac"]),
        row("scheduling.k8s.io", "PriorityClass", "priorityclasses", Cluster)
            .prints(&print::PRIORITY_CLASS)
            .fixed(fixed::PRIORITY_CLASS)
            .short(&["pc"])
            .strategy(&coracle_strategy::fixed::PRIORITY),
        row("coordination.k8s.io", "Lease", "leases", Namespaced)
            .prints(&print::LEASE)
            .any_finalizer()
            .strategy(&coracle_strategy::fixed::LEASE),
        row("node.k8s.io", "RuntimeClass", "runtimeclasses", Cluster)
            .prints(&print::RUNTIME_CLASS)
            .any_finalizer()
            .fixed(fixed::RUNTIME_CLASS)
            .strategy(&coracle_strategy::node::RUNTIME_CLASS),
        row("discovery.k8s.io", "EndpointSlice", "endpointslices", Namespaced)
            .prints(&print::ENDPOINT_SLICE)
            .fixed(fixed::ENDPOINT_SLICE)
            .strategy(&coracle_strategy::endpoints::SLICE),
        row(resource, "DeviceClass", "deviceclasses", Cluster)
            .prints(&print::NAME_AND_AGE)
            .returned()
            .strategy(&coracle_strategy::device::CLASS),
        row(resource, "DeviceTaintRule", "devicetaintrules", Cluster)
            .prints(&print::DEVICE_TAINT_RULE)
            .strategy(&coracle_strategy::device::TAINT_RULE)
            .status(),
        row(resource, "ResourceClaim", "resourceclaims", Namespaced)
            .strategy(&coracle_strategy::device::CLAIM)
            .prints(&print::RESOURCE_CLAIM)
            .returned()
            .status(),
        row(resource, "ResourceClaimTemplate", "resourceclaimtemplates", Namespaced)
            .strategy(&coracle_strategy::device::TEMPLATE)
            .prints(&print::NAME_AND_AGE)
            .fixed(fixed::SPEC)
            .returned(),
        row(resource, "ResourceSlice", "resourceslices", Cluster)
            .prints(&print::RESOURCE_SLICE)
            .returned()
            .strategy(&coracle_strategy::device::SLICE)
            .fixed(fixed::RESOURCE_SLICE)
            .fields(&["spec.nodeName", "spec.driver", "spec.pool.name"]),
        row(flow, "FlowSchema", "flowschemas", Cluster)
            .prints(&print::FLOW_SCHEMA)
            .strategy(&coracle_strategy::flow::SCHEMA)
            .status(),
        row(flow, "PriorityLevelConfiguration", "prioritylevelconfigurations", Cluster)
            .prints(&print::PRIORITY_LEVEL)
            .strategy(&coracle_strategy::flow::LEVEL)
            .status(),
    ]
}

fn extension() -> Vec<Resource> {
    let row = |group: &'static str, kind: &'static str, plural: &'static str| {
        Resource::new(group, &["v1"], kind, plural, Scope::Cluster)
            .category("api-extensions")
            .any_finalizer()
            .strategy(&coracle_strategy::CONDITIONAL_GENERATION)
    };
    let admission = "admissionregistration.k8s.io";
    let definition = row("apiextensions.k8s.io", "CustomResourceDefinition", "customresourcedefinitions")
        .short(&["crd", "crds"])
        .strategy(&definitions::writing::DEFINITION)
        .prints(&extensions::DEFINITION)
        .status();
    // Existing objects are stored as v1beta1.
    let beta = |kind: &'static str, plural: &'static str| {
        let mut row = Resource::new(admission, &["v1beta1"], kind, plural, Scope::Cluster);
        row.versions.insert(0, "v1".into());
        row.category("api-extensions").any_finalizer()
    };
    let mut service = row("apiregistration.k8s.io", "APIService", "apiservices").status();
    service.strategy = &coracle_strategy::api_service::API_SERVICE;
    service.printing = Printing::Builtin(&print::API_SERVICE);
    vec![
        beta("MutatingAdmissionPolicy", "mutatingadmissionpolicies")
            .strategy(&coracle_strategy::admission::MUTATING_POLICY)
            .prints(&print::MUTATING_POLICY),
        beta("MutatingAdmissionPolicyBinding", "mutatingadmissionpolicybindings")
            .strategy(&coracle_strategy::admission::MUTATING_BINDING)
            .prints(&print::POLICY_BINDING),
        row(admission, "MutatingWebhookConfiguration", "mutatingwebhookconfigurations")
            .strategy(&coracle_strategy::admission::MUTATING_WEBHOOKS)
            .prints(&print::WEBHOOKS),
        row(admission, "ValidatingAdmissionPolicy", "validatingadmissionpolicies")
            .strategy(&coracle_strategy::admission::VALIDATING_POLICY)
            .prints(&print::POLICY)
            .status(),
        row(admission, "ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings")
            .strategy(&coracle_strategy::admission::VALIDATING_BINDING)
            .prints(&print::POLICY_BINDING),
        row(admission, "ValidatingWebhookConfiguration", "validatingwebhookconfigurations")
            .strategy(&coracle_strategy::admission::VALIDATING_WEBHOOKS)
            .prints(&print::WEBHOOKS),
        definition,
        service,
        Resource::new(
            "storagemigration.k8s.io",
            &["v1"],
            "StorageVersionMigration",
            "storageversionmigrations",
            Scope::Cluster,
        )
        .strategy(&coracle_strategy::migration::MIGRATION)
        .prints(&extensions::MIGRATION)
        .fixed(fixed::SPEC)
        .status(),
    ]
}

fn reviews() -> Vec<Resource> {
    use Scope::{Cluster, Namespaced};
    let row = |group: &'static str, kind: &'static str, plural: &'static str, scope, answers| {
        Resource::new(group, &["v1"], kind, plural, scope).verbs(Verbs::CREATE).answers(answers)
    };
    let (authn, authz) = ("authentication.k8s.io", "authorization.k8s.io");
    vec![
        row(authn, "SelfSubjectReview", "selfsubjectreviews", Cluster, Virtual::SelfSubjectReview),
        row(authn, "TokenReview", "tokenreviews", Cluster, Virtual::TokenReview),
        row(
            authz,
            "LocalSubjectAccessReview",
            "localsubjectaccessreviews",
            Namespaced,
            Virtual::LocalSubjectAccessReview,
        ),
        row(authz, "SelfSubjectAccessReview", "selfsubjectaccessreviews", Cluster, Virtual::SelfSubjectAccessReview),
        row(authz, "SelfSubjectRulesReview", "selfsubjectrulesreviews", Cluster, Virtual::SelfSubjectRulesReview),
        row(authz, "SubjectAccessReview", "subjectaccessreviews", Cluster, Virtual::SubjectAccessReview),
    ]
}

fn usage() -> Vec<Resource> {
    let row = |kind: &'static str, plural: &'static str, scope| {
        let mut row = Resource::new("metrics.k8s.io", &["v1beta1"], kind, plural, scope);
        row.versions.insert(0, "v1".into());
        row.verbs(Verbs::GET.or(Verbs::LIST)).answers(Virtual::Usage)
    };
    vec![row("NodeMetrics", "nodes", Scope::Cluster), row("PodMetrics", "pods", Scope::Namespaced)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::groups::is_builtin_group;

    #[test]
    fn names_are_unique_and_groups_known() {
        let mut seen = std::collections::HashSet::new();
        for row in RESOURCES.iter() {
            assert!(seen.insert((row.group.clone(), row.plural.clone())), "{row:?} twice");
            assert!(is_builtin_group(&row.group), "{row:?}: unknown group");
        }
    }

    #[test]
    fn keys_and_heads_follow_the_row() {
        let find = |group: &str, plural: &str| {
            RESOURCES.iter().find(|r| r.group == group && r.plural == plural).unwrap().clone()
        };
        let deployments = find("apps", "deployments");
        assert_eq!(deployments.key("default", "web"), "/registry/apps/deployments/default/web");
        assert_eq!(deployments.head(), "{\"apiVersion\":\"apps/v1\",\"kind\":\"Deployment\",\"metadata\":{");
        assert_eq!(find("", "nodes").key("", "n1"), "/registry/core/nodes/n1");
        assert_eq!(find("events.k8s.io", "events").prefix(), find("", "events").prefix());
        assert_eq!(find("events.k8s.io", "events").head(), find("", "events").head());
    }
}
