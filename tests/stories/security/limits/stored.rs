//! A server starts with whatever it has stored.

use super::client::{CORE, Client};
use crate::assert_eventually;
use crate::harness::Server;
use crate::memory_cap::MemoryCap;
use crate::peak_memory::PeakMemory;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

/// Each has 1.3 MiB of `managedFields`.
const PODS: usize = 56;
/// The peak of the restarted server in MiB, which is less than one copy of the pods.
const MEMORY_MAX: usize = 72;

#[test]
fn large_managed_fields_count_and_a_restart_and_a_scrape_do_not_hold_them() {
    let mut server = Server::start(&["--disable-agent"]);
    assert_eventually!(60, "pods can be created", server.kubectl_try(&["get", "serviceaccount", "default"]));
    let entry = json!({"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
        "fieldsV1": {format!("f:{}", "x".repeat(1_400_000)): {}}});
    let pod = json!({"metadata": {"generateName": "p", "managedFields": [entry]},
        "spec": {"containers": [{"name": "c", "image": "i"}], "schedulingGates": [{"name": "later"}]}});
    let pods = format!("{CORE}/pods");
    // The namespace's limit does not apply to the administrator, so this is what an earlier version may have accepted from anyone.
    let admin = Client::administrator(&server);
    for _ in 0..PODS {
        admin.post(&pods, &pod).accepted();
    }

    server.stop();
    server.start_again();
    let memory = PeakMemory::watch(&server.data_dir());
    assert_serves_another_namespace(&server);
    let peak = memory.mebibytes();
    println!("{peak} MiB");
    assert!(peak < MEMORY_MAX, "the server took {peak} MiB");

    let admin = Client::administrator(&server);
    let tenant = admin.tenant("tenant", json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["create"]}]));
    tenant.post(&pods, &pod).refused(403, "has reached its limit of 256 MiB");
}

#[test]
fn a_server_under_a_memory_cap_refuses_what_it_could_not_restart_with() {
    let cap = match MemoryCap::new(128) {
        Ok(cap) => cap,
        Err(error) => return coracle_golden::skip(&format!("no memory cgroup can be created: {error}")),
    };
    let mut server = Server::start(&["--disable-agent"]);
    server.stop();
    server.launcher = cap.launcher();
    server.start_again();
    assert_eventually!(60, "pods can be created", server.kubectl_try(&["get", "serviceaccount", "default"]));
    // These pods do not compress, and their footprint is hardly more than their length.
    let pod = || {
        let noise: Vec<u8> = (0..2800).flat_map(|_| rand::random::<u128>().to_le_bytes()).collect();
        json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"generateName": "p", "annotations": {"noise": STANDARD.encode(noise)}},
            "spec": {"containers": [{"name": "c", "image": "i"}], "schedulingGates": [{"name": "later"}]}})
    };
    let file = server.dir.path().join("pods.json");
    let create_batch = |server: &Server| {
        std::fs::write(&file, (0..50).map(|_| pod().to_string()).collect::<String>()).unwrap();
        server.kubectl_try(&["create", "--validate=false", "-f", file.to_str().unwrap()])
    };
    let (batches, refusal) = (0..60).find_map(|n| Some((n, create_batch(&server).err()?))).expect("a refusal");
    assert!(refusal.contains("the limit of 32 MiB that fits this server's memory"), "{refusal}");
    assert!(batches >= 9, "{batches}");
    let status = server.coracle(&["status"]);
    assert!(status.contains("namespace default takes"), "{status}");

    server.kill9();
    server.start_again();
    let memory = PeakMemory::watch(&server.data_dir());
    assert_serves_another_namespace(&server);
    assert!(cap.contains(server.pid()));
    println!("{} MiB", memory.mebibytes());
    server.kubectl(&["delete", "--raw", &format!("{CORE}/pods")]);
    assert_eventually!(120, "the deletion has made room", create_batch(&server));
}

fn assert_serves_another_namespace(server: &Server) {
    server.kubectl(&["create", "namespace", "other"]);
    server.kubectl(&["-n", "other", "create", "deployment", "web", "--image=i"]);
    assert_eventually!(120, "the controllers and the scheduler serve another namespace", {
        let events = server.kubectl(&["-n", "other", "get", "events"]);
        if events.contains("FailedScheduling") { Ok(()) } else { Err(events) }
    });
    let admin = Client::administrator(server);
    admin.get("/metrics").accepted();
    admin.get("/coracle/v1/status").accepted();
}
