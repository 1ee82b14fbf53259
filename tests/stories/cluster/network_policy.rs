//! NetworkPolicies on a server and an agent.

use serde_json::{Value, json};

use super::agents::node_is;
use super::hosts::{Cluster, Host, Role};
use crate::assert_eventually;
use crate::harness::{Network, container_of, run};

const POLICIES: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress: [{from: [{podSelector: {matchLabels: {app: web}}}], ports: [{port: http}]}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: dns-only}
spec:
  podSelector: {matchLabels: {app: jailed}}
  egress:
    - to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
          podSelector: {matchLabels: {k8s-app: kube-dns}}
      ports: [{port: 53, protocol: UDP}, {port: 53}]
";

fn get(cluster: &Cluster, object: &str, path: &str) -> String {
    assert_eventually!(120, format!("{object} has {path}"), {
        let value = cluster.kubectl(0, &["get", object, "-o", &format!("jsonpath={{{path}}}")])?;
        if value.is_empty() { Err(value) } else { Ok(value) }
    })
}

fn create_pod(cluster: &Cluster, host: usize, name: &str, app: &str, args: &[&str]) {
    let container = json!({ "name": "c", "image": "coracle.local/hello", "args": args,
        "env": [{ "name": "PASSWORD", "value": "hunter2" }], "ports": [{ "name": "http", "containerPort": 8080 }] });
    let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "labels": { "app": app } },
        "spec": { "nodeName": cluster.hosts[host].name, "restartPolicy": "Never", "containers": [container] } });
    cluster.apply(0, &pod.to_string());
}

/// A running pod, whose network namespace is entered without the help of a server.
pub(super) struct Pod {
    pid: u32,
    url: String,
}

impl Pod {
    pub(super) fn start(cluster: &Cluster, host: usize, name: &str) -> Pod {
        create_pod(cluster, host, name, name, &[]);
        let [_, uid, ip] = [".status.containerStatuses[0].state.running", ".metadata.uid", ".status.podIP"]
            .map(|path| get(cluster, &format!("pod/{name}"), path));
        Pod { pid: assert_eventually!(60, "the container runs", container_of(&uid)), url: format!("http://{ip}:8080/") }
    }

    pub(super) fn exits_with(&self, code: i32, command: &[&str]) -> Result<(), String> {
        let output = Network::of(self.pid).command(command[0]).args(&command[1..]).output().unwrap();
        if output.status.code() == Some(code) { Ok(()) } else { Err(format!("{output:?}")) }
    }

    fn fetch(&self, code: i32, url: &str) -> Result<(), String> {
        self.exits_with(code, &["curl", "-sS", "--noproxy", "*", "--connect-timeout", "1", url])
    }

    fn reaches(&self, url: &str) {
        assert_eventually!(60, format!("{url} answers"), self.fetch(0, url));
    }

    /// 28 is curl's exit code for a timeout.
    fn is_denied(&self, url: &str) -> Result<(), String> {
        self.fetch(28, url)
    }
}

fn tables(host: &Host) -> String {
    String::from_utf8(run(host.command("nft").args(["list", "tables"])).stdout).unwrap()
}

fn a_node_reads_only_the_network_view_of_other_pods(cluster: &Cluster) {
    let read = |query: &str| {
        cluster.kubectl(
            0,
            &["get", "--as=system:node:a1", "--as-group=system:nodes", "--raw", &format!("/api/v1/{query}")],
        )
    };
    let list: Value = serde_json::from_str(&read("pods?view=network").unwrap()).unwrap();
    cluster.kubectl(0, &["annotate", "pod/other", "password=hunter2"]).unwrap();
    cluster.kubectl(0, &["label", "pod/other", "seen=yes"]).unwrap();
    let revision = list["metadata"]["resourceVersion"].as_str().unwrap();
    let watch = |from: &str| {
        let query = format!("pods?view=network&watch=true&timeoutSeconds=1&resourceVersion={from}");
        assert_eventually!(
            60,
            "the label shows",
            read(&query).and_then(|text| if text.contains("seen") { Ok(text) } else { Err(text) })
        )
    };
    let changes = watch(revision);
    assert_eq!(changes.lines().count(), 1, "the annotation causes no event: {changes}");
    for text in [list.to_string(), watch("0"), changes] {
        assert!(text.contains("10.42.") && !text.contains("hunter2"), "{text}");
    }
    for query in ["pods", "watch/pods?view=network", "namespaces/default/pods/web?view=network"] {
        assert!(read(query).unwrap_err().contains("Forbidden"), "{query}");
    }
    assert!(read("pods?view=network&fieldSelector=spec.serviceAccountName%3Dx").unwrap_err().contains("must be empty"));
}

#[test]
fn policies_hold_across_nodes_from_the_first_packet_and_over_restarts() {
    let mut cluster = Cluster::of(1, 0, &[]);
    let agent = cluster.add(Role::Agent, &[]);
    cluster.start(agent);
    node_is(&mut cluster, 0, agent, "True");
    let [db, jailed, web, other] = [(agent, "db"), (agent, "jailed"), (0, "web"), (0, "other")]
        .map(|(host, name)| Pod::start(&cluster, host, name));
    cluster.kubectl(0, &["expose", "pod/db", "--port=80", "--target-port=http"]).unwrap();
    let service = format!("http://{}/", get(&cluster, "service/db", ".spec.clusterIP"));
    other.reaches(&service);
    jailed.reaches(&web.url);
    a_node_reads_only_the_network_view_of_other_pods(&cluster);

    cluster.apply(0, POLICIES);
    create_pod(&cluster, agent, "new", "jailed", &["wget", &web.url]);
    assert_eq!(get(&cluster, "pod/new", ".status.containerStatuses[0].state.terminated.exitCode"), "1");
    assert!(cluster.kubectl(0, &["logs", "new"]).unwrap().contains("timed out"));
    web.reaches(&service);
    other.is_denied(&service).unwrap();
    let lookup = ["busybox", "nslookup", "-type=a", "db.default.svc.cluster.local", "10.43.0.10"];
    assert_eventually!(60, "the cluster DNS answers", jailed.exits_with(0, &lookup));

    cluster.hosts[0].kill9();
    cluster.hosts[agent].kill9();
    other.is_denied(&db.url).unwrap();
    cluster.start(agent);
    assert_eventually!(60, "the agent is back without a server", jailed.exits_with(0, &lookup));
    other.is_denied(&db.url).unwrap();
    web.reaches(&db.url);

    cluster.hosts[0].flags.push("--disable-network-policy".into());
    cluster.start(0);
    cluster.wait_ready(0);
    cluster.kubectl(0, &["label", "pod/other", "app=web", "--overwrite"]).unwrap();
    other.reaches(&db.url);
    assert_eventually!(60, "the node without enforcement has no table", {
        let tables = tables(&cluster.hosts[0]);
        if tables.contains("-policy-copy") { Err(tables) } else { Ok(()) }
    });

    assert!(tables(&cluster.hosts[agent]).contains("-policy-copy"));
    cluster.hosts[agent].stop();
    cluster.hosts[agent].coracle(&["uninstall", "--yes"]).unwrap();
    assert_eq!(tables(&cluster.hosts[agent]), "");
}
