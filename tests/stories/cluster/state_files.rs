//! The files in the data directories of a server and an agent are emptied, truncated, zeroed and deleted. The stories walk the
//! directories, so they cover every file that exists there.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::hosts::{Cluster, Host, Role, moved};
use crate::assert_eventually;
use crate::harness::binary;

const SERVER: usize = 0;
const TIMEOUT: u64 = 120;
/// Folders with the files of applications.
const CONTENT: [&str; 3] = ["layers", "upper", "rootfs"];

#[derive(Clone, Copy, Debug)]
enum Damage {
    Empty,
    Truncate,
    Zero,
    Delete,
}

impl Damage {
    const ALL: [Damage; 4] = [Damage::Empty, Damage::Truncate, Damage::Zero, Damage::Delete];

    fn apply(self, file: &Path) {
        let (bytes, permissions) = (fs::read(file).unwrap(), fs::metadata(file).unwrap().permissions());
        // A program that runs cannot be written in place.
        fs::remove_file(file).unwrap();
        let damaged = match self {
            Damage::Empty => Vec::new(),
            Damage::Truncate => bytes[..bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) * 19 / 20].to_vec(),
            Damage::Zero => vec![0; bytes.len()],
            Damage::Delete => return,
        };
        fs::write(file, damaged).unwrap();
        fs::set_permissions(file, permissions).unwrap();
    }
}

/// Regular files, without those of other mounts.
fn walk(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let (path, metadata) = (entry.path(), entry.metadata().unwrap());
        if metadata.dev() != dir.metadata().unwrap().dev() || CONTENT.iter().any(|name| path.ends_with(name)) {
            continue;
        }
        if metadata.is_dir() {
            files.extend(walk(&path));
        } else if metadata.is_file() {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// The path without the IDs and numbers that change from start to start.
fn pattern(host: &Host, file: &Path) -> String {
    let name = file.strip_prefix(host.data_dir()).unwrap().to_str().unwrap();
    let is_variable = |word: &str| word.contains(|c: char| c.is_ascii_digit()) || word.starts_with("kube-api-access");
    let words = name.split_inclusive(['/', '.']).map(|word| match is_variable(word) {
        true => format!("*{}", word.trim_start_matches(|c| c != '/' && c != '.')),
        false => word.to_owned(),
    });
    words.collect()
}

fn is_irreplaceable(file: &Path) -> bool {
    file.ends_with("server/cluster.key") || file.extension().is_some_and(|extension| extension == "wal")
}

/// Spares only what the others are derived from.
fn damage_all_replaceable(host: &Host, damage: Damage) {
    for file in walk(&host.data_dir()) {
        let is_source = file.extension().is_some_and(|extension| extension == "copy" || extension == "snap");
        // Deleting it together with the node secret is a request to join anew.
        let ends_identity = file.ends_with("client.pem") && matches!(damage, Damage::Delete);
        if !(is_source || ends_identity || is_irreplaceable(&file)) {
            damage.apply(&file);
        }
    }
}

/// All that a command prints, whatever its exit status.
pub(super) fn output(host: &Host, args: &[&str]) -> String {
    let output = host.command(binary()).args(args).arg("--data-dir").arg(host.data_dir()).output().unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// A restored server, which has a snapshot, and an agent that has no token any more. Each runs a pod.
fn site() -> Cluster {
    let mut cluster = Cluster::of(1, 0, &[]);
    let agent = cluster.add(Role::Agent, &[]);
    cluster.kubectl(SERVER, &["create", "configmap", "precious", "--from-literal=a=b"]).unwrap();
    restore_own_snapshot(&mut cluster);
    cluster.start(SERVER);
    cluster.wait_ready(SERVER);
    cluster.start(agent);
    cluster.hosts[agent].flags.retain(|flag| !flag.starts_with("--token"));
    assert_eventually!(TIMEOUT, "pods are admitted", cluster.kubectl(SERVER, &["get", "serviceaccount/default"]));
    for host in [SERVER, agent] {
        create_pod(&cluster, host, "resident");
        pod_responds(&cluster, host, "resident");
    }
    cluster
}

/// Leaves the server stopped; returns the file.
pub(super) fn restore_own_snapshot(cluster: &mut Cluster) -> String {
    let host = &mut cluster.hosts[SERVER];
    let dir = host.data_dir().with_file_name("backups");
    host.coracle(&["snapshot", "save", "--dir", dir.to_str().unwrap()]).unwrap();
    host.stop();
    let file = walk(&dir).into_iter().max_by_key(|file| file.metadata().unwrap().len()).unwrap();
    host.coracle(&["snapshot", "restore", file.to_str().unwrap()]).unwrap();
    file.to_str().unwrap().to_owned()
}

fn create_pod(cluster: &Cluster, host: usize, name: &str) {
    let node = &cluster.hosts[host].name;
    let pod = format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}-{node}}}
spec:
  nodeName: {node}
  terminationGracePeriodSeconds: 1
  volumes: [{{name: settings, configMap: {{name: precious}}}}, {{name: data, emptyDir: {{}}}}]
  containers:
  - name: c
    image: coracle.local/hello
    volumeMounts: [{{name: settings, mountPath: /settings}}, {{name: data, mountPath: /data}}]"
    );
    cluster.apply(SERVER, &pod);
}

