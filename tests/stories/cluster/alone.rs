//! A node without an API serves its own pods.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use coracle_common::instance::Instance;
use serde_json::json;

use super::agents::node_is;
use super::hosts::{Cluster, Host, Role};
use crate::assert_eventually;
use crate::harness::{Network, container_of, kill9, output, run};

const TIMEOUT: u64 = 90;
const FIRST: usize = 0;
const NODE: usize = 1;
const CLIENT: usize = 2;
/// The start of a PEM block in a Secret.
const ENCODED_PEM: &str = "LS0tLS1CRUdJTiBQUklWQVRF";
const OBJECTS: &str = "
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: data}
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
- apiVersion: v1
  kind: Pod
  metadata: {name: near, labels: {app: web}}
  spec:
    nodeSelector: {kubernetes.io/hostname: NODE}
    hostname: near
    subdomain: peers
    containers:
    - name: c
      image: coracle.local/hello
      ports: [{name: http, containerPort: 8080, hostPort: 8088}]
      envFrom: [{configMapRef: {name: absent, optional: true}}]
      readinessProbe: {exec: {command: [/bin/cat, /flags/ready]}, periodSeconds: 1, timeoutSeconds: 30, failureThreshold: 1}
      volumeMounts: [{name: flags, mountPath: /flags}, {name: tls, mountPath: /tls}, {name: data, mountPath: /data}]
    volumes:
    - {name: flags, hostPath: {path: FLAGS}}
    - {name: tls, secret: {secretName: tls}}
    - {name: data, persistentVolumeClaim: {claimName: data}}
- apiVersion: v1
  kind: Pod
  metadata: {name: far, labels: {app: web}}
  spec: {nodeName: s1, containers: [{name: c, image: coracle.local/hello, ports: [{name: http, containerPort: 8080}]}]}
- apiVersion: v1
  kind: Pod
  metadata: {name: db, labels: {app: db}}
  spec: {nodeName: NODE, containers: [{name: c, image: coracle.local/hello}]}
- apiVersion: v1
  kind: Pod
  metadata: {name: other}
  spec: {nodeName: NODE, containers: [{name: c, image: coracle.local/hello}]}
- apiVersion: v1
  kind: Service
  metadata: {name: web}
  spec:
    type: LoadBalancer
    selector: {app: web}
    ipFamilyPolicy: RequireDualStack
    clusterIP: 10.43.0.80
    clusterIPs: [10.43.0.80, 'fd43::80']
    ports: [{port: 81, targetPort: http, nodePort: 30080}]
- apiVersion: v1
  kind: Service
  metadata: {name: peers}
  spec: {clusterIP: None, selector: {app: web}}
- apiVersion: v1
  kind: Service
  metadata: {name: db}
  spec: {clusterIP: 10.43.0.81, selector: {app: db}, ports: [{port: 8080}]}
- apiVersion: networking.k8s.io/v1
  kind: NetworkPolicy
  metadata: {name: db}
  spec: {podSelector: {matchLabels: {app: db}}, ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: web}
  spec:
    tls: [{hosts: [web.test], secretName: tls}]
    rules: [{host: web.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 81}}}}]}}]
";

/// The server s1 with the pod `far`, a second node with the other pods, and a client.
struct Site {
    cluster: Cluster,
    files: tempfile::TempDir,
    load_balancer: String,
    /// The uids of two pods.
    near: String,
    other: String,
}

