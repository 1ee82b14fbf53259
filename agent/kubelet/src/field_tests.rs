//! Fields of a pod that no other test follows from the API to the runtime. `tests/fields.txt` lists all fields.

use std::path::Path;

use coracle_runtime::{
    ContainerConfig, MountPropagation, NamespaceMode, PortMapping, Protocol, SecurityProfile, SupplementalGroupsPolicy,
};
use serde_json::{Value, json};

use super::testing::TestNode;

/// Starts the pod `p` and returns what the runtime gets for its container `c`.
async fn configured(node: &TestNode, spec: Value) -> ContainerConfig {
    node.start("p", spec);
    node.until("created", |node| node.runtime.container_config("c").is_some()).await;
    node.runtime.container_config("c").unwrap()
}

fn with(mut spec: Value, mut container: Value) -> Value {
    (container["name"], container["image"]) = (json!("c"), json!("app"));
    spec["containers"] = json!([container]);
    spec
}

fn variables(config: &ContainerConfig) -> Vec<String> {
    config.envs.iter().map(|variable| format!("{}={}", variable.key, variable.value)).collect()
}

#[tokio::test(start_paused = true)]
async fn ordinary_and_ephemeral_containers_reach_the_runtime_as_specified() {
    for is_ephemeral in [false, true] {
        let (node, folder) = (TestNode::new(), tempfile::tempdir().unwrap());
        node.api.put("/api/v1/namespaces/default/configmaps/m", json!({"data": {"FROM": "map"}}));
        let mount = json!({"name": "v", "mountPath": "/v", "readOnly": true, "recursiveReadOnly": "Enabled"});
        let mut container = json!({"name": "c", "image": "tool", "imagePullPolicy": "Always", "command": ["sh"], "args": ["-x"],
            "workingDir": "/work", "env": [{"name": "A", "value": "1"}], "envFrom": [{"configMapRef": {"name": "m"}}],
            "volumeMounts": [mount], "terminationMessagePath": "/end", "terminationMessagePolicy": "FallbackToLogsOnError",
            "securityContext": {"runAsUser": 7}, "stdin": true, "stdinOnce": true, "tty": true});
        let mut spec = json!({"volumes": [{"name": "v", "hostPath": {"path": folder.path()}}]});
        if is_ephemeral {
            container["targetContainerName"] = json!("main");
            spec["containers"] = json!([{"name": "main", "image": "app"}]);
            node.start("p", spec.clone());
            node.until("running", |node| node.status("p").phase.as_deref() == Some("Running")).await;
        }
        spec[if is_ephemeral { "ephemeralContainers" } else { "containers" }] = json!([container]);
        let config = configured(&node, spec).await;
        assert_eq!([&config.image, &config.command[0], &config.args[0]], ["sha256:tool", "sh", "-x"]);
        assert_eq!((config.working_dir.as_str(), variables(&config)), ("/work", vec!["FROM=map".into(), "A=1".into()]));
        assert!(config.stdin && config.stdin_once && config.tty);
        let mount = &config.mounts[0];
        assert_eq!((mount.container_path.as_str(), mount.host_path.as_path()), ("/v", folder.path()));
        assert!(mount.readonly && mount.recursive_read_only && mount.propagation == MountPropagation::Private);
        assert!(config.mounts.iter().any(|mount| mount.container_path == "/end"));
        assert!(config.annotations.values().any(|value| value == "FallbackToLogsOnError"));
        let security = &config.linux.security_context;
        assert_eq!((security.run_as_user, security.pid_target.is_some()), (Some(7), is_ephemeral));
        node.until("pulled", |node| node.api.events().contains(&"Pulling: Pulling image \"tool\"".to_owned())).await;
    }
}

#[test]
fn an_ephemeral_container_keeps_its_devices() {
    let debugger = json!({"name": "c", "volumeDevices": [{"name": "v", "devicePath": "/dev/v"}]});
    let pod = serde_json::from_value(json!({"spec": {"containers": [], "ephemeralContainers": [debugger]}})).unwrap();
    assert_eq!(json!(coracle_common::pod::containers::find(&pod, "c").unwrap().container), debugger);
}

