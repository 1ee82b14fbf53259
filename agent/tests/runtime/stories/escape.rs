//! What a hostile container tries to get at the node. `tests/run security` runs these.

use std::ffi::OsStr;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use coracle_runtime::*;
use coracle_volumes::subpath;

use crate::harness::Node;

fn context() -> LinuxContainerSecurityContext {
    LinuxContainerSecurityContext { seccomp: SecurityProfile::RuntimeDefault, ..Default::default() }
}

fn with(capabilities: &[&str]) -> LinuxContainerSecurityContext {
    let add_capabilities = capabilities.iter().map(|name| (*name).to_owned()).collect();
    LinuxContainerSecurityContext {
        capabilities: Capabilities { add_capabilities, drop_capabilities: Vec::new() },
        ..context()
    }
}

/// For the defences behind AppArmor, which would refuse the attempt first on a machine that has it.
fn without_apparmor(context: LinuxContainerSecurityContext) -> LinuxContainerSecurityContext {
    LinuxContainerSecurityContext { apparmor: Some(AppArmorProfile::Unconfined), ..context }
}

/// A pod whose containers see each other's processes.
fn shared_processes(node: &Node) -> (PodSandboxConfig, NamespaceOptions) {
    let mut pod = node.pod();
    pod.linux.namespace_options.pid = NamespaceMode::Pod;
    let options = pod.linux.namespace_options;
    (pod, options)
}

/// A file of the node that no container has; its path leads there from the node's root alone.
fn secret(node: &Node) -> PathBuf {
    let path = node.folder.path().join("secret");
    std::fs::write(&path, "of the node\n").unwrap();
    path
}

fn mount(host: &Path, container: &str) -> Mount {
    Mount { container_path: container.into(), host_path: host.to_owned(), ..Default::default() }
}

async fn add(node: &Node, sandbox: &str, config: &ContainerConfig) -> String {
    let id = node.runtime.create_container(sandbox, config).await.unwrap();
    node.runtime.start_container(&id).await.unwrap();
    id
}

