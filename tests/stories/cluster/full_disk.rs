//! Disks that are full or read-only. No supervisor restarts the processes.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::json;

use super::agents::node_is;
use super::hosts::{Cluster, Host, Role};
use crate::assert_eventually;
use crate::harness::{container_of, run};

const TIMEOUT: u64 = 180;

fn shows(wanted: &str, read: impl Fn() -> Result<String, String>) {
    assert_eventually!(TIMEOUT, wanted, read().and_then(|text| text.contains(wanted).then_some(()).ok_or(text)));
}

fn has_reserve(host: &Host) {
    shows("64", || Ok(fs::read_dir(host.data_dir().join("reserve")).map_or(0, Iterator::count).to_string()));
}

/// Takes all free space.
pub fn fill(path: &Path) {
    let Ok(mut file) = File::options().create(true).append(true).open(path) else { return };
    while file.write_all(&[1; 1 << 16]).is_ok() {}
    let _ = file.sync_all();
    while file.write_all(&[1; 1 << 10]).is_ok() {}
}

/// Returns the uid of a running pod with this volume.
fn start_pod(cluster: &Cluster, name: &str, mut volume: serde_json::Value) -> String {
    shows("default", || cluster.kubectl(0, &["get", "serviceaccount", "default"]));
    volume["name"] = "v".into();
    let container =
        json!({"name": "c", "image": "coracle.local/hello", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let spec = json!({"containers": [container], "volumes": [volume]});
    cluster.apply(0, &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string());
    shows("Running", || cluster.kubectl(0, &["get", "pod", name]));
    cluster.kubectl(0, &["get", "pod", name, "-o", "jsonpath={.metadata.uid}"]).unwrap()
}

fn is_evicted(cluster: &Cluster, name: &str) {
    shows("Failed Evicted", || {
        cluster.kubectl(0, &["get", "pod", name, "-o", "jsonpath={.status.phase} {.status.reason}"])
    });
}

/// Writes as the pod would: to a path in its container, whenever there is room, until the container ends.
fn keep_filling(uid: &str, path: &str) {
    let root = Path::new("/proc").join(container_of(uid).unwrap().to_string()).join("root");
    let path = root.join(path);
    fill(&path);
    std::thread::spawn(move || {
        while root.exists() {
            fill(&path);
            std::thread::sleep(Duration::from_millis(100));
        }
    });
}

#[test]
fn a_server_that_starts_on_a_full_disk_evicts_only_the_pod_that_fills_it() {
    let mut cluster = Cluster::empty();
    cluster.add(Role::Server, &[]);
    let disk = cluster.small_disk(0);
    cluster.start(0);
    cluster.wait_ready(0);
    let [modest, layer, inodes] =
        ["modest", "layer", "inodes"].map(|name| start_pod(&cluster, name, json!({"emptyDir": {}})));
    let folder = disk.at.join("persistent");
    let persistent =
        start_pod(&cluster, "persistent", json!({"hostPath": {"path": folder, "type": "DirectoryOrCreate"}}));
    let container = container_of(&modest).unwrap();
    has_reserve(&cluster.hosts[0]);

    cluster.hosts[0].kill9();
    keep_filling(&layer, "large");
    cluster.start(0);
    is_evicted(&cluster, "layer");

    cluster.hosts[0].kill9();
    let volume = format!("/proc/{}/root/v", container_of(&inodes).unwrap());
    assert!((0..).take_while(|name| fs::write(format!("{volume}/{name}"), "").is_ok()).count() > 100);
    cluster.start(0);
    is_evicted(&cluster, "inodes");
    assert_eq!(container_of(&modest), Ok(container));

    cluster.hosts[0].kill9();
    keep_filling(&persistent, "v/large");
    cluster.start(0);
    is_evicted(&cluster, "persistent");
    cluster.hosts[0].wait_for_status("persistent/large holds");
    fs::remove_file(folder.join("large")).unwrap();
    has_reserve(&cluster.hosts[0]);
    drop(cluster);
}

#[test]
fn a_start_on_a_full_disk_stops_a_volume_beyond_its_claim_and_spares_its_neighbour() {
    let mut cluster = Cluster::empty();
    cluster.add(Role::Server, &[]);
    let _disk = cluster.small_disk(0);
    cluster.start(0);
    cluster.wait_ready(0);
    let neighbour = start_pod(&cluster, "neighbour", json!({"emptyDir": {}}));
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "c"}, "spec": spec});
    cluster.apply(0, &claim.to_string());
    let writer = start_pod(&cluster, "writer", json!({"persistentVolumeClaim": {"claimName": "c"}}));
    let container = container_of(&neighbour).unwrap();
    fs::write(format!("/proc/{container}/root/v/data"), vec![1; 15 << 20]).unwrap();
    has_reserve(&cluster.hosts[0]);

    cluster.hosts[0].kill9();
    keep_filling(&writer, "v/large");
    cluster.start(0);
    is_evicted(&cluster, "writer");
    assert_eq!(container_of(&neighbour), Ok(container));
    drop(cluster);
}

