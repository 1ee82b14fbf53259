//! Disks of nodes that are copied, moved or made into images, and machines that return after a long time.

use std::process::Command;

use coracle_common::instance::Instance;

use super::agents::node_is;
use super::hosts::{Cluster, Host, Role, moved};
use crate::assert_eventually;
use crate::clock::{DAY, IS_SUPPORTED};
use crate::harness::{binary, run};

const TIMEOUT: u64 = 120;
const AGENT: usize = 1;
const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: till, namespace: default}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: c, image: coracle.local/hello}]
";

/// A server without a node, and an agent with the pod of this UID.
fn site() -> (Cluster, String) {
    let mut cluster = Cluster::of(1, 0, &["--disable-agent"]);
    join(&mut cluster);
    assert_eventually!(TIMEOUT, "pods are admitted", cluster.kubectl(0, &["get", "serviceaccount", "default"]));
    cluster.apply(0, POD);
    cluster.kubectl(0, &["wait", "--for=condition=Ready", "pod/till", "--timeout=120s"]).unwrap();
    let uid = cluster.kubectl(0, &["get", "pod", "till", "-o", "jsonpath={.metadata.uid}"]).unwrap();
    (cluster, uid)
}

fn join(cluster: &mut Cluster) -> usize {
    let agent = cluster.add(Role::Agent, &[]);
    cluster.start(agent);
    node_is(cluster, 0, agent, "True");
    agent
}

/// Another machine with the disk and the flags of a stopped one.
fn copy_of(cluster: &mut Cluster, original: usize) -> usize {
    let copy = cluster.add(cluster.hosts[original].role, &[]);
    let [from, to] = cluster.hosts.get_disjoint_mut([original, copy]).unwrap();
    run(Command::new("cp").arg("-ax").arg(from.data_dir()).arg(to.data_dir()));
    to.flags.clone_from(&from.flags);
    copy
}

fn runs_pod(host: &Host, uid: &str) -> bool {
    let instance = Instance::of(&host.data_dir()).scoped_name();
    let mut cgroups = std::fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .flat_map(|process| std::fs::read_to_string(process.path().join("cgroup")));
    cgroups.any(|cgroup| cgroup.contains(&instance) && cgroup.contains(uid))
}

fn wait_for_pod(host: &Host, uid: &str, runs: bool) {
    assert_eventually!(TIMEOUT, format!("the pod runs on {}: {runs}", host.address), {
        (runs_pod(host, uid) == runs).then_some(()).ok_or_else(String::new)
    });
}

fn is_linked(cluster: &Cluster, server: usize, node: &str) {
    let path = format!("/api/v1/nodes/{node}/proxy/healthz");
    assert_eventually!(TIMEOUT, format!("{node} has a tunnel"), cluster.kubectl(server, &["get", "--raw", &path]));
}

