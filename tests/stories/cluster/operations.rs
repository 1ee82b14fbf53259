//! What an administrator does when machines come and go: short tokens, revocation, a lost majority, a restore.

use std::path::Path;

use super::agents::node_is;
use super::hosts::{Cluster, Role, moved};
use crate::assert_eventually;

const NO_AGENT: &str = "--disable-agent";

/// Starts one more machine with this token.
fn join(cluster: &mut Cluster, role: Role, token: &str, flags: &[&str]) -> usize {
    let (server, token) = (format!("--server=https://{}", cluster.hosts[0].api()), format!("--token={token}"));
    let host = cluster.add(role, &[&[server.as_str(), token.as_str()], flags].concat());
    cluster.start(host);
    host
}

/// The status code of a request to `server` with these arguments of curl.
fn code(cluster: &Cluster, server: usize, path: &str, arguments: &[&str]) -> String {
    let mut curl = cluster.hosts[0].command("curl");
    curl.args(["-skm20", "-o/dev/null", "-w%{http_code}"]).args(arguments);
    let output = curl.arg(format!("https://{}{path}", cluster.hosts[server].api())).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

fn copy(from: &Path, to: &Path) -> String {
    std::fs::copy(from, to).unwrap();
    to.to_str().unwrap().to_owned()
}

#[test]
fn servers_join_with_a_short_token_and_the_last_one_reports_that_it_has_no_majority() {
    let mut cluster = Cluster::empty();
    let first = cluster.add(Role::Server, &[NO_AGENT, "--token=hunter2", "--agent-token=swordfish"]);
    cluster.start(first);
    cluster.wait_ready(first);
    assert_eq!(cluster.token("node-token"), cluster.token("token"));
    assert_eq!(code(&cluster, first, "/ping", &[]), "200");
    for (token, reason) in [("swordfish", "a token for agents"), ("hunter3", "did not prove that it knows the token")] {
        let host = join(&mut cluster, Role::Server, token, &[NO_AGENT]);
        let log = cluster.hosts[host].wait_for_end(60);
        assert!(log.contains(reason) && !log.contains(token), "{log}");
    }
    let others = [(); 2].map(|()| join(&mut cluster, Role::Server, "hunter2", &[NO_AGENT]));
    for host in others {
        cluster.wait_ready(host);
    }

    let leader = cluster.wait_leader();
    for host in [first, others[0], others[1]].into_iter().filter(|host| *host != leader) {
        cluster.hosts[host].kill9();
    }
    let (_, status) = assert_eventually!(60, "the former leader is not ready", {
        let ready = code(&cluster, leader, "/readyz", &[]);
        if ready == "500" {
            cluster.get(leader, "/coracle/v1/status").map_err(|e| format!("{e:?}"))
        } else {
            Err(ready)
        }
    });
    let problems = status["problems"].to_string();
    assert!(status["role"] == "follower" && status["leader"].is_null(), "{status}");
    assert!(problems.contains("no majority") && problems.contains("--cluster-reset"), "{problems}");
    assert!(!problems.contains("member remove"), "{problems}");
    for command in
        [&["member", "remove", "s1"][..], &["token", "rotate"], &["token", "create"], &["node", "revoke", "a1"]]
    {
        // A killed server counts as reachable until its last contact has timed out.
        assert_eventually!(60, format!("{command:?} names the lost majority"), {
            let refused = cluster.hosts[leader].coracle(command).unwrap_err();
            if refused.contains("no majority") && refused.contains("--cluster-reset") { Ok(()) } else { Err(refused) }
        });
    }
    let refused = cluster.kubectl(leader, &["get", "--raw", "/api/v1/namespaces"]).unwrap_err();
    assert!(refused.contains("no majority"), "{refused}");
}

#[test]
fn a_revoked_node_stays_out_across_a_restore_and_its_name_can_be_used_again() {
    let mut cluster = Cluster::of(1, 0, &[NO_AGENT, "--token=hunter2"]);
    let scratch = tempfile::tempdir().unwrap();
    let agent = join(&mut cluster, Role::Agent, "hunter2", &[]);
    node_is(&mut cluster, 0, agent, "True");
    let credentials = cluster.hosts[agent].data_dir().join("agent/client.pem");
    let stolen = copy(&credentials, &scratch.path().join("stolen.pem"));
    let by_certificate = |cluster: &Cluster, file: &str| code(cluster, 0, "/api/v1/nodes/a1", &["--cert", file]);
    let pod = ["run", "web", "--image=coracle.local/hello", r#"--overrides={"spec":{"nodeName":"a1"}}"#];
    assert_eventually!(60, "a pod is created", cluster.kubectl(0, &pod));
    let token = ["create", "token", "default", "--bound-object-kind=Pod", "--bound-object-name=web"];
    let bearer = format!("Authorization: Bearer {}", cluster.kubectl(0, &token).unwrap());
    let by_token = |cluster: &Cluster| code(cluster, 0, "/api", &["-H", &bearer]);
    assert_eq!([by_certificate(&cluster, &stolen), by_token(&cluster)], ["200", "200"]);
    let saved = cluster.hosts[0].coracle(&["snapshot", "save"]).unwrap();
    let snapshot = saved.split_whitespace().next().unwrap();

    cluster
        .kubectl(0, &["create", "rolebinding", "view", "--clusterrole=view", "--serviceaccount=default:default"])
        .unwrap();
    let watches = [("services", ["--cert", &stolen]), ("namespaces/default/services", ["-H", &bearer])];
    let watches = watches.map(|(path, credential)| {
        let output = tempfile::NamedTempFile::new().unwrap();
        let mut curl = cluster.hosts[0].command("curl");
        curl.args(["-skNm120", "-o"]).arg(output.path()).args(credential);
        let watch = curl.arg(format!("https://{}/api/v1/{path}?watch=1", cluster.hosts[0].api())).spawn().unwrap();
        assert_eventually!(60, "the watch is open", {
            let events = std::fs::read_to_string(output.path()).unwrap();
            if events.contains("ADDED") { Ok(()) } else { Err(events) }
        });
        watch
    });
    assert!(cluster.hosts[0].coracle(&["node", "revoke", "s1"]).unwrap_err().contains("member remove s1"));
    assert!(cluster.hosts[0].coracle(&["node", "revoke", "a9"]).unwrap_err().contains("there is no node"));
    let printed = cluster.hosts[0].coracle(&["node", "revoke", "a1"]).unwrap();
    assert!(printed.contains("coracle token rotate"), "{printed}");
    assert_eq!([by_certificate(&cluster, &stolen), by_token(&cluster)], ["401", "401"]);
    assert_eq!(cluster.get(0, "/api/v1/nodes/a1").unwrap().0, 404);
    cluster.hosts[agent].wait_for_status("the node was revoked");
    for mut watch in watches {
        assert_eventually!(60, "the watch ends", watch.try_wait().unwrap().ok_or_else(|| "open".to_owned()));
    }

    cluster.hosts[0].coracle(&["token", "rotate"]).unwrap();
    let rotated = cluster.token("token");
    cluster.hosts[0].stop();
    cluster.hosts[0].coracle(&["snapshot", "restore", snapshot]).unwrap();
    cluster.start(0);
    cluster.wait_ready(0);
    assert_eq!([by_certificate(&cluster, &stolen), by_token(&cluster)], ["401", "401"]);
    assert_eq!(cluster.token("token"), rotated, "the token that the machine holds does not return");
    cluster.kubectl(0, &["delete", "node", "a1"]).unwrap();

    // The same machine with a valid token is refused until it has dropped its node secret.
    cluster.hosts[agent].stop();
    cluster.hosts[agent].flags[1] = format!("--token={rotated}");
    for file in ["agent/cluster.json", "agent/cluster.json.copy"] {
        std::fs::remove_file(cluster.hosts[agent].data_dir().join(file)).unwrap();
    }
    cluster.start(agent);
    assert!(cluster.hosts[agent].wait_for_end(60).contains("were revoked"));
    cluster.hosts[agent].coracle(&["uninstall", "--yes"]).unwrap();
    cluster.start(agent);
    node_is(&mut cluster, 0, agent, "True");
    cluster.hosts[agent].coracle(&["certificate", "rotate"]).unwrap();
    let renewed = by_certificate(&cluster, credentials.to_str().unwrap());
    assert_eq!([renewed, by_certificate(&cluster, &stolen), by_token(&cluster)], ["200", "401", "401"]);
}

#[test]
fn a_restore_does_not_bring_back_a_rotated_token() {
    let mut cluster = Cluster::of(1, 0, &[NO_AGENT]);
    let leaked = cluster.token("token");
    let saved = cluster.hosts[0].coracle(&["snapshot", "save"]).unwrap();
    cluster.hosts[0].coracle(&["token", "rotate"]).unwrap();
    let rotated = assert_eventually!(60, "the file has the new token", {
        let token = cluster.token("token");
        if token == leaked { Err("the old one".to_owned()) } else { Ok(token) }
    });
    cluster.hosts[0].stop();
    cluster.hosts[0].coracle(&["snapshot", "restore", saved.split_whitespace().next().unwrap()]).unwrap();
    cluster.start(0);
    cluster.wait_ready(0);
    assert_eq!(cluster.token("token"), rotated);
}

#[test]
fn a_deleted_node_follows_a_rotation_only_with_a_valid_token() {
    let mut cluster = Cluster::of(1, 0, &[NO_AGENT]);
    let token = cluster.hosts[0].coracle(&["token", "create"]).unwrap();
    // A bootstrap token works without its hash, too.
    let trusted = join(&mut cluster, Role::Agent, token.rsplit("::").next().unwrap(), &[]);
    let stolen = cluster.add(Role::Agent, &[]);
    cluster.start(stolen);
    let delete = |cluster: &mut Cluster, agent: usize| {
        node_is(cluster, 0, agent, "True");
        cluster.kubectl(0, &["delete", "node", &cluster.hosts[agent].name]).unwrap();
        cluster.hosts[agent].stop();
        cluster.start(agent);
        node_is(cluster, 0, agent, "True");
    };
    delete(&mut cluster, trusted);
    delete(&mut cluster, stolen);
    let pem = |agent: usize| cluster.hosts[agent].data_dir().join("agent/client.pem").to_str().unwrap().to_owned();
    let before = std::fs::read(pem(trusted)).unwrap();
    cluster.hosts[0].coracle(&["token", "rotate"]).unwrap();
    cluster.call(0, http::Method::POST, "/coracle/v1/certificates/rotation", None).unwrap();
    assert_eventually!(60, "the node with a valid token has a new certificate, the other is refused", {
        let (renewed, log) = (std::fs::read(pem(trusted)).unwrap() != before, cluster.hosts[stolen].log());
        if renewed && log.contains("was deleted") { Ok(()) } else { Err(log) }
    });
    cluster.hosts[0].coracle(&["certificate", "rotate-ca", "--now"]).unwrap();
    let codes = [trusted, stolen].map(|agent| code(&cluster, 0, "/api", &["--cert", &pem(agent)]));
    assert_eq!(codes, ["200", "401"]);
}

#[test]
fn a_restore_on_a_reinstalled_machine_refuses_bad_input_without_a_trace_and_brings_the_node_back() {
    let mut cluster = Cluster::of(1, 0, &["--secrets-encryption=false"]);
    node_is(&mut cluster, 0, 0, "True");
    let scratch = tempfile::tempdir().unwrap();
    let saved = cluster.hosts[0].coracle(&["snapshot", "save", "--dir", scratch.path().to_str().unwrap()]).unwrap();
    let snapshot = saved.split_whitespace().next().unwrap();
    let key_file = cluster.hosts[0].data_dir().join("server/cluster.key");
    let key = copy(&key_file, &scratch.path().join("key"));
    let (wrong, cut) = (format!("{key}.wrong"), format!("{snapshot}.cut"));
    std::fs::write(&wrong, "ab".repeat(32)).unwrap();
    std::fs::write(&cut, &std::fs::read(snapshot).unwrap()[..1000]).unwrap();
    cluster.hosts[0].stop();
    cluster.hosts[0].coracle(&["uninstall", "--yes"]).unwrap();

    let restore =
        |file: &str, key: &str| cluster.hosts[0].coracle(&["snapshot", "restore", file, "--cluster-key", key]);
    for (file, key, reason) in [(snapshot, &wrong, "cannot be decrypted"), (&cut, &key, "can't be restored")] {
        let refused = restore(file, key).unwrap_err();
        assert!(refused.contains(reason) && !key_file.exists(), "{refused}");
    }
    // What an earlier version has left.
    std::fs::copy(&wrong, &key_file).unwrap();
    restore(snapshot, &key).unwrap();
    cluster.readdress(0, moved(0));
    cluster.start(0);
    cluster.wait_ready(0);
    assert_eventually!(60, "the node reports its new address", {
        let addresses = cluster.kubectl(0, &["get", "node", "s1", "-o", "jsonpath={.status.addresses}"])?;
        if addresses.contains(&moved(0).to_string()) { Ok(()) } else { Err(addresses) }
    });
    assert_eventually!(60, "the membership has the new address", {
        let members = cluster.members(0)?;
        let expected = format!("https://{}", cluster.hosts[0].api());
        if members.len() == 1 && members[0]["address"] == expected { Ok(()) } else { Err(format!("{members:?}")) }
    });
}

#[test]
fn status_reports_a_scheduled_snapshot_that_fails_until_one_succeeds() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path().join("snapshots");
    let flag = format!("--snapshot-dir={}", dir.display());
    let cluster = Cluster::of(1, 0, &[NO_AGENT, "--snapshot-schedule-cron=@every 1s", &flag]);
    let is_reported = |expected: bool| {
        let problems = cluster.get(0, "/coracle/v1/status").unwrap().1["problems"].to_string();
        if problems.contains("scheduled snapshot failed") == expected { Ok(()) } else { Err(problems) }
    };
    assert_eventually!(60, "a file is in the place of the folder", {
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::write(&dir, "").map_err(|error| error.to_string())
    });
    assert_eventually!(60, "the failure is reported", is_reported(true));
    std::fs::remove_file(&dir).unwrap();
    assert_eventually!(60, "it is cleared", is_reported(false));
}
