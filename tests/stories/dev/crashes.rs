//! Commands and keepers that are killed, and commands that race.

use std::process::Stdio;
use std::time::Duration;

use super::machine::Machine;
use crate::assert_eventually;
use crate::harness::{Background, Host};

#[test]
fn down_removes_what_an_up_has_left_that_was_killed_at_any_moment() {
    let host = Host::new();
    let machine = Machine::on(&host);
    let before = machine.state();

    // The early steps follow each other within milliseconds.
    for milliseconds in [5, 10, 15, 20, 30, 45, 65, 100, 200, 800] {
        let up = Background(machine.command("exec coracle dev up --agents 1").stdout(Stdio::null()).spawn().unwrap());
        std::thread::sleep(Duration::from_millis(milliseconds));
        drop(up);
        machine.run("coracle dev down");
        machine.assert_no_trace_of("dev", &before);
    }

    let interrupted =
        "coracle dev up --agents 2 & until [ -e clusters/dev/control ]; do sleep 0.01; done; kill $!; wait $!";
    machine.assert_fails(interrupted, "interrupted");
    machine.assert_no_trace_of("dev", &before);
}

#[test]
fn a_cluster_dies_with_its_keeper_and_can_be_started_or_removed_afterwards() {
    let host = Host::new();
    let machine = Machine::on(&host);
    let before = machine.state();
    let crash = || {
        let node = machine.clusters()[0]["nodes"][0]["pid"].clone();
        machine.run(&format!("kill -9 $(ps -o ppid= {node})"));
        assert_eventually!(60, "the end of the node", {
            let is_alive = std::fs::read_link(format!("/proc/{node}/root")).is_ok();
            if is_alive { Err(format!("process {node} is running")) } else { Ok(()) }
        });
    };

    let outcomes = machine.run("for _ in 1 2; do coracle dev up 2>&1 | head -n 1 | cut -c 1-31 & done | sort");
    assert_eq!(outcomes, "The cluster dev is ready after \ncoracle: the cluster dev exists");
    machine.run("kubectl create configmap kept");
    let api = machine.clusters()[0]["api"].as_str().unwrap().replace("https://", "");
    crash();
    assert_eq!(machine.clusters()[0]["state"], "stopped");

    let taken = host.listen_inside(&api);
    machine.run("coracle dev start; kubectl get configmap kept");
    drop(taken);
    crash();
    machine.run("coracle dev down");
    machine.assert_no_trace_of("dev", &before);
}
