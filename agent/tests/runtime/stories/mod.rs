//! The stories.

use std::time::{Duration, Instant};

use coracle_runtime::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::harness::{Node, Story, WAIT_TIMEOUT};

mod escape;
mod faults;
mod figures;
mod isolation;
mod root;
mod streams;
mod userns;
mod word_size;

/// Seconds beyond the timeout of a story: a stop returns only if the signal ends the container.
const ENDLESS_GRACE: u64 = 3600;

macro_rules! stories {
    ($($name:path),* $(,)?) => {
        pub const ALL: &[Story] = &[$((stringify!($name), || Box::pin($name()))),*];
    };
}

stories![
    a_container_runs_logs_and_is_gone,
    the_builtin_image_serves,
    commands_run_inside,
    stopping_asks_first_and_then_kills,
    isolation::users_and_groups_come_from_the_image,
    isolation::environment_and_working_directory_are_complete,
    isolation::capabilities_and_filters_hold_in_exec_too,
    isolation::the_default_seccomp_profile_lets_programs_work,
    isolation::read_only_masked_and_privileged,
    isolation::volumes_and_devices,
    isolation::namespaces_are_shared_as_asked,
    isolation::limits_are_in_the_cgroup,
    root::mounts_follow_dangling_links_and_stay_out_of_proc,
    root::volumes_of_the_image_are_writable_copies,
    root::the_working_directory_is_made_and_entered_as_root,
    root::each_mount_has_its_own_flags,
    root::the_agents_umask_does_not_reach_containers,
    root::tun_opens_and_cgroups_are_read_only,
    streams::a_terminal_is_one,
    streams::standard_input_and_attach,
    streams::commands_have_streams,
    streams::logs_rotate_and_long_lines_are_cut,
    faults::what_cannot_start_says_why,
    faults::stopping_a_sandbox_does_not_disturb_the_start_of_another_in_its_class,
    faults::out_of_memory_is_told,
    faults::a_new_agent_finds_running_pods,
    faults::what_a_killed_agent_had_mounted_is_not_emptied,
    faults::a_killed_shim_leaves_nothing,
    faults::a_failed_sandbox_leaves_nothing,
    faults::many_pods_at_once,
    faults::a_pause_ends_when_the_pipe_to_its_guard_closes,
    faults::a_pod_is_paused_after_a_reboot,
    userns::root_inside_is_nobody_outside,
    userns::files_belong_to_the_pods_ids,
    userns::an_unmasked_proc_changes_nothing_of_the_host,
    userns::a_privileged_pod_does_not_read_the_nodes_disks,
    userns::a_node_that_cannot_do_it_says_so_and_refuses,
    userns::pods_cannot_touch_each_others_files,
    userns::ranges_survive_a_restart_and_end_with_their_pods,
    userns::everything_else_works_as_without,
    word_size::ids_have_32_bits,
    word_size::files_may_be_large_and_dated_after_2038,
    figures::what_a_pod_costs,
    escape::the_program_of_the_node_cannot_be_written,
    escape::the_first_process_of_a_pod_leads_nowhere,
    escape::nothing_of_the_node_is_seen_while_processes_enter,
    escape::commands_do_not_hinder_new_containers,
    escape::working_directories_do_not_lead_out,
    escape::masked_and_read_only_paths_hold,
    escape::a_sub_path_stays_in_its_volume,
    escape::log_files_are_not_followed_elsewhere,
    escape::devices_of_the_node_stay_closed,
    escape::restrictions_are_enforced,
    escape::other_users_of_the_node_see_nothing,
];

async fn a_container_runs_logs_and_is_gone() {
    let node = Node::new().await;
    let mut events = node.runtime.events();
    let (pod, config) = (node.pod(), node.script("echo out; echo err >&2; printf unended; hostname; exit 3"));
    let (sandbox, id) = node.run(&pod, &config).await;
    let status = node.wait(&id, ContainerState::Exited).await;
    assert_eq!((status.exit_code, status.signal, status.reason.as_str()), (3, 0, "Error"));
    assert!(status.started_at.unwrap() <= status.finished_at.unwrap());
    let mut lines: Vec<String> = node.log(&status).lines().map(str::to_owned).collect();
    lines.sort();
    assert_eq!(lines, ["err", "out", "unendedmy-pod"]);
    let mut kinds = Vec::new();
    // The last event is sent after the status has changed.
    while kinds.last() != Some(&ContainerStopped) {
        let event = tokio::time::timeout(WAIT_TIMEOUT, events.recv()).await;
        kinds.push(event.unwrap().unwrap().kind);
    }
    use ContainerEventKind::*;
    assert_eq!(kinds, [ContainerCreated, ContainerStarted, ContainerStopped]);
    node.runtime.remove_container(&id).await.unwrap();
    assert!(node.runtime.container_status(&id).await.unwrap_err().is_not_found());
    node.runtime.stop_pod_sandbox(&sandbox).await.unwrap();
    let status = node.runtime.pod_sandbox_status(&sandbox).await.unwrap();
    assert_eq!(status.state, PodSandboxState::NotReady);
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
    assert!(node.runtime.list_pod_sandboxes(&Default::default()).await.unwrap().is_empty());
    assert_eq!(node.mounts(), 0);
    assert!(node.cgroups().iter().all(|path| !path.to_string_lossy().contains("/pod")), "{:?}", node.cgroups());
    assert!(node.network.attached.lock().is_empty());
    assert_eq!(std::fs::read_dir(node.run_dir().join("pods")).unwrap().count(), 0);
}

