//! A StatefulSet's pod appends to storage that all nodes share, and no two of its instances may ever overlap.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use coracle_node::lock::DataDirLock;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::watchdog::Watchdog;
use super::{await_ready, forecast, placement, workload};
use crate::assert_eventually;
use crate::cluster::agents::node_is;
use crate::cluster::dead_machine::{reset, unplug};
use crate::cluster::figures::print_times;
use crate::cluster::hosts::{Cluster, Role};
use crate::cluster::switch::Weather;
use crate::environment::number;

/// As process 1 it ignores SIGTERM.
const WRITER: &str =
    "read id </proc/sys/kernel/random/uuid; while :; do echo $NODE $id >>/shared/log; /busybox usleep 200000; done";

struct Site {
    watchdogs: Vec<Watchdog>,
    cluster: Cluster,
    shared: tempfile::TempDir,
}

impl Site {
    fn new(servers: usize, agents: usize, clock: Option<i64>) -> Site {
        let mut site = Site { watchdogs: Vec::new(), cluster: Cluster::empty(), shared: tempfile::tempdir().unwrap() };
        for host in 0..servers + agents {
            let path = site.shared.path().join(format!("watchdog{host}"));
            let role = if host < servers { Role::Server } else { Role::Agent };
            site.cluster.add(role, &[&format!("--fence-watchdog={}", path.display())]);
            let data_dir = site.cluster.hosts[host].data_dir();
            site.watchdogs.push(Watchdog::new(path, move || reset(&data_dir)));
            site.cluster.hosts[host].clock = clock;
            site.cluster.start(host);
            if host < servers {
                site.cluster.wait_ready(host);
            }
        }
        (0..servers + agents).for_each(|host| node_is(&mut site.cluster, 0, host, "True"));
        std::fs::create_dir(site.shared.path().join("data")).unwrap();
        site
    }

    fn start_writer(&self, node: &str) {
        let container = json!({
            "name": "c", "image": "coracle.local/hello", "command": ["/busybox", "sh", "-c", WRITER],
            "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}], "securityContext": {"runAsUser": 0},
            "volumeMounts": [{"name": "busybox", "mountPath": "/busybox"}, {"name": "shared", "mountPath": "/shared"}],
        });
        let volumes = json!([
            {"name": "busybox", "hostPath": {"path": "/bin/busybox"}},
            {"name": "shared", "hostPath": {"path": self.shared.path().join("data")}},
        ]);
        let spec = json!({"containers": [container], "volumes": volumes, "terminationGracePeriodSeconds": 3});
        let template = json!({"metadata": {"annotations": {"coracle.io/fence": "true"}}, "spec": spec});
        self.cluster.apply(0, &workload("StatefulSet", "writer", node, &json!({"template": template})));
        await_ready(&self.cluster, 0, "writer", |found| found == node);
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.shared.path().join("data/log")).unwrap_or_default()
    }

    /// The instances that have written, in order. Fails if one has written after its successor.
    fn writers(&self) -> Vec<String> {
        let mut writers: Vec<String> = self.log().lines().map(str::to_owned).collect();
        writers.dedup();
        assert_eq!(BTreeSet::from_iter(&writers).len(), writers.len(), "two writers: {writers:?}");
        writers
    }

    /// The host of the instance that writes next.
    fn next_write(&self) -> usize {
        let length = self.log().len();
        assert_eventually!(180, "a write", if self.log().len() > length { Ok(()) } else { Err(String::new()) });
        let writer = self.writers().pop().unwrap();
        self.cluster.hosts.iter().position(|host| writer.split(' ').next() == Some(&host.name)).unwrap()
    }

    fn await_watchdog(&self, host: usize, what: &str, is_so: impl Fn(&Watchdog) -> bool) {
        assert_eventually!(90, what, if is_so(&self.watchdogs[host]) { Ok(()) } else { Err(String::new()) });
    }

    fn cut_power(&mut self, host: usize) {
        reset(&self.cluster.hosts[host].data_dir());
        self.watchdogs[host].power_off();
    }

    /// Starts the machines whose process has ended.
    fn boot(&mut self) {
        for host in 0..self.cluster.hosts.len() {
            self.cluster.hosts[host].reap();
            if !self.cluster.hosts[host].runs() {
                self.cluster.start(host);
            }
        }
    }
}

