//! `coracle upgrade`. The first story here has one server without a supervisor; the others take minutes, and `tests/run upgrade`
//! runs them.
//!
//! # Layout
//! - `publisher`: signed releases
//! - `slips`: invalid settings, repeated commands, and a link that fails
//! - `agents`: agents that do not return to a server on trial
//! - `fleet`: five machines under load
//! - `faults`, `container`: the stories of those machines, and of process 1

pub mod agents;
mod container;
mod faults;
pub mod fleet;
pub mod publisher;
mod slips;

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use self::publisher::{Publisher, sha256};
use super::agents::node_is;
use super::hosts::{Cluster, Host, Role};
use crate::assert_eventually;
use crate::harness::container_of;
use crate::web::WEB;

/// `coracle upgrade` of the machine's own binary, not started.
fn command(host: &Host, args: &[&str]) -> Command {
    let mut command = host.command(host.program.as_ref().unwrap());
    command.args(["upgrade", "--config=/dev/null", "--data-dir"]).arg(host.data_dir()).args(args).stdin(Stdio::null());
    command
}

/// All that the command prints; an error if it fails.
fn outcome(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

pub fn upgrade(host: &Host, args: &[&str]) -> Result<String, String> {
    outcome(&mut command(host, args))
}

fn status(host: &Host) -> Result<Value, String> {
    serde_json::from_str(&upgrade(host, &["--status", "-o", "json"])?).map_err(|error| error.to_string())
}

/// The version of the file that a supervisor would start.
pub fn installed(program: &Path) -> String {
    let text = outcome(Command::new(program).args(["version", "-o", "json"])).unwrap();
    serde_json::from_str::<Value>(&text).unwrap()["version"].as_str().unwrap().to_owned()
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in:\n{text}");
}

/// How often the machines have executed a binary again by themselves.
pub fn restarts(cluster: &Cluster) -> usize {
    cluster.hosts.iter().map(|host| host.log().lines().filter(|line| line.ends_with(" restarting")).count()).sum()
}

/// Starts one more machine with the publisher's first version.
pub fn add(cluster: &mut Cluster, publisher: &Publisher, role: Role, flags: &[&str]) -> usize {
    let host = cluster.add(role, flags);
    cluster.hosts[host].program = Some(publisher.install(&cluster.hosts[host].name));
    cluster.start(host);
    if role == Role::Server {
        cluster.wait_ready(host);
    }
    node_is(cluster, 0, host, "True");
    host
}

#[test]
fn only_a_signed_release_is_installed_and_one_that_crashes_is_taken_back() {
    let (publisher, stranger, mut cluster) = (Publisher::new(), Publisher::new(), Cluster::empty());
    add(&mut cluster, &publisher, Role::Server, &[]);
    cluster.apply(0, WEB);
    cluster.kubectl(0, &["rollout", "status", "deployment/web", "--timeout=120s"]).unwrap();
    let uid = cluster.kubectl(0, &["get", "pods", "-o", "jsonpath={.items[0].metadata.uid}"]).unwrap();
    let (host, container) = (&cluster.hosts[0], container_of(&uid).unwrap());
    let program = host.program.as_ref().unwrap();

    let foreign = stranger.broken("0.5.0", "exit 1");
    assert_has(&upgrade(host, &[&foreign]).unwrap_err(), "signature of release.json does not match");
    assert_has(&upgrade(host, &[&foreign, "--public-key", &stranger.key_file()]).unwrap_err(), "with its own key");
    let changed = publisher.broken("0.4.0", "exit 1");
    std::fs::write(Publisher::binary_of(&changed), "other").unwrap();
    assert_has(&upgrade(host, &[&changed]).unwrap_err(), "the file is truncated");
    let proxied = cluster.kubectl(0, &["get", "--raw", "/api/v1/nodes/s1/proxy/coracle/upgrade"]);
    assert_has(&proxied.unwrap_err(), "only `coracle upgrade` may");
    let release = publisher.release("0.2.0");
    assert_has(&upgrade(host, &[&release, "--dry-run"]).unwrap(), "can be upgraded to 0.2.0");
    let before = status(host).unwrap();
    assert_eq!(
        (&before["plan"], &before["clusterVersion"]),
        (&Value::Null, &coracle_apimachinery::release::CLUSTER_VERSIONS.max.into())
    );

    assert_has(&upgrade(host, &[&release]).unwrap(), "The cluster is upgraded to 0.2.0.");
    assert_eq!(sha256(program), sha256(&Publisher::binary_of(&release)));
    // Containers are created by the program's own file, which was renamed after it started.
    cluster.kubectl(0, &["run", "later", "--image=coracle.local/hello"]).unwrap();
    cluster.kubectl(0, &["wait", "--for=condition=Ready", "pod/later", "--timeout=120s"]).unwrap();

    let failed = upgrade(host, &[&publisher.broken("0.3.0", "exit 1")]).unwrap_err();
    assert_has(&failed, "s1 failed: version 0.3.0 exited before it became healthy");
    let after = status(host).unwrap();
    assert_eq!((&after["plan"]["phase"], &after["machines"][0]["version"]), (&"rolledBack".into(), &"0.2.0".into()));
    assert_eq!(installed(program), "0.2.0");
    assert_eq!(std::fs::read_dir(program.parent().unwrap()).unwrap().count(), 1, "the candidate is removed");
    assert_eq!(container_of(&uid), Ok(container), "the pod was not restarted");
}

#[test]
#[ignore = "tests/run upgrade"]
fn an_agent_that_cannot_store_the_binary_fails_the_upgrade() {
    let (publisher, mut cluster) = (Publisher::new(), Cluster::empty());
    add(&mut cluster, &publisher, Role::Server, &[]);
    let agent = add(&mut cluster, &publisher, Role::Agent, &[]);
    let directory = cluster.hosts[agent].data_dir().join("server/upgrade");
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(directory.join("binaries"), "not a directory").unwrap();
    let (server, release) = (&cluster.hosts[0], publisher.release("0.2.0"));
    assert_eventually!(120, "the server is healthy", upgrade(server, &[&release, "--dry-run"]));
    assert_has(&upgrade(server, &[&release]).unwrap_err(), "copy the binary to a1: create ");
    assert_eq!(installed(server.program.as_ref().unwrap()), "0.1.0");
}
