//! Debian's containerd as the node's runtime.

use super::*;
use crate::harness::Host;
use crate::registry::Registry;

const IMAGE: &str = "127.0.0.1:5000/shell:1";
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/containerd");

/// The server is dropped first: uninstalling it removes its pods from containerd.
struct Node {
    server: Server,
    daemon: Background,
    _registry: Registry,
    folder: tempfile::TempDir,
}

impl Node {
    fn start() -> Node {
        // For this thread and its children only.
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
        run(Command::new(SCRIPT).arg("isolate"));
        let (host, folder) = (Host::new(), tempfile::tempdir().unwrap());
        let registry = Registry::start(&host, &folder.path().join("registry"), 5000, false);
        registry.push(&host, "shell", "1", 0);
        let hosts = folder.path().join("certs.d").join(&registry.host);
        std::fs::create_dir_all(&hosts).unwrap();
        std::fs::write(hosts.join("hosts.toml"), format!("[host.\"http://{}\"]\n", registry.host)).unwrap();
        let daemon = Self::daemon(&host, &folder);
        let socket = folder.path().join("containerd.sock");
        assert_eventually!(60, "containerd listens", std::fs::metadata(&socket).map_err(|error| error.to_string()));
        let server = Server::start_on(host, &[&Self::flag(&folder)]);
        Node { server, daemon, _registry: registry, folder }
    }

    fn flag(folder: &tempfile::TempDir) -> String {
        format!("--container-runtime-endpoint=unix://{}/containerd.sock", folder.path().display())
    }

    fn daemon(host: &Host, folder: &tempfile::TempDir) -> Background {
        Background(host.command(SCRIPT).arg("run").arg(folder.path()).arg(IMAGE).spawn().unwrap())
    }
}

#[test]
#[ignore = "slow"]
fn a_pod_runs_in_containerd_with_the_built_in_network() {
    let mut node = Node::start();
    start_workload(&node.server, "web", IMAGE, None);
    // containerd detaches a client's stdout as soon as the container's stderr ends, so the last line may not arrive.
    use_workload(&mut node.server, "web");
    assert!(field(&node.server, "node/n1", "{.status.nodeInfo.containerRuntimeVersion}").starts_with("containerd://"));
    await_no_remains(&node.server);
    assert!(node.server.uninstall().status.success());
    assert_eq!(std::fs::read_dir(node.folder.path().join("cni/conf")).unwrap().count(), 0);
}

#[test]
#[ignore = "slow"]
fn cpu_requests_count_across_classes_in_containerd() {
    crate::cgroups::classes_follow_their_pods(&mut Node::start().server, IMAGE);
}

#[test]
#[ignore = "slow"]
fn pods_outlive_containerd_and_the_node_reports_the_outage() {
    let mut node = Node::start();
    let containers = [container("web", IMAGE, "trap exit TERM; while :; do busybox sleep 0.2; done")];
    create_pod(&node.server, "web", json!({"containers": containers}));
    await_field(&node.server, "pod/web", "{.status.phase}", "Running");
    node.daemon.0.kill().unwrap();
    let ready = "{.status.conditions[?(@.type=='Ready')].status}";
    await_field(&node.server, "node/n1", ready, "False");
    assert!(field(&node.server, "node/n1", "{.status.conditions[*].message}").contains("containerd.sock"));
    node.daemon = Node::daemon(&node.server.host, &node.folder);
    await_field(&node.server, "node/n1", ready, "True");
    assert_eq!(exec(&node.server, "web", "echo runs").as_deref(), Ok("runs"));
    assert_eq!(field(&node.server, "pod/web", "{.status.containerStatuses[0].restartCount}"), "0");
}

#[test]
#[ignore = "slow"]
fn fifty_kills_of_the_agent_leak_nothing() {
    let mut node = Node::start();
    survive_kills(&mut node.server, IMAGE, &[None]);
}

#[test]
#[ignore = "slow"]
fn an_exec_probe_fails_if_its_child_hangs_but_not_if_containerd_does() {
    let node = Node::start();
    let mut web = container("web", IMAGE, WEB);
    let command = ["/bin/busybox", "sh", "-c", "[ ! -e /hang ] || busybox sleep 600; true"];
    web["readinessProbe"] =
        json!({"exec": {"command": command}, "periodSeconds": 1, "timeoutSeconds": 3, "failureThreshold": 1});
    create_pod(&node.server, "web", json!({"terminationGracePeriodSeconds": 1, "containers": [web]}));
    await_field(&node.server, "pod/web", "{.status.containerStatuses[0].ready}", "true");
    let signal = |name: &str| run(Command::new("kill").args([name, &node.daemon.0.id().to_string()]));
    signal("-STOP");
    await_event(&node.server, "web", "probe errored and resulted in unknown state");
    signal("-CONT");
    await_field(&node.server, "pod/web", "{.status.containerStatuses[0].ready}", "true");
    exec(&node.server, "web", "echo > /hang").unwrap();
    await_field(&node.server, "pod/web", "{.status.containerStatuses[0].ready}", "false");
}