fn pod_responds(cluster: &Cluster, host: usize, name: &str) {
    let pod = format!("{name}-{}", cluster.hosts[host].name);
    assert_eventually!(TIMEOUT, format!("{pod} responds"), {
        let address = cluster.kubectl(SERVER, &["get", "pod", &pod, "-o", "jsonpath={.status.podIP}"]);
        let address = address.and_then(|text| text.parse::<std::net::Ipv4Addr>().map_err(|error| error.to_string()));
        let page = address.and_then(|address| cluster.fetch(host, &format!("http://{address}:8080/")));
        page.and_then(|page| page.contains(&pod).then_some(()).ok_or(page))
    });
}

/// Starts the machine. Its pod works and can be replaced, which also renews the pod's files, and `status` finds nothing.
fn assert_heals(cluster: &mut Cluster, host: usize) {
    let status = output(&cluster.hosts[host], &["status"]);
    assert!(status.contains("start"), "{status}");
    let pods = fs::read_dir(cluster.hosts[host].data_dir().join("agent/pods")).unwrap();
    let files = pods.map(|pod| pod.unwrap().path().join("volumes/kubernetes.io~empty-dir/data/file"));
    let data: Vec<PathBuf> = files.filter(|file| fs::write(file, "").is_ok()).collect();
    cluster.start(host);
    cluster.wait_ready(SERVER);
    create_pod(cluster, host, "new");
    pod_responds(cluster, host, "new");
    pod_responds(cluster, host, "resident");
    assert!(data.iter().any(|file| file.exists()), "the pod has lost its data");
    let selector = format!("--field-selector=spec.nodeName={}", cluster.hosts[host].name);
    cluster.kubectl(SERVER, &["delete", "pods", &selector, &format!("--timeout={TIMEOUT}s")]).unwrap();
    create_pod(cluster, host, "resident");
    pod_responds(cluster, host, "resident");
    assert_eventually!(TIMEOUT, "nothing is wrong", {
        let status = output(&cluster.hosts[host], &["status"]);
        status.contains("Nothing is wrong").then_some(()).ok_or(status)
    });
}

/// Starts the server, which must exit; `status` then repeats its reason, which is returned.
fn assert_refused(cluster: &mut Cluster, names: &Path) -> String {
    let begin = cluster.hosts[SERVER].log().len();
    cluster.start(SERVER);
    let log = cluster.hosts[SERVER].wait_for_end(TIMEOUT).split_off(begin);
    for text in [&log, &output(&cluster.hosts[SERVER], &["status"])] {
        assert!(text.contains(names.to_str().unwrap()), "{text}");
    }
    log
}

#[test]
fn all_replaceable_files_heal_together() {
    let mut cluster = site();
    for (damage, host) in Damage::ALL.into_iter().flat_map(|damage| [(damage, SERVER), (damage, 1)]) {
        cluster.hosts[host].stop();
        eprintln!("{damage:?}: {}", cluster.hosts[host].name);
        damage_all_replaceable(&cluster.hosts[host], damage);
        assert_heals(&mut cluster, host);
    }
}

#[test]
fn one_of_two_servers_heals_without_a_majority() {
    let mut cluster = Cluster::of(2, 0, &["--disable-agent"]);
    for (round, damage) in Damage::ALL.into_iter().enumerate() {
        let host = round % 2;
        cluster.hosts[host].stop();
        damage_all_replaceable(&cluster.hosts[host], damage);
        cluster.start(host);
        assert_eventually!(TIMEOUT, format!("{damage:?} heals"), cluster.hosts[host].coracle(&["member", "hash"]));
    }
}

