//! Pushed images and the logs of deleted pods leave the disks of all machines for good.

use std::path::Path;
use std::process::Command;

use crate::assert_eventually;
use crate::cluster::agents::node_is;
use crate::cluster::hosts::{Cluster, Role};
use crate::harness::{Server, binary, container_of, output, run};
use crate::pushed_pods::{archive, pod};

const SERVER: usize = 0;
const AGENT: usize = 1;
const TIMEOUT: u64 = 120;

fn server_and_agent() -> Cluster {
    let mut cluster = Cluster::empty();
    assert_eq!([cluster.add(Role::Server, &["--disable-agent"]), cluster.add(Role::Agent, &[])], [SERVER, AGENT]);
    cluster.start(SERVER);
    cluster.wait_ready(SERVER);
    cluster.start(AGENT);
    node_is(&mut cluster, SERVER, AGENT, "True");
    kubectl(&cluster, "wait --for=create --timeout=60s serviceaccount/default");
    cluster
}

fn coracle(cluster: &Cluster, line: &str) -> Result<String, String> {
    cluster.hosts[SERVER].coracle(&line.split(' ').collect::<Vec<_>>())
}

fn kubectl(cluster: &Cluster, line: &str) -> String {
    cluster.kubectl(SERVER, &line.split(' ').collect::<Vec<_>>()).unwrap()
}

/// Whether a file below the folder contains the text.
fn has(folder: &Path, text: &str) -> bool {
    !Command::new("grep").args(["-rlsF", "--devices=skip", text]).arg(folder).output().unwrap().stdout.is_empty()
}

/// Pushes `NAME:1`, whose layer contains `secret-of-NAME`, and runs it in the pod `NAME`.
fn push_and_run(cluster: &Cluster, name: &str) {
    let folder = tempfile::tempdir().unwrap();
    coracle(cluster, &format!("images push {} --name {name}:1", archive(folder.path(), &format!("secret-of-{name}"))))
        .unwrap();
    let image = format!("cluster.coracle.local/default/{name}:1");
    cluster.apply(SERVER, &pod("default", name, &image, "IfNotPresent").to_string());
    kubectl(cluster, &format!("wait pod/{name} --for=condition=Ready --timeout=120s"));
}

#[test]
fn a_purged_image_leaves_the_server_and_also_a_node_that_was_away() {
    let mut cluster = server_and_agent();
    let folders =
        [cluster.hosts[SERVER].data_dir().join("server/images"), cluster.hosts[AGENT].data_dir().join("agent/store")];
    let holders = |name: &str| folders.each_ref().map(|folder| has(folder, &format!("secret-of-{name}")));
    for name in ["away", "used", "kept"] {
        push_and_run(&cluster, name);
    }
    kubectl(&cluster, "delete pod away kept");

    let refusal = coracle(&cluster, "images purge kept:1").unwrap_err();
    assert!(refusal.contains("add --yes"), "{refusal}");
    let refusal = coracle(&cluster, "images purge used:2 --yes").unwrap_err();
    assert!(refusal.contains("used:2 has not been pushed"), "{refusal}");
    let refusal = coracle(&cluster, "images purge used:1 --yes").unwrap_err();
    assert!(refusal.contains("nothing was purged, because these pods use the image: used;"), "{refusal}");
    assert_eq!(holders("used"), [true, true]);
    assert!(coracle(&cluster, "images ls --cluster").unwrap().contains("used:1"));

    kubectl(&cluster, "delete pod used");
    assert_eventually!(TIMEOUT, "the purge is complete", coracle(&cluster, "images purge used:1 --yes"));
    assert_eq!(holders("used"), [false, false]);
    let repeated = coracle(&cluster, "images purge used:1 --yes").unwrap();
    assert!(repeated.contains("no files to erase"), "{repeated}");

    let saved = coracle(&cluster, "snapshot save").unwrap();
    cluster.hosts[AGENT].kill9();
    coracle(&cluster, "images rm --cluster away:1").unwrap();
    let incomplete = coracle(&cluster, "images purge away:1 --yes").unwrap_err();
    assert!(incomplete.contains(&format!("node {} has not confirmed", cluster.hosts[AGENT].name)), "{incomplete}");
    assert_eq!(holders("away"), [false, true]);
    coracle(&cluster, &format!("snapshot restore {}", saved.split_whitespace().next().unwrap())).unwrap();
    assert_eventually!(TIMEOUT, "the API is back", coracle(&cluster, "images ls --cluster"));
    let listing = coracle(&cluster, "images ls --cluster").unwrap();
    assert!(listing.contains("kept:1") && !listing.contains("away"), "{listing}");
    cluster.start(AGENT);
    assert_eventually!(TIMEOUT, "the node deletes its copy", {
        if holders("away")[1] { Err(cluster.hosts[AGENT].log()) } else { Ok(()) }
    });
    assert_eq!(holders("kept"), [true, true]);
}