#[test]
fn a_server_waits_for_a_disk_that_it_cannot_free_and_loses_nothing() {
    let mut cluster = Cluster::empty();
    cluster.add(Role::Server, &["--disable-agent"]);
    let disk = cluster.small_disk(0);
    cluster.start(0);
    cluster.wait_ready(0);
    has_reserve(&cluster.hosts[0]);
    let foreign = disk.at.join("foreign");
    fill(&foreign);
    fs::remove_dir_all(disk.at.join("reserve")).unwrap();
    let write = |number: &usize| {
        fill(&foreign);
        let noise: String = (0..2000).map(|_| fs::read_to_string("/proc/sys/kernel/random/uuid").unwrap()).collect();
        cluster
            .kubectl(0, &["create", "configmap", &format!("c{number}"), &format!("--from-literal=k={noise}")])
            .is_ok()
    };
    let acknowledged = (0..500).take_while(write).count();
    shows("failed to write to the disk; restarting", || Ok(cluster.hosts[0].log()));
    cluster.hosts[0].wait_for_status("foreign holds");
    fs::remove_file(&foreign).unwrap();
    cluster.wait_ready(0);
    has_reserve(&cluster.hosts[0]);

    cluster.hosts[0].stop();
    run(Command::new("mount").args(["-o", "remount,bind,ro"]).arg(&disk.at));
    cluster.start(0);
    shows("is read-only", || Ok(cluster.hosts[0].log()));
    cluster.hosts[0].wait_for_status("is read-only");
    run(Command::new("mount").args(["-o", "remount,bind,rw"]).arg(&disk.at));
    cluster.wait_ready(0);
    let names = cluster.kubectl(0, &["get", "configmaps"]).unwrap();
    assert!((0..acknowledged).all(|number| names.contains(&format!("c{number} "))), "{acknowledged}: {names}");
    let host_dir = disk.at.parent().unwrap().to_owned();
    drop(cluster);
    drop(disk);
    assert!(!host_dir.exists(), "{} is left behind", host_dir.display());
}

#[test]
fn a_running_agent_frees_the_writable_layer_of_the_pod_that_it_evicts() {
    let mut cluster = Cluster::of(1, 0, &["--disable-agent"]);
    let agent = cluster.add(Role::Agent, &["--kubelet-arg=eviction-pressure-transition-period=1s"]);
    let disk = cluster.small_disk(agent);
    cluster.start(agent);
    node_is(&mut cluster, 0, agent, "True");
    let [modest, layer] = ["modest", "layer"].map(|name| start_pod(&cluster, name, json!({"emptyDir": {}})));
    let container = container_of(&modest).unwrap();
    keep_filling(&layer, "large");
    is_evicted(&cluster, "layer");
    let is_half_free = || nix::sys::statvfs::statvfs(&disk.at).is_ok_and(|it| it.blocks_available() > it.blocks() / 2);
    let has_room = || shows("true", || Ok(is_half_free().to_string()));
    has_room();
    has_reserve(&cluster.hosts[agent]);
    let later = start_pod(&cluster, "later", json!({"emptyDir": {}}));
    // A mount that is neither a volume nor part of the layer.
    keep_filling(&later, "dev/termination-log");
    is_evicted(&cluster, "later");
    has_room();
    assert_eq!(container_of(&modest), Ok(container));
    drop(cluster);
}

