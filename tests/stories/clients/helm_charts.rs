//! HelmCharts, installed by the real helm from a repository, a registry and the server's directories.

use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::client;
use crate::assert_eventually;
use crate::harness::{Background, Server, container_of, kill9, run};
use crate::image::ImageFiles;
use crate::registry::Registry;

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stories/clients/managed-chart");
const DEFINITION: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/api/apiserver/definitions/bundled/helmcharts.json");
const TENANT: &str = "--as=system:serviceaccount:default:default";

/// A server whose Jobs run the machine's helm, in an image without a shell.
fn start() -> Server {
    let server = Server::start(&["--helm-job-image=helm:1"]);
    let helm = String::from_utf8(run(Command::new("sh").args(["-c", "command -v helm"])).stdout).unwrap();
    let path = format!("PATH={}", Path::new(helm.trim()).parent().unwrap().display());
    ImageFiles::shell(&server, "helm", &[]).copy(helm.trim()).import(&server, "helm:1", json!({"Env": [path]}));
    server
}

fn package(server: &Server, version: &str, directory: &Path) -> PathBuf {
    run(client(server, "helm").args(["package", CHART, "--version", version, "--destination"]).arg(directory));
    directory.join(format!("shop-{version}.tgz"))
}

fn object(kind: &str, name: &str, spec: Value) -> String {
    let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
    let metadata = json!({"namespace": namespace, "name": name});
    json!({"apiVersion": "helm.cattle.io/v1", "kind": kind, "metadata": metadata, "spec": spec}).to_string()
}

fn secret(server: &Server, name: &str, data: Value) {
    server.apply(
        &json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data}).to_string(),
    );
}

fn field(server: &Server, kind: &str, name: &str, path: &str) -> Result<String, String> {
    let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
    server.kubectl_try(&["-n", namespace, "get", kind, name, &format!("-ojsonpath={path}")])
}

/// Waits until the reason and message of the condition `Ready` contain a text.
fn wait_for(server: &Server, chart: &str, expected: &str) {
    let ready = "{range .status.conditions[?(@.type=='Ready')]}{.reason}: {.message}{end}";
    assert_eventually!(90, format!("{chart} reports {expected:?}"), {
        let found = field(server, "helmchart", chart, ready)?;
        if found.contains(expected) { Ok(()) } else { Err(format!("{found}\n{}", server.log())) }
    });
}

fn text(server: &Server, release: &str) -> String {
    field(server, "configmap", release, "{.data.text}").unwrap()
}

fn wait_until_nothing_is_left(server: &Server) {
    assert_eventually!(60, "no release, Job or right is left", {
        let all = server.kubectl(&["get", "helmcharts,jobs,secrets,clusterroles,clusterrolebindings", "-A", "-oname"]);
        let left: Vec<&str> = all.lines().filter(|name| name.contains("helm") || name.contains("/chart-")).collect();
        if left.is_empty() { Ok(()) } else { Err(left.join(" ")) }
    });
}

