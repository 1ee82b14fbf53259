use serde_json::{Value, json};

use super::*;
use crate::root_plan::Bind;

/// Two specification folders and a container's folder.
struct Node(tempfile::TempDir);

impl Node {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn write(&self, file: &str, text: impl ToString) -> &Self {
        coracle_common::files::write(&self.0.path().join(file), text.to_string().as_bytes(), 0o600).unwrap();
        self
    }

    fn apply(&self, names: &[&str]) -> Result<(ContainerConfig, Applied), String> {
        let cdi_devices = names.iter().map(ToString::to_string).collect();
        let mut config = ContainerConfig { cdi_devices, ..ContainerConfig::default() };
        let applied = self.apply_to(&mut config).map_err(|error| error.to_string())?;
        Ok((config, applied))
    }

    fn apply_to(&self, config: &mut ContainerConfig) -> Result<Applied, CdiError> {
        apply(config, &["etc", "run"].map(|name| self.0.path().join(name)), self.0.path())
    }
}

fn spec(edits: Value) -> Value {
    json!({"cdiVersion": "0.7.0", "kind": "a.io/gpu", "devices": [{"name": "0", "containerEdits": edits}]})
}

fn variables(config: &ContainerConfig) -> Vec<String> {
    config.envs.iter().map(|variable| format!("{}={}", variable.key, variable.value)).collect()
}

#[test]
fn the_edits_of_a_file_apply_once_before_those_of_its_devices() {
    let node = Node::new();
    node.write(
        "etc/a.yaml",
        "cdiVersion: 0.7.0\nkind: a.io/gpu\ncontainerEdits: {env: [ALL=1], additionalGids: [0, 44], hooks: null}\ndevices:
- {name: '0', containerEdits: {env: [A=0=x], deviceNodes: [{path: /dev/gpu, hostPath: /dev/null, permissions: rw}]}}
- {name: 1, containerEdits: {mounts: [{hostPath: /bin, containerPath: /lib/gpu/, options: [ro, nosuid, bind]}]}}
- {name: '2', containerEdits: {env: [UNUSED=1]}}",
    );
    let (config, applied) = node.apply(&["a.io/gpu=0", "a.io/gpu=1", "a.io/gpu=0"]).unwrap();
    assert_eq!(variables(&config), ["ALL=1", "A=0=x"]);
    assert_eq!(config.linux.security_context.supplemental_groups, [44]);
    let (container_path, permissions) = ("/dev/gpu".to_owned(), "rw".to_owned());
    assert_eq!(config.devices, [Device { container_path, host_path: "/dev/null".into(), permissions, is_users: true }]);
    assert!(config.mounts[0].readonly);
    assert_eq!(applied.mounts, [("/lib/gpu".to_owned(), libc::MOUNT_ATTR_NOSUID)]);
}

#[test]
fn a_later_folder_wins_and_one_folder_must_not_define_a_device_twice() {
    let node = Node::new();
    node.write("etc/a.json", spec(json!({"env": ["FROM=etc"]})))
        .write("run/a.json", spec(json!({"env": ["FROM=run"]})));
    let mut config = ContainerConfig::default();
    config.annotations.insert("cdi.k8s.io/plugin_0".to_owned(), "a.io/gpu=0".to_owned());
    node.apply_to(&mut config).unwrap();
    assert_eq!(variables(&config), ["FROM=run"]);
    assert!(node.write("run/b.json", spec(json!({}))).apply(&["a.io/gpu=0"]).unwrap_err().ends_with("define it"));
}

#[test]
fn a_broken_file_affects_only_its_own_devices() {
    let node = Node::new();
    node.write("etc/a.json", spec(json!({}))).write("etc/b.yaml", "cdiVersion: 9.0.0");
    node.apply(&["a.io/gpu=0"]).unwrap();
    let error = node.apply(&["b.io/nic=0"]).unwrap_err();
    assert!(error.starts_with("unresolvable CDI device b.io/nic=0") && error.contains("\"9.0.0\""), "{error}");
}