#[test]
fn a_node_that_is_cut_off_stops_the_pod_before_it_moves_and_a_stop_ends_it() {
    let mut site = Site::new(1, 1, None);
    site.start_writer("a1");
    assert_eq!((site.next_write(), site.watchdogs[1].runs(), site.watchdogs[0].runs()), (1, true, false));
    assert_eq!(forecast(&site.cluster, "a1"), (false, json!({"writer": 54})));
    assert_eq!(forecast(&site.cluster, "s1"), (true, json!({"writer": null})));

    // The next process takes over pod and lease.
    site.cluster.hosts[1].kill9();
    site.cluster.start(1);
    // Longer than the lease and the watchdog's timeout.
    std::thread::sleep(Duration::from_secs(25));
    assert_eq!((site.next_write(), site.writers().len(), site.watchdogs[1].runs()), (1, 1, true));

    unplug(&site.cluster, 1);
    site.await_watchdog(1, "the watchdog stops", |watchdog| !watchdog.runs());
    assert_eq!((site.next_write(), site.writers().len(), site.watchdogs[1].resets()), (0, 2, 0));
    site.cluster.switch.heal();
    node_is(&mut site.cluster, 0, 1, "True");

    site.cluster.hosts[0].stop();
    assert!(!site.watchdogs[0].runs());
    site.cluster.start(0);
    site.next_write();
    assert_eq!((site.writers().len(), site.watchdogs[0].resets()), (3, 0));
}

#[test]
fn the_watchdog_resets_a_node_that_hangs_and_its_offline_boot_starts_no_fenced_pod() {
    let mut site = Site::new(1, 1, None);
    site.start_writer("a1");
    site.cluster.hosts[1].freeze();
    unplug(&site.cluster, 1);
    site.await_watchdog(1, "the reset", |watchdog| watchdog.resets() == 1);
    site.boot();
    assert_eq!((site.next_write(), site.writers().len()), (0, 2));
    assert!(site.cluster.hosts[1].log().contains("from its cached copy") && !site.watchdogs[1].runs());
    assert_eventually!(90, "the pod is reported", {
        let log = site.cluster.hosts[1].log();
        if log.contains("pod default/writer-0 waits for the API") { Ok(()) } else { Err(log) }
    });
    site.cluster.switch.heal();
    node_is(&mut site.cluster, 0, 1, "True");
    assert_eq!((site.next_write(), site.writers().len()), (0, 2));
}

#[test]
fn only_the_volumes_of_listed_pods_are_detached() {
    let cluster = Cluster::of(1, 0, &[]);
    let (time, volume) = ("2026-01-01T00:00:00.000000Z", |name: &str| format!("kubernetes.io/csi/disks.test^{name}"));
    let status = json!({"volumesInUse": [volume("fenced"), volume("other")], "conditions": [{"type": "Ready", "status": "True"}]});
    let mut items = vec![json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "gone"}, "status": status})];
    for name in ["fenced", "other"] {
        let (size, modes) = (json!({"storage": "1Gi"}), json!(["ReadWriteOnce"]));
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": name}}]);
        let specs = [
            (
                "PersistentVolume",
                json!({"capacity": size, "accessModes": modes, "csi": {"driver": "disks.test", "volumeHandle": name}}),
            ),
            (
                "PersistentVolumeClaim",
                json!({"resources": {"requests": size}, "accessModes": modes, "volumeName": name, "storageClassName": ""}),
            ),
            ("Pod", json!({"nodeName": "gone", "containers": [{"name": "c", "image": "i"}], "volumes": volumes})),
        ];
        items.extend(
            specs.map(
                |(kind, spec)| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}),
            ),
        );
    }
    assert_eventually!(60, "the account exists", cluster.kubectl(0, &["get", "serviceaccount", "default"]));
    cluster.apply(0, &json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string());
    let attached = |expected: &[&str]| {
        assert_eventually!(90, format!("{expected:?} are attached"), {
            let names = cluster.kubectl(0, &["get", "volumeattachments", "-o", "jsonpath={..persistentVolumeName}"])?;
            if BTreeSet::from_iter(names.split(' ')).iter().eq(expected) { Ok(()) } else { Err(names) }
        });
    };
    attached(&["fenced", "other"]);
    let uid = cluster.kubectl(0, &["get", "pod", "fenced", "-o", "jsonpath={.metadata.uid}"]).unwrap();
    let promise = json!({"pods": [uid], "watchdogSeconds": 1, "renewTime": time}).to_string();
    let metadata =
        json!({"name": "gone", "namespace": "kube-node-lease", "annotations": {"coracle.io/fenced-pods": promise}});
    let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata, "spec": {"renewTime": time}});
    cluster.apply(0, &lease.to_string());
    attached(&["other"]);
    assert_eventually!(60, "the pod is removed", {
        let pods = cluster.kubectl(0, &["get", "pods", "-o", "name"])?;
        if pods == "pod/other" { Ok(()) } else { Err(pods) }
    });
}

