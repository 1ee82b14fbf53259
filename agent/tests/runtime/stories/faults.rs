//! What goes wrong, and what is left then.

use coracle_runtime::*;

use crate::harness::{Node, WAIT_TIMEOUT, eventually};

fn shims(node: &Node) -> Vec<i32> {
    let wanted = node.run_dir().join("pods").to_string_lossy().into_owned();
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").unwrap().flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse::<i32>() else { continue };
        let comm = std::fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
        let folder = std::fs::read_link(entry.path().join("cwd")).unwrap_or_default();
        if comm == "coracle-shim\n" && folder.to_string_lossy().starts_with(&wanted) {
            found.push(pid);
        }
    }
    found
}

pub async fn stopping_a_sandbox_does_not_disturb_the_start_of_another_in_its_class() {
    let node = Node::new().await;
    let stopped = node.runtime.run_pod_sandbox(&node.pod()).await.unwrap();
    node.runtime.stop_pod_sandbox(&stopped).await.unwrap();
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(3);
    let runtime = node.runtime.clone();
    let stopping = tokio::spawn(async move {
        while std::time::Instant::now() < deadline {
            runtime.stop_pod_sandbox(&stopped).await.unwrap();
        }
    });
    // The fake network has few addresses.
    for _ in (0..200).take_while(|_| !stopping.is_finished()) {
        let sandbox = node.runtime.run_pod_sandbox(&node.pod()).await.unwrap();
        node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
    }
    stopping.await.unwrap();
    assert!(node.cgroups().iter().any(|path| path.ends_with("kubepods/burstable")), "the class is gone");
}

