//! Debian's reference plug-ins.

use serde_json::json;

use super::*;
use crate::ingress::{HOST, SHOP};

const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{podSelector: {matchLabels: {app: shop}}}]}]
  egress: [{to: [{namespaceSelector: {}, podSelector: {matchLabels: {k8s-app: kube-dns}}}]}]
";

const NODE_PORT: &str = "
apiVersion: v1
kind: Service
metadata: {name: early}
spec:
  type: NodePort
  clusterIP: 10.43.0.80
  selector: {app: early}
  ports: [{port: 80, targetPort: 8080, nodePort: 30080}]
";

fn is_denied(uid: &str, url: &str) {
    shows("curl: (28)", || Ok(fetch_in_pod(uid, url).unwrap_or_else(|error| error)));
}

#[test]
fn a_configuration_takes_running_pods_over_and_services_policies_and_ingress_go_on() {
    let plugins = Plugins::new();
    plugins.write("net.d/87-podman-bridge.conflist", r#"{"cniVersion": "1.0.0", "name": "podman", "type": "bridge"}"#);
    let mut server = plugins.server(&["--disable=cni"]);
    shows("True", || {
        server.kubectl_try(&["get", "node/n1", "-o=jsonpath={.status.conditions[?(@.type=='Ready')].status}"])
    });
    let [conf, bin] = plugins.flags();
    server.restart_with(&["--flannel-backend=none", &conf, &bin]);
    server.apply(&format!("{}---{NODE_PORT}", plain_pod("early")));
    wait_ready(&server, "early");
    assert!(
        on_host(&server, "ip -br link").contains("\ncv"),
        "without a configuration a node keeps the built-in network"
    );
    let early = field(&server, "pod/early", ".metadata.uid");

    plugins.configure("pods", "1.0.0", &plugins.bridge());
    let limits = json!({"kubernetes.io/ingress-bandwidth": "80M", "kubernetes.io/egress-bandwidth": "40M"});
    shows("1", || Ok(field(&server, "pod/early", ".status.containerStatuses[0].restartCount")));
    server.apply(&format!("{}---{SHOP}", pod("web", limits, json!([{"containerPort": 8080, "hostPort": 8099}]))));
    server.kubectl(&["rollout", "status", "deployment/shop", "--timeout=120s"]);
    wait_ready(&server, "web");
    assert_eq!(plugins.leases().len(), 3);
    assert!(!on_host(&server, "ip -br link").contains("\ncv"));
    let queues = on_host(&server, "tc qdisc");
    assert!(queues.contains("rate 80Mbit") && queues.contains("rate 40Mbit"), "{queues}");

    let address = &server.host.address;
    shows("web", || server.fetch(&format!("http://{address}:8099/"), true));
    shows("early", || server.fetch(&format!("http://{address}:30080/"), true));
    shows("early", || server.fetch("http://10.43.0.80/", false));
    let [web, web_url] = [".metadata.uid", ".status.podIP"].map(|path| field(&server, "pod/web", path));
    let web_url = format!("http://{web_url}:8080/");
    for client in [&web, &early] {
        shows("early", || fetch_in_pod(client, "http://10.43.0.80/"));
    }
    shows("10.43.0.1\n", || resolve_in_pod(&web));
    shows("shop", || {
        let mut curl = server.host.outside("curl");
        crate::ingress::output(curl.args(["-sSf", "--noproxy", "*", "-H", &format!("Host: {HOST}"), address]))
    });
    server.wait_until_status("the network has no finding", |status| {
        ["overlaps", "cannot", "CNI", "the pod network of"].iter().all(|word| !status.contains(word))
    });

    fetch_in_pod(&early, &web_url).unwrap();
    server.apply(POLICY);
    is_denied(&early, &web_url);
    is_denied(&web, "http://10.43.0.80/");
    let shop = server.kubectl(&["get", "pods", "-l", "app=shop", "-o", "jsonpath={.items[0].metadata.uid}"]);
    shows("web", || fetch_in_pod(&shop, &web_url));
    shows("10.43.0.1\n", || resolve_in_pod(&web));

    // DEL works with the configuration that ADD had, in another process.
    server.kill9();
    std::fs::remove_file(plugins.path("net.d/10.conflist")).unwrap();
    server.start_again();
    shows("pods cannot be attached: there is no CNI configuration", || Ok(server.coracle(&["status"])));
    assert_eq!(field(&server, "pod/early", ".status.containerStatuses[0].restartCount"), "1");
    is_denied(&early, &web_url);
    server.kubectl(&["delete", "pod", "web", "--timeout=120s"]);
    assert_eq!(plugins.leases().len(), 2);
    assert!(!on_host(&server, "iptables -t nat -S").contains("8099"));

    let names: Vec<_> = sandboxes(&server).iter().map(|sandbox| netns_of(sandbox)).collect();
    assert!(names.len() == 2 && names.iter().all(|name| name.exists()), "{names:?}");
    assert!(server.uninstall().status.success());
    assert!(names.iter().all(|name| !name.exists()), "{names:?}");
    assert_eq!(plugins.leases(), [""; 0]);
}

#[test]
fn dns_works_without_the_service_proxy_and_a_node_can_return_to_the_built_in_network() {
    let plugins = Plugins::new();
    let mut server = plugins.server(&["--disable-kube-proxy", "--disable-network-policy"]);
    server.apply(&plain_pod("client"));
    shows("NetworkNotReady", || events(&server, "client"));
    shows("pods cannot be attached", || Ok(server.coracle(&["status"])));
    let ipam = json!({"type": "host-local", "subnet": "10.42.0.0/24", "routes": [{"dst": "0.0.0.0/0"}], "dataDir": plugins.path("ipam")});
    plugins.write(
        "net.d/10.conf",
        &json!({"cniVersion": "0.3.1", "name": "pods", "type": "ptp", "ipam": ipam}).to_string(),
    );
    wait_ready(&server, "client");
    assert_eq!(plugins.leases(), [field(&server, "pod/client", ".status.podIP")]);
    let client = field(&server, "pod/client", ".metadata.uid");
    shows("10.43.0.1\n", || resolve_in_pod(&client));
    assert!(!on_host(&server, "nft list tables").contains("coracle"));
    // What other service proxies select.
    let proxied = ["get", "services", "-A", "-o", "name", "-l", "!service.kubernetes.io/service-proxy-name"];
    assert_eq!(server.kubectl(&proxied), "service/kubernetes");

    let [conf, bin] = plugins.flags();
    server.restart_with(&["--flannel-backend=none", &conf, &bin, "--disable=cni,coredns"]);
    shows("1", || Ok(field(&server, "pod/client", ".status.containerStatuses[0].restartCount")));
    assert_eq!(plugins.leases(), [""; 0]);
    assert!(on_host(&server, "ip -br link").contains("\ncv"));
    assert!(server.kubectl(&proxied).contains("service/kube-dns"));
}
