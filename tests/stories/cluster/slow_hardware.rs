//! The life of a cluster on the slowest hardware that docs/high-availability.md names.

use std::time::{Duration, Instant};

use serde_json::json;

use super::accidents::traits::Traits;
use super::hosts::{Cluster, Role};
use super::upgrade::publisher::{Publisher, sha256};
use super::upgrade::upgrade;
use crate::assert_eventually;
use crate::environment::number;
use crate::harness::binary;

/// Seconds for one step.
const STEP: u64 = 900;
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const SECRET_BYTES: usize = 500_000;
/// More than the window of a stream in the tunnel, and more than one part of a binary.
const TRANSFER_BYTES: usize = 300_000;

struct Site {
    traits: Traits,
    cluster: Cluster,
    publisher: Publisher,
    begun: Instant,
}

impl Site {
    /// The first server has the clients. The last server and the agent have the pods.
    fn join(traits: &str, servers: usize) -> Site {
        let traits = Traits(traits.to_owned());
        let mut site = Site { traits, cluster: Cluster::empty(), publisher: Publisher::new(), begun: Instant::now() };
        for number in 0..=servers {
            let index = site.cluster.add(if number < servers { Role::Server } else { Role::Agent }, &[]);
            let host = &mut site.cluster.hosts[index];
            host.program = Some(site.publisher.install(&host.name));
            site.traits.equip(host);
            let node = format!("node/{}", host.name);
            site.cluster.start(index);
            site.await_ready(&node);
        }
        site
    }

    fn report(&self, step: &str) {
        println!("{}: {step} after {} s", self.traits.0, self.begun.elapsed().as_secs());
    }

    fn eventually(&self, what: &str, attempt: impl Fn() -> Result<String, String>) {
        assert_eventually!(STEP, what, attempt().inspect_err(|_| std::thread::sleep(POLL_INTERVAL)));
        self.report(what);
    }

    fn await_ready(&self, object: &str) {
        let wait = || self.cluster.kubectl(0, &["wait", "--for=condition=Ready", object]);
        self.eventually(&format!("{object} is Ready"), wait);
    }

    fn kubectl(&self, args: &[&str]) -> String {
        self.cluster.kubectl(0, args).unwrap()
    }

    fn run_pods(&self) {
        let file = self.publisher.dir.path().join("blob");
        std::fs::write(&file, (0..SECRET_BYTES).map(|_| rand::random::<u8>()).collect::<Vec<u8>>()).unwrap();
        self.kubectl(&["create", "secret", "generic", "large", &format!("--from-file={}", file.display())]);
        let nodes = self.nodes_with_pods();
        for node in &nodes {
            self.cluster.apply(0, &pod(node));
        }
        for node in nodes {
            self.await_ready(&format!("pod/{node}"));
            let sum = self.kubectl(&["exec", node, "--", "/busybox", "sha256sum", "/secret/blob"]);
            assert!(sum.starts_with(&sha256(&file)), "{sum}");
            assert_eq!(self.kubectl(&["logs", node]).matches('x').count(), TRANSFER_BYTES);
        }
        self.report("exec and logs have worked");
        self.assert_nodes_stayed_ready();
    }

    fn assert_pods_kept_running(&self) {
        let wanted = sha256(&self.publisher.dir.path().join("blob"));
        for node in self.nodes_with_pods() {
            self.await_ready(&format!("pod/{node}"));
            self.eventually(&format!("exec works on {node}"), || {
                let sum = self.cluster.kubectl(0, &["exec", node, "--", "/busybox", "sha256sum", "/secret/blob"])?;
                if sum.starts_with(&wanted) { Ok(sum) } else { Err(sum) }
            });
            let restarts =
                self.kubectl(&["get", "pod", node, "-o=jsonpath={.status.containerStatuses[0].restartCount}"]);
            assert_eq!(restarts.trim(), "0", "{node}");
        }
    }

    fn nodes_with_pods(&self) -> Vec<&str> {
        self.cluster.hosts.iter().rev().take(2).map(|host| host.name.as_str()).collect()
    }

    fn assert_nodes_stayed_ready(&self) {
        assert_eq!(self.kubectl(&["get", "events", "-A", "--field-selector=reason=NodeNotReady", "-o", "name"]), "");
    }

    fn status_names(&self, parts: &[&str]) {
        self.eventually("status names the slow hardware", || {
            let first = &self.cluster.hosts[0];
            let status = first.command(binary()).args(["status", "--data-dir"]).arg(first.data_dir()).output().unwrap();
            let text = String::from_utf8(status.stdout).unwrap();
            if parts.iter().all(|part| text.contains(part)) { Ok(text) } else { Err(text) }
        });
    }

    /// A whole binary would take hours on the thin link, so the release is a long script that executes it.
    fn save_and_upgrade(&self) {
        let first = &self.cluster.hosts[0];
        let saved = first.coracle(&["snapshot", "save"]).unwrap();
        first.coracle(&["snapshot", "verify", saved.split_whitespace().next().unwrap()]).unwrap();
        let release = self.publisher.flawed("0.2.0", &format!("exec \"$real\" \"$@\"\n{}", "#".repeat(TRANSFER_BYTES)));
        self.eventually("the upgrade can begin", || upgrade(first, &[&release, "--dry-run"]));
        println!("{}", upgrade(first, &[&release]).unwrap());
        let wanted = sha256(&Publisher::binary_of(&release));
        for host in &self.cluster.hosts {
            self.eventually(&format!("{} is upgraded", host.name), || {
                let installed = sha256(host.program.as_ref().unwrap());
                if installed == wanted { Ok(installed) } else { Err(installed) }
            });
            self.await_ready(&format!("node/{}", host.name));
        }
        self.assert_pods_kept_running();
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.cluster.hosts.iter().for_each(|host| self.traits.remove(host));
    }
}

fn pod(node: &str) -> String {
    let script =
        format!("/busybox head -c {TRANSFER_BYTES} /dev/zero | /busybox tr '\\0' x; echo; exec /busybox sleep 9999");
    let container = json!({
        "name": "main", "image": "coracle.local/hello", "command": ["/busybox", "sh", "-c", script],
        "volumeMounts": [{"name": "secret", "mountPath": "/secret"}, {"name": "busybox", "mountPath": "/busybox"}],
    });
    let busybox = json!({"name": "busybox", "hostPath": {"path": "/bin/busybox"}});
    let secret = json!({"name": "secret", "secret": {"secretName": "large"}});
    let spec = json!({"nodeName": node, "containers": [container], "volumes": [secret, busybox]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": node}, "spec": spec}).to_string()
}

#[test]
#[ignore = "tests/run slow-hardware"]
fn a_server_and_an_agent_work_behind_thin_links() {
    let rate = number("KBITS", 64);
    let site = Site::join(&format!("thin-link={rate}@s3 long-link=300@s3 thin-link={rate}@a1 long-link=300@a1"), 3);
    site.run_pods();
    site.status_names(&["the link to server s3 has a round trip", "the link to node a1 has a round trip"]);
    site.eventually("status finds no problem", || site.cluster.hosts[0].coracle(&["status"]));
    site.save_and_upgrade();
    // This does not hold on slow disks, where a server's restart can exceed its node's grace period.
    site.assert_nodes_stayed_ready();
}

#[test]
#[ignore = "tests/run slow-hardware"]
fn a_cluster_works_with_syncs_of_five_seconds() {
    let site = Site::join(&format!("slow-sync={}", number("SYNC_MILLISECONDS", 5000)), 2);
    site.run_pods();
    site.status_names(&["the disk of server s2 takes"]);
    site.save_and_upgrade();
}