#[test]
fn the_logs_of_deleted_pods_yield_before_a_pod_is_evicted() {
    let mut cluster = Cluster::of(1, 0, &["--disable-agent"]);
    let agent = cluster.add(Role::Agent, &["--eviction-hard=nodefs.available<40Mi"]);
    let disk = cluster.small_disk(agent);
    cluster.start(agent);
    node_is(&mut cluster, 0, agent, "True");
    has_reserve(&cluster.hosts[agent]);
    let [large, chatty] = ["large", "chatty"].map(|name| start_pod(&cluster, name, json!({"emptyDir": {}})));
    let container = container_of(&large).unwrap();
    fs::write(format!("/proc/{container}/root/v/data"), vec![1; 20 << 20]).unwrap();
    let output = format!("/proc/{}/fd/1", container_of(&chatty).unwrap());
    fs::write(output, format!("{}\n", "x".repeat(1023)).repeat(8 << 10) + "last words\n").unwrap();
    shows("last words", || cluster.kubectl(0, &["logs", "chatty", "--tail=1"]));

    // The node learns of this deletion only at its next start.
    cluster.hosts[agent].kill9();
    cluster.kubectl(0, &["delete", "pod", "chatty", "--force"]).unwrap();
    let list = |cluster: &Cluster| cluster.hosts[0].coracle(&["deleted-pods", "list", "-o", "json"]);
    shows(&cluster.hosts[agent].name, || list(&cluster));
    cluster.start(agent);
    shows("last words", || cluster.hosts[0].coracle(&["deleted-pods", "logs", "chatty", "--tail=9"]));

    let space = nix::sys::statvfs::statvfs(&disk.at).unwrap();
    let available = usize::try_from(space.blocks_available() * space.fragment_size()).unwrap();
    fs::write(disk.at.join("foreign"), vec![1; available - (37 << 20)]).unwrap();
    shows("false", || Ok(disk.at.join("agent/deleted-pods").exists().to_string()));
    shows("DiskPressure True", || {
        let conditions = "jsonpath={range .items[*].status.conditions[*]}{.type} {.status},{end}";
        cluster.kubectl(0, &["get", "nodes", "-o", conditions])
    });
    assert!(!list(&cluster).unwrap().contains("chatty"));
    assert!(!cluster.hosts[agent].log().contains("pod evicted"));
    assert_eq!(container_of(&large), Ok(container));
    drop(cluster);
}

#[test]
fn a_foreign_file_evicts_only_pods_with_large_files_and_offline_these_return() {
    let mut cluster = Cluster::of(1, 0, &["--disable-agent"]);
    let flags = ["--kubelet-arg=eviction-pressure-transition-period=1s", "--eviction-hard=nodefs.available<40Mi"];
    let agent = cluster.add(Role::Agent, &flags);
    let disk = cluster.small_disk(agent);
    cluster.start(agent);
    node_is(&mut cluster, 0, agent, "True");
    let [modest, large] = ["modest", "large"].map(|name| start_pod(&cluster, name, json!({"emptyDir": {}})));
    let file = |uid: &str| container_of(uid).map(|pid| format!("/proc/{pid}/root/v/file"));
    let (kept, foreign) = (file(&modest).unwrap(), disk.at.join("foreign"));
    fs::write(&kept, vec![1; 2 << 20]).unwrap();
    fs::write(file(&large).unwrap(), vec![1; 15 << 20]).unwrap();
    cluster.hosts[0].kill9();
    cluster.hosts[agent].wait_for_status("this node has no API");

    fill(&foreign);
    shows("has no pod to evict", || Ok(cluster.hosts[agent].log()));
    assert!(Path::new(&kept).exists() && container_of(&large).is_err());
    fs::remove_file(&foreign).unwrap();
    assert_eventually!(TIMEOUT, "the pod returns with an empty volume", {
        file(&large).and_then(|path| File::create_new(path).map_err(|error| error.to_string()))
    });
    cluster.start(0);
    shows("back", || cluster.kubectl(0, &["exec", "large", "--", "/bin/echo", "back"]));
    drop(cluster);
}