#[test]
#[ignore = "slow"]
fn running_pods_move_to_the_runtimes_own_network_and_back() {
    let mut node = Node::start();
    create_pod(
        &node.server,
        "web",
        json!({"terminationGracePeriodSeconds": 1, "containers": [container("web", IMAGE, WEB)]}),
    );
    await_field(&node.server, "pod/web", "{.status.phase}", "Running");
    let cni = node.folder.path().join("cni");
    for name in ["ptp", "host-local", "loopback"] {
        std::fs::copy(format!("/usr/lib/cni/{name}"), cni.join("bin").join(name)).unwrap();
    }
    let ipam = json!({"type": "host-local", "subnet": "10.99.0.0/24", "dataDir": cni.join("ipam")});
    let network = json!({"cniVersion": "0.4.0", "name": "own", "plugins": [{"type": "ptp", "ipam": ipam}]});
    std::fs::write(cni.join("conf/10-own.conflist"), network.to_string()).unwrap();
    let is_on = |server: &Server, range: &str| {
        assert_eventually!(120, format!("the pod is in {range}"), {
            let (ip, links) = (field(server, "pod/web", "{.status.podIP}"), exec(server, "web", "busybox ip addr")?);
            if ip.starts_with(range) && links.contains(&format!("inet {ip}/")) { Ok(()) } else { Err(links) }
        });
    };
    let flag = Node::flag(&node.folder);
    node.server.restart_with(&[&flag, "--flannel-backend=none"]);
    is_on(&node.server, "10.99.0.");
    node.server.restart_with(&[&flag, "--flannel-backend=vxlan"]);
    is_on(&node.server, "10.42.0.");
    let leases = std::fs::read_dir(cni.join("ipam/own")).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(leases.filter(|name| name.to_string_lossy().starts_with("10.")).count(), 0);
    node.server.kubectl(&["delete", "pod", "web", "--timeout=120s"]);
    await_no_remains(&node.server);
}

#[test]
#[ignore = "slow"]
fn an_image_volume_is_refused_with_its_cause() {
    let node = Node::start();
    let mut web = container("web", IMAGE, WEB);
    web["volumeMounts"] = json!([{"name": "files", "mountPath": "/files"}]);
    let volumes = [json!({"name": "files", "image": {"reference": IMAGE}})];
    create_pod(&node.server, "web", json!({"containers": [web], "volumes": volumes}));
    await_event(&node.server, "web", "image volumes need the built-in runtime");
}

#[test]
#[ignore = "slow"]
fn every_spelling_of_a_capability_counts() {
    let node = Node::start();
    let mut web = container("web", IMAGE, WEB);
    web["securityContext"] = json!({"capabilities": {"drop": ["CAP_NET_RAW", "cap_chown"], "add": ["CAP_NET_ADMIN"]}});
    create_pod(&node.server, "web", json!({"terminationGracePeriodSeconds": 1, "containers": [web]}));
    await_field(&node.server, "pod/web", "{.status.phase}", "Running");
    // The default is a80425fb.
    assert_eq!(exec(&node.server, "web", "busybox grep CapBnd /proc/1/status").unwrap(), "CapBnd:\t00000000a80415fa");
}

#[test]
#[ignore = "slow"]
fn mount_options_apply_although_cri_cannot_pass_them() {
    let node = Node::start();
    let (server, objects) = (&node.server, crate::storage::WITH_OPTIONS.replace("coracle.local/hello", IMAGE));
    assert_eventually!(60, "the pod is admitted", server.apply_try(&objects));
    await_field(server, "pod/user", "{.status.phase}", "Running");
    let mounts = server.kubectl(&["exec", "user", "--", "/bin/busybox", "cat", "/proc/self/mountinfo"]);
    for point in ["/whole", "/part"] {
        assert!(mounts.contains(&format!(" {point} ro,nosuid,nodev,noexec,noatime ")), "{mounts}");
    }
}

#[test]
#[ignore = "slow"]
fn containerd_runs_pushed_images_for_their_own_namespace_only() {
    use crate::pushed_pods::{Pod, push};
    let node = Node::start();
    let (server, app) = (&node.server, "cluster.coracle.local/default/app:1");
    push(server, "v1");
    let digested = Pod::new(server, "default", "first", app, "IfNotPresent").runs("v1").image_id();
    assert!(digested.starts_with("cluster.coracle.local/default/app@sha256:"), "{digested}");
    let id =
        coracle_image_format::archive::digest_of(&std::fs::read(server.dir.path().join("v1/config.json")).unwrap());
    server.kubectl(&["create", "namespace", "other"]);
    Pod::new(server, "other", "digest", &digested, "IfNotPresent").waits("denied by the cluster");
    Pod::new(server, "other", "id", &id, "Never").waits("ErrImageNeverPull");
    push(server, "v2");
    Pod::new(server, "default", "second", app, "IfNotPresent").runs("v2");
    Pod::new(server, "default", "never", app, "Never").runs("v2");
}

#[test]
#[ignore = "slow"]
fn a_claim_above_a_volume_of_the_image_receives_the_data() {
    let node = Node::start();
    let server = &node.server;
    let files = crate::image::ImageFiles::shell(server, "db", &[]);
    let archive = files.archive("db:1", json!({"User": "999", "Volumes": {"/store/data": {}}}));
    server.coracle(&["images", "push", &archive.to_string_lossy()]);
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "db"}, "spec": claim});
    server.apply(&claim.to_string());
    let mut web = container("web", "cluster.coracle.local/default/db:1", "exec /bin/busybox sleep 9999");
    web["volumeMounts"] = json!([{"name": "store", "mountPath": "/store", "subPath": "part"}]);
    let volumes = json!([{"name": "store", "persistentVolumeClaim": {"claimName": "db"}}]);
    for expected in ["row", "row\nrow"] {
        create_pod(server, "web", json!({"terminationGracePeriodSeconds": 1, "containers": [web], "volumes": volumes}));
        await_field(server, "pod/web", "{.status.phase}", "Running");
        let script = "cd /store/data && /bin/busybox chmod 700 . && echo row >>rows && /bin/busybox cat rows";
        assert_eq!(exec(server, "web", script).as_deref(), Ok(expected));
        server.kubectl(&["delete", "pod", "web", "--timeout=120s"]);
    }
}