#[test]
fn a_node_keeps_its_copy_of_an_image_that_a_restore_has_forgotten() {
    let cluster = server_and_agent();
    let data = cluster.hosts[AGENT].data_dir();
    let saved = coracle(&cluster, "snapshot save").unwrap();
    push_and_run(&cluster, "newer");
    kubectl(&cluster, "delete pod newer");
    coracle(&cluster, &format!("snapshot restore {}", saved.split_whitespace().next().unwrap())).unwrap();
    assert_eventually!(TIMEOUT, "the API is back", cluster.kubectl(SERVER, &["get", "serviceaccount", "default"]));

    // A complete purge shows that the node has compared all its copies with the cluster.
    push_and_run(&cluster, "purged");
    kubectl(&cluster, "delete pod purged");
    assert_eventually!(TIMEOUT, "the purge is complete", coracle(&cluster, "images purge purged:1 --yes"));
    assert_eq!(["secret-of-newer", "secret-of-purged"].map(|text| has(&data.join("agent/store"), text)), [true, false]);
    assert!(has(&data.join("agent/removed-images.json"), "default/newer@"));

    let folder = tempfile::tempdir().unwrap();
    coracle(&cluster, &format!("images push {} --name newer:2", archive(folder.path(), "second"))).unwrap();
    let report = coracle(&cluster, "images purge newer:2 --yes").unwrap();
    assert!(report.contains("keeps its copy of cluster.coracle.local/default/newer@"), "{report}");
}

#[test]
fn an_image_can_be_purged_after_its_namespace_was_deleted() {
    let cluster = server_and_agent();
    let (folder, images) = (tempfile::tempdir().unwrap(), cluster.hosts[SERVER].data_dir().join("server/images"));
    kubectl(&cluster, "create namespace shop");
    coracle(&cluster, &format!("images push {} --name app:1 -n shop", archive(folder.path(), "secret-of-app")))
        .unwrap();
    kubectl(&cluster, "delete namespace shop");
    assert!(has(&images, "secret-of-app"));
    assert_eventually!(TIMEOUT, "the purge is complete", coracle(&cluster, "images purge app:1 -n shop --yes"));
    assert!(!has(&images, "secret-of-app"));
}

#[test]
fn a_node_that_is_alone_starts_no_new_pod_from_a_removed_image() {
    let mut cluster = server_and_agent();
    for name in ["removed", "kept"] {
        push_and_run(&cluster, name);
    }
    let data = cluster.hosts[AGENT].data_dir();
    coracle(&cluster, "images rm --cluster removed:1").unwrap();
    assert_eventually!(TIMEOUT, "the node has learned of the removal", {
        std::fs::metadata(data.join("agent/removed-images.json")).map_err(|error| error.to_string())
    });
    cluster.hosts[SERVER].kill9();
    cluster.hosts[AGENT].kill9();
    let add_static = |name: &str| {
        let image = format!("cluster.coracle.local/default/{name}:1");
        let pod = pod("default", &format!("static-{name}"), &image, "IfNotPresent");
        std::fs::write(data.join(format!("agent/pod-manifests/{name}.json")), pod.to_string()).unwrap();
    };
    let runs = |name: &str| {
        let folders = std::fs::read_dir(data.join("agent/pods")).unwrap().flatten();
        let mut running = folders.filter(|folder| container_of(&folder.file_name().to_string_lossy()).is_ok());
        running.any(|folder| has(&folder.path().join("pod.json"), &format!("static-{name}")))
    };
    // The first pod has had its chance when the second one runs.
    add_static("removed");
    add_static("kept");
    cluster.start(AGENT);
    assert_eventually!(TIMEOUT, "a new pod runs the image that was not removed", {
        if runs("kept") { Ok(()) } else { Err(cluster.hosts[AGENT].log()) }
    });
    assert!(!runs("removed"));
}

