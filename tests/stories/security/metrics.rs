//! The metrics ports give metrics to those who may read them, and nothing else to anybody.

use crate::assert_eventually;
use crate::cluster::agents::node_is;
use crate::cluster::hosts::{Cluster, Role};
use crate::ingress::{output, wait_for};

const OPEN: &str = "--metrics-bind-address=0.0.0.0";
const PROXY: &str = "--kube-proxy-arg=metrics-bind-address=0.0.0.0";

#[test]
fn metrics_ports_need_a_flag_a_token_and_a_role_and_serve_only_metrics() {
    let mut cluster = Cluster::of(1, 1, &["--disable-agent", "--etcd-expose-metrics", "--tls-san=10.80.0.3", OPEN]);
    let [open, closed] = [cluster.add(Role::Agent, &[OPEN]), cluster.add(Role::Agent, &[PROXY])];
    for agent in [open, closed] {
        cluster.start(agent);
        node_is(&mut cluster, 0, agent, "True");
    }
    let kubectl = |line: String| cluster.kubectl(0, &line.split(' ').collect::<Vec<_>>()).unwrap();
    let accounts = [("viewer", "view"), ("scraper", "system:monitoring"), ("root", "cluster-admin")];
    let [viewer, scraper, root] = accounts.map(|(name, role)| {
        kubectl(format!("create serviceaccount {name}"));
        kubectl(format!("create clusterrolebinding {name} --clusterrole={role} --serviceaccount=default:{name}"));
        kubectl(format!("create token {name}"))
    });
    let foreign = kubectl("create token root --audience=another".to_owned());
    let from = |client: usize, host: usize, port: u16, path: &str, token: &str| {
        let mut curl = cluster.hosts[client].command("curl");
        curl.args(["-sk", "--path-as-is", "-o", "/dev/null", "-w", "%{http_code}"]);
        curl.args(["-H", &format!("Authorization: Bearer {token}")]);
        curl.arg(format!("https://{}:{port}{path}", cluster.hosts[host].address));
        String::from_utf8(curl.output().unwrap().stdout).unwrap()
    };
    let code = |host: usize, port: u16, path: &str, token: &str| from(cluster.clients()[0], host, port, path, token);
    let becomes = |host: usize, path: &str, expected: &str| {
        assert_eventually!(60, format!("{path} gives a node {expected}"), {
            let code = from(open, host, 10250, path, &root);
            if code == expected { Ok(()) } else { Err(code) }
        });
    };

    for path in ["/pods", "/stats/summary", "/healthz"] {
        becomes(closed, path, "200");
        assert_eq!(["", &scraper].map(|token| from(open, closed, 10250, path, token)), ["401", "403"], "{path}");
    }
    for path in ["/exec/default/p/c", "/containerLogs/default/p/c", "/coracle/usage"] {
        becomes(closed, path, "404");
    }
    becomes(open, "/pods", "200");
    assert_eq!([closed, open].map(|host| code(host, 10250, "/pods", &root)), ["000", "404"]);

    let ca = cluster.hosts[0].config.with_extension("crt");
    std::fs::write(&ca, kubectl(r"get configmap kube-root-ca.crt -o jsonpath={.data.ca\.crt}".to_owned())).unwrap();
    let get = |client: usize, scheme: &str, host: usize, port: u16| {
        let url = format!("{scheme}://{}:{port}/metrics", cluster.hosts[host].address);
        output(cluster.hosts[client].command("curl").args(["-sS", &url, "--cacert"]).arg(&ca))
    };
    wait_for("Unauthorized", || get(open, "https", closed, 10250));
    let url = format!("https://{}:10250", cluster.hosts[closed].address);
    let shown = cluster.hosts[open].command("curl").args(["-skv", &url]).output().unwrap().stderr;
    let shown = String::from_utf8_lossy(&shown);
    assert!(shown.contains("subject: CN=system:node\n"), "an agent does not choose its subject: {shown}");
    // The server's certificate has the address of this agent.
    wait_for("curl: (60)", || get(closed, "https", open, 10250));
    let anonymous = |host: usize, port: u16| get(cluster.clients()[0], "http", host, port);
    wait_for("etcd_disk_wal_fsync_duration_seconds_count", || anonymous(0, 2381));
    wait_for("kubeproxy_sync_proxy_rules_duration_seconds_count", || anonymous(closed, 10249));
    wait_for("curl: (7)", || anonymous(open, 10249));

    kubectl("annotate --overwrite namespace kube-system defaults.coracle.io/kubelet-port=false".to_owned());
    becomes(closed, "/metrics", "000");
    becomes(open, "/stats/summary", "404");
    wait_for("curl: (7)", || anonymous(0, 2381));
    wait_for("curl: (7)", || anonymous(closed, 10249));
    assert_eq!(code(closed, 10250, "/metrics", &root), "000");
    for (host, port) in [(open, 10250), (0, 10257), (0, 10259)] {
        for (token, expected) in [("", "401"), ("guess", "401"), (&foreign, "401"), (&viewer, "403"), (&scraper, "200")]
        {
            assert_eq!(code(host, port, "/metrics", token), expected, "{port} {token}");
        }
        assert_eq!(code(host, port, "/metrics/slis", &scraper), "200");
        for path in ["/pods", "/metrics/../pods", "/stats/summary", "/coracle/keys/1", "/api"] {
            assert_eq!(code(host, port, path, &root), "404", "{port} {path}");
        }
    }
    kubectl("delete clusterrolebinding scraper".to_owned());
    assert_eventually!(60, "access ends with the role", {
        let code = code(open, 10250, "/metrics/cadvisor", &scraper);
        if code == "403" { Ok(()) } else { Err(code) }
    });
}
