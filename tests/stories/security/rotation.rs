//! The cluster's keys are replaced while it serves.

use std::path::Path;

use base64::Engine;
use serde_json::Value;

use crate::assert_eventually;
use crate::cluster::agents::node_is;
use crate::cluster::hosts::{Cluster, Role};
use crate::harness::{Server, binary, output, run};

const TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

fn rotate(server: &Server, flags: &[&str]) -> String {
    let mut command = server.host.command(binary());
    command.args(["certificate", "rotate-ca"]).args(flags).arg("--data-dir").arg(server.data_dir());
    String::from_utf8(run(&mut command).stdout).unwrap()
}

fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).unwrap()
}

/// A pod that does nothing, under the default service account.
fn sleeper(server: &Server) {
    let args = ["run", "sleeper", "--image=coracle.local/hello", "--restart=Never", "--", "sleep", "100000"];
    server.kubectl(&args);
    server.kubectl(&["wait", "pod/sleeper", "--for=condition=Ready", "--timeout=60s"]);
}

/// What a client without an account of its own may see with a token, by a CA file alone.
fn by_token(server: &Server, ca: &Path, token: &str) -> Result<String, String> {
    let mut command = server.host.command("curl");
    command.args(["-sS", "-o", "/dev/null", "-w", "%{http_code}", "--max-time", "60", "--cacert"]).arg(ca);
    command.args(["-H", &format!("Authorization: Bearer {token}"), "https://127.0.0.1:6443/api"]);
    output(&mut command)
}

/// What the certificate of a kubeconfig is worth to a client that trusts anybody.
fn by_certificate(server: &Server, kubeconfig: &Path) -> String {
    let config: Value = serde_yaml::from_str(&read(kubeconfig)).unwrap();
    let mut command = server.host.command("curl");
    command.args(["-sS", "-k", "-o", "/dev/null", "-w", "%{http_code}", "--max-time", "60"]);
    for (flag, field) in [("--cert", "client-certificate-data"), ("--key", "client-key-data")] {
        let text = config["users"][0]["user"][field].as_str().unwrap();
        let file = server.dir.path().join(field);
        std::fs::write(&file, base64::engine::general_purpose::STANDARD.decode(text).unwrap()).unwrap();
        command.arg(flag).arg(file);
    }
    String::from_utf8(run(command.arg("https://127.0.0.1:6443/api")).stdout).unwrap()
}

#[test]
fn what_was_stolen_is_worth_nothing_a_moment_later_and_pods_go_on() {
    let server = Server::start(&[]);
    sleeper(&server);
    let data = server.data_dir().join("server");
    let stolen = server.dir.path().join("stolen");
    std::fs::create_dir(&stolen).unwrap();
    for (from, to) in [
        (server.kubeconfig(), "kubeconfig"),
        (data.join("cluster.key"), "cluster.key"),
        (data.join("token"), "token"),
        (data.join("tls/server-ca.crt"), "ca.crt"),
    ] {
        std::fs::copy(from, stolen.join(to)).unwrap();
    }
    let token = server.kubectl(&["create", "token", "default", "--duration=24h"]);
    let in_pod = || server.kubectl_try(&["exec", "sleeper", "--", "/bin/cat", TOKEN]);
    let token_in_pod = in_pod().unwrap();
    assert_eq!(by_token(&server, &stolen.join("ca.crt"), &token), Ok("200".into()));

    let said = rotate(&server, &["--now"]);
    assert!(said.contains("no longer trusted"), "{said}");

    let old = stolen.join("kubeconfig").to_string_lossy().into_owned();
    let refused = server.kubectl_try(&["get", "nodes", "--kubeconfig", &old]).unwrap_err();
    assert!(refused.contains("certificate signed by unknown authority"), "{refused}");
    // Whoever does not care whom he speaks to is not believed either.
    assert_eq!(by_certificate(&server, &stolen.join("kubeconfig")), "401");
    assert_eq!(by_certificate(&server, &server.kubeconfig()), "200");
    let ca = data.join("tls/server-ca.crt");
    assert!(by_token(&server, &stolen.join("ca.crt"), &token).is_err());
    assert_eq!(by_token(&server, &ca, &token), Ok("401".into()));
    assert_ne!(read(data.join("cluster.key")), read(stolen.join("cluster.key")));
    assert_ne!(read(data.join("token")), read(stolen.join("token")));

    // The pod has not noticed, but for its files.
    let fresh = assert_eventually!(60, "the pod has another token", {
        let now = in_pod()?;
        if now == token_in_pod { Err("the old one".to_owned()) } else { Ok(now) }
    });
    assert_eq!(by_token(&server, &ca, &fresh), Ok("200".into()));
    let in_cluster = ["get", "configmap", "kube-root-ca.crt", "-o", r"jsonpath={.data.ca\.crt}"];
    assert_eventually!(60, "pods get the new CA alone", {
        let published = server.kubectl(&in_cluster);
        if published.trim() == read(&ca).trim() { Ok(()) } else { Err(published) }
    });
    let restarts =
        server.kubectl(&["get", "pod", "sleeper", "-o", "jsonpath={.status.containerStatuses[0].restartCount}"]);
    assert_eq!(restarts, "0");
    assert!(!server.log().contains("starting again"));
    let status = rotate(&server, &["--status"]);
    assert!(status.contains("No rotation is in progress"), "{status}");
}