async fn the_builtin_image_serves() {
    let node = Node::new().await;
    let config = ContainerConfig {
        image: node.image("coracle.local/hello"),
        envs: vec![KeyValue { key: "HOSTNAME".into(), value: "web-1".into() }],
        log_path: "hello/0.log".into(),
        ..Default::default()
    };
    let (sandbox, id) = node.run(&node.pod(), &config).await;
    let mut stream = connect(&node, &sandbox, 8080).await;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 OK") && answer.ends_with("\r\n\r\nHello from web-1\n"), "{answer}");
    let answer = node.runtime.exec_sync(&id, &["cat".into(), "/etc/group".into()], None).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&answer.stdout), "root:x:0:\nnogroup:x:65534:\n");
    node.runtime.stop_container(&id, ENDLESS_GRACE).await.unwrap();
    assert_eq!(node.wait(&id, ContainerState::Exited).await.exit_code, 0);
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

async fn connect(node: &Node, sandbox: &str, port: u16) -> coracle_runtime::PortConnection {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match node.runtime.port_forward(sandbox, port).await {
            Ok(stream) => return stream,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn commands_run_inside() {
    let node = Node::new().await;
    let (sandbox, id) = node.run(&node.pod(), &node.script("sleep 1000")).await;
    assert_eq!(node.sh(&id, "echo $FROM_IMAGE; hostname; exit 7").await, (7, "yes\nmy-pod\n".into()));
    node.wait_for_count(&id, "sleep 1000", 1).await;
    assert_eq!(node.sh(&id, "cat /proc/1/cmdline | tr '\\0' ' '").await.1, "sleep 1000 ");
    // What a hook leaves in the background can still write when the hook has ended.
    node.sh(&id, "(until test -e /tmp/go; do sleep 0.05; done; echo late; touch /tmp/alive) &").await;
    let alive = "touch /tmp/go; for i in $(seq 2000); do test -e /tmp/alive && exit 0; sleep 0.05; done; exit 1";
    assert_eq!(node.sh(&id, alive).await.0, 0);
    let missing = node.runtime.exec_sync(&id, &["nope".into()], None).await.unwrap_err();
    assert!(missing.to_string().contains("exec: \"nope\": executable file not found in $PATH"), "{missing}");
    let slow = ["sleep".to_owned(), "2000".to_owned()];
    let timeout = node.runtime.exec_sync(&id, &slow, Some(Duration::from_millis(200))).await.unwrap_err();
    assert!(matches!(timeout, RuntimeError::Timeout { .. }), "{timeout}");
    node.wait_for_count(&id, "sleep 2000", 0).await;
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

async fn stopping_asks_first_and_then_kills() {
    let node = Node::new().await;
    let config = node.script("trap 'echo asked; exit 5' TERM; touch /trapped; while :; do sleep 0.05; done");
    let (sandbox, id) = node.run(&node.pod(), &config).await;
    node.sh(&id, "until test -e /trapped; do sleep 0.05; done").await;
    node.runtime.stop_container(&id, ENDLESS_GRACE).await.unwrap();
    let status = node.wait(&id, ContainerState::Exited).await;
    assert_eq!((status.exit_code, node.log(&status).as_str()), (5, "asked\n"));
    // Process 1 ignores what it does not handle.
    let id = node.runtime.create_container(&sandbox, &node.script("sleep 1000 & wait")).await.unwrap();
    node.runtime.start_container(&id).await.unwrap();
    let started = Instant::now();
    node.runtime.stop_container(&id, 1).await.unwrap();
    assert!(started.elapsed() >= Duration::from_secs(1), "killed before the grace period ended");
    let status = node.wait(&id, ContainerState::Exited).await;
    assert_eq!((status.exit_code, status.signal, status.reason.as_str()), (137, 9, "Error"));
    let mut config = node.script("trap 'exit 6' USR1; touch /trapped; while :; do sleep 0.05; done");
    config.stop_signal = "SIGUSR1".into();
    let id = node.runtime.create_container(&sandbox, &config).await.unwrap();
    node.runtime.start_container(&id).await.unwrap();
    node.sh(&id, "until test -e /trapped; do sleep 0.05; done").await;
    node.runtime.stop_container(&id, ENDLESS_GRACE).await.unwrap();
    assert_eq!(node.wait(&id, ContainerState::Exited).await.exit_code, 6);
    // Never started, stopped all the same.
    let id = node.runtime.create_container(&sandbox, &node.script("true")).await.unwrap();
    node.runtime.stop_container(&id, ENDLESS_GRACE).await.unwrap();
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}