#[test]
fn a_server_with_a_damaged_log_serves_its_pods_until_it_can_be_reseeded() {
    let mut cluster = Cluster::of(2, 0, &[]);
    cluster.kubectl(SERVER, &["create", "configmap", "precious"]).unwrap();
    assert_eventually!(TIMEOUT, "pods are admitted", cluster.kubectl(SERVER, &["get", "serviceaccount/default"]));
    create_pod(&cluster, 1, "resident");
    pod_responds(&cluster, 1, "resident");
    let address = cluster.kubectl(SERVER, &["get", "pod/resident-s2", "-o", "jsonpath={.status.podIP}"]).unwrap();
    cluster.hosts.iter_mut().for_each(Host::stop);
    cluster.hosts[1].coracle(&["stop-pods"]).unwrap();
    let segment = cluster.hosts[1].data_dir().join(format!("server/db/wal/{:020}.wal", 1));
    Damage::Truncate.apply(&segment);
    let damaged = fs::read(&segment).unwrap();

    cluster.start(1);
    assert_eventually!(TIMEOUT, "status names the file during the first wait", {
        cluster.hosts[1].assert_alive();
        let text = output(&cluster.hosts[1], &["status"]);
        (text.contains(segment.to_str().unwrap()) && text.contains("copies their state")).then_some(()).ok_or(text)
    });
    assert_eventually!(TIMEOUT, "the pod responds", cluster.fetch(1, &format!("http://{address}:8080/")));
    assert!(fs::read(&segment).unwrap() == damaged, "the damaged log was changed");

    cluster.readdress(SERVER, moved(SERVER));
    cluster.hosts[SERVER].coracle(&["server", "--cluster-reset", "--config=/dev/null"]).unwrap();
    cluster.start(SERVER);
    cluster.hosts[1].coracle(&["member", "locate", &moved(SERVER).to_string()]).unwrap();
    assert_eventually!(TIMEOUT, "it is reseeded", cluster.kubectl(1, &["get", "configmap", "precious"]));
    pod_responds(&cluster, 1, "resident");
}

/// `STATE_FILES` selects the files whose path contains it.
#[test]
#[ignore = "some 300 restarts"]
fn each_replaceable_file_heals_in_turn() {
    let (mut cluster, wanted) = (site(), std::env::var("STATE_FILES").unwrap_or_default());
    let mut done = std::collections::BTreeSet::new();
    for (damage, host) in Damage::ALL.into_iter().flat_map(|damage| [(damage, SERVER), (damage, 1)]) {
        loop {
            let machine = &mut cluster.hosts[host];
            machine.stop();
            let next = walk(&machine.data_dir()).into_iter().find(|file| {
                let case = format!("{damage:?}: {}", pattern(machine, file));
                !is_irreplaceable(file) && case.contains(&wanted) && done.insert(case)
            });
            if let Some(file) = &next {
                eprintln!("{damage:?}: {}", file.display());
                damage.apply(file);
            }
            assert_heals(&mut cluster, host);
            if next.is_none() {
                break;
            }
        }
    }
    assert!(!done.is_empty(), "no file matches {wanted:?}");
}

#[test]
fn irreplaceable_files_are_refused_with_a_remedy_that_works() {
    let mut cluster = Cluster::of(1, 0, &["--disable-agent"]);
    cluster.kubectl(SERVER, &["create", "configmap", "precious"]).unwrap();
    let (backup, dir) = (restore_own_snapshot(&mut cluster), cluster.hosts[SERVER].data_dir());
    let (key, key_backup) = (dir.join("server/cluster.key"), dir.with_file_name("cluster.key"));
    let (snapshots, wal) = (dir.join("server/db/snapshot"), dir.join("server/db/wal"));
    fs::copy(&key, &key_backup).unwrap();
    let restore = ["snapshot", "restore", &backup, "--cluster-key", key_backup.to_str().unwrap()];
    let run = |cluster: &mut Cluster, args: &[&str]| {
        cluster.start(SERVER);
        cluster.wait_ready(SERVER);
        cluster.kubectl(SERVER, args).unwrap();
        cluster.hosts[SERVER].stop();
    };
    for damage in Damage::ALL {
        eprintln!("{damage:?}");
        damage.apply(&key);
        assert_refused(&mut cluster, &key);
        for identity in ["member.json", "member.json.copy"] {
            damage.apply(&dir.join("server/db").join(identity));
        }
        cluster.hosts[SERVER].coracle(&restore).unwrap();

        // Until the next start, the snapshot is all that there is.
        damage.apply(&walk(&snapshots)[0]);
        assert_refused(&mut cluster, &snapshots);
        cluster.hosts[SERVER].coracle(&restore).unwrap();
        run(&mut cluster, &["create", "configmap", "latest"]);

        damage.apply(&walk(&wal)[0]);
        let log = assert_refused(&mut cluster, &wal);
        let remedy: Vec<&str> = log.rsplit_once("`coracle ").unwrap().1.split(' ').take(3).collect();
        cluster.hosts[SERVER].coracle(&remedy).unwrap();
        run(&mut cluster, &["get", "configmap", "precious", "latest"]);
    }
    fs::remove_dir_all(dir.join("server/db")).unwrap();
    assert!(assert_refused(&mut cluster, &dir.join("server/db")).contains("Do not delete it"));
    // Dropping the cluster uninstalls it.
    walk(&dir).iter().for_each(|file| Damage::Zero.apply(file));
}
