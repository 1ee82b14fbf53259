//! The HelmChartConfig `kube-system/traefik`, and the Service of that name.

use serde_json::json;

use super::{HOST, SHOP, output, via, wait_for};
use crate::cluster::hosts::{Cluster, Role};

const ADDRESS: &str = "10.80.0.205";
const POD_MONITOR: &str = "
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: edge, labels: {release: stack}}
spec:
  namespaceSelector: {matchNames: [kube-system]}
  selector: {matchLabels: {app.kubernetes.io/name: traefik}}
  podMetricsEndpoints: [{port: metrics}]
";

fn define_monitors(cluster: &Cluster) {
    for kind in ["PodMonitor", "ServiceMonitor"] {
        let (group, plural) = ("monitoring.coreos.com", format!("{}s", kind.to_lowercase()));
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let spec = json!({"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]});
        let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.{group}")}, "spec": spec});
        cluster.apply(0, &definition.to_string());
    }
}
const INTERNAL: &str = "10.80.0.206";

#[test]
fn the_values_of_traefiks_chart_apply_until_a_real_traefik_takes_its_service() {
    let mut cluster = Cluster::of(1, 0, &["--loadbalancer-pool=10.80.0.200-10.80.0.210"]);
    let client = cluster.add(Role::Client, &[]);
    let node = cluster.hosts[0].address.to_string();
    let kubectl = |line: &str| cluster.kubectl(0, &Vec::from_iter(line.split(' ')));
    let get = |address: &str, port: u16| {
        output(via(cluster.hosts[client].command("curl"), address).args(["-im2", &format!("http://{HOST}:{port}/?b")]))
    };
    let metadata = json!({"namespace": "kube-system", "name": "traefik"});
    let configure = |more: &str| {
        let values = format!(
            "ports: {{web: {{redirectTo: websecure}}, extra: {{port: 8081, exposedPort: 81, expose: true}}, \
             lan: {{port: 65100, exposedPort: 80, expose: {{lan: true}}}}}}\n\
             service:\n  spec: {{loadBalancerIP: {ADDRESS}}}\n  additionalServices: {{lan: {{loadBalancerIP: {INTERNAL}}}}}\n{more}"
        );
        let config = json!({"apiVersion": "helm.cattle.io/v1", "kind": "HelmChartConfig", "metadata": metadata, "spec": {"valuesContent": values}});
        cluster.apply(0, &config.to_string());
    };
    let findings = || kubectl("-n kube-system get configmap coracle-ingress-problems -o jsonpath={.data}");
    define_monitors(&cluster);
    configure("");
    cluster.apply(0, SHOP);
    wait_for("Hello from shop", || get(ADDRESS, 81));
    wait_for(&format!("https://{HOST}/?b"), || get(ADDRESS, 80));
    wait_for(ADDRESS, || kubectl("get ingress shop"));
    wait_for("Hello from shop", || get(INTERNAL, 80));
    assert!(get(&node, 65100).unwrap_err().contains("curl: (5"));

    cluster.apply(0, POD_MONITOR);
    wait_for("default/edge", || kubectl("get servicemonitors -l release=stack -o yaml"));
    wait_for(&format!("{node}:65420"), || kubectl("-n kube-system get endpoints traefik-proxies"));
    wait_for(r#"service="default-shop-80@kubernetes""#, || {
        get(ADDRESS, 81)?;
        cluster.fetch(0, &format!("http://{node}:65420/metrics"))
    });
    wait_for("curl: (5", || get(&node, 65420));
    configure("logs: {access: {enabled: true}}");
    wait_for(r#""default-shop-shop-example-com@kubernetes""#, || {
        get(ADDRESS, 81)?;
        std::fs::read_to_string(cluster.hosts[0].data_dir().join("agent/logs/traefik.log")).map_err(|it| it.to_string())
    });

    configure("broken: [");
    wait_for("the previous values apply", findings);
    wait_for("Hello from shop", || get(&node, 81));

    configure("  loadBalancerSourceRanges: [192.0.2.0/24]");
    wait_for("curl: (5", || get(&node, 80));
    wait_for("Hello from shop", || {
        output(via(cluster.hosts[0].command("curl"), &node).arg(format!("http://{HOST}:81/")))
    });

    kubectl("-n kube-system delete helmchartconfig traefik").unwrap();
    wait_for("Hello from shop", || get(&node, 80));
    wait_for("ClusterIP", || kubectl("-n kube-system get service traefik"));

    kubectl("-n kube-system run real --image=coracle.local/hello --labels=app.kubernetes.io/name=traefik").unwrap();
    wait_for("NotFound", || kubectl("-n kube-system get service traefik"));
}
