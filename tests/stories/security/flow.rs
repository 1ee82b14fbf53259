//! One account's requests leave room for everybody else's.

use super::control::Control;
use crate::assert_eventually;
use crate::harness::{Background, Server, run};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

/// Opens connections that send the head of a POST and the begin of its body, and holds them. Says "held" when all are open.
const HALF_SENT: &str = r"
import socket, ssl, sys, time
token, count = sys.argv[1], int(sys.argv[2])
context = ssl.create_default_context()
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
held = []
for _ in range(count):
    connection = context.wrap_socket(socket.create_connection(('127.0.0.1', 6443)))
    connection.sendall((
        'POST /apis/authorization.k8s.io/v1/selfsubjectaccessreviews HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer ' + token
        + '\r\nContent-Type: application/json\r\nContent-Length: 1000\r\n\r\n{').encode())
    held.append(connection)
print('held', flush=True)
time.sleep(600)
";

/// Holds so many half-sent requests of the account `default/default`, which has no rights of its own.
fn hold_half_sent(server: &Server, count: usize) -> Background {
    let token = server.kubectl(&["create", "token", "default"]);
    let mut command = server.host.command("python3");
    command.args(["-c", HALF_SENT, &token, &count.to_string()]).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut attacker = Background(command.spawn().unwrap());
    let mut line = String::new();
    BufReader::new(attacker.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "held\n");
    attacker
}

#[test]
fn half_sent_requests_of_one_account_stop_nobody() {
    let server = Server::start(&[]);
    assert_eventually!(60, "the account exists", server.kubectl_try(&["get", "serviceaccount", "default"]));
    let (control, timeout) = (Control::start(), "--request-timeout=60s");
    let is_served = |args: &[&str]| control.is_served(&|| server.kubectl_try(args).is_ok());
    let _attacker = hold_half_sent(&server, 450);
    assert!(is_served(&["create", "configmap", "c", timeout]), "the administrator's write");
    // The node goes on renewing its lease.
    let lease = || {
        let args = ["get", "lease", "n1", "-n", "kube-node-lease", "-o", "jsonpath={.spec.renewTime}", timeout];
        server.kubectl_try(&args)
    };
    let before = lease().unwrap();
    assert_eventually!(60, "the node renews its lease", {
        let now = lease()?;
        if now != before { Ok(()) } else { Err(now) }
    });
    // And the account's own whole requests.
    let account = "--as=system:serviceaccount:default:default";
    assert!(is_served(&["auth", "can-i", "create", "selfsubjectreviews.authentication.k8s.io", account, timeout]));
}

#[test]
fn answers_say_what_requests_were_taken_for() {
    let server = Server::start(&["--disable-agent"]);
    server.apply(
        r#"
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata: {name: mine}
spec: {type: Limited, limited: {nominalConcurrencyShares: 1, limitResponse: {type: Reject}}}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {name: mine}
spec:
  matchingPrecedence: 1000
  priorityLevelConfiguration: {name: mine}
  rules:
  - subjects: [{kind: User, user: {name: noxu}}]
    nonResourceRules: [{verbs: ["*"], nonResourceURLs: ["*"]}]
"#,
    );
    let dangling = r#"jsonpath={.status.conditions[?(@.type=="Dangling")].status}"#;
    assert_eventually!(60, "the schema has its level", {
        let status = server.kubectl(&["get", "flowschema", "mine", "-o", dangling]);
        if status == "False" { Ok(()) } else { Err(status) }
    });
    let uid = |kind: &str| server.kubectl(&["get", kind, "mine", "-o", "jsonpath={.metadata.uid}"]);
    let (schema, level) = (uid("flowschema"), uid("prioritylevelconfiguration"));
    let headers = |user: &str| {
        let args = ["version", "-v=8", "--as", user, "--as-group=system:authenticated"];
        let mut command = server.host.command("kubectl");
        let output = run(command.arg("--kubeconfig").arg(server.kubeconfig()).args(args));
        String::from_utf8_lossy(&output.stderr).to_lowercase()
    };
    assert_eventually!(60, "the schema is in force", {
        let seen = headers("noxu");
        if seen.contains(&schema) && seen.contains(&level) { Ok(()) } else { Err(seen) }
    });
    let other = headers("foo");
    assert!(other.contains("x-kubernetes-pf-flowschema-uid") && !other.contains(&schema), "{other}");

    server.kubectl(&["delete", "prioritylevelconfiguration", "mine"]);
    assert_eventually!(60, "the schema dangles", {
        let status = server.kubectl(&["get", "flowschema", "mine", "-o", dangling]);
        if status == "True" { Ok(()) } else { Err(status) }
    });
    let levels = server.kubectl(&["get", "--raw", "/debug/api_priority_and_fairness/dump_priority_levels"]);
    assert!(levels.contains("workload-low,") && !levels.contains("mine"), "{levels}");
    let refused =
        server.kubectl_try(&["patch", "flowschema", "catch-all", "--type=merge", "-p", r#"{"spec":{"rules":[]}}"#]);
    assert!(refused.unwrap_err().contains("spec of 'catch-all' must equal the fixed value"));
}