fn node_names(cluster: &Cluster, count: usize) -> Vec<String> {
    assert_eventually!(TIMEOUT, format!("{count} nodes"), {
        let text = cluster.kubectl(0, &["get", "nodes", "-o", "jsonpath={.items[*].metadata.name}"])?;
        Some(text.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
            .filter(|names| names.len() == count)
            .ok_or(text)
    })
}

/// Returns the directory of the backup, which is named `backup`.
fn reset(host: &mut Host) -> tempfile::TempDir {
    let memory = tempfile::tempdir_in("/dev/shm").unwrap();
    host.coracle(&["reset-identity", "--backup", memory.path().join("backup").to_str().unwrap()]).unwrap();
    assert!(host.reap(), "the process still runs");
    memory
}

/// The name that a start with these flags would use under the host name `dhcp-7`.
fn name_under_new_host_name(host: &Host, flags: &[&str]) -> String {
    name_after("hostname dhcp-7", host, flags)
}

fn name_after(script: &str, host: &Host, flags: &[&str]) -> String {
    let mut command = host.command("unshare");
    command.args(["--uts", "sh", "-c", &format!(r#"{script} && exec "$0" show-config "$@""#)]).arg(binary());
    command.args([if host.role == Role::Agent { "agent" } else { "server" }, "--config=/dev/null", "--data-dir"]);
    let text = String::from_utf8(run(command.arg(host.data_dir()).args(&host.flags).args(flags)).stdout).unwrap();
    text.lines().find_map(|line| line.strip_prefix("node-name=")).unwrap().to_owned()
}

#[test]
fn a_machine_keeps_its_name_under_a_new_host_name_but_a_copy_does_not() {
    let mut cluster = Cluster::of(1, 0, &[]);
    join(&mut cluster);
    node_is(&mut cluster, 0, 0, "True");
    cluster.hosts.iter_mut().for_each(Host::stop);
    let copy = copy_of(&mut cluster, AGENT);
    assert_eq!(name_under_new_host_name(&cluster.hosts[copy], &[]), "dhcp-7");
    // The original ran under the host name of the test, which is not its node's.
    assert_eq!(name_after("true", &cluster.hosts[copy], &[]), "a1", "a renamed host on a new board");
    for host in &cluster.hosts[..copy] {
        assert_eq!(name_under_new_host_name(host, &[]), host.name);
        assert_eq!(name_under_new_host_name(host, &["--node-name=given"]), "given");
        // Earlier versions do not write it.
        std::fs::remove_file(host.data_dir().join("agent/holder.json")).unwrap();
        assert_eq!(name_under_new_host_name(host, &["--with-node-id"]), host.name);
        let memory = tempfile::tempdir_in("/dev/shm").unwrap();
        host.coracle(&["reset-identity", "--backup", memory.path().join("backup").to_str().unwrap()]).unwrap();
        assert_eq!(name_under_new_host_name(host, &[]), "dhcp-7");
    }
}

#[test]
fn a_copied_agent_runs_no_pods_until_it_has_its_own_identity() {
    let (mut cluster, uid) = site();
    cluster.hosts[AGENT].kill9();
    let (renamed, twin) = (copy_of(&mut cluster, AGENT), copy_of(&mut cluster, AGENT));
    cluster.hosts[twin].name = "a1".to_owned();
    cluster.readdress(AGENT, moved(AGENT));
    cluster.start(AGENT);
    cluster.part(&[twin], &[0]);
    cluster.start(twin);
    cluster.hosts[twin].wait_for_status("runs no pods: its disk was copied or moved from other hardware");
    cluster.switch.heal();
    cluster.hosts[twin].wait_for_status("its disk is a copy of node a1");
    cluster.hosts[0]
        .wait_for_status(&format!("node a1 is claimed by a second machine, {}", cluster.hosts[twin].address));
    cluster.start(renamed);
    cluster.hosts[renamed].wait_for_status("from node a1, but it is named a2");
    assert_eq!([AGENT, twin, renamed].map(|host| runs_pod(&cluster.hosts[host], &uid)), [true, false, false]);
    assert_eq!(node_names(&cluster, 1), ["a1"]);

    for copy in [twin, renamed] {
        reset(&mut cluster.hosts[copy]);
        cluster.start(copy);
    }
    let names = node_names(&cluster, 3);
    assert!(names[1].starts_with("a1-") && names[2] == "a2", "{names:?}");
    names.iter().for_each(|name| is_linked(&cluster, 0, name));
    assert_eq!([AGENT, twin, renamed].map(|host| runs_pod(&cluster.hosts[host], &uid)), [true, false, false]);
}

#[test]
fn a_disk_on_a_new_board_takes_over_and_the_returning_original_stops_its_pods() {
    let (mut cluster, uid) = site();
    cluster.hosts[AGENT].kill9();
    let board = copy_of(&mut cluster, AGENT);
    cluster.hosts[board].name = "a1".to_owned();
    cluster.part(&[AGENT], &[0]);
    cluster.start(AGENT);
    cluster.start(board);
    wait_for_pod(&cluster.hosts[board], &uid, true);
    assert!(runs_pod(&cluster.hosts[AGENT], &uid));
    cluster.switch.heal();
    wait_for_pod(&cluster.hosts[AGENT], &uid, false);
    cluster.hosts[AGENT].wait_for_status("another machine runs node a1");
    assert_eventually!(
        TIMEOUT,
        "the tunnel leads to the holder",
        cluster.kubectl(0, &["exec", "till", "--", "/bin/echo"])
    );
}

#[test]
fn each_start_from_an_image_creates_its_own_cluster_and_the_backup_undoes_the_reset() {
    let mut cluster = Cluster::of(1, 0, &[]);
    let (data, token) = (cluster.hosts[0].data_dir(), cluster.token("token"));
    coracle_common::files::write(&data.join("server/manifests/till.yaml"), POD.as_bytes(), 0o600).unwrap();
    let serves = |cluster: &Cluster| {
        assert_eventually!(TIMEOUT, "the manifest's pod runs", cluster.kubectl(0, &["exec", "till", "--", "/bin/echo"]))
    };
    serves(&cluster);
    let refusal = |flags: &[&str]| cluster.hosts[0].coracle(&[&["reset-identity"], flags].concat()).unwrap_err();
    assert!(refusal(&[]).contains("specify --backup"));
    assert!(refusal(&["--backup", data.join("backup").to_str().unwrap()]).contains("would contain the keys"));
    cluster.hosts[0].assert_alive();
    let key = std::fs::read_to_string(data.join("server/cluster.key")).unwrap();

    let backup = reset(&mut cluster.hosts[0]);
    let found =
        Command::new("grep").args(["-rlF", "-e", key.trim(), "-e", &token, "-e", "PRIVATE KEY-"]).arg(&data).output();
    assert_eq!(String::from_utf8_lossy(&found.unwrap().stdout), "");
    assert!(!cluster.hosts[0].kubeconfig().exists());
    cluster.start(0);
    serves(&cluster);
    assert_ne!(cluster.token("token"), token);
    assert!(node_names(&cluster, 1)[0].starts_with("s1-"));

    reset(&mut cluster.hosts[0]);
    run(Command::new("tar").arg("-xzf").arg(backup.path().join("backup")).arg("-C").arg(&data));
    cluster.start(0);
    serves(&cluster);
    assert_eq!((cluster.token("token"), node_names(&cluster, 1)), (token, vec!["s1".to_owned()]));
}

#[test]
fn after_a_year_agents_return_without_a_token_unless_they_were_revoked() {
    if !IS_SUPPORTED {
        return coracle_golden::skip("clocks can be shifted only on amd64");
    }
    let mut cluster = Cluster::of(2, 0, &["--disable-agent"]);
    let agents = [(); 3].map(|()| join(&mut cluster));
    let [without_clock, deleted, revoked] = agents;
    agents.iter().for_each(|agent| cluster.hosts[*agent].stop());
    cluster.hosts[deleted].flags.retain(|flag| !flag.starts_with("--token"));
    cluster.kubectl(0, &["delete", "node", "a2"]).unwrap();
    cluster.hosts[0].coracle(&["node", "revoke", "a3"]).unwrap();
    cluster.hosts[0].coracle(&["token", "rotate"]).unwrap();
    cluster.hosts[..2].iter_mut().for_each(Host::kill9);
    for host in 0..cluster.hosts.len() {
        cluster.hosts[host].clock = (host != without_clock).then_some(400 * DAY);
        cluster.start(host);
    }
    is_linked(&cluster, 0, "a1");
    is_linked(&cluster, 1, "a2");
    cluster.hosts[revoked].wait_for_status("cannot rejoin its cluster: the credentials of this machine were revoked");
    assert_eq!(node_names(&cluster, 2), ["a1", "a2"]);
}

#[test]
fn members_that_missed_rotations_return_and_a_removed_server_does_not() {
    let mut cluster = Cluster::of(4, 0, &["--disable-agent"]);
    let (away, removed, agent) = (2, 3, join(&mut cluster));
    cluster.hosts[removed].stop();
    cluster.hosts[0].coracle(&["member", "remove", "s4"]).unwrap();
    cluster.hosts[away].stop();
    cluster.hosts[agent].stop();
    for _ in 0..coracle_common::join::rejoin::MAX_SUCCESSION {
        cluster.hosts[0].coracle(&["certificate", "rotate-ca", "--trust-old-for", "1s"]).unwrap();
        assert_eventually!(TIMEOUT, "the old keys are retired", {
            let text = cluster.hosts[0].coracle(&["certificate", "rotate-ca", "--status"])?;
            text.contains("No rotation is in progress").then_some(()).ok_or(text)
        });
    }
    cluster.kubectl(0, &["create", "secret", "generic", "new", "--from-literal=a=b"]).unwrap();
    for host in [away, removed, agent] {
        cluster.start(host);
    }
    is_linked(&cluster, away, "a1");
    cluster.kubectl(away, &["get", "secret", "new"]).unwrap();
    cluster.hosts[removed].wait_for_status("has keys that this one cannot get");
}

#[test]
fn pods_follow_a_node_that_is_created_again_with_another_range() {
    let (cluster, _) = site();
    let field = |object, path| cluster.kubectl(0, &["get", object, "-o", &format!("jsonpath={path}")]);
    let range = field("node/a1", "{.spec.podCIDR}").unwrap();
    cluster.apply(0, &format!("apiVersion: v1\nkind: Node\nmetadata: {{name: heir}}\nspec: {{podCIDR: {range}}}\n"));
    cluster.kubectl(0, &["delete", "node", "a1"]).unwrap();
    assert_eventually!(TIMEOUT, "the pod is ready in the next range", {
        let status = field("pod/till", "{.status.containerStatuses[0].ready} {.status.podIP}").unwrap();
        status.starts_with("true 10.42.1.").then_some(()).ok_or(status)
    });
}