pub async fn what_cannot_start_says_why() {
    let node = Node::new().await;
    let sandbox = node.runtime.run_pod_sandbox(&node.pod()).await.unwrap();
    let cases: [(&[&str], &str); 4] = [
        (&["nope"], "exec: \"nope\": executable file not found in $PATH"),
        (&["/no/such"], "exec: \"/no/such\": stat /no/such: no such file or directory"),
        (&["/etc/plain"], "exec: \"/etc/plain\": permission denied"),
        (&["/etc"], "exec: \"/etc\": is a directory"),
    ];
    for (command, text) in cases {
        let mut config = node.script("");
        config.command = command.iter().map(|word| (*word).to_owned()).collect();
        let id = node.runtime.create_container(&sandbox, &config).await.unwrap();
        let error = node.runtime.start_container(&id).await.unwrap_err();
        assert_eq!(error.to_string(), format!("failed to start container: {text}"));
        let status = node.runtime.container_status(&id).await.unwrap();
        assert_eq!(
            (status.state, status.exit_code, status.reason.as_str()),
            (ContainerState::Exited, 128, "StartError")
        );
        assert!(status.message.contains(text), "{}", status.message);
        node.runtime.remove_container(&id).await.unwrap();
    }
    // Executable by its mode, but no program: only execve knows.
    let mut config = node.script("");
    config.command = vec!["/text".into()];
    let text = node.folder.path().join("text");
    std::fs::write(&text, "just text").unwrap();
    std::fs::set_permissions(&text, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    config.mounts = vec![Mount { container_path: "/text".into(), host_path: text, ..Default::default() }];
    let id = node.runtime.create_container(&sandbox, &config).await.unwrap();
    node.runtime.start_container(&id).await.unwrap();
    let status = node.wait(&id, ContainerState::Exited).await;
    assert_eq!((status.exit_code, node.log(&status).as_str()), (255, "exec /text: exec format error\n"));
    config.image = "sha256:0000".into();
    let error = node.runtime.create_container(&sandbox, &config).await.unwrap_err();
    assert!(matches!(error, RuntimeError::Image(_)), "{error}");
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
    assert_eq!(node.mounts(), 0);
}

pub async fn out_of_memory_is_told() {
    let node = Node::new().await;
    let mut config = node.script("tail /dev/zero");
    config.linux.resources.memory_limit_in_bytes = Some(24 << 20);
    let (_, status) = node.run_to_end(config).await;
    assert_eq!((status.exit_code, status.signal, status.reason.as_str()), (137, 9, "OOMKilled"));
}

pub async fn a_new_agent_finds_running_pods() {
    let mut node = Node::new().await;
    let (sandbox, running) =
        node.run(&node.pod(), &node.script("i=0; while :; do echo $i; i=$((i+1)); sleep 0.05; done")).await;
    let short = node.runtime.create_container(&sandbox, &node.script("sleep 0.3; exit 6")).await.unwrap();
    node.runtime.start_container(&short).await.unwrap();
    let waiting = node.runtime.create_container(&sandbox, &node.script("echo late")).await.unwrap();
    let before = node.runtime.container_status(&running).await.unwrap();
    let old = node.runtime.clone();
    node.restart().await;
    drop(old);
    let after = node.runtime.container_status(&running).await.unwrap();
    assert_eq!((after.state, after.pid, after.started_at), (ContainerState::Running, before.pid, before.started_at));
    assert_eq!(node.runtime.pod_sandbox_status(&sandbox).await.unwrap().state, PodSandboxState::Ready);
    assert_eq!(node.wait(&short, ContainerState::Exited).await.exit_code, 6, "it ended under the new agent");
    assert_eq!(node.sh(&running, "echo here").await.1, "here\n");
    node.runtime.start_container(&waiting).await.unwrap();
    let status = node.wait(&waiting, ContainerState::Exited).await;
    let log = node.log(&status);
    assert!(log.contains("late\n"), "the log, which both containers write: {log:?}");
    // Exits while no agent runs are recorded in files.
    node.restart().await;
    assert_eq!(node.runtime.container_status(&short).await.unwrap().exit_code, 6);
    node.runtime.stop_container(&running, 0).await.unwrap();
    assert_eq!(node.wait(&running, ContainerState::Exited).await.exit_code, 137);
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
    assert_eq!((node.mounts(), shims(&node).len()), (0, 0));
}

/// While a container with a user namespace is made, the layers of all images are mounted in its folder.
pub async fn what_a_killed_agent_had_mounted_is_not_emptied() {
    let mut node = Node::new().await;
    let (layers, writable) = (node.folder.path().join("layers"), node.folder.path().join("agent/containers/gone"));
    let lower = writable.join("lower");
    std::fs::create_dir_all(&lower).unwrap();
    std::fs::create_dir(&layers).unwrap();
    std::fs::write(layers.join("file"), "").unwrap();
    let none = None::<&str>;
    nix::mount::mount(Some(&layers), &lower, none, nix::mount::MsFlags::MS_BIND, none).unwrap();
    let refused = coracle_host::tree::remove(&writable).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ResourceBusy);
    assert!(layers.join("file").exists());
    node.restart().await;
    assert!(layers.join("file").exists());
    assert!(!writable.exists());
}

pub async fn a_killed_shim_leaves_nothing() {
    let mut node = Node::new().await;
    for restarted in [false, true] {
        let mut events = node.runtime.events();
        let (sandbox, id) = node.run(&node.pod(), &node.script("sleep 1000")).await;
        let pid = node.runtime.container_status(&id).await.unwrap().pid.unwrap();
        let shim = shims(&node);
        assert_eq!(shim.len(), 1);
        if restarted {
            // The agent is away while the shim dies. (Its successor takes over the same files.)
            nix::sys::signal::kill(nix::unistd::Pid::from_raw(shim[0]), nix::sys::signal::Signal::SIGKILL).unwrap();
            node.restart().await;
        } else {
            nix::sys::signal::kill(nix::unistd::Pid::from_raw(shim[0]), nix::sys::signal::Signal::SIGKILL).unwrap();
        }
        let status = node.wait(&id, ContainerState::Exited).await;
        assert_eq!((status.exit_code, status.reason.as_str()), (137, "Error"));
        assert_eq!(node.runtime.pod_sandbox_status(&sandbox).await.unwrap().state, PodSandboxState::NotReady);
        let is_gone =
            async || std::fs::read_to_string(format!("/proc/{pid}/stat")).ok().is_none_or(|stat| stat.contains(") Z "));
        eventually("the container's process is gone", is_gone).await;
        if !restarted {
            let mut lost = false;
            while !lost && let Ok(Ok(event)) = tokio::time::timeout(WAIT_TIMEOUT, events.recv()).await {
                lost |= event.kind == ContainerEventKind::SandboxLost && event.sandbox_id == sandbox;
            }
            assert!(lost);
        }
        node.runtime.stop_pod_sandbox(&sandbox).await.unwrap();
        node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
        assert_eq!(node.mounts(), 0);
        assert!(node.network.attached.lock().is_empty());
    }
}

