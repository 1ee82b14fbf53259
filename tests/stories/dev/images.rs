//! The cache of pulled images.

use super::machine::Machine;
use crate::harness::Host;
use crate::registry::Registry;

const IMAGE: &str = "registry.test/app:1";

#[test]
fn an_image_that_one_cluster_has_pulled_runs_in_the_next_without_a_registry() {
    let host = Host::new();
    let machine = Machine::on(&host);
    let before = machine.state();
    let registry = Registry::start(&host, &machine.path("registry"), 5000, false);
    registry.push(&host, "app", "1", 1000);
    let run_pod = |overrides: &str| {
        machine.run(&format!("kubectl run app --image {IMAGE} --overrides '{overrides}'"));
        machine.run("kubectl wait pod/app --for condition=Ready --timeout 120s");
    };

    // The registry also serves requests in the form that a proxy gets, and the nodes have no other way to it.
    machine.run("echo 'mirrors: {registry.test: {endpoint: [\"http://registry.test\"]}}' >registries.yaml");
    machine.run(&format!(
        "HTTP_PROXY={} coracle dev up --mount registries.yaml:/etc/coracle/registries.yaml",
        registry.host
    ));
    run_pod("{}");
    machine.run("coracle dev down");
    drop(registry);

    machine.run("coracle dev up --offline");
    run_pod(r#"{"spec": {"hostUsers": false}}"#);
    assert_eq!(machine.run("kubectl exec app -- busybox stat -c %u /filler"), "0");
    machine.assert_fails("coracle dev prune", "a running cluster uses");

    machine.run("coracle dev stop");
    assert_eq!(machine.run("coracle dev prune"), "Removed 1 cached image.");
    machine.run("coracle dev start");
    let images = machine.run("coracle dev exec server-1 coracle images ls");
    assert!(!images.contains("registry.test"), "{images}");
    machine.run("coracle dev down");
    machine.assert_no_trace_of("dev", &before);
}
