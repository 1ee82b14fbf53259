"""What k3s's controllers write to Nodes and for LoadBalancer Services (pkg/cloudprovider, pkg/node, pkg/etcd)."""

from . import addons, datastore
from .settings import image

SYSTEM = "/api/v1/namespaces/kube-system"
DAEMON_SETS = "/apis/apps/v1/namespaces/kube-system/daemonsets"
UNINITIALIZED = "node.cloudprovider.kubernetes.io/uninitialized"
CLEANUP = "service.kubernetes.io/load-balancer-cleanup"
LABEL = "svccontroller.k3s.cattle.io"


def label_server(api, settings):
    labels, annotations = {"node-role.kubernetes.io/control-plane": "true"}, {}
    if settings.has_etcd:
        labels["node-role.kubernetes.io/etcd"] = "true"
        annotations["etcd.k3s.cattle.io/node-name"] = datastore.member_name(settings.name)
        annotations["etcd.k3s.cattle.io/node-address"] = settings.address
    api.patch(f"/api/v1/nodes/{settings.name}", metadata={"labels": labels, "annotations": annotations})


def reconcile(api, settings):
    addresses = {}
    for node in api.items("/api/v1/nodes?resourceVersion=0"):
        if address := node["metadata"].get("annotations", {}).get("k3s.io/internal-ip"):
            addresses[node["metadata"]["name"]] = address
            if "providerID" not in node["spec"]:
                initialize(api, node, address, settings.has_etcd)
    hosts = "".join(f"{address} {name}\n" for name, address in sorted(addresses.items()))
    coredns = api.find(f"{SYSTEM}/configmaps/coredns?resourceVersion=0")
    if coredns and coredns["data"].get("NodeHosts") != hosts:
        api.patch(f"{SYSTEM}/configmaps/coredns", data={"NodeHosts": hosts})
    if "servicelb" not in settings.disable:
        for service in api.items("/api/v1/services?resourceVersion=0&fieldSelector=spec.type=LoadBalancer"):
            balance(api, service, sorted(addresses.values()))


def initialize(api, node, address, has_etcd):
    name = node["metadata"]["name"]
    owner = {"apiVersion": "v1", "kind": "Node", "name": name, "uid": node["metadata"]["uid"]}
    api.patch(f"{SYSTEM}/secrets/{name}.node-password.k3s", metadata={"ownerReferences": [owner]})
    addresses = [{"type": "InternalIP", "address": address}, {"type": "Hostname", "address": name}]
    node = api.patch(f"/api/v1/nodes/{name}/status", status={"addresses": addresses})
    metadata = {
        "resourceVersion": node["metadata"]["resourceVersion"],
        "labels": {f"{prefix}.kubernetes.io/instance-type": "k3s" for prefix in ("beta", "node")},
        "finalizers": ["wrangler.cattle.io/node", *(["wrangler.cattle.io/managed-etcd-controller"] if has_etcd else [])],
    }
    taints = [taint for taint in node["spec"].get("taints", []) if taint["key"] != UNINITIALIZED]
    api.patch(f"/api/v1/nodes/{name}", metadata=metadata, spec={"providerID": f"k3s://{name}", "taints": taints})


def balance(api, service, addresses):
    metadata = service["metadata"]
    path = f"/api/v1/namespaces/{metadata['namespace']}/services/{metadata['name']}"
    name = f"svclb-{metadata['name']}-{metadata['uid'][:8]}"
    others = [finalizer for finalizer in metadata.get("finalizers", []) if finalizer != CLEANUP]
    ingress = [{"ip": address, "ipMode": "VIP"} for address in addresses]
    if "deletionTimestamp" in metadata:
        api.patch(path, metadata={"finalizers": others})
        api.request("DELETE", f"{DAEMON_SETS}/{name}")
    elif service["status"]["loadBalancer"].get("ingress") != ingress:
        api.patch(path, metadata={"finalizers": [*others, CLEANUP]})
        addons.apply(api, daemon_set(name, service), "/v1, Kind=Service", metadata["namespace"], metadata["name"])
        api.patch(f"{path}/status", status={"loadBalancer": {"ingress": ingress}})


def container(port, address):
    number, protocol = port["port"], port["protocol"]
    name = f"lb-{protocol.lower()}-{number}"
    variables = {"SRC_PORT": number, "SRC_RANGES": "0.0.0.0/0", "DEST_PROTO": protocol, "DEST_PORT": number, "DEST_IPS": address}
    return {
        "name": name,
        "image": image("klipper-lb"),
        "ports": [{"name": name, "containerPort": number, "hostPort": number, "protocol": protocol}],
        "env": [{"name": variable, "value": str(value)} for variable, value in variables.items()],
        "securityContext": {"capabilities": {"add": ["NET_ADMIN"]}},
    }


def daemon_set(name, service):
    labels = {f"{LABEL}/svcname": service["metadata"]["name"], f"{LABEL}/svcnamespace": service["metadata"]["namespace"]}
    pod = {
        "priorityClassName": "system-node-critical",
        "serviceAccountName": "svclb",
        "automountServiceAccountToken": False,
        "securityContext": {"sysctls": [{"name": "net.ipv4.ip_forward", "value": "1"}]},
        "tolerations": [{"key": key, "operator": "Exists"} for key in ("node-role.kubernetes.io/control-plane", "CriticalAddonsOnly")],
        "containers": [container(port, service["spec"]["clusterIP"]) for port in service["spec"]["ports"]],
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": name, "namespace": "kube-system", "labels": {f"{LABEL}/nodeselector": "false", **labels}},
        "spec": {"selector": {"matchLabels": {"app": name}}, "template": {"metadata": {"labels": {"app": name, **labels}}, "spec": pod}},
    }