pub async fn a_failed_sandbox_leaves_nothing() {
    let node = Node::new().await;
    let mut pod = node.pod();
    pod.linux.sysctls = [("net.ipv4.no_such_thing".to_owned(), "1".to_owned())].into();
    let error = node.runtime.run_pod_sandbox(&pod).await.unwrap_err();
    let text = std::error::Error::source(&error).map_or(String::new(), ToString::to_string) + &error.to_string();
    assert!(text.contains("net.ipv4.no_such_thing"), "{text}");
    assert!(node.runtime.list_pod_sandboxes(&Default::default()).await.unwrap().is_empty());
    assert_eq!((node.mounts(), shims(&node).len()), (0, 0));
    assert_eq!(std::fs::read_dir(node.run_dir().join("pods")).unwrap().count(), 0);
}

pub async fn many_pods_at_once() {
    let node = Node::new().await;
    let started = std::time::Instant::now();
    let pods = (0..30).map(|_| async {
        let (sandbox, id) = node.run(&node.pod(), &node.script("sleep 1000")).await;
        (sandbox, id)
    });
    let pods = futures::future::join_all(pods).await;
    println!("  30 pods up in {} ms", started.elapsed().as_millis());
    let started = std::time::Instant::now();
    futures::future::join_all(pods.iter().map(|(sandbox, _)| async {
        node.runtime.stop_pod_sandbox(sandbox).await.unwrap();
        node.runtime.remove_pod_sandbox(sandbox).await.unwrap();
    }))
    .await;
    println!("  30 pods gone in {} ms", started.elapsed().as_millis());
    assert_eq!((node.mounts(), shims(&node).len()), (0, 0));
}

pub async fn a_pause_ends_when_the_pipe_to_its_guard_closes() {
    let node = Node::new().await;
    let pod = node.pod();
    let (sandbox, id) = node.run(&pod, &node.script("sleep 1000")).await;
    let mut paused = node.runtime.pause_pods(std::slice::from_ref(&pod.metadata.uid), WAIT_TIMEOUT * 10).unwrap();
    assert!(paused.is_intact());
    drop(paused.take_switch());
    eventually("the guard thaws the pod", async || !paused.is_intact()).await;
    assert_eq!(node.sh(&id, "echo awake").await.1, "awake\n");
    drop(paused);
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

pub async fn a_pod_is_paused_after_a_reboot() {
    let mut node = Node::new().await;
    let mut pod = node.pod();
    let (earlier, _) = node.run(&pod, &node.script("sleep 1000")).await;
    node.runtime.stop_pod_sandbox(&earlier).await.unwrap();
    purge(&node.run_dir(), &node.name);
    node.restart().await;
    assert_eq!(node.runtime.pod_sandbox_status(&earlier).await.unwrap().state, PodSandboxState::NotReady);

    pod.metadata.attempt = 1;
    let (sandbox, _) = node.run(&pod, &node.script("sleep 1000")).await;
    let mut paused = node.runtime.pause_pods(std::slice::from_ref(&pod.metadata.uid), WAIT_TIMEOUT * 10).unwrap();
    assert!(paused.is_intact());
    // A pause of no cgroup at all would stay intact.
    drop(paused.take_switch());
    eventually("the guard thaws the pod", async || !paused.is_intact()).await;
    drop(paused);
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}