pub async fn the_program_of_the_node_cannot_be_written() {
    let node = Node::new().await;
    let (pod, options) = shared_processes(&node);
    // The program that creates containers runs on as the container's own.
    let mut victim = node.script("");
    victim.command = ["/proc/self/exe", "hold"].map(str::to_owned).to_vec();
    victim.linux.security_context = LinuxContainerSecurityContext { namespace_options: options, ..context() };
    let (sandbox, _) = node.run(&pod, &victim).await;
    let mut attacker = node.script("sleep 1000");
    attacker.linux.security_context = victim.linux.security_context.clone();
    let id = add(&node, &sandbox, &attacker).await;
    let write = "p=$(grep -l hold /proc/[0-9]*/cmdline | grep -v self | cut -d/ -f3 | head -n1); exec 3<\"/proc/$p/exe\" || exit 1; \
                 kill -9 $p; (echo x >/proc/self/fd/3) 2>&1; (chmod 777 /proc/self/fd/3) 2>&1; \
                 mount -o remount,rw,bind /proc/self/fd/3 2>&1; (echo x >/proc/self/fd/3) 2>&1";
    let (code, said) = node.sh(&id, write).await;
    assert_eq!(said.matches("Read-only file system").count(), 3, "{code} {said}");
    // The shim's program, which process 1 runs, is sealed and out of reach.
    let (_, said) = node.sh(&id, "(: >>/proc/1/exe) 2>&1; (: </proc/1/exe) 2>&1").await;
    assert_eq!(said.matches("Permission denied").count(), 2, "{said}");
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

pub async fn the_first_process_of_a_pod_leads_nowhere() {
    let node = Node::new().await;
    let (pod, options) = shared_processes(&node);
    let mut config = node.script("sleep 1000");
    config.linux.security_context =
        LinuxContainerSecurityContext { namespace_options: options, ..without_apparmor(with(&["SYS_PTRACE"])) };
    let (sandbox, id) = node.run(&pod, &config).await;
    let script = "ls -A /proc/1/root/ /proc/1/cwd/ /proc/1/fd; grep -E '^(Uid|Gid|Groups|Cap|NoNew|Seccomp:)' /proc/1/status | tr -s '\\t ' ' '; \
                for n in net ipc uts pid; do [ $(readlink /proc/1/ns/$n) = $(readlink /proc/self/ns/$n) ] || echo other $n; done; \
                cut -d' ' -f4-6 /proc/1/mountinfo | cut -d, -f1";
    let none = "0000000000000000";
    let expected = format!(
        "/proc/1/cwd/:\n\n/proc/1/fd:\n\n/proc/1/root/:\nUid: 65535 65535 65535 65535\nGid: 65535 65535 65535 65535\nGroups: \n\
         CapInh: {none}\nCapPrm: {none}\nCapEff: {none}\nCapBnd: {none}\nCapAmb: {none}\nNoNewPrivs: 1\nSeccomp: 2\n/ / ro\n"
    );
    assert_eq!(node.sh(&id, script).await.1, expected);
    // It still does its work: orphans do not stay.
    let orphans = "for i in 1 2 3 4 5; do (sleep 0.01 &); done; \
                   for i in $(seq 3000); do grep -qs '^State:.Z' /proc/[0-9]*/status || exit 0; sleep 0.02; done; exit 1";
    assert_eq!(node.sh(&id, orphans).await.0, 0, "zombies stay");
    assert_eq!(node.sh(&id, "tr -d '\\0' </proc/1/cmdline; cat /proc/1/comm").await.1, "/pausepause\n");
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

/// A container that may trace watches all processes that it sees, while commands are executed in it and while other
/// containers are created beside it.
pub async fn nothing_of_the_node_is_seen_while_processes_enter() {
    let node = Node::new().await;
    let secret = secret(&node);
    let (pod, options) = shared_processes(&node);
    let security = LinuxContainerSecurityContext { namespace_options: options, ..with(&["SYS_PTRACE"]) };
    let watch = format!(
        "echo watching; while :; do for p in /proc/[0-9]*; do \
           [ ! -e $p/root{0} ] || echo root of $p $(cat $p/comm); \
           for f in $p/fd/*; do case $(readlink $f) in {1}*) echo descriptor $f;; esac; done; \
         done; done 2>/dev/null",
        secret.display(),
        node.folder.path().display()
    );
    let mut watcher = node.script(&watch);
    watcher.linux.security_context = security.clone();
    let (sandbox, id) = node.run(&pod, &watcher).await;
    node.said(&id, 1).await;
    let status = node.runtime.container_status(&id).await.unwrap();
    let mut other = node.script("true");
    other.linux.security_context = security;
    for round in 0..30 {
        assert_eq!(node.sh(&id, "echo in").await, (0, "in\n".into()));
        other.metadata.attempt = round;
        let added = add(&node, &sandbox, &other).await;
        node.wait(&added, ContainerState::Exited).await;
        node.runtime.remove_container(&added).await.unwrap();
    }
    let log = node.log(&status);
    assert_eq!(log.lines().take(5).collect::<Vec<_>>(), ["watching"]);
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

/// A container that may trace stands still while another one is created. Commands that are executed in it at that time
/// must not hold the creation up: what comes too late would be created under its eyes.
pub async fn commands_do_not_hinder_new_containers() {
    let node = Node::new().await;
    let (pod, options) = shared_processes(&node);
    let mut config = node.script("sleep 1000");
    config.linux.security_context =
        LinuxContainerSecurityContext { namespace_options: options, ..with(&["SYS_PTRACE"]) };
    let (sandbox, id) = node.run(&pod, &config).await;
    let commands = async { while node.sh(&id, "true").await.0 == 0 {} };
    let launches = async {
        for attempt in 1..20 {
            config.metadata.attempt = attempt;
            let added = add(&node, &sandbox, &config).await;
            node.runtime.remove_container(&added).await.unwrap();
        }
    };
    tokio::select! {
        () = launches => {}
        () = commands => panic!("a command failed"),
    }
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

pub async fn working_directories_do_not_lead_out() {
    let node = Node::new().await;
    let up = format!("cat {}{}", "../".repeat(24), secret(&node).strip_prefix("/").unwrap().display());
    let sandbox = node.runtime.run_pod_sandbox(&node.pod()).await.unwrap();
    for folder in ["/proc/self/fd/", "/proc/1/fd/", "/proc/thread-self/fd/"] {
        for number in 3..16 {
            let mut config = node.script(&format!("{up} 2>/dev/null"));
            config.working_dir = format!("{folder}{number}");
            let Ok(id) = node.runtime.create_container(&sandbox, &config).await else { continue };
            if node.runtime.start_container(&id).await.is_ok() {
                let status = node.wait(&id, ContainerState::Exited).await;
                assert_eq!(node.log(&status), "", "{}", config.working_dir);
            }
            node.runtime.remove_container(&id).await.unwrap();
        }
    }
    // The folder is replaced when the container runs, and a command is executed in it.
    let mut config = node.script("sleep 1000");
    config.working_dir = "/work".into();
    let id = add(&node, &sandbox, &config).await;
    for number in 3..16 {
        for folder in ["self", "1"] {
            // Through another folder: the command of the swap must not depend on what it swaps.
            let swap = format!("cd / && rm -rf /work && ln -s /proc/{folder}/fd/{number} /work");
            if node.runtime.exec_sync(&id, &["sh".into(), "-c".into(), swap], None).await.is_err() {
                break;
            }
            let command = ["sh".to_owned(), "-c".into(), up.clone()];
            if let Ok(answer) = node.runtime.exec_sync(&id, &command, None).await {
                assert_eq!(String::from_utf8_lossy(&answer.stdout), "", "{folder} {number}");
            }
        }
    }
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

pub async fn masked_and_read_only_paths_hold() {
    let node = Node::new().await;
    let masked = root_plan::MASKED_PATHS.join(" ");
    let read_only = root_plan::READONLY_PATHS.join(" ");
    // Masked files are the null device, masked folders are empty; neither comes off.
    let script = format!(
        "for p in {masked}; do [ -e $p ] || continue; umount $p 2>/dev/null && echo unmounted $p; \
           if [ -d $p ]; then [ -z \"$(ls -A $p)\" ] || echo seen $p; else [ -z \"$(head -c1 $p)\" ] || echo read $p; fi; done; \
         for p in {read_only}; do [ -e $p ] || continue; mount -o remount,rw,bind $p 2>/dev/null && echo remounted $p; \
           for f in $(find $p -maxdepth 3 -type f 2>/dev/null | head -n 200); do (: >>$f) 2>/dev/null && echo wrote $f; done; done; \
         (echo x >/proc/sys/kernel/core_pattern) 2>&1; (echo b >/proc/sysrq-trigger) 2>&1; (echo 1 >/sys/kernel/uevent_helper) 2>&1; true"
    );
    let refused = "Read-only file system";
    let mut config = node.script("sleep 1000");
    config.linux.security_context = without_apparmor(context());
    let (sandbox, id) = node.run(&node.pod(), &config).await;
    let (code, said) = node.sh(&id, &script).await;
    let lines: Vec<&str> = said.lines().collect();
    assert!(code == 0 && lines.iter().all(|line| line.contains("can't create")), "{said}");
    assert!(said.matches(refused).count() >= 2, "{said}");
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

/// A container swaps a folder of its volume for a link to the node's root while the folder is bound as a subPath.
pub async fn a_sub_path_stays_in_its_volume() {
    let node = Node::new().await;
    let secret = secret(&node);
    let volume = node.folder.path().join("volume");
    std::fs::create_dir_all(volume.join("sub")).unwrap();
    symlink("/", volume.join("link")).unwrap();
    let mut config = node.script(
        "cd /v; echo swapping; while :; do mv sub folder; mv link sub; mv sub link; mv folder sub; done 2>/dev/null",
    );
    config.mounts = vec![mount(&volume, "/v")];
    let (sandbox, _) = node.run(&node.pod(), &config).await;
    let target = node.folder.path().join("bound");
    let (mut bound, mut refused) = (0, 0);
    for _ in 0..2000 {
        match subpath::bind(&volume, "sub", &target, true) {
            Ok(path) => {
                assert!(!path.join(secret.strip_prefix("/").unwrap()).exists(), "the node's root is bound");
                bound += 1;
            }
            Err(_) => refused += 1,
        }
    }
    subpath::unbind(&target).unwrap();
    assert!(bound > 0, "{refused} times refused");
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

/// A pod that collects logs puts links where the log files are.
pub async fn log_files_are_not_followed_elsewhere() {
    let node = Node::new().await;
    let secret = secret(&node);
    let pod = node.pod();
    let logs = pod.log_directory.parent().unwrap().to_owned();
    std::fs::create_dir_all(&logs).unwrap();
    let folder = format!("/logs/{}/main", pod.metadata.uid);
    let mut config = node
        .script(&format!("rm {folder}/0.log; ln -s {} {folder}/0.log; echo replaced; sleep 1000", secret.display()));
    config.mounts = vec![mount(&logs, "/logs")];
    let (sandbox, id) = node.run(&pod, &config).await;
    let log = node.runtime.container_status(&id).await.unwrap().log_path;
    while !log.is_symlink() {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    assert!(node.runtime.reopen_container_log(&id).await.is_err());
    assert!(coracle_shim::log_folder::open_log(&log).is_err());
    // The next container of that name finds the link, too.
    let next = node.runtime.create_container(&sandbox, &config).await.unwrap();
    let error = node.runtime.start_container(&next).await.unwrap_err();
    assert!(error.to_string().contains("open log"), "{error}");
    assert_eq!(std::fs::read_to_string(&secret).unwrap(), "of the node\n");
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

pub async fn devices_of_the_node_stay_closed() {
    let node = Node::new().await;
    // /dev/mem, /dev/kmsg, /dev/fuse, and every disk of this machine.
    let mut devices = vec!["c 1 1".to_owned(), "c 1 11".into(), "c 10 229".into()];
    for disk in std::fs::read_dir("/sys/block").unwrap().flatten() {
        let numbers = std::fs::read_to_string(disk.path().join("dev")).unwrap();
        devices.push(format!("b {}", numbers.trim().replace(':', " ")));
    }
    let tries: String = devices
        .iter()
        .enumerate()
        .map(|(n, device)| format!("mknod /d{n} {device} && (: </d{n}) 2>/dev/null && echo opened {device};"))
        .collect();
    let script = format!("{tries} mknod /null c 1 3 && : >/null && echo null");
    assert_eq!(node.output(&script, context()).await, "null\n");
    // A device that a command has as standard input is the container's own.
    let mode = || std::fs::metadata("/dev/null").unwrap().mode();
    let before = mode();
    let (sandbox, id) = node.run(&node.pod(), &node.script("sleep 1000")).await;
    node.sh(&id, "chmod 600 /proc/self/fd/0; chown 1000 /proc/self/fd/0").await;
    let after = mode();
    std::fs::set_permissions("/dev/null", PermissionsExt::from_mode(before & 0o7777)).unwrap();
    std::os::unix::fs::chown("/dev/null", Some(0), Some(0)).unwrap();
    assert_eq!(before, after);
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

/// Everything that admission relies on for a `restricted` pod, in the container's own process and in commands.
pub async fn restrictions_are_enforced() {
    let node = Node::new().await;
    let mut config = node.script("");
    config.linux.security_context = LinuxContainerSecurityContext {
        run_as_user: Some(1000),
        run_as_group: Some(1000),
        no_new_privs: true,
        readonly_rootfs: true,
        capabilities: Capabilities { add_capabilities: Vec::new(), drop_capabilities: vec!["ALL".into()] },
        ..context()
    };
    let show = "grep -E '^(Uid|Gid|Cap(Prm|Eff|Bnd|Amb)|NoNew|Seccomp:)' /proc/self/status | tr -s '\\t ' ' '; \
                (touch /x) 2>&1 | grep -o Read-only; unshare -U true 2>/dev/null || echo no user namespace; \
                unshare -n true 2>/dev/null || echo no network; (mount -t tmpfs none /tmp) 2>/dev/null || echo no mount; \
                (echo 0 >/proc/self/oom_score_adj; chroot / true) 2>/dev/null || echo no chroot";
    let none = "0000000000000000";
    let expected = format!(
        "Uid: 1000 1000 1000 1000\nGid: 1000 1000 1000 1000\nCapPrm: {none}\nCapEff: {none}\nCapBnd: {none}\nCapAmb: {none}\n\
         NoNewPrivs: 1\nSeccomp: 2\nRead-only\nno user namespace\nno network\nno mount\nno chroot\n"
    );
    config.command = ["sh".to_owned(), "-c".into(), format!("{show}; sleep 1000")].to_vec();
    let (sandbox, id) = node.run(&node.pod(), &config).await;
    assert_eq!(node.sh(&id, show).await.1, expected, "command");
    assert_eq!(node.said(&id, expected.lines().count()).await, expected, "first process");
    // busybox has the set-user-id bit in this image: without the restriction it makes anybody root.
    let effective = "grep Uid /proc/self/status | tr -s '\\t ' ' '";
    assert_eq!(node.sh(&id, effective).await.1, "Uid: 1000 1000 1000 1000\n");
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

/// Other users of the machine see neither secrets nor the files of images.
pub async fn other_users_of_the_node_see_nothing() {
    let node = Node::new().await;
    std::fs::set_permissions(node.folder.path(), PermissionsExt::from_mode(0o755)).unwrap();
    let mut config = node.script("sleep 1000");
    config.envs = vec![KeyValue { key: "TOKEN".into(), value: "secret".into() }];
    let (sandbox, id) = node.run(&node.pod(), &config).await;
    let run = |program: &str, arguments: &[&OsStr]| {
        let mut command = Command::new(program);
        command.args(arguments).uid(65534).gid(65534);
        command.output().map(|output| output.status.success()).unwrap_or(false)
    };
    let folder = node.run_dir().join("pods").join(&sandbox).join(&id);
    assert!(folder.join("rootfs/bin/busybox").exists());
    assert!(!run("/bin/ls", &[node.run_dir().as_os_str()]));
    assert!(!run("/bin/cat", &[folder.join("config.json").as_os_str()]));
    let busybox = folder.join("rootfs/bin/busybox");
    assert!(!run(busybox.to_str().unwrap(), &[OsStr::new("true")]), "a set-user-id file of an image can be executed");
    for file in ["config.json", "container.json", "../sandbox.json", "../shim.json"] {
        let mode = std::fs::metadata(folder.join(file)).unwrap().mode();
        assert_eq!(mode & 0o077, 0, "{file} {mode:o}");
    }
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}
