//! Pods with a user namespace of their own (`hostUsers: false`).

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use coracle_runtime::*;

use crate::harness::Node;

/// A pod with a user namespace.
fn pod(node: &Node) -> PodSandboxConfig {
    let mut pod = node.pod();
    pod.linux.namespace_options.user = NamespaceMode::Pod;
    pod
}

/// A container for it.
fn script(node: &Node, text: &str) -> ContainerConfig {
    let mut config = node.script(text);
    config.linux.security_context.namespace_options.user = NamespaceMode::Pod;
    config
}

fn mount(container: &str, host: &Path) -> Mount {
    Mount { container_path: container.into(), host_path: host.to_owned(), ..Default::default() }
}

/// Who runs the container's first process, as the host sees it.
async fn host_uid(node: &Node, id: &str) -> u32 {
    let pid = node.runtime.container_status(id).await.unwrap().pid.unwrap();
    std::fs::metadata(format!("/proc/{pid}")).unwrap().uid()
}

pub async fn root_inside_is_nobody_outside() {
    let node = Node::new().await;
    let first = node.run(&pod(&node), &script(&node, "id -u; cat /proc/self/uid_map; sleep 1000")).await;
    let second = node.run(&pod(&node), &script(&node, "sleep 1000")).await;
    let (one, other) = (host_uid(&node, &first.1).await, host_uid(&node, &second.1).await);
    assert!(one >= 65_536 && other >= 65_536 && one.abs_diff(other) >= 65_536, "{one} {other}");
    let map = node.sh(&first.1, "id -u; cat /proc/self/uid_map /proc/self/gid_map").await.1;
    let words: Vec<&str> = map.split_whitespace().collect();
    let base = one.to_string();
    assert_eq!(words, ["0", "0", &base, "65536", "0", &base, "65536"], "commands are root there, too");
    // Its network, host name and IPC belong to the user namespace: root may change them, and nothing of the host.
    let changes = "ip addr add 10.1.2.3/32 dev lo && hostname other && hostname; \
                   echo 1 2>/dev/null > /proc/sys/net/ipv4/ip_forward || echo masked; \
                   mknod /tmp/disk b 8 0 2>/dev/null || echo no devices";
    let mut config = script(&node, "sleep 1000");
    config.linux.security_context.capabilities.add_capabilities = vec!["NET_ADMIN".into(), "SYS_ADMIN".into()];
    let id = node.runtime.create_container(&first.0, &config).await.unwrap();
    node.runtime.start_container(&id).await.unwrap();
    assert_eq!(node.sh(&id, changes).await.1, "other\nmasked\nno devices\n");
    assert_eq!(node.sh(&first.1, "hostname").await.1, "other\n");
    // A debugger sees the processes of its target.
    let mut config = script(&node, "sleep 2000");
    config.linux.security_context.pid_target = Some(first.1.clone());
    let id = node.runtime.create_container(&first.0, &config).await.unwrap();
    node.runtime.start_container(&id).await.unwrap();
    node.wait_for_count(&id, "sleep 1000", 1).await;
    node.wait_for_count(&id, "sleep 2000", 1).await;
    for (sandbox, _) in [first, second] {
        node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
    }
    assert_eq!(node.mounts(), 0);
}

