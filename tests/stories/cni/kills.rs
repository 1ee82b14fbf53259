//! An agent that dies while plug-ins run leaves nothing behind once it runs again.

use std::time::{Duration, Instant};

use serde_json::json;

use super::*;
use crate::environment::number;

/// Logs the namespace, and delays the bridge plug-in, so that calls outlive the agent that made them.
const SLOW_BRIDGE: &str = r#"#!/bin/sh
echo "$CNI_COMMAND $CNI_NETNS" >>"$(dirname "$0")/../calls"
[ "$CNI_COMMAND" != ADD ] || sleep "$(cat "$(dirname "$0")/../delay")"
exec /usr/lib/cni/bridge
"#;

#[test]
#[ignore = "minutes: CNI_ROUNDS rounds, 50 by default"]
fn killed_while_plugins_run_an_agent_leaks_no_address_link_mount_or_rule() {
    let rounds: u32 = number("CNI_ROUNDS", 50);
    let plugins = Plugins::new();
    let mut chain = plugins.bridge();
    chain[0]["type"] = "slow-bridge".into();
    plugins.write("bin/slow-bridge", SLOW_BRIDGE);
    plugins.configure("pods", "1.0.0", &chain);
    let mut server = plugins.server(&[]);
    let limit = json!({"kubernetes.io/egress-bandwidth": "40M"});
    let pods = pod("a", limit, json!([])) + &pod("b", json!({}), json!([{"containerPort": 8080, "hostPort": 8099}]));
    let log = || std::fs::read_to_string(plugins.path("calls")).unwrap_or_default();
    for round in 1..=rounds {
        let command = if rand::random_bool(0.4) { "DEL" } else { "ADD" };
        plugins.write("delay", if command == "ADD" && rand::random_bool(0.3) { "3" } else { "0" });
        plugins.write("calls", "");
        server.apply(&pods);
        if command == "DEL" {
            ["a", "b"].iter().for_each(|name| wait_ready(&server, name));
            server.kubectl(&["delete", "pods", "--all", "--wait=false"]);
        }
        let deadline = Instant::now() + Duration::from_secs(120);
        while !log().contains(command) {
            assert!(Instant::now() < deadline, "no {command} in round {round}");
            std::thread::sleep(Duration::from_millis(2));
        }
        let pause = Duration::from_millis(rand::random_range(0..300));
        std::thread::sleep(pause);
        server.kill9();
        println!("round {round}: killed {pause:?} after the first {command}");
        plugins.write("delay", "0");
        server.start_again();
        server.kubectl(&["delete", "pods", "--all", "--timeout=120s"]);
        assert_no_traces(&server, &plugins);
        let calls = log();
        let mut names = calls.split_whitespace().filter(|word| word.starts_with('/'));
        assert_eq!(names.find(|name| Path::new(name).exists()), None);
    }
}
