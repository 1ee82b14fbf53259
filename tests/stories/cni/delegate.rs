//! Plug-ins beside the built-in network.

use super::*;

/// Like Multus: refuses a pod that has `eth0`, delegates to the published network, and adds a link that takes the default route.
const MULTIPLEXER: &str = r#"#!/bin/sh -e
bin=${CNI_PATH%%:*}
cat >/dev/null
echo "$CNI_COMMAND" >>"$bin/calls"
[ "$CNI_COMMAND" = ADD ] || exit 0
ip() { nsenter --net="$CNI_NETNS" ip "$@" >&2; }
if ip link show eth0; then exit 1; fi
"$bin/coracle-cni" <"$bin/../net.d/10-flannel.conflist"
ip link add net1 up type veth peer name unused
ip route replace default dev net1
"#;

#[test]
fn a_multiplexer_delegates_to_the_built_in_network_which_limits_bandwidth() {
    let plugins = Plugins::new();
    plugins.configure("leftover", "1.0.0", &plugins.bridge());
    let mut server = Server::start(&plugins.flags().each_ref().map(String::as_str));
    server.apply(&(plain_pod("early") + &pod("typo", json!({"kubernetes.io/egress-bandwidth": "fast"}), json!([]))));
    wait_ready(&server, "early");
    assert_eq!(plugins.leases(), [""; 0]);
    shows("CNI plug-ins are ignored", || Ok(server.coracle(&["status"])));
    shows(r#"egress-bandwidth is "fast""#, || events(&server, "typo"));
    server.kubectl(&["delete", "pod", "typo", "--timeout=120s"]);

    fs::remove_file(plugins.path("net.d/10.conflist")).unwrap();
    let published = plugins.path("net.d/10-flannel.conflist");
    shows("cbr0", || fs::read_to_string(&published).map_err(|error| error.to_string()));
    plugins.write("bin/multus", MULTIPLEXER);
    plugins.write("net.d/00-multus.conf", r#"{"cniVersion": "1.0.0", "name": "both", "type": "multus"}"#);
    let annotations = json!({"k8s.v1.cni.cncf.io/networks": "lan",
        "kubernetes.io/ingress-bandwidth": "80G", "kubernetes.io/egress-bandwidth": "40M"});
    server.apply(&pod("web", annotations, json!([{"containerPort": 8080, "hostPort": 8099}])));
    wait_ready(&server, "web");
    let web = field(&server, "pod/web", ".metadata.uid");
    shows("default dev net1", || in_pod(&web, &["ip", "route"]));
    shows("10.43.0.1\n", || resolve_in_pod(&web));

    server.kill9();
    on_host(&server, "ip link delete $(ip -br link show type ifb | cut -d' ' -f1)");
    server.start_again();
    shows("web", || server.fetch(&format!("http://{}:8099/", server.host.address), true));
    let queues = on_host(&server, "tc -s qdisc | grep -A1 tbf");
    assert!(
        queues.contains("rate 80Gbit") && queues.contains("rate 40Mbit") && !queues.contains("Sent 0 "),
        "{queues}"
    );
    assert_eq!(field(&server, "pods", ".items[*].status.containerStatuses[0].restartCount"), "0 0");

    server.kubectl(&["delete", "pods", "--all", "--timeout=120s"]);
    assert_no_traces(&server, &plugins);
    assert_eq!(fs::read_to_string(plugins.path("bin/calls")).unwrap().replace("CHECK\n", ""), "ADD\nDEL\n");
    assert!(server.uninstall().status.success());
    assert!(!published.exists() && !plugins.path("bin/coracle-cni").exists());
}