#[test]
fn a_chart_from_a_repository_is_upgraded_survives_failures_and_is_uninstalled() {
    let server = start();
    server.kubectl(&[
        "apply",
        "--dry-run=server",
        "-f",
        concat!(env!("CARGO_MANIFEST_DIR"), "/examples/helm-chart.yaml"),
    ]);
    let (www, address) = (server.dir.path().join("www"), format!("{}:8080", server.host.address));
    package(&server, "1.0.0", &www);
    package(&server, "2.0.0", &www);
    run(client(&server, "helm").args(["repo", "index"]).arg(&www));
    std::fs::write(www.join("httpd.conf"), "/:me:hunter2\n").unwrap();
    let mut httpd = server.host.command("busybox");
    let _httpd =
        Background(httpd.args(["httpd", "-f", "-c", "httpd.conf", "-p", &address]).current_dir(&www).spawn().unwrap());
    let patch = |spec: Value| {
        server.kubectl(&["patch", "hc", "shop", "--type=merge", "-p", &json!({"spec": spec}).to_string()])
    };

    secret(&server, "login", json!({"username": "me", "password": "wrong"}));
    let spec = json!({
        "repo": format!("http://{address}"), "chart": "shop", "version": "1.0.0", "authSecret": {"name": "login"},
        "valuesContent": "a: content\nb: content\nc: content", "valuesSecrets": [{"name": "values", "keys": ["file"]}],
        "set": {"c": "$(HOME),`id`"},
    });
    server.apply(&object("HelmChart", "shop", spec));
    wait_for(&server, "shop", "MissingInput: spec.valuesSecrets: Secret \"values\" does not exist");
    secret(&server, "values", json!({"file": "b: secret"}));
    wait_for(&server, "shop", "401 Unauthorized");
    secret(&server, "login", json!({"username": "me", "password": "hunter2"}));
    wait_for(&server, "shop", "revision 1 is deployed");
    assert_eq!(text(&server, "shop"), "1.0.0 content secret $(HOME),`id`");
    assert!(!server.kubectl(&["get", "jobs,pods", "-A", "-oyaml"]).contains("hunter2"));

    server.kubectl(&[
        "create",
        "rolebinding",
        "tenant",
        "--clusterrole=cluster-admin",
        "--serviceaccount=default:default",
    ]);
    let refusal = server.kubectl_try(&[TENANT, "delete", "helmchart", "shop"]).unwrap_err();
    assert!(refusal.contains("only a cluster administrator"), "{refusal}");
    assert_eq!(server.kubectl(&[TENANT, "get", "serviceaccounts,pods,jobs", "-oname"]), "serviceaccount/default");

    secret(&server, "values", json!({"file": "b: changed"}));
    wait_for(&server, "shop", "revision 2 is deployed");
    // The repository has a later version, which the next upgrades must not take.
    patch(json!({"version": null}));
    wait_for(&server, "shop", "revision 3 is deployed");
    server.apply(&object("HelmChartConfig", "shop", json!({"values": {"a": "config"}, "failurePolicy": "abort"})));
    wait_for(&server, "shop", "revision 4 is deployed");
    assert_eq!(text(&server, "shop"), "1.0.0 config changed $(HOME),`id`");

    let uid = field(&server, "configmap", "shop", "{.metadata.uid}").unwrap();
    server.kubectl(&["create", "-f", DEFINITION]);
    server.kubectl(&["wait", "--for=condition=Established", "--timeout=60s", "-f", DEFINITION]);
    server.kubectl(&["delete", "--timeout=60s", "-f", DEFINITION]);
    patch(json!({"version": "2.0.0", "set": {"c": null, "key": "not valid"}}));
    wait_for(&server, "shop", "failurePolicy is abort");
    let status = server.coracle(&["status"]);
    assert!(status.contains("helmchart default/shop has failed: Error: UPGRADE FAILED"), "{status}");
    assert!(text(&server, "shop").starts_with("1.0.0"));

    // A helm that is killed leaves its revision pending, which blocks every later one.
    patch(json!({"set": {"key": null, "hangs": true}}));
    assert_eventually!(60, "helm waits for the hook", server.kubectl_try(&["get", "pod", "hook"]));
    let running = [
        "-ncoracle-helm",
        "get",
        "pods",
        "--field-selector=status.phase=Running",
        "-ojsonpath={.items[0].metadata.uid}",
    ];
    kill9(assert_eventually!(60, "its pod runs", container_of(&server.kubectl_try(&running)?)));
    patch(json!({"set": null}));
    wait_for(&server, "shop", "is deployed");
    assert_eq!(text(&server, "shop"), "2.0.0 config changed content");
    assert_eq!(field(&server, "configmap", "shop", "{.metadata.uid}").unwrap(), uid);

    server.kubectl(&["delete", "helmchart", "shop", "--timeout=60s"]);
    wait_until_nothing_is_left(&server);
    assert!(field(&server, "configmap", "shop", "{}").unwrap_err().contains("NotFound"));
}

#[test]
fn helm_runs_only_on_servers_even_if_they_are_reserved() {
    let server = start();
    let content = STANDARD.encode(std::fs::read(package(&server, "1.0.0", server.dir.path())).unwrap());
    let pods = |path: &str| server.kubectl(&["-ncoracle-helm", "get", "pods", &format!("-ojsonpath={path}")]);
    let role = |node: &str, change: &str| {
        server.kubectl(&[
            "label",
            "--overwrite",
            "node",
            node,
            &format!("node-role.kubernetes.io/control-plane{change}"),
        ])
    };
    server.kubectl(&["wait", "--for=create", "--timeout=60s", "node/n1"]);
    server.kubectl(&["taint", "node", "n1", "reserved=yes:NoExecute"]);
    role("n1", "=true");
    server.apply(&object("HelmChart", "shop", json!({"chartContent": content})));
    wait_for(&server, "shop", "revision 1 is deployed");
    let required = pods("{.items[0].spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution}");
    assert!(required.contains("node-role.kubernetes.io/control-plane"), "{required}");

    // The node of the finished pod now looks like an agent, until its server labels it again.
    server.apply(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "s2"}}).to_string());
    role("s2", "=true");
    let mut round = 0;
    assert_eventually!(60, "the finished pod leaves the agent", {
        round += 1;
        role("n1", "-");
        server.kubectl(&["annotate", "--overwrite", "helmchart", "shop", &format!("round={round}")]);
        let left = pods("{.items[*].metadata.name}");
        if left.is_empty() { Ok(()) } else { Err(left) }
    });
    wait_for(&server, "shop", "revision 1 is deployed");
}

