//! `WatchdogSec` under systemd itself.

use std::process::Command;

use coracle_common::instance::Instance;

use super::delegation::Unit;
use super::require_guest;
use crate::assert_eventually;
use crate::harness::{Server, run};

fn property(unit: &Unit, name: &str) -> String {
    let output = run(Command::new("systemctl").args(["show", "--value", "--property", name, &unit.0]));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Waits for notifications that together outlast the timeout.
fn wait_for_notifications(unit: &Unit) {
    for _ in 0..3 {
        let last = property(unit, "WatchdogTimestampMonotonic");
        assert_eventually!(120, "systemd receives a notification", {
            if property(unit, "WatchdogTimestampMonotonic") == last { Err(last.clone()) } else { Ok(()) }
        });
    }
}

#[test]
#[ignore = "needs systemd"]
fn systemd_keeps_a_server_through_an_exec_and_restarts_one_that_is_frozen() {
    require_guest();
    let mut server = Server::start(&["--disable-agent"]);
    let saved = server.coracle(&["snapshot", "save"]);
    server.stop();
    let unit = Unit(format!("story{}.service", Instance::of(&server.data_dir()).id()));
    let inner = server.command();
    let mut start = Command::new("systemd-run");
    start.args(["--unit", &unit.0, "-pType=exec", "-pKillMode=process", "-pRestart=always", "-pLimitCORE=0"]);
    run(start.args(["-pWatchdogSec=20", "-pTimeoutAbortSec=1"]).arg(inner.get_program()).args(inner.get_args()));
    let is_ready = || server.kubectl_try(&["get", "--raw", "/readyz"]);
    assert_eventually!(300, "the server is ready", is_ready());
    let restored = server.coracle(&["snapshot", "restore", saved.split_whitespace().next().unwrap()]);
    assert!(restored.contains("restored"), "{restored}");
    wait_for_notifications(&unit);
    assert_eq!(property(&unit, "NRestarts"), "0");

    run(Command::new("kill").args(["-STOP", &property(&unit, "MainPID")]));
    assert_eventually!(120, "systemd restarts the server", {
        let restarts = property(&unit, "NRestarts");
        if restarts == "1" { Ok(()) } else { Err(restarts) }
    });
    assert_eventually!(300, "the server is ready again", is_ready());
}
