//! What a cluster uses, and what follows from it.

use crate::assert_eventually;
use crate::harness::Server;
use crate::web::deploy;

/// The pages of the example need more than this, whatever the machine.
const AUTOSCALER: &str = "
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  maxReplicas: 5
  metrics: [{type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: 10Ki}}}]
";

#[test]
fn a_workload_grows_with_what_its_pods_use_and_everybody_can_see_it() {
    let server = Server::start(&[]);
    deploy(&server);
    server.apply(AUTOSCALER);
    // The nodes measure every 15 seconds, and the autoscaler looks as often.
    assert_eventually!(120, "the autoscaler has made it five pods", {
        let size = server.kubectl(&["get", "deployment", "web", "-o", "jsonpath={.spec.replicas}"]);
        if size == "5" { Ok(()) } else { Err(size) }
    });
    // Where collectors look for logs, but for the root: this is not the machine's own instance.
    assert_eventually!(60, "the logs of all five are found", {
        let links = std::fs::read_dir(server.data_dir().join("agent/logs/containers")).map_err(|e| e.to_string())?;
        let found: Vec<_> = links.flatten().filter(|link| link.path().exists()).map(|link| link.file_name()).collect();
        let ours = found.iter().filter(|name| name.to_string_lossy().contains("_default_hello-")).count();
        if ours == 5 { Ok(()) } else { Err(format!("{found:?}")) }
    });
    let pods = server.kubectl(&["top", "pods", "--no-headers"]);
    assert!(pods.contains("web-"), "{pods}");
    let nodes = server.kubectl(&["top", "nodes", "--no-headers"]);
    assert!(nodes.contains('%'), "{nodes}");
    let requests = server.kubectl(&["get", "--raw", "/metrics"]);
    assert!(requests.contains("apiserver_request_total{verb=\"LIST\""), "{requests}");
    let scheduled = server.kubectl(&["get", "--raw", "/metrics?component=scheduler"]);
    assert!(scheduled.contains("scheduler_schedule_attempts_total{result=\"scheduled\""), "{scheduled}");
}
