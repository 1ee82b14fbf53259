//! Flannel on two hosts. They share one file system, so each gets a DaemonSet with paths of its own.

use serde_json::json;

use super::*;
use crate::cluster::agents::node_is;
use crate::cluster::hosts::{Cluster, Role};
use crate::image::ImageFiles;

const IMAGE: &str = "test.local/flannel:1";

/// The folder in which `tests/run flannel` has built flannel.
fn programs() -> PathBuf {
    let path = std::env::var_os("PATH").unwrap();
    std::env::split_paths(&path).find(|folder| folder.join("flanneld").exists()).expect("run `tests/run flannel`")
}

fn import_image(cluster: &Cluster, folder: PathBuf) {
    let image = ImageFiles::shell_in(folder, &["cp"]);
    image.program("/usr/sbin/nft").open_folder("/tmp");
    // It removes rules of iptables also when it uses nftables.
    let multi = "/usr/sbin/xtables-nft-multi";
    image.program(multi).copy_to(Path::new(multi), "/bin/iptables").copy_to(Path::new(multi), "/bin/ip6tables");
    for name in ["flannel", "flanneld"] {
        image.copy_to(&programs().join(name), &format!("/{name}"));
    }
    let nodes: Vec<_> = cluster.hosts.iter().map(|host| host.data_dir()).collect();
    image.import_into(&nodes, IMAGE, json!({"Env": ["PATH=/bin:/usr/sbin"]}));
}

const ACCOUNT: &str = "
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: flannel, namespace: kube-system}}
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: ClusterRole
    metadata: {name: flannel}
    rules: [{apiGroups: [''], resources: [nodes, nodes/status], verbs: [get, list, watch, patch]}]
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: ClusterRoleBinding
    metadata: {name: flannel}
    roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: flannel}
    subjects: [{kind: ServiceAccount, name: flannel, namespace: kube-system}]
";

/// A DaemonSet for one node. Its pod installs the plug-in and its configuration on the node, and then runs flanneld.
fn manifest(node: &str, plugins: &Plugins) -> String {
    let flannel = json!({
        "type": "flannel",
        "subnetFile": plugins.path("run/subnet.env"),
        "dataDir": plugins.path("flannel"),
        "ipam": {"dataDir": plugins.path("ipam")},
        "delegate": {"isDefaultGateway": true, "hairpinMode": true},
    });
    let ports = json!({"type": "portmap", "capabilities": {"portMappings": true}});
    // This release of the plug-in predates 1.0.0.
    let list = json!({"name": "pods", "cniVersion": "0.3.1", "plugins": [flannel, ports]});
    let network = json!({"Network": "10.42.0.0/16", "EnableNFTables": true, "Backend": {"Type": "vxlan"}});
    let metadata = json!({"name": node, "namespace": "kube-system"});
    let files = json!({"10.conflist": list.to_string(), "network.json": network.to_string()});
    let settings = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": files});

    let mounts =
        ["settings", "bin", "conf", "run"].map(|name| json!({"name": name, "mountPath": format!("/node/{name}")}));
    let copy = |name: &str, file: &str| json!({"name": name, "image": IMAGE, "command": ["cp", file, format!("/node/{name}/")], "volumeMounts": mounts});
    let folder = |name: &str, path: &str| json!({"name": name, "hostPath": {"path": plugins.path(path)}});
    let daemon = json!({
        "name": "flanneld",
        "image": IMAGE,
        "command": ["/flanneld", "--kube-subnet-mgr", "--ip-masq", "--net-config-path=/node/settings/network.json"],
        // The hosts have no default route.
        "args": ["--subnet-file=/node/run/subnet.env", "--iface=eth0"],
        "env": [{"name": "NODE_NAME", "value": node}],
        "securityContext": {"capabilities": {"add": ["NET_ADMIN", "NET_RAW"]}},
        "volumeMounts": mounts,
    });
    let pod = json!({
        "hostNetwork": true,
        "serviceAccountName": "flannel",
        "nodeSelector": {"kubernetes.io/hostname": node},
        "tolerations": [{"operator": "Exists"}],
        "initContainers": [copy("bin", "/flannel"), copy("conf", "/node/settings/10.conflist")],
        "containers": [daemon],
        "volumes": [
            {"name": "settings", "configMap": {"name": node}},
            folder("bin", "bin"),
            folder("conf", "net.d"),
            folder("run", "run"),
        ],
    });
    let labels = json!({"flannel": node});
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    let daemon_set = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata, "spec": spec});
    json!({"apiVersion": "v1", "kind": "List", "items": [settings, daemon_set]}).to_string()
}

