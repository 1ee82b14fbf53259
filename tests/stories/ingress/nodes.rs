//! The proxies of a server and an agent: NetworkPolicies, the pool's address, and changes under load.

use std::path::Path;
use std::process::Command;

use serde_json::json;

use super::{HOST, Load, SHOP, output, proxies, proxy_other_than, via, wait_for};
use crate::cluster::agents::node_is;
use crate::cluster::hosts::{Cluster, Role};
use crate::harness::binary;

const POOL: &str = "10.80.0.200";
const SERVER: usize = 0;
const AGENT: usize = 1;
const CLIENT: usize = 2;

/// The pod runs on the server's node.
fn cluster(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::of(1, 0, flags);
    assert_eq!([cluster.add(Role::Agent, &[]), cluster.add(Role::Client, &[])], [AGENT, CLIENT]);
    cluster.start(AGENT);
    node_is(&mut cluster, SERVER, AGENT, "True");
    cluster.kubectl(SERVER, &["cordon", "a1"]).unwrap();
    cluster.apply(SERVER, SHOP);
    for node in [SERVER, AGENT] {
        wait_for("Hello from shop", || output(curl(&cluster, node).arg(format!("http://{HOST}/"))));
    }
    cluster
}

fn curl(cluster: &Cluster, node: usize) -> Command {
    via(cluster.hosts[CLIENT].command("curl"), &cluster.hosts[node].address.to_string())
}

#[test]
fn network_policies_deny_and_admit_the_proxies_of_all_nodes() {
    let cluster = cluster(&[&format!("--loadbalancer-pool={POOL}-{POOL}")]);
    wait_for("Hello from shop", || {
        output(via(cluster.hosts[CLIENT].command("curl"), POOL).arg(format!("http://{HOST}/")))
    });
    let allow = |from: serde_json::Value| {
        let spec = json!({"podSelector": {}, "ingress": [{"from": [from]}]});
        let metadata = json!({"name": "shop"});
        let policy =
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec});
        cluster.apply(SERVER, &policy.to_string());
    };
    let get = |node| output(curl(&cluster, node).args(["--max-time", "1", &format!("http://{HOST}/")]));
    let system = json!({"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}});
    let named =
        |name| json!({"namespaceSelector": system, "podSelector": {"matchLabels": {"app.kubernetes.io/name": name}}});

    allow(named("other"));
    // Connections that exist outlast a policy, so the pod is replaced.
    cluster.kubectl(SERVER, &["delete", "pod", "-l", "app=shop"]).unwrap();
    cluster.kubectl(SERVER, &["wait", "--for=condition=Ready", "pod", "-l", "app=shop", "--timeout=90s"]).unwrap();
    for node in [SERVER, AGENT] {
        wait_for("curl: (28)", || get(node));
    }
    allow(named("traefik"));
    for node in [SERVER, AGENT] {
        wait_for("Hello from shop", || get(node));
    }
    // The name is the proxy's, not its node's.
    let pod = cluster.kubectl(SERVER, &["get", "pod", "-o", "jsonpath={.items[0].status.podIP}"]).unwrap();
    let direct = output(via(cluster.hosts[AGENT].command("curl"), &pod).args(["--max-time", "1", "http://pod:8080/"]));
    assert!(direct.as_ref().is_err_and(|error| error.starts_with("curl: (28)")), "{direct:?}");
}

/// Writes a certificate to `file`, and returns its Secret.
pub fn certificate(file: &Path) -> String {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut parameters = rcgen::CertificateParams::new([HOST.to_owned()]).unwrap();
    parameters.distinguished_name.push(rcgen::DnType::CommonName, file.file_name().unwrap().to_str().unwrap());
    let chain = parameters.self_signed(&key).unwrap().pem();
    std::fs::write(file, &chain).unwrap();
    let data = json!({"tls.crt": chain, "tls.key": key.serialize_pem()});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "shop"}, "type": "kubernetes.io/tls", "stringData": data}).to_string()
}

#[test]
fn no_request_fails_while_pods_certificates_agents_binaries_and_keys_change() {
    let mut cluster = cluster(&[]);
    let directory = tempfile::tempdir().unwrap();
    let [old, new, both, program] = ["old", "new", "both", "coracle"].map(|name| directory.path().join(name));
    let [old_secret, new_secret] = [&old, &new].map(|file| certificate(file));
    std::fs::write(&both, [std::fs::read(&old).unwrap(), std::fs::read(&new).unwrap()].concat()).unwrap();
    let trusting = |cluster: &Cluster, file: &Path| {
        let mut curl = curl(cluster, AGENT);
        curl.args(["--fail-early", "--cacert"]).arg(file).arg(format!("https://{HOST}/[1-5]"));
        curl
    };
    cluster.apply(SERVER, &old_secret);
    let tls = json!({"spec": {"tls": [{"hosts": [HOST], "secretName": "shop"}]}}).to_string();
    cluster.kubectl(SERVER, &["patch", "ingress", "shop", "--type=merge", "-p", &tls]).unwrap();
    wait_for("Hello from shop", || output(&mut trusting(&cluster, &old)));
    let data_dir = cluster.hosts[AGENT].data_dir();
    let first = proxy_other_than(&data_dir, None);
    let mut load = Load::start(trusting(&cluster, &both));

    let before = cluster.kubectl(SERVER, &["get", "pod", "-l", "app=shop", "-o", "name"]).unwrap();
    cluster.kubectl(SERVER, &["rollout", "restart", "deployment/shop"]).unwrap();
    cluster.kubectl(SERVER, &["wait", "--for=delete", &before, "--timeout=90s"]).unwrap();
    load.assert_unbroken("a rolling update");

    cluster.hosts[AGENT].kill9();
    load.assert_unbroken("a crash of the agent");
    cluster.start(AGENT);
    cluster.apply(SERVER, &new_secret);
    wait_for("Hello from shop", || output(&mut trusting(&cluster, &new)));
    load.assert_unbroken("a restart of the agent and a new certificate");
    assert_eq!(proxies(&data_dir), [first]);

    std::fs::copy(binary(), &program).unwrap();
    cluster.hosts[AGENT].stop();
    cluster.hosts[SERVER].stop();
    cluster.hosts[AGENT].program = Some(program.clone());
    cluster.start(AGENT);
    wait_for("2", || Ok(proxies(&data_dir).len().to_string()));
    load.assert_unbroken("the start of another binary without a server");
    cluster.start(SERVER);
    let second = proxy_other_than(&data_dir, Some(first));
    assert_eq!(std::fs::read_link(format!("/proc/{second}/exe")).unwrap(), program);
    load.assert_unbroken("the change to another binary");

    cluster.wait_ready(SERVER);
    cluster.hosts[SERVER].coracle(&["certificate", "rotate-ca"]).unwrap();
    cluster.apply(SERVER, &old_secret);
    wait_for("Hello from shop", || output(&mut trusting(&cluster, &old)));
    load.assert_unbroken("a rotation of the CAs");
    drop(load);

    cluster.hosts[SERVER].coracle(&["node", "revoke", "a1"]).unwrap();
    cluster.apply(SERVER, &new_secret);
    wait_for("Hello from shop", || {
        output(curl(&cluster, SERVER).arg("--cacert").arg(&new).arg(format!("https://{HOST}/")))
    });
    // The revoked node has no key, and the server's proxy takes no more clients from it.
    wait_for("curl: (35)", || output(&mut trusting(&cluster, &new)));
}