#[test]
fn edits_that_cannot_be_made_are_refused() {
    let mount = |kind: &str, host: &str, option: &str| json!({"mounts": [{"type": kind, "hostPath": host, "containerPath": "/m", "options": [option]}]});
    for (edits, expected) in [
        (json!({"env": ["A"]}), "expected NAME=VALUE"),
        (json!({"envs": []}), "unknown field `envs`"),
        (json!({"intelRdt": {"closID": "a"}}), "intelRdt is not supported"),
        (json!({"deviceNodes": [{"path": "/dev/null", "permissions": "x"}]}), "expected letters of rwm"),
        (json!({"deviceNodes": [{"path": "/dev/null", "type": "b"}]}), "not a device of the given type"),
        (json!({"deviceNodes": [{"path": "/dev/no-such-device"}]}), "No such file"),
        (json!({"hooks": [{"hookName": "createContainer", "path": "sh"}]}), "expected an absolute path"),
        (mount("nfs", "host:/", "ro"), "expected a bind mount or tmpfs"),
        (mount("", "/no/such/file", "ro"), "No such file"),
        (mount("", "/bin", "idmap"), "option \"idmap\""),
    ] {
        let error = Node::new().write("etc/a.json", spec(edits)).apply(&["a.io/gpu=0"]).unwrap_err();
        assert!(error.contains(expected) && error.contains("a.json"), "{error}");
    }
}

#[test]
fn mounts_precede_hooks_and_return_on_top_of_volumes() {
    let mounts = ["/lib/a.so", "/run/socket"].map(|place| json!({"hostPath": "/bin", "containerPath": place}));
    let edits = json!({"mounts": mounts, "hooks": [{"hookName": "createContainer", "path": "/bin/true"}]});
    let (_, applied) = Node::new().write("etc/a.json", spec(edits)).apply(&["a.io/gpu=0"]).unwrap();
    let bind =
        |place: &str| Bind { mount: Mount { container_path: place.to_owned(), ..Mount::default() }, ..Bind::default() };
    let mut plan = RootPlan { binds: ["/run", "/lib/a.so", "/run/socket"].map(bind).into(), ..RootPlan::default() };
    applied.mount_before_hooks(&mut plan);
    assert_eq!(plan.before_hooks, ["/lib/a.so", "/run/socket"].map(bind));
    assert_eq!(plan.binds, ["/run", "/run/socket"].map(bind));
}

#[test]
fn a_hook_that_fails_or_hangs_is_named() {
    let run = |script: &str, timeout| {
        let (args, env) = (["sh", "-c", script].map(str::to_owned).into(), vec!["A=b".to_owned()]);
        let hook = Hook { hook_name: Stage::Prestart, path: "/bin/sh".into(), args, env, timeout };
        hooks::run(&[hook], Stage::Prestart, &json!("state")).unwrap_err()
    };
    assert_eq!(run("read s; echo $A $s >&2; exit 3", None), "CDI hook \"/bin/sh\": exit status: 3: b \"state\"");
    assert_eq!(run("/bin/sleep 600", Some(1)), "CDI hook \"/bin/sh\": timed out after 1 s");
}

#[test]
fn another_runtime_gets_the_hooks_up_to_the_start() {
    let hook = |hook_name| Hook { hook_name, path: "/h".into(), args: Vec::new(), env: Vec::new(), timeout: None };
    let mut spec = json!({});
    hooks::add_to(&mut spec, &[Stage::CreateContainer, Stage::Poststop, Stage::CreateContainer].map(hook));
    let entry = json!({"path": "/h", "args": ["/h"], "env": [], "timeout": 60});
    assert_eq!(spec, json!({"hooks": {"createContainer": [entry, entry]}}));
}

#[test]
fn qualified_names_have_three_parts() {
    assert!(is_qualified_name("nvidia.com/gpu=GPU-1:2"));
    assert!(!["", "gpu=0", "a.io/gpu", "a.io/gpu=", "a.io/gpu=0,1"].into_iter().any(is_qualified_name));
}