impl Site {
    fn new(role: Role, flags: &[&str]) -> Site {
        let (mut cluster, files) = (Cluster::empty(), tempfile::tempdir().unwrap());
        let families = ["--cluster-cidr=10.42.0.0/16,fd42::/48", "--service-cidr=10.43.0.0/16,fd43::/112"];
        cluster.add(Role::Server, &[&families, flags].concat());
        cluster.add(role, &[]);
        cluster.add(Role::Client, &[]);
        for host in [FIRST, NODE] {
            run(cluster.hosts[host].command("ip").args([
                "addr",
                "add",
                &format!("fd80::1{host}/64"),
                "dev",
                "eth0",
                "nodad",
            ]));
            cluster.start(host);
            cluster.wait_ready(FIRST);
            node_is(&mut cluster, FIRST, host, "True");
        }
        let kubectl = |args: &[&str]| cluster.kubectl(FIRST, args).unwrap();
        kubectl(&["label", "node", "s1", "node.kubernetes.io/exclude-from-external-load-balancers="]);
        let (tls, folder) =
            (rcgen::generate_simple_self_signed(["web.test".to_owned()]).unwrap(), files.path().join("flags"));
        fs::write(files.path().join("ca"), tls.cert.pem()).unwrap();
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("ready"), "").unwrap();
        let data = json!({"tls.crt": tls.cert.pem(), "tls.key": tls.signing_key.serialize_pem()});
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "tls"}, "type": "kubernetes.io/tls", "stringData": data});
        cluster.apply(FIRST, &secret.to_string());
        cluster.apply(
            FIRST,
            &OBJECTS.replace("NODE", &cluster.hosts[NODE].name).replace("FLAGS", &folder.to_string_lossy()),
        );
        kubectl(&["wait", "pods", "--all", "--for=condition=Ready", "--timeout=180s"]);
        let [near, other] = ["near", "other"].map(|pod| kubectl(&["get", "pod", pod, "-o=jsonpath={.metadata.uid}"]));
        let load_balancer = assert_eventually!(TIMEOUT, "the load balancer has an address", {
            Some(kubectl(&["get", "service/web", "-o=jsonpath={.status.loadBalancer.ingress[0].ip}"]))
                .filter(|ip| !ip.is_empty())
                .ok_or(String::new())
        });
        let site = Site { cluster, files, load_balancer, near, other };
        site.leads_to(&["far", "near"]);
        site
    }

    fn node(&self) -> &Host {
        &self.cluster.hosts[NODE]
    }

    /// Waits until exactly these pods respond at `url`, without any failure.
    fn responds(&self, from: usize, url: &str, pods: &[&str]) {
        assert_eventually!(TIMEOUT, format!("{url} leads to {pods:?}"), {
            let mut curl = self.cluster.hosts[from].command("curl");
            curl.args(["-fsSm2", "--noproxy", "*", "--fail-early", "-HConnection: close", "--cacert"])
                .arg(self.files.path().join("ca"));
            let pages =
                output(curl.arg("--resolve").arg(format!("web.test:443:{}", self.node().address)).args([url; 12]))?;
            let seen: BTreeSet<&str> =
                pages.split_whitespace().filter(|word| ["db", "far", "near", "other"].contains(word)).collect();
            if seen.iter().eq(pods) { Ok(()) } else { Err(pages.clone()) }
        });
    }

    /// The same for every way to the Service `web`.
    fn leads_to(&self, pods: &[&str]) {
        self.responds(NODE, "http://10.43.0.80:81/", pods);
        self.responds(NODE, "http://[fd43::80]:81/", pods);
        self.responds(CLIENT, &format!("http://{}:30080/", self.node().address), pods);
        self.responds(CLIENT, &format!("http://{}:81/", self.load_balancer), pods);
        self.responds(CLIENT, "https://web.test/", pods);
    }

    fn names_and_policies_work(&self) {
        let fetch = |uid: &str, name: &str| {
            let script = r#"mount --bind "$0" /etc/resolv.conf && exec curl -sSm2 --noproxy '*' "http://$1.default.svc.cluster.local.:8080/""#;
            let mut command = Network::of(container_of(uid)?).command("unshare");
            command.args(["--mount", "sh", "-c", script]);
            output(command.arg(self.node().data_dir().join("agent/pods").join(uid).join("resolv.conf")).arg(name))
        };
        for (uid, name, pod) in [(&self.other, "near.peers", "near"), (&self.near, "db", "db")] {
            assert_eq!(assert_eventually!(TIMEOUT, name, fetch(uid, name)), format!("Hello from {pod}"));
        }
        let denied = fetch(&self.other, "db").unwrap_err();
        assert!(denied.contains("(28)"), "{denied}");
    }

    fn reports_isolation(&self, expected: bool) {
        assert_eventually!(TIMEOUT, format!("status reports the isolation: {expected}"), {
            let text = self.node().status();
            if text.contains("this node has no API") == expected { Ok(()) } else { Err(text) }
        });
    }

    /// Leaves nothing of the node but its disk, and cuts it off from s1.
    fn shut_down(&mut self) {
        self.node().coracle(&["stop-pods"]).unwrap();
        self.cluster.hosts[NODE].kill9();
        self.cluster.part(&[NODE], &[FIRST]);
        let script =
            r#"nft flush ruleset; findmnt -rno TARGET | grep "^$0/" | sort -r | xargs -r umount -l; rm -rf "$0"/*"#;
        run(self.node().command("sh").args(["-c", script]).arg(Instance::of(&self.node().data_dir()).run_dir()));
        run(self.cluster.hosts[CLIENT].command("ip").args(["neighbour", "flush", "all"]));
    }

    fn key_is_readable_on_disk(&self) -> bool {
        let agent = self.node().data_dir().join("agent");
        let copies = [agent.join("ingress-routes"), agent.join("pods").join(&self.near).join("objects")];
        Command::new("grep").args(["-rq", ENCODED_PEM]).args(copies).status().unwrap().success()
    }
}

#[test]
fn an_agent_boots_without_a_server_and_catches_up_when_it_returns() {
    let mut site = Site::new(Role::Agent, &[]);
    assert!(site.key_is_readable_on_disk());
    site.shut_down();
    site.cluster.start(NODE);
    site.leads_to(&["near"]);
    site.responds(CLIENT, "http://10.80.0.2:8088/", &["near"]);
    site.names_and_policies_work();
    site.reports_isolation(true);

    site.shut_down();
    run(site.node().command("sh").args(["-c", "ip link set eth0 down; ip addr flush eth0"]));
    std::fs::write(site.node().data_dir().join("agent/ingress-routes"), "{").unwrap();
    site.cluster.start(NODE);
    site.responds(NODE, "http://10.43.0.80:81/", &["near"]);
    site.names_and_policies_work();
    super::server_copies::wait_for_status(&site.cluster, NODE, "the cache of the ingress routes is damaged");

    let plug_in = "ip link set eth0 up; ip addr add 10.80.0.2/24 dev eth0; ip addr add fd80::11/64 dev eth0 nodad";
    run(site.node().command("sh").args(["-c", plug_in]));
    site.cluster.switch.heal();
    site.leads_to(&["far", "near"]);
    site.reports_isolation(false);
    site.cluster.kubectl(FIRST, &["label", "pod/far", "app-"]).unwrap();
    site.leads_to(&["near"]);
}

#[test]
fn a_server_without_its_majority_follows_its_pods_and_the_nodes_that_it_reaches() {
    let mut site = Site::new(Role::Server, &["--loadbalancer-pool=10.80.0.200,fd80::200"]);
    site.cluster.hosts[FIRST].kill9();
    let ready = site.files.path().join("flags/ready");
    fs::remove_file(&ready).unwrap();
    site.leads_to(&["far"]);
    kill9(container_of(&site.near).unwrap());
    fs::write(&ready, "").unwrap();
    site.leads_to(&["far", "near"]);

    site.shut_down();
    assert!(!site.key_is_readable_on_disk());
    site.cluster.start(NODE);
    site.leads_to(&["near"]);
    site.names_and_policies_work();
    site.reports_isolation(true);
}