/// One fault of the writer's machine, with another of the leader or a clock in its course.
fn disturb(site: &mut Site, random: &mut StdRng) -> String {
    let (host, leader) = (site.next_write(), site.cluster.wait_leader());
    let others = || (0..4).filter(move |other| *other != host);
    let faults =
        ["cable", "deaf", "mute", "hang", "hang and kill", "kill", "power", "offline boot", "stop", "majority"];
    let (fault, seconds) = (faults[random.random_range(0..faults.len())], random.random_range(2..70));
    let begun = Instant::now();
    match fault {
        "cable" => drop(unplug(&site.cluster, host)),
        "deaf" => others().for_each(|other| site.cluster.cut(other, host)),
        "mute" => others().for_each(|other| site.cluster.cut(host, other)),
        "hang" => site.cluster.hosts[host].freeze(),
        "hang and kill" => {
            site.cluster.hosts[host].freeze();
            // The last moment at which the kill still feeds the watchdog.
            std::thread::sleep(Duration::from_secs(19));
            site.cluster.hosts[host].kill9();
        }
        "kill" => site.cluster.hosts[host].kill9(),
        "power" => site.cut_power(host),
        "offline boot" => {
            unplug(&site.cluster, host);
            site.cut_power(host);
            std::thread::sleep(Duration::from_secs(1));
            site.boot();
        }
        "stop" => site.cluster.hosts[host].stop(),
        _ => (0..3).for_each(|server| drop(unplug(&site.cluster, server))),
    }
    let second = ["nothing", "leader", "clock"][random.random_range(0..3)];
    std::thread::sleep(Duration::from_secs(random.random_range(0..seconds)).saturating_sub(begun.elapsed()));
    site.cluster.hosts[host].reap();
    match second {
        "leader" if leader != host => {
            site.cluster.hosts[leader].kill9();
            site.cluster.start(leader);
        }
        "clock" => {
            _ = site.cluster.hosts[[host, leader][random.random_range(0..2)]].set_clock(random.random_range(-200..200))
        }
        _ => {}
    }
    std::thread::sleep(Duration::from_secs(seconds).saturating_sub(begun.elapsed()));
    if let Some(pid) = DataDirLock::holder(&site.cluster.hosts[host].data_dir()) {
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGCONT);
    }
    site.cluster.switch.heal();
    // A watchdog may still be about to expire.
    let mut calm = Instant::now();
    while calm.elapsed() < Duration::from_secs(8) {
        if site.cluster.hosts.iter_mut().any(|host| host.reap() || !host.runs()) {
            std::thread::sleep(Duration::from_secs(1));
            site.boot();
            calm = Instant::now();
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    let moved = site.next_write() != host;
    format!("{fault} for {seconds} s with {second}; moved: {moved}")
}

#[test]
#[ignore = "takes twenty minutes"]
fn never_two_writers() {
    let (faults, sites, seed) = (number("FAULTS", 100_u64), number("PROCS", 5), number("SEED", 1_u64));
    std::thread::scope(|scope| {
        for seed in seed..seed + sites {
            scope.spawn(move || {
                let (mut site, mut random) = (Site::new(3, 1, Some(0)), StdRng::seed_from_u64(seed));
                site.start_writer(["a1", "s1"][usize::from(seed % 2 == 0)]);
                (0..faults.div_ceil(sites)).for_each(|_| println!("seed {seed}: {}", disturb(&mut site, &mut random)));
                let resets: usize = site.watchdogs.iter().map(Watchdog::resets).sum();
                println!("| seed {seed} | {} writers in turn | {resets} resets |", site.writers().len());
            });
        }
    });
}

/// Beside the same story of `dead_machine`, which keeps the cores busy.
#[test]
#[ignore = "takes half an hour"]
fn loss_delay_and_restarts_move_no_pod() {
    let mut site = Site::new(3, 1, None);
    site.start_writer("a1");
    site.cluster.apply(0, &workload("Deployment", "web", "s2", &json!({})));
    await_ready(&site.cluster, 0, "web", |node| node == "s2");
    let end = Instant::now() + Duration::from_secs_f64(60.0 * number("MINUTES", 30.0));
    for (from, to) in (0..4).flat_map(|from| (0..4).map(move |to| (from, to))).filter(|(from, to)| from != to) {
        site.cluster.weather(from, to, Weather { loss: 0.05, delay: Duration::from_millis(200), cut: false });
    }
    for host in (0..4).cycle().take_while(|_| Instant::now() < end) {
        // As a service manager announces a restart.
        std::fs::write(site.cluster.hosts[host].data_dir().join("restarting"), "").unwrap();
        site.cluster.hosts[host].stop();
        site.cluster.start(host);
        std::thread::sleep(Duration::from_secs(45));
        assert_eq!(site.writers().len(), 1, "after the restart of {}", site.cluster.hosts[host].name);
    }
    site.cluster.switch.heal();
    assert_eq!((site.next_write(), site.writers().len()), (3, 1));
    assert!(!site.cluster.hosts.iter().any(|host| host.log().contains("a machine is lost")));
    await_ready(&site.cluster, 0, "web", |node| node == "s2");
}

/// The measurement in docs/figures.md: when a Deployment and a fenced StatefulSet are ready on another node.
#[test]
#[ignore = "takes minutes"]
fn figures() {
    let measure = |fault: &str, role: &str| {
        let mut site = Site::new(3, 1, None);
        let leader = site.cluster.wait_leader();
        let dead = [("leader", leader), ("follower", (leader + 1) % 3)]
            .into_iter()
            .find(|it| it.0 == role)
            .map_or(3, |it| it.1);
        let (name, alive) = (site.cluster.hosts[dead].name.clone(), (leader + 2) % 3);
        site.start_writer(&name);
        site.cluster.apply(0, &workload("Deployment", "web", &name, &json!({})));
        await_ready(&site.cluster, 0, "web", |node| node == name);
        std::thread::sleep(Duration::from_millis(rand::random_range(3000..13_000)));
        let begun = Instant::now();
        unplug(&site.cluster, dead);
        match fault {
            "power cut" => site.cut_power(dead),
            "frozen" => site.cluster.hosts[dead].freeze(),
            _ => {}
        }
        let [web, writer] = ["web", "writer"].map(|app| {
            assert_eventually!(120, format!("{app} is ready on another node"), {
                let pods = placement(&site.cluster, alive, app)?;
                if pods.iter().any(|(node, is_ready)| *is_ready && *node != name) {
                    Ok(())
                } else {
                    Err(format!("{pods:?}"))
                }
            });
            begun.elapsed()
        });
        assert_eq!((site.writers().len(), placement(&site.cluster, alive, "web").unwrap().len()), (2, 1));
        (web, writer)
    };
    let times = ["power cut", "cable", "frozen"].map(|fault| {
        std::thread::scope(|scope| {
            let rounds = ["leader", "follower", "agent"].map(|role| scope.spawn(move || measure(fault, role)));
            rounds.map(|round| round.join().unwrap())
        })
    });
    let (web, writer) = times.concat().into_iter().unzip();
    print_times(
        "time until it is ready again",
        [("a Deployment's only pod", web), ("a fenced StatefulSet's pod", writer)],
    );
}
