//! Evidence on its way from a node or a server to the user of another server.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::agents::node_is;
use super::hosts::{Cluster, Role};
use crate::assert_eventually;
use crate::ingress::{SHOP, via};

/// The response of the first server for a namespace such as `/shop`, or for all.
fn evidence(cluster: &Cluster, suffix: &str, options: &[&str]) -> Result<Value, String> {
    let path = format!("/coracle/evidence{suffix}");
    let text = cluster.kubectl(0, &[&["get", "--raw", &path], options].concat())?;
    Ok(serde_json::from_str(&text).unwrap())
}

#[test]
fn evidence_reaches_only_its_tenant_and_a_silent_node_delays_it_once() {
    let mut cluster = Cluster::of(2, 0, &["--disable-agent"]);
    let agent = cluster.add(Role::Agent, &[]);
    cluster.start(agent);
    node_is(&mut cluster, 0, agent, "True");
    cluster.apply(0, SHOP);
    for command in [
        "create namespace bank",
        "create serviceaccount teller -n bank",
        "create rolebinding jane --clusterrole=view --user=jane -n bank",
    ] {
        cluster.kubectl(0, &Vec::from_iter(command.split(' '))).unwrap();
    }
    let token = cluster.kubectl(0, &["create", "token", "teller", "-n", "bank"]).unwrap();
    let secrets = format!("https://{}/api/v1/namespaces/bank/secrets", cluster.hosts[1].api());
    assert_eventually!(120, "the node's responses and the other server's refusals arrive", {
        let curl = || cluster.hosts[1].command("curl");
        via(curl(), &cluster.hosts[agent].address.to_string()).arg("http://shop.example.com/").output().unwrap();
        curl().args(["-sk", "--noproxy", "*", "--oauth2-bearer", &token, &secrets]).output().unwrap();
        let all = evidence(&cluster, "", &[])?;
        let has_both = all["responses"][0]["service"] == "shop" && all["refusals"][0]["request"]["account"] == "teller";
        if has_both { Ok(()) } else { Err(all.to_string()) }
    });

    let own = evidence(&cluster, "/bank", &["--as=jane"]).unwrap();
    assert_eq!(Vec::from_iter(own.as_object().unwrap().keys()), ["refusals"]);
    for suffix in ["", "/", "/default", "?namespace=bank", "/bank/../default"] {
        let refusal = evidence(&cluster, suffix, &["--as=jane"]).unwrap_err();
        assert!(refusal.contains("Forbidden"), "{suffix}: {refusal}");
    }
    let as_node = ["--as=system:node:a1", "--as-group=system:nodes"];
    let refusal = evidence(&cluster, "?fieldSelector=spec.nodeName%3Da1", &as_node).unwrap_err();
    assert!(refusal.contains("Forbidden"), "{refusal}");
    let refusal = evidence(&cluster, "/No_Name", &[]).unwrap_err();
    assert!(refusal.contains("expected lower-case letters"), "{refusal}");

    cluster.hosts[agent].freeze();
    let timed = || {
        let begin = Instant::now();
        assert_eq!(evidence(&cluster, "/default", &[]).unwrap()["responses"][0]["service"], "shop");
        begin.elapsed()
    };
    let waited = assert_eventually!(60, "a request waits for the node", {
        let waited = timed();
        if waited >= Duration::from_secs(2) { Ok(waited) } else { Err(format!("{waited:?}")) }
    });
    assert!(waited < Duration::from_secs(8), "{waited:?}");
    let shortest = (0..3).map(|_| timed()).min().unwrap();
    assert!(shortest < Duration::from_secs(2), "{shortest:?}");

    assert_eventually!(60, "the status names the silent node and the cause", {
        let text = cluster.kubectl(0, &["get", "--raw", "/coracle/v1/status"])?;
        let status: Value = serde_json::from_str(&text).unwrap();
        let mut entries = status["unchecked"].as_array().into_iter().flatten();
        let reason = entries.find(|it| it["subject"] == "the evidence of a1").and_then(|it| it["reason"].as_str());
        let is_named = matches!(reason, Some("no response within 10 s" | "it is not connected to this server"));
        if is_named { Ok(()) } else { Err(text) }
    });
    let missing = || evidence(&cluster, "/bank", &["--as=jane"]).unwrap()["missing"].take();
    assert_eq!(missing(), Value::Null, "the tenant has no pod on that node");
    let on_node = r#"--overrides={"spec": {"nodeName": "a1"}}"#;
    cluster.kubectl(0, &["run", "teller", "-n", "bank", "--image=coracle.local/hello", on_node]).unwrap();
    let cause = "it is unavailable, and an administrator's `coracle status` shows why";
    assert_eq!(missing(), json!([{"machine": "a1", "cause": cause}]));
}
