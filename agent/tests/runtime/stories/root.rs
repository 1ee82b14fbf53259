//! A container's root as runc and containerd build it.

use std::path::Path;

use coracle_runtime::*;
use nix::mount::{MsFlags, mount, umount};
use nix::sys::stat::{Mode, umask};
use tar::EntryType::{Directory, Regular, Symlink};

use crate::harness::Node;

fn bind(host: &Path, container: &str) -> Mount {
    Mount { container_path: container.into(), host_path: host.to_owned(), ..Default::default() }
}

async fn start_error(node: &Node, config: &ContainerConfig) -> String {
    let sandbox = node.runtime.run_pod_sandbox(&node.pod()).await.unwrap();
    let id = node.runtime.create_container(&sandbox, config).await.unwrap();
    let error = node.runtime.start_container(&id).await.unwrap_err().to_string();
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
    error
}

pub async fn mounts_follow_dangling_links_and_stay_out_of_proc() {
    let node = Node::new().await;
    let (volume, outside) = (node.folder.path().join("volume"), node.folder.path().join("outside"));
    std::fs::create_dir(&volume).unwrap();
    std::fs::create_dir(&outside).unwrap();
    std::fs::write(volume.join("file"), "text\n").unwrap();
    let outside_path = outside.to_str().unwrap().to_owned().leak();
    let links = [
        (Symlink, "etc/localtime", 0o777, "/usr/share/zoneinfo/UTC"),
        (Symlink, "var", 0o777, "../../absent"),
        (Symlink, "dev", 0o777, outside_path),
        (Symlink, "kernel", 0o777, "/proc/sys/kernel"),
        (Symlink, "top", 0o777, "/"),
    ];
    let mut config = node.script("cat /usr/share/zoneinfo/UTC /absent/run/file; ls /dev/null");
    config.image = node.image_with(&links, "");
    config.mounts = vec![bind(&volume.join("file"), "/etc/localtime"), bind(&volume, "/var/run")];
    assert_eq!(node.run_to_end(config.clone()).await.0, "text\ntext\n/dev/null\n");
    assert_eq!(std::fs::read_dir(&outside).unwrap().count(), 0, "the image's /dev led to the node");
    for (path, reason) in [
        ("/kernel", "the target is inside /proc"),
        ("/proc", "only a proc file system can be mounted at /proc"),
        ("/top", "a volume cannot replace the root"),
        ("/etc/passwd", "not a directory: the source is a directory and the target is a file"),
    ] {
        config.mounts = vec![bind(&volume, path)];
        let expected = format!("failed to start container: error mounting {volume:?} to rootfs at {path:?}: {reason}");
        assert_eq!(start_error(&node, &config).await, expected);
    }
}

pub async fn volumes_of_the_image_are_writable_copies() {
    let node = Node::new().await;
    let entries = [(Directory, "data", 0o750, ""), (Regular, "data/seed", 0o600, "seed\n")];
    let mut config = node.script(
        "cat /data/seed; stat -c '%a %u' /data /absent; echo changed >/data/seed; \
         [ $(stat -c %d /data) != $(stat -c %d /) ] && echo apart; touch /x 2>/dev/null || echo read-only",
    );
    config.image = node.image_with(&entries, r#","Volumes":{"/data":{},"absent":{}}"#);
    config.linux.security_context.readonly_rootfs = true;
    for _ in 0..2 {
        assert_eq!(node.run_to_end(config.clone()).await.0, "seed\n750 33\n755 0\napart\nread-only\n");
    }
    assert_eq!(std::fs::read_dir(node.folder.path().join("agent/containers")).unwrap().count(), 0);
}

pub async fn the_working_directory_is_made_and_entered_as_root() {
    let node = Node::new().await;
    let volume = node.folder.path().join("volume");
    let mut config = node.script("pwd; exec sleep 1000");
    config.image = node.image_with(&[(Directory, "closed", 0o700, "")], "");
    config.mounts = vec![bind(&volume, "/srv")];
    let context = &mut config.linux.security_context;
    (context.run_as_user, context.no_new_privs, context.readonly_rootfs) = (Some(1000), true, true);
    context.capabilities.drop_capabilities = vec!["ALL".into()];
    for cwd in ["/srv/src", "/closed", "/new/place"] {
        config.working_dir = cwd.into();
        let (sandbox, id) = node.run(&node.pod(), &config).await;
        assert_eq!(node.said(&id, 1).await, format!("{cwd}\n"));
        // The command opens its own output again, as `tee /dev/stdout` does.
        assert_eq!(node.sh(&id, "pwd >/dev/stdout").await, (0, format!("{cwd}\n")));
        node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
    }
    assert!(volume.join("src").is_dir());
}

pub async fn each_mount_has_its_own_flags() {
    let node = Node::new().await;
    let (volume, none) = (node.folder.path().join("volume"), None::<&str>);
    std::fs::create_dir(&volume).unwrap();
    mount(Some("none"), &volume, Some("tmpfs"), MsFlags::MS_NOEXEC | MsFlags::MS_NOSUID, none).unwrap();
    mount(none, &volume, none, MsFlags::MS_SHARED, none).unwrap();
    let mut config = node.script(
        "cp /bin/echo /private; /private/echo executed; \
         awk '$5 ~ /^.(private|slave)$/ { print $5, $6, substr($7, 1, 6) }' /proc/self/mountinfo",
    );
    let slave = Mount { propagation: MountPropagation::HostToContainer, readonly: true, ..bind(&volume, "/slave") };
    config.mounts = vec![bind(&volume, "/private"), slave];
    let (log, _) = node.run_to_end(config).await;
    umount(&volume).unwrap();
    assert_eq!(log, "executed\n/private rw,relatime -\n/slave ro,relatime master\n");
}

pub async fn the_agents_umask_does_not_reach_containers() {
    let node = Node::new().await;
    let show = "umask; stat -c %a /made /way /dev/bus /dev/bus/usb";
    let mut config = node.script(&format!("{show}; exec sleep 1000"));
    config.working_dir = "/made".into();
    config.mounts = vec![bind(&node.folder.path().join("volume"), "/way/in")];
    // libcontainer clears the umask for devices. In a directory with mode 777, any user could replace one.
    config.devices =
        vec![Device { container_path: "/dev/bus/usb/1".into(), host_path: "/dev/zero".into(), ..Default::default() }];
    let before = umask(Mode::from_bits_truncate(0o077));
    let sandbox = node.runtime.run_pod_sandbox(&node.pod()).await;
    umask(before);
    let sandbox = sandbox.unwrap();
    let id = node.runtime.create_container(&sandbox, &config).await.unwrap();
    node.runtime.start_container(&id).await.unwrap();
    assert_eq!(node.said(&id, 5).await, "0022\n755\n755\n755\n755\n");
    assert_eq!(node.sh(&id, show).await.1, "0022\n755\n755\n755\n755\n");
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

pub async fn tun_opens_and_cgroups_are_read_only() {
    let node = Node::new().await;
    let script = "mknod /dev/tun c 10 200; (: <>/dev/tun) 2>&1 | grep -c 'not permitted'; \
                  for file in /sys/fs/cgroup/pids/pids.max /sys/fs/cgroup/pids.max; do \
                    [ ! -e $file ] || (echo 100 >$file) 2>&1 | grep -o Read-only; done; true";
    assert_eq!(node.output(script, LinuxContainerSecurityContext::default()).await, "0\nRead-only\n");
}