const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: a1}
spec: {podSelector: {matchLabels: {app: a1}}, ingress: [{from: [{podSelector: {matchLabels: {may: enter}}}]}]}
";

#[test]
#[ignore = "needs flannel, which `tests/run flannel` builds"]
fn flannel_takes_over_the_pods_of_two_hosts() {
    let plugins = [Plugins::new(), Plugins::new()];
    let [[conf, bin], agent_flags] = plugins.each_ref().map(Plugins::flags);
    let mut cluster = Cluster::of(1, 0, &["--flannel-backend=none", &conf, &bin]);
    let agent = cluster.add(Role::Agent, &agent_flags.each_ref().map(String::as_str));
    cluster.start(agent);
    node_is(&mut cluster, 0, agent, "True");
    let kubectl = |args: &[&str]| cluster.kubectl(0, args);
    let get = |object: &str, path: &str| kubectl(&["get", object, "-o", &format!("jsonpath={{{path}}}")]);
    for node in ["s1", "a1"] {
        let placed = json!({"spec": {"nodeName": node}}).to_string();
        kubectl(&["run", node, "--image=coracle.local/hello", &format!("--labels=app={node}"), "--overrides", &placed])
            .unwrap();
    }
    kubectl(&["expose", "pod/a1", "--port=80", "--target-port=8080", "--type=NodePort", "--cluster-ip=10.43.0.80"])
        .unwrap();
    shows("NetworkNotReady", || kubectl(&["get", "events"]));

    import_image(&cluster, plugins[0].path("image"));
    cluster.apply(0, ACCOUNT);
    cluster.apply(0, &manifest("s1", &plugins[0]));
    cluster.apply(0, &manifest("a1", &plugins[1]));
    for (node, plugins) in ["s1", "a1"].iter().zip(&plugins) {
        kubectl(&["rollout", "status", "-n", "kube-system", "daemonset", node, "--timeout=180s"]).unwrap();
        shows("Running", || get(&format!("pod/{node}"), ".status.phase"));
        assert_eq!(plugins.leases(), [get(&format!("pod/{node}"), ".status.podIP").unwrap()]);
        let unavailable = r#".status.conditions[?(@.type=="NetworkUnavailable")].reason"#;
        shows("FlannelIsUp", || get(&format!("node/{node}"), unavailable));
    }
    let [client, server] = ["pod/s1", "pod/a1"].map(|pod| get(pod, ".metadata.uid").unwrap());
    let url = format!("http://{}:8080/", get("pod/a1", ".status.podIP").unwrap());
    shows("a1", || fetch_in_pod(&client, &url));
    shows("a1", || fetch_in_pod(&client, "http://10.43.0.80/"));
    shows("a1", || cluster.fetch(0, "http://10.43.0.80/"));
    let node_port = get("service/a1", ".spec.ports[0].nodePort").unwrap();
    shows("a1", || cluster.fetch(agent, &format!("http://{}:{node_port}/", cluster.hosts[0].address)));
    shows("10.43.0.1\n", || resolve_in_pod(&server));
    shows("", || cluster.hosts[0].coracle(&["status"]));

    cluster.apply(0, POLICY);
    shows("curl: (28)", || Ok(fetch_in_pod(&client, &url).unwrap_or_else(|error| error)));
    kubectl(&["label", "pod/s1", "may=enter"]).unwrap();
    shows("a1", || fetch_in_pod(&client, &url));

    kubectl(&["delete", "pods", "--all", "--timeout=120s"]).unwrap();
    assert_eq!(plugins.each_ref().map(Plugins::leases).concat(), [""; 0]);
}