#[test]
fn an_upgrade_whose_pod_is_deleted_is_repeated_without_reinstalling() {
    let server = start();
    let content = STANDARD.encode(std::fs::read(package(&server, "1.0.0", server.dir.path())).unwrap());
    let apply = |set: Value| {
        let spec = json!({"chartContent": content, "failurePolicy": "reinstall", "backOffLimit": 0, "set": set});
        server.apply(&object("HelmChart", "shop", spec));
    };
    let uid = |kind, name| field(&server, kind, name, "{.metadata.uid}");
    apply(json!({"a": "one"}));
    wait_for(&server, "shop", "revision 1 is deployed");
    let installed = uid("configmap", "shop").unwrap();

    apply(json!({"hangs": true}));
    assert_eventually!(60, "helm waits for the hook", uid("pod", "hook"));
    server.kubectl(&["-ncoracle-helm", "delete", "pods", "--all"]);
    // Helm 4 does not reliably replace a hook that is still terminating (helm/helm#32261), so only the revision shows the retry.
    assert_eventually!(90, "the next helm upgrades", uid("secret", "sh.helm.release.v1.shop.v3"));
    apply(json!({"a": "two"}));
    server.kubectl(&["-ncoracle-helm", "delete", "pods", "--all", "--wait=false"]);
    wait_for(&server, "shop", "is deployed");
    assert_eq!((text(&server, "shop"), uid("configmap", "shop")), ("1.0.0 two".to_owned(), Ok(installed)));
}

#[test]
fn charts_from_a_registry_and_from_files_go_with_their_namespace() {
    let mut server = start();
    let config = object(
        "HelmChartConfig",
        "kube-system/traefik",
        json!({"valuesContent": "experimental: {plugins: {a: {version: v1}}}"}),
    );
    let archive = package(&server, "1.0.0", &server.data_dir().join("server/static/charts"));
    let spec = json!({"chart": "https://%{KUBERNETES_API}%/static/charts/shop-1.0.0.tgz", "targetNamespace": "made", "createNamespace": true});
    let manifest = format!("{config}\n---\n{}", object("HelmChart", "static", spec));
    let manifests = server.data_dir().join("server/manifests/charts.yaml");
    std::fs::write(&manifests, manifest).unwrap();

    let directory = server.dir.path().join("registry");
    let (registry, ca) = (Registry::start(&server.host, &directory, 5000, true), directory.join("ca.pem"));
    let url = format!("oci://{}/charts", registry.host);
    run(client(&server, "helm")
        .arg("push")
        .arg(&archive)
        .args([&url, "--username=me", "--password=secret", "--ca-file"])
        .arg(&ca));
    server.kubectl(&["create", "namespace", "team"]);
    let login = [&format!("--docker-server={}", registry.host), "--docker-username=me", "--docker-password=secret"];
    server.kubectl(&[&["-nteam", "create", "secret", "docker-registry", "login"], &login[..]].concat());
    // `bootstrap` puts the Job in the machine's network, where the registry listens.
    let mut spec =
        json!({"chart": format!("{url}/shop"), "bootstrap": true, "dockerRegistrySecret": {"name": "login"}});
    server.apply(&object("HelmChart", "team/oci", spec.clone()));
    wait_for(&server, "team/oci", "certificate signed by unknown authority");
    spec["repoCA"] = std::fs::read_to_string(ca).unwrap().into();
    server.apply(&object("HelmChart", "team/oci", spec));
    wait_for(&server, "team/oci", "revision 1 is deployed");

    let content = STANDARD.encode(std::fs::read(archive).unwrap());
    let inline = |name, mut spec: Value| {
        spec["chartContent"] = json!(content);
        server.apply(&object("HelmChart", name, spec));
    };
    inline("oci", json!({"targetNamespace": "team"}));
    wait_for(&server, "oci", "ReleaseConflict");
    inline("unpullable", json!({"jobImage": format!("{}/absent", registry.host)}));
    wait_for(&server, "unpullable", "helm cannot start");
    server.kubectl(&["delete", "helmchart", "oci", "unpullable", "--timeout=60s"]);
    assert_eq!(text(&server, "team/oci"), "1.0.0");

    inline("team/inline", json!({"set": {"key": "not valid"}, "backOffLimit": 0}));
    wait_for(&server, "team/inline", "backOffLimit is reached");
    inline("team/inline", json!({"failurePolicy": "reinstall"}));
    wait_for(&server, "team/inline", "revision 1 is deployed");
    wait_for(&server, "static", "revision 1 is deployed");
    assert_eq!(text(&server, "made/static"), "1.0.0");
    assert_eventually!(60, "the config without a chart is reported", {
        let status = server.coracle(&["status"]);
        if status.contains("helmchartconfig kube-system/traefik: the built-in proxy does not support") {
            Ok(())
        } else {
            Err(status)
        }
    });

    // An emptied file would lose its objects only after a minute.
    server.restart_with(&["--helm-job-image=helm:1", "--disable=charts"]);
    server.kubectl(&["delete", "namespace", "team", "--timeout=90s"]);
    wait_until_nothing_is_left(&server);
    assert_eventually!(
        60,
        "the config is pruned",
        field(&server, "hcc", "kube-system/traefik", "{}").err().ok_or_else(String::new)
    );
    server.restart_with(&["--disable-helm-controller"]);
    assert!(server.apply_try(&object("HelmChart", "late", json!({}))).is_err());
}
