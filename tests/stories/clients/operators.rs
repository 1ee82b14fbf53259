//! Long-running programs on controller-runtime, kube-rs and client-go. Their sources are in `go/` and `kube-rs/`.

use super::{CHART, client};
use crate::assert_eventually;
use crate::harness::{Background, Server};

#[test]
fn a_controller_runtime_operator_reconciles_and_finalizes() {
    reconciles_and_finalizes("operator");
}

#[test]
fn a_kube_rs_operator_reconciles_and_finalizes() {
    reconciles_and_finalizes("kube-rs-operator");
}

#[test]
fn a_client_go_informer_sees_each_change_once_across_a_crash_of_the_server() {
    let mut server = Server::start(&["--disable-agent"]);
    server.apply("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: m, labels: {watched: one}}");
    let output = tempfile::NamedTempFile::new().unwrap();
    let _informer = Background(client(&server, "informer").stdout(output.reopen().unwrap()).spawn().unwrap());
    let mut expected = String::new();
    let mut reports = |event: &str| {
        expected += &format!("{event}\n");
        assert_eventually!(60, event, equals(std::fs::read_to_string(&output).unwrap(), &expected));
    };

    reports("added m one");
    server.kill9();
    server.start_again();
    server.kubectl(&["label", "configmap", "m", "--overwrite", "watched=two"]);
    reports("updated m two");
    // An object that leaves the selection is reported as deleted, in the last state that matched.
    server.kubectl(&["label", "configmap", "m", "watched-"]);
    reports("deleted m two");
    server.kubectl(&["label", "configmap", "m", "watched=three"]);
    reports("added m three");
}

fn reconciles_and_finalizes(program: &str) {
    let server = Server::start(&["--disable-agent"]);
    server.kubectl(&["apply", "-f", &format!("{CHART}/crds")]);
    let greeting =
        |text: &str| format!("apiVersion: example.com/v1\nkind: Greeting\nmetadata: {{name: g}}\ntext: {text}");
    let becomes = |object: &str, path: &str, expected: &str| {
        let get = ["get", object, "--ignore-not-found", "-o", &format!("jsonpath={{{path}}}")];
        assert_eventually!(
            60,
            format!("{path} of {object} is {expected:?}"),
            equals(server.kubectl_try(&get)?, expected)
        );
    };
    assert_eventually!(60, "the kind is served", server.apply_try(&greeting("one")));
    server.kubectl(&["create", "configmap", "second-page"]);

    let _operator = Background(client(&server, program).spawn().unwrap());
    becomes("configmap/g", ".data.text", "one");
    becomes("greeting/g", ".metadata.finalizers[0]", "example.com/farewell");
    server.apply(&greeting("two"));
    becomes("greeting/g", ".status.observedGeneration", "2");
    server.kubectl(&["delete", "configmap/g", "--wait=false"]);
    becomes("configmap/g", ".data.text", "two");
    server.kubectl(&["delete", "greeting/g", "--timeout=60s"]);
    becomes("configmap/g", ".metadata.name", "");
}

fn equals(found: String, expected: &str) -> Result<(), String> {
    if found == expected { Ok(()) } else { Err(found) }
}
