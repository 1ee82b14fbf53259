//! Plug-ins that fail, and what every call receives.

use serde_json::{Value, json};

use super::*;

/// Logs each call. The name of the pod decides how ADD fails, and a file makes other operations fail.
const PLUGIN: &str = r#"#!/bin/sh
dir=$(dirname "$0")/..
input=$(cat)
printf '{"command":"%s","args":"%s","netns":"%s","input":%s}\n' "$CNI_COMMAND" "$CNI_ARGS" "$CNI_NETNS" "$input" >>"$dir/calls"
if [ -e "$dir/fail-$CNI_COMMAND" ]; then echo '{"code":50,"msg":"the daemon is down"}'; exit 1; fi
[ "$CNI_COMMAND" = ADD ] || exit 0
case $CNI_ARGS in
*NAME=hangs*) sleep 600 & echo $! >>"$dir/sleepers"; wait ;;
*NAME=crashes*) echo 'panic: nil map' >&2; exit 2 ;;
*NAME=babbles*) echo 'hello' ;;
*NAME=floods*) yes ;;
*NAME=forgets*) echo '{"cniVersion":"1.1.0"}' ;;
*) echo '{"cniVersion":"1.1.0","ips":[{"address":"10.42.7.7/24"}]}' ;;
esac
"#;

/// The logged calls of an operation, for one pod or (`""`) for any.
fn calls(plugins: &Plugins, command: &str, pod: &str) -> Vec<Value> {
    let log = std::fs::read_to_string(plugins.path("calls")).unwrap_or_default();
    let all = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    all.filter(|call| call["command"] == command && call["args"].as_str().unwrap().contains(pod)).collect()
}

fn node_is_ready(server: &Server, expected: &str) {
    shows(expected, || Ok(field(server, "node/n1", r#".status.conditions[?(@.type=="Ready")].status"#)));
}

#[test]
fn a_plugin_that_hangs_crashes_or_returns_nonsense_fails_only_its_own_pod() {
    let plugins = Plugins::new();
    let capabilities = json!({"dns": true, "cgroupPath": true, "io.kubernetes.cri.pod-annotations": true});
    plugins.configure("test", "1.1.0", &[json!({"type": "moody", "capabilities": capabilities})]);
    let mut server = plugins.server(&["--cni-timeout=4s"]);
    shows(r#"the CNI plug-in "moody" is not an executable file"#, || Ok(server.coracle(&["status"])));
    plugins.write("bin/moody", PLUGIN);
    let failures = [
        ("hangs", "no response within 4s"),
        ("crashes", r#"exit status: 2: "panic: nil map""#),
        ("babbles", r#"invalid result: "hello" is not a JSON object"#),
        ("floods", "its output exceeds 1 MiB"),
        ("forgets", "invalid result: it has no address for eth0"),
    ];
    server.apply(&(failures.map(|(name, _)| plain_pod(name)).concat() + &pod("works", json!({"a": "b"}), json!([]))));
    wait_ready(&server, "works");
    for (name, message) in failures {
        let message = format!(r#"the CNI plug-in "moody" of the network "test" failed in ADD: {message}"#);
        shows(&message, || events(&server, name));
        assert_eventually!(120, format!("DEL for {name}"), calls(&plugins, "DEL", name).pop().ok_or_else(String::new));
    }
    assert_eventually!(120, "its children are killed too", {
        let sleepers = std::fs::read_to_string(plugins.path("sleepers")).unwrap_or_default();
        let sleeper = sleepers.lines().next().ok_or_else(|| "none was started".to_owned())?;
        let command = std::fs::read_to_string(format!("/proc/{sleeper}/cmdline")).unwrap_or_default();
        if command.is_empty() { Ok(()) } else { Err(command) }
    });
    server.kubectl(&[&["delete", "pods", "--timeout=120s"], &failures.map(|(name, _)| name)[..]].concat());

    let adds = calls(&plugins, "ADD", "works");
    if adds.len() > 1 {
        // Only the short timeout, on a busy machine, may cause a second ADD.
        shows("no response within 4s", || events(&server, "works"));
    }
    let add = adds.last().unwrap();
    let uid = field(&server, "pod/works", ".metadata.uid");
    let id = sandboxes(&server).concat().replace(".json", "");
    let arguments = "IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME=works;K8S_POD_INFRA_CONTAINER_ID";
    assert_eq!(add["args"], format!("{arguments}={id};K8S_POD_UID={uid}"));
    assert_eq!(add["netns"], json!(netns_of(&id)));
    let passed = &add["input"]["runtimeConfig"];
    assert_eq!(passed["dns"]["servers"], json!(["10.43.0.10"]));
    assert_eq!(passed["io.kubernetes.cri.pod-annotations"]["a"], "b");
    assert!(passed["cgroupPath"].as_str().unwrap().contains(&uid), "{passed}");
    assert_eq!(field(&server, "pod/works", ".status.podIP"), "10.42.7.7");

    server.kill9();
    server.flags.retain(|flag| !flag.starts_with("--cni-timeout"));
    std::fs::remove_file(plugins.path("calls")).unwrap();
    ["CHECK", "STATUS", "DEL"].iter().for_each(|command| plugins.write(&format!("fail-{command}"), ""));
    server.start_again();
    shows("failed in CHECK: the daemon is down (code 50)", || events(&server, "works"));
    node_is_ready(&server, "False");
    std::fs::remove_file(plugins.path("fail-STATUS")).unwrap();
    let collection = assert_eventually!(120, "GC", calls(&plugins, "GC", "").pop().ok_or_else(String::new));
    assert_eq!(collection["input"]["cni.dev/valid-attachments"], json!([{"containerID": id, "ifname": "eth0"}]));

    // The pod ends although DEL fails, and DEL is retried.
    server.kubectl(&["delete", "pod", "works", "--timeout=120s"]);
    assert_eq!(calls(&plugins, "DEL", "works")[0]["input"]["prevResult"]["ips"][0]["address"], "10.42.7.7/24");
    shows("1 ended pods may still hold addresses", || Ok(server.coracle(&["status"])));
    std::fs::remove_file(plugins.path("fail-DEL")).unwrap();
    assert_no_traces(&server, &plugins);
    assert!(!netns_of(&id).exists());
    node_is_ready(&server, "True");
}

#[test]
fn a_failing_del_does_not_hide_why_add_failed_and_an_idle_plugin_is_not_checked() {
    let plugins = Plugins::new();
    let shaper = json!({"type": "moody", "role": "shaper", "capabilities": {"bandwidth": true}});
    plugins.write("bin/moody", PLUGIN);
    plugins.configure("test", "1.0.0", &[json!({"type": "moody"}), shaper, json!({"type": "moody", "role": "last"})]);
    plugins.write("fail-DEL", "");
    let mut server = plugins.server(&[]);
    server.apply(&(plain_pod("crashes") + &plain_pod("works")));
    wait_ready(&server, "works");
    shows(r#""panic: nil map"; that attempt is not undone yet"#, || events(&server, "crashes"));

    server.kill9();
    server.start_again();
    let checked =
        || Value::from_iter(calls(&plugins, "CHECK", "works").iter().map(|call| call["input"]["role"].clone()));
    shows(r#"[null,"last"]"#, || Ok(checked().to_string()));
}