#[test]
fn purged_logs_leave_the_node_and_a_node_that_is_away_fails_the_purge() {
    let mut cluster = server_and_agent();
    let data = cluster.hosts[AGENT].data_dir();
    let has_log = |name: &str| {
        ["agent/logs", "agent/deleted-pods"].iter().any(|folder| has(&data.join(folder), &format!("secret-of-{name}")))
    };
    for name in ["web", "db"] {
        kubectl(&cluster, &format!("run {name} --image=coracle.local/hello --restart=Never -- echo secret-of-{name}"));
        kubectl(&cluster, &format!("wait pod/{name} --for=jsonpath={{.status.phase}}=Succeeded --timeout=120s"));
    }
    let refusal = coracle(&cluster, "deleted-pods purge web --yes").unwrap_err();
    assert!(refusal.contains("has not been deleted"), "{refusal}");
    let refusal = coracle(&cluster, "deleted-pods purge --all").unwrap_err();
    assert!(refusal.contains("add --yes"), "{refusal}");

    // The purge does not overtake a deletion that the node has yet to carry out.
    kubectl(&cluster, "delete pod web db --wait=false");
    let report = coracle(&cluster, "deleted-pods purge web --yes").unwrap();
    assert!(report.starts_with("purged the logs of web "), "{report}");
    assert!(!has_log("web"));
    assert_eventually!(TIMEOUT, "the other pod's log is kept", coracle(&cluster, "deleted-pods logs db"));

    cluster.hosts[AGENT].kill9();
    let incomplete = coracle(&cluster, "deleted-pods purge --all --yes").unwrap_err();
    assert!(incomplete.contains(&format!("may keep logs: {}", cluster.hosts[AGENT].name)), "{incomplete}");
    assert!(has_log("db"));
    cluster.start(AGENT);
    assert_eventually!(TIMEOUT, "the purge is complete", coracle(&cluster, "deleted-pods purge --all --yes"));
    assert!(!has_log("db"));
}

#[test]
fn purging_needs_a_right_that_admin_has_and_edit_lacks() {
    let server = Server::start(&[]);
    crate::pushed_pods::push(&server, "v1");
    for role in ["edit", "admin"] {
        server.kubectl(&["create", "rolebinding", role, "--clusterrole", role, "--user", role]);
        let mut issue = server.host.command(binary());
        issue.args(["kubeconfig", "--user", role, "--data-dir"]).arg(server.data_dir());
        std::fs::write(server.dir.path().join(role), run(&mut issue).stdout).unwrap();
    }
    let as_user = |user: &str, line: &str| {
        let mut command = server.host.command(binary());
        output(command.args(line.split(' ')).arg("--kubeconfig").arg(server.dir.path().join(user))).map(drop)
    };
    // A controller fills in the rules of the aggregated roles.
    assert_eventually!(TIMEOUT, "edit has its rules", as_user("edit", "images ls --cluster"));
    for (line, right) in [
        ("images purge app:1 --yes", "cannot purge resource \"images\""),
        ("deleted-pods purge --all --yes", "cannot delete resource \"pods/log\""),
    ] {
        let refusal = as_user("edit", line).unwrap_err();
        assert!(refusal.contains(right), "{refusal}");
        assert_eventually!(TIMEOUT, format!("admin may run {line}"), as_user("admin", line));
    }
}
