//! An agent with `--metered`. `tests/benchmarks/metered` counts its bytes.

use super::agents::node_is;
use super::hosts::{Cluster, Role};
use crate::assert_eventually;

const READY: &str = r#"jsonpath={.status.conditions[?(@.type=="Ready")]['status','lastTransitionTime']}"#;
const ANNOTATION: &str = r"jsonpath={.metadata.annotations.coracle\.io/metered}";

/// Waits for a renewal that announces the longer period, and returns its time.
fn next_renewal(cluster: &Cluster, previous: &str) -> String {
    assert_eventually!(90, "the lease announces a delay", {
        let time = cluster.kubectl(0, &["get", "lease", "a1", "-n", "kube-node-lease", "-o", ANNOTATION])?;
        if time.is_empty() || time == previous { Err(time) } else { Ok(time) }
    })
}

#[test]
#[ignore = "several periods of the lease"]
fn a_metered_agent_is_not_ready_only_when_it_is_gone() {
    // The grace period is shorter than the pause between the agent's renewals.
    let mut cluster = Cluster::of(1, 0, &["--node-monitor-grace-period=18s", "--node-monitor-period=1s"]);
    let agent = cluster.add(Role::Agent, &["--metered"]);
    cluster.start(agent);
    node_is(&mut cluster, 0, agent, "True");
    let node = |cluster: &Cluster, output: &str| cluster.kubectl(0, &["get", "node", "a1", "-o", output]).unwrap();
    let ready = node(&cluster, READY);
    let first = next_renewal(&cluster, "");
    let second = next_renewal(&cluster, &first);
    let third = next_renewal(&cluster, &second);
    let seconds = |time: &str| time.parse::<jiff::Timestamp>().unwrap().as_second();
    assert!(seconds(&third) - seconds(&second) >= 20, "renewed at {second} and at {third}");
    assert_eq!(node(&cluster, READY), ready);
    assert_eq!(node(&cluster, ANNOTATION), "true");

    let metrics = cluster.kubectl(0, &["get", "--raw", "/api/v1/nodes/a1/proxy/metrics"]).unwrap();
    for kind in ["servers", "peers"] {
        let series = format!(r#"coracle_node_traffic_bytes_total{{kind="{kind}"}} "#);
        assert_ne!(metrics.lines().find_map(|line| line.strip_prefix(&series)).unwrap(), "0");
    }

    // The agent does not poll its Node, so only its watch shows this.
    let status = r#"{"status": {"conditions": [{"type": "Ready", "status": "False"}]}}"#;
    cluster.kubectl(0, &["patch", "node", "a1", "--subresource=status", "-p", status]).unwrap();
    node_is(&mut cluster, 0, agent, "True");

    cluster.part(&[0], &[agent]);
    node_is(&mut cluster, 0, agent, "Unknown");
}