#[tokio::test(start_paused = true)]
async fn the_pull_policy_of_an_image_volume_holds() {
    let node = TestNode::new();
    let volumes = json!([{"name": "v", "image": {"reference": "missing/files", "pullPolicy": "Never"}}]);
    node.start("p", with(json!({"volumes": volumes}), json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]})));
    node.until("refused", |node| node.api.events().iter().any(|event| event.starts_with("ErrImageNeverPull"))).await;
}

#[tokio::test(start_paused = true)]
async fn the_security_context_of_a_container_overrides_that_of_its_pod() {
    let context = |id: i64, word: &str| {
        json!({"runAsUser": id, "runAsGroup": id + 1, "seccompProfile": {"type": "Localhost", "localhostProfile": word},
            "seLinuxOptions": {"user": word, "role": "r", "type": "t", "level": "s0"}})
    };
    let mut of_pod = context(10, "pod");
    (of_pod["supplementalGroups"], of_pod["fsGroup"]) = (json!([5]), json!(6));
    of_pod["supplementalGroupsPolicy"] = json!("Strict");
    for (own, id, word) in [(json!({}), 10, "pod"), (context(20, "own"), 20, "own")] {
        let spec = with(json!({"securityContext": of_pod}), json!({"securityContext": own}));
        let found = configured(&TestNode::new(), spec).await.linux.security_context;
        assert_eq!((found.run_as_user, found.run_as_group), (Some(id), Some(id + 1)));
        assert!(
            matches!(&found.seccomp, SecurityProfile::Localhost(path) if path.ends_with(Path::new("seccomp").join(word)))
        );
        let label = found.selinux.unwrap();
        assert_eq!([label.user, label.role, label.type_, label.level], [word, "r", "t", "s0"]);
        assert_eq!(found.supplemental_groups, [5, 6]);
        assert_eq!(found.supplemental_groups_policy, SupplementalGroupsPolicy::Strict);
    }
    let own =
        json!({"capabilities": {"add": ["NET_ADMIN"], "drop": ["ALL"]}, "privileged": true, "procMount": "Unmasked"});
    let found =
        configured(&TestNode::new(), with(json!({}), json!({"securityContext": own}))).await.linux.security_context;
    assert_eq!([found.capabilities.add_capabilities, found.capabilities.drop_capabilities], [["NET_ADMIN"], ["ALL"]]);
    assert_eq!((found.privileged, found.masked_paths), (true, Some(Vec::new())));
    let (node, root) = (TestNode::new(), json!({"securityContext": {"runAsNonRoot": true}}));
    node.start("p", with(root, json!({})));
    node.until("refused", |node| node.api.events().iter().any(|event| event.contains("will run as root"))).await;
}

#[tokio::test(start_paused = true)]
async fn namespaces_names_and_ports_of_a_pod_reach_its_sandbox() {
    let sandbox = async |spec: Value, container: Value| {
        let node = TestNode::new();
        configured(&node, with(spec, container)).await;
        node.runtime.sandbox_config("p").unwrap()
    };
    let modes = async |spec: Value| {
        let options = sandbox(spec, json!({})).await.linux.namespace_options;
        [options.network, options.pid, options.ipc]
    };
    assert_eq!(modes(json!({"hostNetwork": true, "hostPID": true, "hostIPC": true})).await, [NamespaceMode::Node; 3]);
    assert_eq!(modes(json!({"shareProcessNamespace": true})).await, [NamespaceMode::Pod; 3]);
    assert_eq!(modes(json!({})).await, [NamespaceMode::Pod, NamespaceMode::Container, NamespaceMode::Pod]);
    for (spec, expected) in [
        (json!({"hostname": "web", "subdomain": "shop"}), "web"),
        (
            json!({"hostname": "web", "subdomain": "shop", "setHostnameAsFQDN": true}),
            "web.shop.default.svc.cluster.local",
        ),
        (json!({"hostname": "web", "hostnameOverride": "other.test"}), "other.test"),
    ] {
        assert_eq!(sandbox(spec, json!({})).await.hostname, expected);
    }
    let ports = json!({"ports": [{"containerPort": 53, "hostPort": 5353, "hostIP": "192.0.2.1", "protocol": "UDP"}]});
    let mapping =
        PortMapping { protocol: Protocol::Udp, container_port: 53, host_port: 5353, host_ip: "192.0.2.1".into() };
    assert_eq!(sandbox(json!({}), ports).await.port_mappings, [mapping]);
}

