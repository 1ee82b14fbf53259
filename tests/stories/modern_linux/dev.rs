//! A throw-away cluster on cgroup v2 under systemd.

use super::require_guest;
use crate::dev::machine::Machine;
use crate::dev::{APPLICATION, FETCH};
use crate::harness::{Host, run};

#[test]
#[ignore = "needs systemd and cgroup v2: run it with tests/uml/run --systemd"]
fn a_throw_away_cluster_outlives_the_unit_that_created_it_and_enforces_limits() {
    require_guest();
    let host = Host::new();
    let machine = Machine::on(&host);
    // With systemd's own `/run`, the command sees that systemd manages the cgroups.
    machine.run("mkdir -p /run/systemd/system");
    let before = machine.state();

    // systemd kills what remains in the cgroup of a unit when its command ends, as logind does with a session.
    let up = machine.command("coracle dev up --agents 1 --publish 8080:80 --timeout 10m");
    let mut unit = std::process::Command::new("systemd-run");
    unit.args(["--wait", "--pipe", "--collect", "--quiet"]);
    for (name, value) in up.get_envs() {
        unit.arg(format!("--setenv={}={}", name.display(), value.unwrap().display()));
    }
    run(unit.arg(up.get_program()).args(up.get_args()));
    run(std::process::Command::new("systemctl").arg("daemon-reload"));

    machine.run(APPLICATION);
    machine.eventually(FETCH);
    assert_eq!(machine.run("kubectl exec deployment/web -- cat /sys/fs/cgroup/memory.max"), (64 << 20).to_string());
    machine.run("coracle dev exec server-1 coracle ready; coracle dev kill agent-1; coracle dev heal agent-1");
    machine.eventually("coracle dev exec agent-1 coracle ready");
    machine.run("coracle dev stop; coracle dev start --timeout 10m");
    machine.eventually(FETCH);
    machine.run("coracle dev down");
    machine.assert_no_trace_of("dev", &before);
}
