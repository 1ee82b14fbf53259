//! What was requested is on record.

use std::os::unix::fs::PermissionsExt;

use serde_json::Value;

use crate::assert_eventually;
use crate::harness::Server;

/// The events of a server's own log, but for what its loops do.
fn events(server: &Server) -> Vec<Value> {
    let text = std::fs::read_to_string(server.data_dir().join("server/logs/audit.log")).unwrap_or_default();
    // The last line may still be on its way.
    let complete = text.rfind('\n').map_or("", |end| &text[..end]);
    complete.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn find(server: &Server, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    assert_eventually!(60, what, {
        let events = events(server);
        events.iter().find(|event| wanted(event)).cloned().ok_or_else(|| format!("{events:#?}"))
    })
}

#[test]
fn one_flag_records_who_did_what_and_keeps_secrets_out() {
    let server = Server::start(&["--audit", "--disable-agent"]);
    server.kubectl(&["create", "secret", "generic", "s", "--from-literal=password=hunter2"]);
    server.kubectl(&["create", "configmap", "c", "--from-literal=password=hunter2"]);
    server.kubectl(&["create", "token", "default"]);
    server.kubectl(&["get", "secret", "s", "-o", "yaml"]);
    let of =
        |event: &Value, verb: &str, resource: &str| event["verb"] == verb && event["objectRef"]["resource"] == resource;
    let created = find(&server, "the new secret", |event| of(event, "create", "secrets"));
    assert_eq!((&created["objectRef"]["name"], &created["responseStatus"]["code"]), (&"s".into(), &201.into()));
    assert_eq!((&created["stage"], &created["level"]), (&"ResponseComplete".into(), &"Metadata".into()));
    assert_eq!(created["annotations"]["authorization.k8s.io/decision"], "allow");
    assert!(created["userAgent"].as_str().unwrap().starts_with("kubectl/"), "{created}");
    find(&server, "the reading of the secret", |event| of(event, "get", "secrets"));

    // Whoever is refused, by role, as somebody else or for a wrong token.
    let refused = server.kubectl_try(&["delete", "secret", "s", "--as=jane"]).unwrap_err();
    assert!(refused.contains("cannot delete"), "{refused}");
    let refused = find(&server, "the refusal", |event| of(event, "delete", "secrets"));
    assert_eq!(refused["impersonatedUser"]["username"], "jane");
    assert_eq!(refused["annotations"]["authorization.k8s.io/decision"], "forbid");
    assert_eq!(refused["responseStatus"]["reason"], "Forbidden");
    let mut stranger = server.host.outside("curl");
    let url = format!("https://{}:6443/api/v1/secrets", server.host.address);
    stranger.args(["-sk", "-H", "Authorization: Bearer wrong", "-H", "Audit-ID: the-stranger", "-D", "-", &url]);
    let answer = String::from_utf8(crate::harness::run(&mut stranger).stdout).unwrap().to_lowercase();
    assert!(answer.contains(" 401") && answer.contains("audit-id: the-stranger"), "{answer}");
    let unknown = find(&server, "the stranger", |event| event["auditID"] == "the-stranger");
    assert_eq!(unknown["responseStatus"]["code"], 401);
    assert_eq!(unknown["sourceIPs"][0], server.host.outside_address);

    // What the server does itself is recorded like anybody's.
    find(&server, "the server's own writes", |event| event["user"]["username"] == "system:apiserver");
    let file = server.data_dir().join("server/logs/audit.log");
    let text = std::fs::read_to_string(&file).unwrap();
    for secret in ["hunter2", "aHVudGVyMg", "eyJhbGci"] {
        assert!(!text.contains(secret), "{secret} is in the log");
    }
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn a_server_with_a_broken_policy_does_not_start_and_says_where() {
    let dir = tempfile::tempdir().unwrap();
    let policy = dir.path().join("policy.yaml");
    std::fs::write(&policy, "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n- level: Metadata\n  verb: [get]\n")
        .unwrap();
    let server = Server::start(&["--disable-agent"]);
    let mut command = server.command();
    let output = command.arg(format!("--audit-policy-file={}", policy.display())).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    for part in [&*policy.to_string_lossy(), "rules[0].verb: unknown key", " verbs,", "line 5"] {
        assert!(error.contains(part), "{part} is missing in: {error}");
    }
}

#[test]
fn a_full_disk_stops_nobody_and_is_reported() {
    // Writing to this device fails as on a full disk.
    let server = Server::start(&["--disable-agent", "--audit-log-path=/dev/full", "--audit-log-mode=blocking"]);
    server.kubectl(&["create", "configmap", "c"]);
    assert_eventually!(60, "the loss is logged", {
        let log = server.log();
        if log.contains("audit events were lost") && log.contains("No space left on device") {
            Ok(())
        } else {
            Err(log)
        }
    });
}