#[test]
fn clients_that_know_only_the_old_ca_go_on_until_its_end() {
    let mut server = Server::start(&[]);
    let copy = server.dir.path().join("copy");
    std::fs::copy(server.kubeconfig(), &copy).unwrap();
    let old_ca = server.dir.path().join("old-ca.crt");
    std::fs::copy(server.data_dir().join("server/tls/server-ca.crt"), &old_ca).unwrap();
    let token = server.kubectl(&["create", "token", "default"]);
    let copy = copy.to_string_lossy().into_owned();
    let good = |server: &Server| {
        server.kubectl(&["get", "nodes", "--kubeconfig", &copy]);
        server.kubectl(&["get", "nodes"]);
        assert_eq!(by_token(server, &old_ca, &token), Ok("200".into()));
    };

    let said = rotate(&server, &["--trust-old-for", "2d"]);
    assert!(said.contains("are trusted until"), "{said}");
    good(&server);
    let status = rotate(&server, &["--status"]);
    assert!(status.contains("in use on 1 of 1 servers and 1 of 1 nodes"), "{status}");
    let again =
        server.host.command(binary()).args(["certificate", "rotate-ca", "--data-dir"]).arg(server.data_dir()).output();
    let again = String::from_utf8(again.unwrap().stderr).unwrap();
    assert!(again.contains("already being replaced"), "{again}");

    server.kill9();
    server.start_again();
    good(&server);

    // It is ended early after all.
    rotate(&server, &["--now"]);
    server.kubectl(&["get", "nodes"]);
    assert!(server.kubectl_try(&["get", "nodes", "--kubeconfig", &copy]).is_err());
}

fn rotation(cluster: &Cluster, server: usize) -> Result<Value, String> {
    let text = cluster.hosts[server].coracle(&["certificate", "rotate-ca", "--status", "-o", "json"])?;
    serde_json::from_str(&text).map_err(|e| format!("{e}: {text}"))
}

fn followed(cluster: &Cluster, server: usize, generation: u64, count: usize) {
    assert_eventually!(120, format!("{count} have followed"), {
        let view = rotation(cluster, server)?;
        let followers = view["followers"].as_array().unwrap();
        let followed = followers.iter().filter(|one| one["progress"] == "followed").count();
        if view["phase"] == "issue" && view["generation"] == generation && followed == count {
            Ok(())
        } else {
            Err(view.to_string())
        }
    });
}

