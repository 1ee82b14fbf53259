use super::super::*;
use super::*;

fn golden(name: &str, value: &Value) {
    let text = serde_json::to_string_pretty(value).unwrap() + "\n";
    coracle_golden::check(format!("src/golden/{name}"), &text);
}

fn made(config: &ContainerConfig) -> Value {
    made_with_label(config, None)
}

fn made_with_label(config: &ContainerConfig, mount_label: Option<&str>) -> Value {
    let image = ImageConfig {
        env: vec!["PATH=/bin".into(), "KEEP=image".into(), "HOME=".into(), "GONE=1".into(), "GONE".into()],
        entrypoint: vec!["/entry".into()],
        cmd: vec!["default".into()],
        ..ImageConfig::default()
    };
    let user = User { uid: 33, gid: 34, groups: vec![34, 50], home: "/home".into() };
    let input = SpecInput {
        config,
        image: &image,
        user: &user,
        rootfs: "/run/pod/c/rootfs".into(),
        hostname: "web-1",
        namespaces: "/run/pod/ns".into(),
        pid_target: config.linux.security_context.pid_target.as_ref().map(|_| 4242),
        shm: Some("/run/pod/shm".into()),
        cgroup: "coracle-1/kubepods/pod1/c".into(),
        cgroup_v2: false,
        cgroup_folders: vec!["/sys/fs/cgroup/cpu,cpuacct/coracle-1/kubepods/pod1/c".into()],
        devices: Vec::new(),
        mount_label: mount_label.map(str::to_owned),
        image_volumes: Vec::new(),
        thermal_paths: vec!["/sys/devices/system/cpu/cpu0/thermal_throttle".into()],
    };
    let mut made = spec(&input).unwrap();
    made["environment"] = json!(environment(&input));
    made["plan"] = json!(root_plan::RootPlan::new(&input));
    made
}

#[test]
fn an_ordinary_container() {
    golden("ordinary.json", &made(&ContainerConfig::default()));
}

#[test]
fn a_debugger_shares_the_process_ids_of_its_target() {
    let mut config = ContainerConfig::default();
    config.linux.security_context.pid_target = Some("target".into());
    let made = made(&config);
    let namespaces = made["linux"]["namespaces"].as_array().unwrap();
    let pid: Vec<_> = namespaces.iter().filter(|namespace| namespace["type"] == "pid").collect();
    assert_eq!(pid, [&serde_json::json!({"type": "pid", "path": "/proc/4242/ns/pid"})]);
}

#[test]
fn a_container_with_everything() {
    let config = ContainerConfig {
        command: vec!["/run".into()],
        working_dir: "/work".into(),
        envs: vec![KeyValue { key: "KEEP".into(), value: "pod".into() }],
        tty: true,
        mounts: vec![
            Mount {
                container_path: "/a/inner/".into(),
                host_path: "/v/1".into(),
                readonly: true,
                recursive_read_only: true,
                ..Mount::default()
            },
            Mount {
                container_path: "/a".into(),
                host_path: "/v/2".into(),
                propagation: MountPropagation::HostToContainer,
                ..Mount::default()
            },
            Mount { container_path: "/dev/shm".into(), host_path: "/v/shm".into(), ..Mount::default() },
        ],
        linux: LinuxContainerConfig {
            security_context: LinuxContainerSecurityContext {
                capabilities: Capabilities {
                    add_capabilities: vec!["SYS_TIME".into()],
                    drop_capabilities: vec!["ALL".into()],
                },
                namespace_options: NamespaceOptions { pid: NamespaceMode::Pod, ..NamespaceOptions::default() },
                readonly_rootfs: true,
                no_new_privs: true,
                masked_paths: Some(vec![]),
                ..LinuxContainerSecurityContext::default()
            },
            ..LinuxContainerConfig::default()
        },
        ..ContainerConfig::default()
    };
    golden("everything.json", &made(&config));
}

#[test]
fn a_privileged_container_of_the_node() {
    let mode = NamespaceMode::Node;
    let node = NamespaceOptions { network: mode, pid: mode, ipc: mode, user: mode };
    let config = ContainerConfig {
        linux: LinuxContainerConfig {
            security_context: LinuxContainerSecurityContext {
                privileged: true,
                namespace_options: node,
                ..LinuxContainerSecurityContext::default()
            },
            ..LinuxContainerConfig::default()
        },
        ..ContainerConfig::default()
    };
    golden("privileged.json", &made(&config));
}

#[test]
fn the_nodes_message_queues_do_not_get_the_label_of_a_container() {
    for (ipc, is_mounted) in [(NamespaceMode::Pod, true), (NamespaceMode::Node, false)] {
        let mut config = ContainerConfig::default();
        config.linux.security_context.namespace_options.ipc = ipc;
        let made = made_with_label(&config, Some("system_u:object_r:container_file_t:s0"));
        assert_eq!(made["mounts"].as_array().unwrap().iter().any(|mount| mount["type"] == "mqueue"), is_mounted);
    }
}

#[test]
fn words_of_the_command_line() {
    let image = ImageConfig { entrypoint: vec!["e".into()], cmd: vec!["c".into()], ..ImageConfig::default() };
    let list = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
    for (command, args, expected) in [
        (&[][..], &[][..], &["e", "c"][..]),
        (&[], &["a"], &["e", "a"]),
        (&["x"], &[], &["x"]),
        (&["x"], &["a"], &["x", "a"]),
    ] {
        let config = ContainerConfig { command: list(command), args: list(args), ..ContainerConfig::default() };
        assert_eq!(arguments(&config, &image).unwrap(), expected);
    }
    let error = arguments(&ContainerConfig::default(), &ImageConfig::default()).unwrap_err();
    assert!(error.to_string().contains("no command specified"));
}

/// `CAP_MKNOD` is among the default capabilities, so a container can create the node of any device that its cgroup allows.
#[test]
fn a_container_cannot_open_the_machines_console() {
    let rules = crate::spec::device_rules(&[]);
    let terminals: Vec<&String> = rules.iter().filter(|rule| rule.starts_with("c 5:")).collect();
    assert_eq!(terminals, ["c 5:0 rwm", "c 5:2 rwm"]);
}
