//! A node that waits for a cloud controller manager, whose part the story plays. `tests/run cloud` has upstream's controllers.

use crate::assert_eventually;
use crate::harness::Server;

const WAITS: &str = "waits for a cloud controller manager";

#[test]
fn a_node_waits_for_the_cloud_and_keeps_what_it_sets() {
    let flags =
        ["--disable-cloud-controller", "--kubelet-arg=cloud-provider=external", "--kubelet-arg=provider-id=sky://1"];
    let mut server = Server::start(&flags);
    let get =
        |server: &Server, path: &str| server.kubectl_try(&["get", "node", "n1", "-o", &format!("jsonpath={path}")]);
    let registered =
        assert_eventually!(60, "the node registers", get(&server, "{.spec.providerID} {.spec.taints[*].key}"));
    assert!(
        registered.starts_with("sky://1 ") && registered.contains("node.cloudprovider.kubernetes.io/uninitialized")
    );
    let status_has = |server: &Server, expected: bool| {
        let status = server.coracle(&["status"]);
        if status.contains(WAITS) == expected { Ok(()) } else { Err(status) }
    };
    assert_eventually!(60, "status explains the wait", status_has(&server, true));

    let addresses =
        r#"[{"op": "add", "path": "/status/addresses/0", "value": {"type": "ExternalIP", "address": "203.0.113.9"}}]"#;
    server.kubectl(&["patch", "node", "n1", "--subresource=status", "--type=json", "-p", addresses]);
    server.kubectl(&["label", "node", "n1", "node.kubernetes.io/instance-type=large"]);
    server.kubectl(&["taint", "node", "n1", "node.cloudprovider.kubernetes.io/uninitialized-"]);
    server.restart_with(&[&flags[..], &["--max-pods=7"]].concat());
    assert_eventually!(60, "the node has written its status", {
        get(&server, "{.status.capacity.pods}").and_then(|pods| if pods == "7" { Ok(()) } else { Err(pods) })
    });
    let kept = get(&server, r"{.status.addresses[0].address} {.metadata.labels.node\.kubernetes\.io/instance-type}");
    assert_eq!(kept.unwrap(), "203.0.113.9 large");
    assert_eventually!(60, "the wait is over", status_has(&server, false));
}