#[test]
fn three_servers_and_their_agents_follow_whoever_dies_or_is_away() {
    let mut cluster = Cluster::of(3, 0, &["--disable-agent"]);
    let agents = [cluster.add(Role::Agent, &[]), cluster.add(Role::Agent, &[])];
    for agent in agents {
        cluster.start(agent);
    }
    for agent in agents {
        node_is(&mut cluster, 0, agent, "True");
    }
    let (old_token, old_agent_token) = (cluster.token("token"), cluster.token("agent-token"));
    cluster.hosts[agents[1]].kill9();

    // The leader dies as soon as it has begun.
    let leader = cluster.wait_leader();
    let path = "/coracle/v1/certificates/rotation";
    let (status, answer) = cluster.call(leader, http::Method::POST, path, None).unwrap();
    assert_eq!(status, 200, "{answer}");
    cluster.hosts[leader].kill9();
    let other = (leader + 1) % 3;
    followed(&cluster, other, 1, 3);

    // Whoever comes back follows, and old tokens still let machines in.
    cluster.start(leader);
    cluster.start(agents[1]);
    let newcomer = cluster.add(Role::Agent, &["--server=https://10.80.0.2:6443"]);
    cluster.hosts[newcomer].flags.push(format!("--token={old_agent_token}"));
    cluster.start(newcomer);
    cluster.wait_ready(leader);
    for agent in [agents[0], agents[1], newcomer] {
        node_is(&mut cluster, leader, agent, "True");
    }
    followed(&cluster, leader, 1, 6);

    // The old ones end at once: nobody needs them.
    cluster.hosts[other].coracle(&["certificate", "rotate-ca", "--now"]).unwrap();
    assert_eventually!(60, "the rotation is over on all servers", {
        for server in 0..3 {
            let view = rotation(&cluster, server)?;
            if !view["phase"].is_null() {
                return Err(view.to_string());
            }
        }
        Ok(())
    });
    cluster.wait_leader();
    for agent in [agents[0], agents[1], newcomer] {
        node_is(&mut cluster, other, agent, "True");
    }

    // An old token is refused by name; a new one lets a server in.
    let late = cluster.add(Role::Server, &["--disable-agent", "--server=https://10.80.0.1:6443"]);
    cluster.hosts[late].flags.push(format!("--token={old_token}"));
    cluster.start(late);
    let log = cluster.hosts[late].wait_for_end(60);
    assert!(log.contains("the current tokens are in DATA/server/token"), "{log}");
    let token = cluster.token("token");
    *cluster.hosts[late].flags.last_mut().unwrap() = format!("--token={token}");
    cluster.start(late);
    cluster.wait_ready(late);

    // An agent that misses an emergency rotation reports that, and joins again by a token of now.
    let away = agents[1];
    cluster.hosts[away].kill9();
    cluster.hosts[other].coracle(&["certificate", "rotate-ca", "--now", "--trust-old-for", "1s"]).unwrap();
    cluster.start(away);
    assert_eventually!(60, "the agent says what is wrong", {
        let log = cluster.hosts[away].log();
        if log.contains("is no successor of the one that this machine trusts") { Ok(()) } else { Err(log) }
    });
    cluster.hosts[away].kill9();
    let token = cluster.token("agent-token");
    cluster.hosts[away].flags.retain(|flag| !flag.starts_with("--token="));
    cluster.hosts[away].flags.push(format!("--token={token}"));
    cluster.start(away);
    node_is(&mut cluster, other, away, "True");
}

#[test]
fn each_phase_survives_the_death_of_a_server() {
    let mut cluster = Cluster::of(3, 0, &["--disable-agent"]);
    let path = "/coracle/v1/certificates/rotation";
    let body = serde_json::json!({ "now": true });
    for (round, phase) in ["seal", "trust", "issue"].into_iter().enumerate() {
        let generation = round as u64 + 1;
        // The leader dies in every round: nobody else moves the rotation on.
        let (victim, other) = (cluster.wait_leader(), (cluster.wait_leader() + 1) % 3);
        let answer = assert_eventually!(60, "a rotation begins", {
            match cluster.call(other, http::Method::POST, path, Some(&body)) {
                Ok((200, answer)) => Ok(answer),
                last => Err(format!("{last:?}")),
            }
        });
        let order = ["seal", "trust", "issue"];
        let at = |view: &Value| order.iter().position(|known| view["phase"] == *known).unwrap_or(order.len());
        if at(&answer) < round {
            assert_eventually!(60, format!("the phase {phase}"), {
                let view = rotation(&cluster, other)?;
                if at(&view) >= round { Ok(()) } else { Err(view.to_string()) }
            });
        }
        cluster.hosts[victim].kill9();
        cluster.start(victim);
        assert_eventually!(120, format!("rotation {generation} is over on all servers"), {
            for server in 0..3 {
                let view = rotation(&cluster, server)?;
                if !view["phase"].is_null() || view["generation"] != generation {
                    return Err(format!("{server}: {view}"));
                }
            }
            Ok(())
        });
        cluster.wait_ready(victim);
    }
}