pub async fn files_belong_to_the_pods_ids() {
    let node = Node::new().await;
    let volume = node.folder.path().join("volume");
    std::fs::create_dir(&volume).unwrap();
    std::fs::set_permissions(&volume, PermissionsExt::from_mode(0o755)).unwrap();
    for (name, owner) in [("root", 0), ("web", 33), ("far", 100_000)] {
        std::fs::write(volume.join(name), name).unwrap();
        std::os::unix::fs::chown(volume.join(name), Some(owner), Some(owner)).unwrap();
        std::fs::set_permissions(volume.join(name), PermissionsExt::from_mode(0o600)).unwrap();
    }
    let owners = "stat -c '%u:%g' /data/root /data/web /data/far /bin /etc/passwd /one";
    let mut config = script(
        &node,
        &format!(
            "{owners}; cat /one; cat /data/far 2>/dev/null || echo not mine; touch /data/new /own /dev/shm/x; \
             chown 33:34 /data/new; echo last > /dev/termination-log; echo > /etc/passwd; stat -c %u /own /etc/passwd; \
             pwd; stat -c %u .; echo again > /dev/stdout; touch /done; sleep 1000"
        ),
    );
    config.working_dir = "/made/here".into();
    let message = node.folder.path().join("message");
    std::fs::write(&message, "").unwrap();
    config.mounts =
        vec![mount("/data", &volume), mount("/one", &volume.join("web")), mount("/dev/termination-log", &message)];
    let (sandbox, id) = node.run(&pod(&node), &config).await;
    node.sh(&id, "until test -e /done; do sleep 0.05; done").await;
    assert_eq!(node.sh(&id, owners).await.1, "0:0\n33:33\n65534:65534\n0:0\n0:0\n33:33\n");
    assert_eq!(node.sh(&id, "echo reopened > /dev/stdout").await, (0, "reopened\n".into()));
    node.runtime.stop_container(&id, 0).await.unwrap();
    let status = node.wait(&id, ContainerState::Exited).await;
    let log = node.log(&status);
    let expected = "0:0\n33:33\n65534:65534\n0:0\n0:0\n33:33\nwebnot mine\n0\n0\n/made/here\n0\nagain\n";
    assert_eq!(log, expected);
    // On the host the volume has the ids that the pod sees, whichever range the pod has.
    let new = std::fs::metadata(volume.join("new")).unwrap();
    assert_eq!((new.uid(), new.gid()), (33, 34));
    assert_eq!(std::fs::read_to_string(message).unwrap(), "last\n");
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

pub async fn an_unmasked_proc_changes_nothing_of_the_host() {
    let node = Node::new().await;
    let before = std::fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap();
    let script_text = "for f in /proc/sys/kernel/core_pattern /proc/sysrq-trigger /proc/sys/vm/drop_caches \
                       /proc/sys/kernel/modprobe; do (echo x > $f) 2>/dev/null && echo wrote $f; done; echo done";
    let mut config = script(&node, script_text);
    let context = &mut config.linux.security_context;
    (context.masked_paths, context.readonly_paths) = (Some(vec![]), Some(vec![]));
    context.capabilities.add_capabilities = vec!["ALL".into()];
    let (sandbox, id) = node.run(&pod(&node), &config).await;
    let status = node.wait(&id, ContainerState::Exited).await;
    assert_eq!(node.log(&status), "done\n");
    assert_eq!(std::fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap(), before);
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

pub async fn a_privileged_pod_does_not_read_the_nodes_disks() {
    let node = Node::new().await;
    let mut config = script(
        &node,
        "mkdir /m; mount -t tmpfs none /m && echo mounted; find /dev -type b | grep -c . >&2; \
         for disk in $(find /dev -type b); do head -c 1 $disk 2>/dev/null; done | wc -c",
    );
    config.linux.security_context.privileged = true;
    let (sandbox, id) = node.run(&pod(&node), &config).await;
    let status = node.wait(&id, ContainerState::Exited).await;
    let log = node.log(&status);
    assert!(["mounted", "0"].iter().all(|wanted| log.lines().any(|line| line == *wanted)), "{log}");
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

pub async fn a_node_that_cannot_do_it_says_so_and_refuses() {
    let mut node = Node::new().await;
    // The kernel cannot map owners in this file system.
    let none = None::<&str>;
    nix::mount::mount(Some("none"), &node.run_dir(), Some("ramfs"), nix::mount::MsFlags::empty(), none).unwrap();
    node.restart().await;
    let reason = node.runtime.status().await.unwrap().no_user_namespaces.unwrap();
    assert!(reason.contains("map the owners of files"), "{reason}");
    let refused = node.runtime.run_pod_sandbox(&pod(&node)).await.unwrap_err().to_string();
    let expected = "can't set `spec.hostUsers: false`, runtime does not support user namespaces";
    assert!(refused.starts_with(expected), "{refused}");
    let (sandbox, _) = node.run(&node.pod(), &node.script("sleep 1000")).await;
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

pub async fn pods_cannot_touch_each_others_files() {
    let node = Node::new().await;
    // A pod that found a way around its mounts would walk the host as its own user, who is not the other pod's.
    let (sandbox, id) = node.run(&pod(&node), &script(&node, "umask 077; echo secret > /secret; sleep 1000")).await;
    node.sh(&id, "until test -s /secret; do sleep 0.05; done").await;
    let other = node.run(&pod(&node), &script(&node, "sleep 1000")).await;
    let secret = node.folder.path().join("agent/containers").join(&id).join("upper/secret");
    let (mine, theirs) = (std::fs::metadata(&secret).unwrap(), host_uid(&node, &other.1).await);
    assert_eq!((mine.uid(), mine.mode() & 0o777), (host_uid(&node, &id).await, 0o600));
    assert_ne!(mine.uid(), theirs);
    for sandbox in [sandbox, other.0] {
        node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
    }
}

pub async fn ranges_survive_a_restart_and_end_with_their_pods() {
    let mut node = Node::new().await;
    let ranges = node.run_dir().with_file_name("host-ids");
    let held = || {
        let links = std::fs::read_dir(&ranges).into_iter().flatten().flatten();
        links
            .filter(|link| link.path().exists())
            .map(|link| link.file_name().into_string().unwrap())
            .collect::<Vec<_>>()
    };
    let (sandbox, id) = node.run(&pod(&node), &script(&node, "sleep 1000")).await;
    let uid = host_uid(&node, &id).await;
    assert_eq!(held(), [uid.to_string()]);
    node.restart().await;
    assert_eq!(held(), [uid.to_string()]);
    // The next container of the pod has the same ids.
    let next = node.runtime.create_container(&sandbox, &script(&node, "sleep 1000")).await.unwrap();
    node.runtime.start_container(&next).await.unwrap();
    assert_eq!(host_uid(&node, &next).await, uid);
    assert_eq!(node.sh(&id, "id -u").await.1, "0\n");
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
    assert!(held().is_empty());
}

pub async fn everything_else_works_as_without() {
    let node = Node::new().await;
    assert_eq!(node.runtime.status().await.unwrap().no_user_namespaces, None);
    // One process-id namespace, settings of the pod's own network, a filter, an unprivileged user, a terminal.
    let mut sandbox = pod(&node);
    sandbox.linux.namespace_options.pid = NamespaceMode::Pod;
    sandbox.linux.sysctls = [("net.ipv4.ip_unprivileged_port_start", "80"), ("kernel.shm_rmid_forced", "1")]
        .map(|(name, value)| (name.into(), value.into()))
        .into();
    let show = "id -u; id -G; cat /proc/sys/net/ipv4/ip_unprivileged_port_start /proc/sys/kernel/shm_rmid_forced; \
                grep -E 'CapEff|NoNewPrivs|Seccomp:' /proc/self/status | tr -d '\\t'; echo x > /dev/null";
    let expected = "1000\n0 2000\n80\n1\nCapEff:0000000000000000\nNoNewPrivs:1\nSeccomp:2\n";
    let mut config = script(&node, &format!("{show}; sleep 1000"));
    let context = &mut config.linux.security_context;
    context.namespace_options = sandbox.linux.namespace_options;
    context.run_as_user = Some(1000);
    context.supplemental_groups = vec![2000];
    context.no_new_privs = true;
    context.seccomp = SecurityProfile::RuntimeDefault;
    context.readonly_rootfs = true;
    let (id, container) = node.run(&sandbox, &config).await;
    assert_eq!(node.sh(&container, show).await.1, expected);
    assert_eq!(node.said(&container, expected.lines().count()).await, expected);
    assert_eq!(node.count(&container, "/pause").await, 1);
    // A terminal of its own.
    let mut config = script(&node, "test -t 1 && tty && stat -c %u $(tty)");
    config.linux.security_context.namespace_options = sandbox.linux.namespace_options;
    config.tty = true;
    let terminal = node.runtime.create_container(&id, &config).await.unwrap();
    node.runtime.start_container(&terminal).await.unwrap();
    let status = node.wait(&terminal, ContainerState::Exited).await;
    assert!(node.log(&status).contains("/dev/") && status.exit_code == 0, "{status:?} {}", node.log(&status));
    // More ids than the range has.
    let mut config = script(&node, "true");
    config.linux.security_context.run_as_user = Some(65_536);
    let error = node.runtime.create_container(&id, &config).await.unwrap_err();
    assert!(error.to_string().contains("user or group 65536 does not exist in the pod"), "{error}");
    // A file system whose owners the kernel cannot map.
    let mut config = script(&node, "true");
    config.mounts = vec![mount("/device", Path::new("/dev/zero"))];
    let device = node.runtime.create_container(&id, &config).await.unwrap();
    let error = node.runtime.start_container(&device).await.unwrap_err();
    assert!(error.to_string().contains("/dev/zero: its file system does not support"), "{error}");
    node.runtime.remove_pod_sandbox(&id).await.unwrap();
    let mut host = pod(&node);
    host.linux.namespace_options.network = NamespaceMode::Node;
    let error = node.runtime.run_pod_sandbox(&host).await.unwrap_err();
    assert!(error.to_string().contains("hostNetwork"), "{error}");
    assert_eq!(node.mounts(), 0);
}
