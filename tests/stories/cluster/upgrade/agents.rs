//! The trial of a server waits for the agents that were connected to it.

use std::fs;
use std::process::Stdio;

use super::super::hosts::{Cluster, Role};
use super::publisher::Publisher;
use super::{add, assert_has, command, installed, status, upgrade};
use crate::assert_eventually;
use crate::harness::Background;

/// A server starts only when the story lets it, so that no agent connects before the story has dealt with it.
const GATED: &str = r#"
[ "$1" != server ] || { : >"$real.stopped"; until [ -e "$real.start" ]; do sleep 0.1; done; }
exec "$real" "$@"
"#;

/// A Ready Node of another program, which never opens a tunnel.
const VIRTUAL: &str = "
apiVersion: v1
kind: Node
metadata: {name: virtual}
status: {conditions: [{type: Ready, status: 'True'}], nodeInfo: {kubeletVersion: v1.34.0}}
";

/// One server and these agents.
fn start(publisher: &Publisher, agents: usize) -> Cluster {
    let mut cluster = Cluster::empty();
    add(&mut cluster, publisher, Role::Server, &[]);
    for _ in 0..agents {
        add(&mut cluster, publisher, Role::Agent, &[]);
    }
    cluster
}

/// Begins an upgrade, and calls `between` when the old server has stopped and before the new one starts.
fn begin(
    cluster: &mut Cluster,
    publisher: &Publisher,
    version: &str,
    between: impl FnOnce(&mut Cluster),
) -> Background {
    let release = publisher.flawed(version, GATED);
    let gate = |name: &str| publisher.dir.path().join(format!("real-{version}/coracle.{name}"));
    assert_eventually!(120, "the server is healthy", upgrade(&cluster.hosts[0], &[&release, "--dry-run"]));
    let mut command = command(&cluster.hosts[0], &[&release, "--timeout=60s"]);
    let terminal = Background(command.stderr(Stdio::piped()).spawn().unwrap());
    assert_eventually!(600, "the server stops", fs::metadata(gate("stopped")).map_err(|error| error.to_string()));
    between(cluster);
    fs::write(gate("start"), "").unwrap();
    terminal
}

/// Waits for the command, and returns its error if it fails.
fn finish(mut terminal: Background) -> Result<(), String> {
    let error = std::io::read_to_string(terminal.0.stderr.take().unwrap()).unwrap();
    if terminal.0.wait().unwrap().success() { Ok(()) } else { Err(error) }
}

fn version(cluster: &Cluster, host: usize) -> String {
    installed(cluster.hosts[host].program.as_ref().unwrap())
}

/// Tries a server that the `stranded` agents cannot reach, and returns why it has failed.
fn strand(cluster: &mut Cluster, publisher: &Publisher, stranded: &[usize]) -> String {
    let terminal = begin(cluster, publisher, "0.2.0", |cluster| cluster.part(&[0], stranded));
    let log = assert_eventually!(300, "the trial ends", {
        let log = cluster.hosts[0].log();
        if log.contains("the trial has ") { Ok(log) } else { Err(String::new()) }
    });
    assert_has(&log, "the trial has failed");
    cluster.switch.heal();
    let error = finish(terminal).unwrap_err();
    assert_eq!(version(cluster, 0), "0.1.0");
    error
}

#[test]
#[ignore = "tests/run upgrade"]
fn an_agent_that_only_the_old_binary_serves_fails_the_upgrade_and_one_that_is_switched_off_does_not() {
    let publisher = Publisher::new();
    let mut cluster = start(&publisher, 3);
    cluster.hosts[3].stop();
    assert_has(&strand(&mut cluster, &publisher, &[2]), "were connected before have not connected again (a2)");

    finish(begin(&mut cluster, &publisher, "0.2.1", |cluster| cluster.hosts[2].kill9())).unwrap();
    assert_has(&cluster.hosts[0].log(), "the agents that the trial missed are offline");
    assert_eq!([0, 1].map(|host| version(&cluster, host)), ["0.2.1", "0.2.1"]);
    assert_eq!(status(&cluster.hosts[0]).unwrap()["plan"]["pending"], serde_json::json!(["a2", "a3"]));
}

/// The old binary of this publisher may record no list of agents, and must read the record of the failed trial.
pub fn a_server_that_no_agent_reaches_is_taken_back(publisher: &Publisher) {
    let mut cluster = start(publisher, 1);
    cluster.apply(0, VIRTUAL);
    assert_has(&strand(&mut cluster, publisher, &[1]), "connected again (a1)");
}
