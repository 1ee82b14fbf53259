//! Flannel's own manifest on two hosts. They share one file system, so each gets a copy with paths of its own.

use serde::Deserialize;
use serde_json::{Value, json};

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
    image.program("/usr/sbin/nft").open_folder("/opt/bin").open_folder("/tmp");
    // It removes rules of iptables also when it uses nftables.
    let multi = "/usr/sbin/xtables-nft-multi";
    image.program(multi).copy_to(Path::new(multi), "/bin/iptables").copy_to(Path::new(multi), "/bin/ip6tables");
    for (name, path) in
        [("flannel", "/flannel"), ("flanneld", "/opt/bin/flanneld"), ("install-conf", "/opt/bin/install-conf")]
    {
        image.copy_to(&programs().join(name), path);
    }
    let nodes: Vec<_> = cluster.hosts.iter().map(|host| host.data_dir()).collect();
    image.import_into(&nodes, IMAGE, json!({"Env": ["PATH=/bin:/usr/sbin"]}));
}

/// Edits the JSON in a key of the ConfigMap.
fn edit(text: &mut Value, change: impl FnOnce(&mut Value)) {
    let mut value = serde_json::from_str(text.as_str().unwrap()).unwrap();
    change(&mut value);
    *text = value.to_string().into();
}

fn manifest(node: &str, plugins: &Plugins) -> String {
    let text = std::fs::read_to_string(programs().join("kube-flannel.yml")).unwrap();
    let mut objects: Vec<Value> =
        serde_yaml::Deserializer::from_str(&text).map(|one| Value::deserialize(one).unwrap()).collect();
    for object in &mut objects {
        match object["kind"].as_str().unwrap() {
            "ConfigMap" => {
                object["metadata"]["name"] = node.into();
                edit(&mut object["data"]["net-conf.json"], |net| {
                    (net["Network"], net["EnableNFTables"]) = ("10.42.0.0/16".into(), true.into());
                });
                edit(&mut object["data"]["cni-conf.json"], |list| {
                    let flannel = &mut list["plugins"][0];
                    flannel["subnetFile"] = json!(plugins.path("run/subnet.env"));
                    flannel["dataDir"] = json!(plugins.path("flannel"));
                    flannel["ipam"] = json!({"dataDir": plugins.path("ipam")});
                    // This release of the plug-in predates 1.0.0.
                    list["cniVersion"] = "0.3.1".into();
                });
            }
            "DaemonSet" => {
                object["metadata"]["name"] = node.into();
                let spec = &mut object["spec"]["template"]["spec"];
                spec["nodeSelector"] = json!({"kubernetes.io/hostname": node});
                for list in ["initContainers", "containers"] {
                    spec[list].as_array_mut().unwrap().iter_mut().for_each(|one| one["image"] = IMAGE.into());
                }
                // The hosts have no default route.
                spec["containers"][0]["args"].as_array_mut().unwrap().push("--iface=eth0".into());
                for volume in spec["volumes"].as_array_mut().unwrap() {
                    match volume["name"].as_str().unwrap().to_owned().as_str() {
                        "flannel-cfg" => volume["configMap"]["name"] = node.into(),
                        "cni" => volume["hostPath"]["path"] = json!(plugins.path("net.d")),
                        "cni-plugin" => volume["hostPath"]["path"] = json!(plugins.path("bin")),
                        other => volume["hostPath"]["path"] = json!(plugins.path(other)),
                    }
                }
            }
            _ => {}
        }
    }
    json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()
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
    cluster.apply(0, &manifest("s1", &plugins[0]));
    cluster.apply(0, &manifest("a1", &plugins[1]));
    for (node, plugins) in ["s1", "a1"].iter().zip(&plugins) {
        kubectl(&["rollout", "status", "-n", "kube-flannel", "daemonset", node, "--timeout=180s"]).unwrap();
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
