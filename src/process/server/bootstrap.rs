//! What every cluster has from its first second: system namespaces, priority classes, the `default/kubernetes` Service and that
//! of the cluster DNS, the storage classes `local-path` and `replicated`. Written through the API like anything else.

use std::net::IpAddr;
use std::time::Duration;

use coracle_apimachinery::client::{Backoff, Client, PatchKind};
use coracle_apimachinery::defaults;
use coracle_common::overlay::OverlayBackend;
use coracle_controllers::local_path;
use coracle_raft::Node;
use coracle_strategy::built_in::{self, Component};
use coracle_system_controllers::objects::{create, delete, get};
use serde_json::{Value, json};

use super::Settings;
use super::volumes::allows_replication;

/// The namespaces that upstream's API server makes.
pub const NAMESPACES: [&str; 4] = ["default", "kube-system", "kube-public", "kube-node-lease"];
/// Those of k3s, each named after its handler.
const RUNTIME_CLASSES: &str = "crun lunatic nvidia nvidia-experimental slight spin wasmedge wasmer wasmtime wws";

/// How often a leader checks whether it can create the class `replicated`.
const CLASS_INTERVAL: Duration = Duration::from_secs(5);
/// Between refused attempts to create it.
const CLASS_BACKOFF: Backoff = Backoff::new(CLASS_INTERVAL, Duration::from_secs(600));

/// Makes the system namespaces; everything else needs them.
pub async fn namespaces(client: &Client) -> anyhow::Result<()> {
    let objects = NAMESPACES.map(|name| {
        let mut object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        if name == defaults::NAMESPACE {
            for key in defaults::of_new_cluster() {
                object["metadata"]["annotations"][key] = "true".into();
            }
        }
        object
    });
    futures::future::try_join_all(objects.map(|object| create(client, "/api/v1/namespaces", object))).await.map(drop)
}

/// Makes what is missing. Repeatable. What is behind the `kubernetes` Service is [`coracle_system_controllers::api_endpoints`]'s to write.
pub async fn ensure(client: &Client, settings: &Settings) -> anyhow::Result<()> {
    let is_new = get(client, "/apis/scheduling.k8s.io/v1/priorityclasses/system-node-critical").await?.is_none();
    // Concurrent writes share a sync. The priority classes come second, because they mark the cluster as no longer new.
    tokio::try_join!(built_in_deployments(client, settings, is_new), classes_and_ranges(client, settings, is_new))?;
    let api = async {
        let Some(address) = super::service_network(settings).first() else { return Ok(()) };
        kubernetes_service(client, settings, address).await
    };
    let dns = async { if settings.node.dns { dns_service(client, &settings.cluster_dns).await } else { Ok(()) } };
    tokio::try_join!(priority_classes(client), api, dns)?;
    // A webhook must not keep this server from starting. The switches read the same without the migration, and the next start repeats it.
    if let Err(error) = migrate_switches(client).await {
        tracing::warn!(error = format!("{error:#}"), "failed to write the missing switches");
    }
    if settings.backend == OverlayBackend::None || !settings.node.dns {
        // The kube-proxy of a machine that still runs k3s must not skip the Service.
        let system = get(client, "/api/v1/namespaces/kube-system").await?.unwrap_or_default();
        let is_migrating = system["metadata"]["annotations"][coracle_apimachinery::migration::FROM].is_string();
        label_dns_service(client, settings.node.dns && !(is_migrating && settings.node.service_proxy)).await?;
    }
    Ok(())
}

async fn migrate_switches(client: &Client) -> anyhow::Result<()> {
    if let Some(patch) = get(client, defaults::NAMESPACE_PATH).await?.as_ref().and_then(defaults::migration) {
        client.patch::<_, serde::de::IgnoredAny>(defaults::NAMESPACE_PATH, PatchKind::Merge, &patch).await?;
    }
    Ok(())
}

async fn create_all(client: &Client, objects: Vec<(&'static str, Value)>) -> anyhow::Result<()> {
    let writes = Vec::from_iter(objects.into_iter().map(|(path, object)| create(client, path, object)));
    futures::future::try_join_all(writes).await.map(drop)
}

async fn classes_and_ranges(client: &Client, settings: &Settings, is_new: bool) -> anyhow::Result<()> {
    let range = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": "kubernetes"},
        "spec": {"cidrs": settings.service_cidr.iter().map(ToString::to_string).collect::<Vec<_>>()},
    });
    let mut objects = vec![("/apis/networking.k8s.io/v1/servicecidrs", range)];
    if settings.local_storage {
        objects.push(("/apis/storage.k8s.io/v1/storageclasses", local_path()));
    }
    // Only in a new cluster: the class `nvidia` opens a node's GPUs to every pod.
    if settings.runtime_classes && is_new {
        for name in RUNTIME_CLASSES.split(' ') {
            let class = json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": name}, "handler": name});
            objects.push(("/apis/node.k8s.io/v1/runtimeclasses", class));
        }
    }
    create_all(client, objects).await
}

async fn priority_classes(client: &Client) -> anyhow::Result<()> {
    let mut objects = Vec::new();
    for (name, value, what) in [
        (
            "system-node-critical",
            2_000_001_000,
            "Used for system critical pods that must not be moved from their current node.",
        ),
        (
            "system-cluster-critical",
            2_000_000_000,
            "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
        ),
    ] {
        let object = json!({
            "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name},
            "value": value, "description": what,
        });
        objects.push(("/apis/scheduling.k8s.io/v1/priorityclasses", object));
    }
    create_all(client, objects).await
}