#[tokio::test(start_paused = true)]
async fn optional_sources_may_be_missing_and_service_links_can_be_turned_off() {
    let sources = |optional: bool| {
        let whole = json!({"name": "absent", "optional": optional});
        let key = json!({"name": "absent", "key": "k", "optional": optional});
        [
            json!({"envFrom": [{"configMapRef": whole}]}),
            json!({"envFrom": [{"secretRef": whole}]}),
            json!({"env": [{"name": "A", "valueFrom": {"configMapKeyRef": key}}]}),
            json!({"env": [{"name": "A", "valueFrom": {"secretKeyRef": key}}]}),
        ]
    };
    for (optional, required) in sources(true).into_iter().zip(sources(false)) {
        assert!(configured(&TestNode::new(), with(json!({}), optional)).await.envs.is_empty());
        let node = TestNode::new();
        node.start("p", with(json!({}), required));
        node.until("refused", |node| node.api.events().iter().any(|event| event.ends_with("\"absent\" not found")))
            .await;
    }
    for links in [true, false] {
        let node = TestNode::new();
        let spec = json!({"clusterIP": "10.43.0.9", "ports": [{"port": 80}]});
        node.api.put(
            "/api/v1/namespaces/default/services/db",
            json!({"metadata": {"name": "db", "namespace": "default"}, "spec": spec}),
        );
        let config = configured(&node, with(json!({"enableServiceLinks": links}), json!({}))).await;
        assert_eq!(variables(&config).contains(&"DB_SERVICE_HOST=10.43.0.9".to_owned()), links);
    }
}

#[tokio::test(start_paused = true)]
async fn rules_and_policy_of_a_container_decide_its_restart() {
    for (operator, code, restarts) in [("In", 42, true), ("In", 1, false), ("NotIn", 42, false), ("NotIn", 1, true)] {
        let node = TestNode::new();
        let rules = json!([{"action": "Restart", "exitCodes": {"operator": operator, "values": [42]}}]);
        let container = json!({"restartPolicy": "Never", "restartPolicyRules": rules});
        node.start("p", with(json!({"restartPolicy": "Always"}), container));
        node.until("running", |node| node.status("p").phase.as_deref() == Some("Running")).await;
        node.runtime.exit("c", code);
        let has_failed = |node: &TestNode| node.status("p").phase.as_deref() == Some("Failed");
        node.until("decided", |node| has_failed(node) || node.runtime.running_containers() == ["c"]).await;
        assert_eq!(!has_failed(&node), restarts, "{operator} {code}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_group_of_a_persistent_volume_is_a_supplemental_group() {
    for (gid, expected) in [("1234", &[5_i64, 1234][..]), ("5", &[5]), ("staff", &[5])] {
        let (node, folder) = (TestNode::new(), tempfile::tempdir().unwrap());
        let claim = json!({"spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}});
        node.api.put("/api/v1/namespaces/default/persistentvolumeclaims/claim", claim);
        let metadata = json!({"annotations": {"pv.beta.kubernetes.io/gid": gid}});
        let volume = json!({"metadata": metadata, "spec": {"hostPath": {"path": folder.path()}}});
        node.api.put("/api/v1/persistentvolumes/pv", volume);
        let spec = json!({"securityContext": {"supplementalGroups": [5]},
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "claim"}}]});
        let config = configured(&node, with(spec, json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]}))).await;
        assert_eq!(config.linux.security_context.supplemental_groups, expected);
    }
}
