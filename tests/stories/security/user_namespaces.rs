//! Pods with `hostUsers: false`: root inside, nobody outside.

use crate::assert_eventually;
use crate::harness::{Server, container_of, status_of};

/// Root of its container, otherwise as careful as `restricted` asks for, with a volume of each common kind.
fn pod(name: &str, more: &str) -> String {
    format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: guarded}}
spec:
{more}
  securityContext: {{seccompProfile: {{type: RuntimeDefault}}, fsGroup: 3000}}
  containers:
  - name: web
    image: coracle.local/hello
    securityContext: {{runAsUser: 0, allowPrivilegeEscalation: false, capabilities: {{drop: [ALL]}}}}
    readinessProbe: {{exec: {{command: [/bin/cat, /config/key, /secret/key]}}, periodSeconds: 1}}
    volumeMounts:
    - {{name: config, mountPath: /config}}
    - {{name: secret, mountPath: /secret}}
    - {{name: disk, mountPath: /disk}}
    - {{name: memory, mountPath: /memory}}
    - {{name: disk, mountPath: /part, subPath: a/part}}
  volumes:
  - {{name: config, configMap: {{name: settings}}}}
  - {{name: secret, secret: {{secretName: password, defaultMode: 256}}}}
  - {{name: disk, emptyDir: {{}}}}
  - {{name: memory, emptyDir: {{medium: Memory}}}}
"#
    )
}

#[test]
fn root_of_a_restricted_pod_is_nobody_on_the_node() {
    let mut server = Server::start(&[]);
    server.kubectl(&["create", "namespace", "guarded"]);
    server.kubectl(&["label", "namespace", "guarded", "pod-security.kubernetes.io/enforce=restricted"]);
    server.kubectl(&["-n", "guarded", "create", "configmap", "settings", "--from-literal=key=open"]);
    server.kubectl(&["-n", "guarded", "create", "secret", "generic", "password", "--from-literal=key=sesame"]);
    let features = ["get", "node", "n1", "-o", "jsonpath={.status.runtimeHandlers[0].features.userNamespaces}"];
    assert_eventually!(
        60,
        "the node says that it can do it",
        match server.kubectl(&features).as_str() {
            "true" => Ok(()),
            other => Err(other.to_owned()),
        }
    );

    let refused = server.apply_try(&pod("real", "")).unwrap_err();
    assert!(refused.contains("violates PodSecurity \"restricted:latest\": runAsNonRoot != true"), "{refused}");
    let refused = server.apply_try(&pod("real", "  hostUsers: false\n  hostPID: true")).unwrap_err();
    assert!(refused.contains("hostPID=true") || refused.contains("when `hostUsers` is false"), "{refused}");

    server.apply(&pod("mapped", "  hostUsers: false"));
    server.kubectl(&["-n", "guarded", "wait", "pod/mapped", "--for=condition=Ready", "--timeout=60s"]);
    let exec = |server: &Server, command: &[&str]| {
        server.kubectl(&[&["-n", "guarded", "exec", "mapped", "--"][..], command].concat())
    };
    assert_eq!(exec(&server, &["/bin/id"]), "uid=0 gid=0");
    assert_eq!(exec(&server, &["/bin/cat", "/config/key", "/secret/key"]), "opensesame");
    for folder in ["/disk", "/memory", "/part", "/var/run/secrets/kubernetes.io/serviceaccount"] {
        exec(&server, &["/bin/ls", folder]);
    }
    let uid = server.kubectl(&["-n", "guarded", "get", "pod", "mapped", "-o", "jsonpath={.metadata.uid}"]);
    let process = container_of(&uid).unwrap();
    let outside: u32 = status_of(process, "Uid").split_whitespace().next().unwrap().parse().unwrap();
    assert!(outside >= 65_536, "the container runs as {outside}");
    let map = exec(&server, &["/bin/cat", "/proc/self/uid_map"]);
    assert_eq!(map.split_whitespace().collect::<Vec<_>>(), ["0", outside.to_string().as_str(), "65536"]);

    // Another server process finds the pod and its ids again.
    server.kill9();
    server.start_again();
    assert_eventually!(60, "commands run again", {
        server.kubectl_try(&["-n", "guarded", "exec", "mapped", "--", "/bin/id"])
    });
    assert_eq!(container_of(&uid).unwrap(), process);
    server.kubectl(&["-n", "guarded", "delete", "pod", "mapped", "--timeout=60s"]);
}