/// Gives a new cluster the Deployments of its components, and frees the names of disabled ones.
async fn built_in_deployments(client: &Client, settings: &Settings, is_new: bool) -> anyhow::Result<()> {
    let writes = [
        built_in_deployment(client, built_in::DNS, settings.node.dns, is_new),
        built_in_deployment(client, built_in::INGRESS, settings.ingress, is_new),
        built_in_deployment(client, built_in::STORAGE, settings.local_storage, is_new),
        built_in_deployment(client, built_in::METRICS, settings.metrics_deployment, is_new),
    ];
    futures::future::try_join_all(writes).await.map(drop)
}

async fn built_in_deployment(
    client: &Client,
    component: Component,
    is_enabled: bool,
    is_new: bool,
) -> anyhow::Result<()> {
    const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/kube-system/deployments";
    let path = format!("{DEPLOYMENTS}/{}", component.name);
    let result = if is_enabled && is_new {
        create(client, DEPLOYMENTS, component.deployment()).await
    } else if !is_enabled && get(client, &path).await?.as_ref().and_then(Component::of).is_some() {
        delete(client, &path).await
    } else {
        return Ok(());
    };
    // A webhook whose pods wait for this server must not keep it from starting.
    if let Err(error) = result {
        tracing::warn!(error = format!("{error:#}"), "failed to write the Deployment of a built-in component");
    }
    Ok(())
}

/// The class of claims that name none, as k3s has it. A folder shares its disk with others, so claims may grow.
fn local_path() -> Value {
    json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
        "metadata": {
            "name": "local-path",
            "annotations": {"defaultVolumeType": "local", "storageclass.kubernetes.io/is-default-class": "true"},
        },
        "provisioner": local_path::NAME, "reclaimPolicy": "Delete", "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true,
    })
}

/// Creates the class `replicated` if the cluster version allows it, and returns whether it exists.
pub async fn replicated_class(client: &Client, node: &Node) -> bool {
    if !allows_replication(node) {
        return false;
    }
    let mut class = local_path();
    class["metadata"] = json!({"name": "replicated", "annotations": {"defaultVolumeType": "local"}});
    class["parameters"] = json!({local_path::copies::PARAMETER: "2"});
    // A webhook whose pods wait for this server must not keep it from starting.
    let created = create(client, "/apis/storage.k8s.io/v1/storageclasses", class).await;
    created
        .inspect_err(|error| tracing::warn!(error = format!("{error:#}"), "failed to create a storage class"))
        .is_ok()
}

/// The leader's task where the start could not create that class, since nothing restarts when the cluster version rises.
pub async fn await_replicated_class(client: Client, node: Node) {
    while !allows_replication(&node) {
        tokio::time::sleep(CLASS_INTERVAL).await;
    }
    let mut backoff = CLASS_BACKOFF;
    while !replicated_class(&client, &node).await {
        tokio::time::sleep(backoff.delay()).await;
    }
    std::future::pending().await
}

async fn kubernetes_service(client: &Client, settings: &Settings, service_ip: IpAddr) -> anyhow::Result<()> {
    let labels = json!({"component": "apiserver", "provider": "kubernetes"});
    let ports = json!([{"name": "https", "port": 443, "protocol": "TCP", "targetPort": settings.port}]);
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "kubernetes", "namespace": "default", "labels": labels},
        "spec": {
            "type": "ClusterIP", "clusterIP": service_ip.to_string(), "ipFamilyPolicy": "SingleStack",
            "sessionAffinity": "None", "ports": ports,
        },
    });
    create(client, "/api/v1/namespaces/default/services", service).await
}

/// A foreign service proxy, such as Cilium's, rejects queries to a Service without endpoints. It skips one with this label, so that they
/// are routed to the node. A DNS server that replaces ours needs the proxy again.
async fn label_dns_service(client: &Client, is_ours: bool) -> anyhow::Result<()> {
    const PATH: &str = "/api/v1/namespaces/kube-system/services/kube-dns";
    const LABEL: &str = "service.kubernetes.io/service-proxy-name";
    const NAME: &str = "coracle-dns";
    let Some(service) = get(client, PATH).await? else { return Ok(()) };
    if (service["metadata"]["labels"][LABEL] == NAME) != is_ours {
        let patch = json!({"metadata": {"labels": {LABEL: is_ours.then_some(NAME)}}});
        client.patch::<_, serde::de::IgnoredAny>(PATH, PatchKind::Merge, &patch).await?;
    }
    Ok(())
}

/// The responder of every node serves the address itself. Only the metrics port has endpoints.
async fn dns_service(client: &Client, addresses: &[IpAddr]) -> anyhow::Result<()> {
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {
            "name": "kube-dns", "namespace": "kube-system",
            "labels": {"k8s-app": "kube-dns", "kubernetes.io/cluster-service": "true", "kubernetes.io/name": "CoreDNS"},
            "annotations": {"prometheus.io/port": "9153", "prometheus.io/scrape": "true"},
        },
        "spec": {
            "type": "ClusterIP", "clusterIP": addresses.first(), "clusterIPs": addresses,
            "ipFamilyPolicy": if addresses.len() > 1 { "RequireDualStack" } else { "SingleStack" },
            "ports": [
                {"name": "dns", "port": 53, "protocol": "UDP", "targetPort": 53},
                {"name": "dns-tcp", "port": 53, "protocol": "TCP", "targetPort": 53},
                {"name": "metrics", "port": 9153, "protocol": "TCP", "targetPort": 9153},
            ],
            "selector": {"k8s-app": "kube-dns"},
        },
    });
    create(client, "/api/v1/namespaces/kube-system/services", service).await
}
