//! The programs that people deploy with: helm, kustomize and client libraries. `tests/run` installs them.

mod helm_charts;
mod operators;

use crate::assert_eventually;
use crate::harness::{Server, run};
use crate::storage::import_shell;

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stories/clients/chart");

/// A program with the administrator's kubeconfig, whose caches go with the server.
fn client(server: &Server, program: &str) -> std::process::Command {
    let mut command = server.host.command(program);
    command.env("KUBECONFIG", server.kubeconfig()).env("HOME", server.dir.path()).env("TMPDIR", server.dir.path());
    command
}

#[test]
fn helm_takes_a_chart_with_hooks_and_definitions_through_its_life() {
    let server = Server::start(&[]);
    import_shell(&server);
    let helm = |args: &[&str]| String::from_utf8(run(client(&server, "helm").args(args)).stdout).unwrap();
    let greeting = || server.kubectl(&["get", "greeting", "shop", "-o", "jsonpath={.text}"]);

    helm(&["install", "shop", CHART, "--wait"]);
    assert_eq!(greeting(), "one");
    let broken = ["upgrade", "shop", CHART, "--set=greeting=never,migration=false"];
    let error = String::from_utf8(client(&server, "helm").args(broken).output().unwrap().stderr).unwrap();
    assert!(error.contains("pre-upgrade hooks failed"), "{error}");
    assert_eq!(greeting(), "one");
    helm(&["upgrade", "shop", CHART, "--set=greeting=two", "--wait"]);
    assert_eq!(greeting(), "two");
    helm(&["rollback", "shop", "1", "--wait"]);
    assert_eq!(greeting(), "one");
    let tested = helm(&["test", "shop"]);
    assert!(tested.contains("Succeeded"), "{tested}");

    helm(&["uninstall", "shop", "--wait"]);
    assert_eq!(server.kubectl(&["get", "deployments,greetings,secrets", "-o", "name"]), "");
    let hooks = server.kubectl(&["get", "jobs", "-o", "jsonpath={.items[?(@.status.succeeded==1)].metadata.name}"]);
    assert_eq!(hooks, "post-rollback pre-delete pre-install pre-upgrade");
}

#[test]
fn a_kustomization_is_compared_applied_and_pruned() {
    let server = Server::start(&["--disable-agent"]);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    std::fs::write(dir.path().join("web.yaml"), crate::web::WEB).unwrap();
    let kustomize = |replicas: u32| {
        let text = format!(
            "resources: [web.yaml]\nlabels: [{{pairs: {{set: shop}}}}]\nreplicas: [{{name: web, count: {replicas}}}]\n\
             configMapGenerator: [{{name: settings, literals: [size={replicas}]}}]\n"
        );
        std::fs::write(dir.path().join("kustomization.yaml"), text).unwrap();
    };
    let apply = || server.kubectl(&["apply", "-k", path, "--prune", "-l", "set=shop"]);
    let sizes = || server.kubectl(&["get", "configmaps", "-l", "set=shop", "-o", "jsonpath={.items[*].data.size}"]);

    kustomize(1);
    apply();
    server.kubectl(&["create", "configmap", "other"]);
    // A status that changes between kubectl's two requests would show as a difference.
    assert_eventually!(60, "nothing differs", server.kubectl_try(&["diff", "-k", path]));
    kustomize(2);
    let diff = client(&server, "kubectl").args(["diff", "-k", path]).output().unwrap();
    assert!(String::from_utf8_lossy(&diff.stdout).contains("-  replicas: 1\n+  replicas: 2\n"), "{diff:?}");
    assert_eq!(sizes(), "1", "a diff changes nothing");
    apply();
    assert_eq!(sizes(), "2", "the ConfigMap with the old hash is pruned");
    server.kubectl(&["get", "configmap", "other"]);
}

#[test]
fn the_python_client_creates_watches_executes_and_applies() {
    let server = Server::start(&[]);
    import_shell(&server);
    assert_eventually!(60, "pods can be created", server.kubectl_try(&["get", "serviceaccount", "default"]));
    run(client(&server, "python3").args([
        "-c",
        include_str!("client.py"),
        coracle_apimachinery::kubernetes::GIT_VERSION,
    ]));
}

#[test]
fn the_javascript_client_creates_watches_executes_and_applies() {
    let server = Server::start(&[]);
    import_shell(&server);
    assert_eventually!(60, "pods can be created", server.kubectl_try(&["get", "serviceaccount", "default"]));
    // ES modules are resolved from the working directory; node ignores NODE_PATH for them.
    let modules = std::env::var_os("NODE_PATH").expect("tests/run sets NODE_PATH");
    run(client(&server, "node").current_dir(modules).args(["--input-type=module", "-e", include_str!("client.mjs")]));
}
