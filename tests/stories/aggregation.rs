//! API servers that somebody else wrote answer for groups of their own.

use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::assert_eventually;
use crate::harness::{Background, Server};
use crate::https::{Https, Request, serve};

const BOATS: &str = "/apis/harbour.example/v1/namespaces/default/boats";

static HAS_PENDING_REQUEST: AtomicBool = AtomicBool::new(false);

/// An aggregated server with one boat, which carries the name of whoever looks at it. It never answers about sunken ones.
fn answer(request: Request) -> Option<Value> {
    assert!(!request.headers.contains_key("authorization"), "aggregated servers get no credentials");
    let path = request.target.split('?').next().unwrap();
    let user = request.headers.get("x-remote-user").cloned().unwrap_or_default();
    let boat = json!({ "apiVersion": "harbour.example/v1", "kind": "Boat",
        "metadata": { "name": user.replace(':', "."), "namespace": "default", "uid": "1", "resourceVersion": "1" } });
    Some(match path {
        "/apis/harbour.example/v1" => {
            let boats = json!({ "name": "boats", "singularName": "boat", "namespaced": true, "kind": "Boat", "verbs": ["get", "list"] });
            json!({ "kind": "APIResourceList", "apiVersion": "v1", "groupVersion": "harbour.example/v1", "resources": [boats] })
        }
        path if path.ends_with("/sunken") => {
            HAS_PENDING_REQUEST.store(true, Ordering::Relaxed);
            return None;
        }
        path if path.ends_with("/boats") && path.contains("/default/") => {
            json!({ "kind": "BoatList", "apiVersion": "harbour.example/v1", "metadata": {}, "items": [boat] })
        }
        path if path.ends_with("/boats") => {
            json!({ "kind": "BoatList", "apiVersion": "harbour.example/v1", "metadata": {}, "items": [] })
        }
        _ => boat,
    })
}

/// Puts a Service before a server on another machine, and an APIService before that.
fn register(server: &Server, https: &Https) {
    let (ip, port) = (https.address.ip(), https.address.port());
    server.apply(&format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: harbour, namespace: default}}\nspec: {{ports: [{{port: 443}}]}}\n---\n\
         apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\naddressType: IPv4\n\
         metadata: {{name: harbour, namespace: default, labels: {{kubernetes.io/service-name: harbour}}}}\n\
         ports: [{{name: '', port: {port}}}]\nendpoints: [{{addresses: [{ip}]}}]\n---\n\
         apiVersion: apiregistration.k8s.io/v1\nkind: APIService\nmetadata: {{name: v1.harbour.example}}\n\
         spec: {{group: harbour.example, version: v1, groupPriorityMinimum: 100, versionPriority: 100, caBundle: {},\n\
         \x20 service: {{name: harbour, namespace: default}}}}\n",
        https.ca_bundle
    ));
}

/// Reason of the condition `Available`.
fn reason(server: &Server) -> String {
    let path = "jsonpath={.status.conditions[?(@.type=='Available')].reason}";
    server.kubectl(&["get", "apiservice", "v1.harbour.example", "-o", path])
}

#[test]
fn a_group_of_another_server_is_used_like_our_own_and_holds_nobody_up() {
    let server = Server::start(&["--disable-agent"]);
    let ca = assert_eventually!(60, "the authorities are published", {
        let map = ["get", "configmap", "-n", "kube-system", "extension-apiserver-authentication", "-o"];
        let key = r"jsonpath={.data.requestheader-client-ca-file}";
        server.kubectl_try(&[&map[..], &[key]].concat())
    });
    let https = serve(&server.host, Some("harbour.default.svc"), Some(&ca), answer);
    register(&server, &https);
    assert_eventually!(
        60,
        "the server is found",
        match &*reason(&server) {
            "Passed" => Ok(()),
            other => Err(other.to_owned()),
        }
    );
    assert!(server.kubectl(&["api-resources", "--api-group=harbour.example"]).contains("Boat"));
    assert_eq!(server.kubectl(&["get", "boats", "-o", "name"]), "boat.harbour.example/system.admin");
    let other = server.kubectl_try(&["get", "boats", "--as=jane"]).unwrap_err();
    assert!(other.contains(r#"User "jane" cannot list resource "boats" in API group "harbour.example""#), "{other}");

    // One that does not answer costs its own callers their time alone.
    let sunken = format!("{BOATS}/sunken");
    let mut slow = Background(server.kubectl_command(&["get", "--raw", &sunken]).spawn().unwrap());
    assert_eventually!(
        60,
        "the request arrives",
        HAS_PENDING_REQUEST.load(Ordering::Relaxed).then_some(()).ok_or_else(String::new)
    );
    server.kubectl(&["create", "configmap", "meanwhile"]);
    assert_eq!(slow.0.try_wait().unwrap(), None);
    drop(slow);
    let why = server.kubectl_try(&["get", "--raw", &format!("{sunken}?timeout=2s")]).unwrap_err();
    assert!(why.contains("timeout") || why.contains("deadline"), "{why}");

    // While it is away nobody knows what it has in a namespace, which therefore stays.
    server.kubectl(&["create", "namespace", "bay"]);
    server.kubectl(&["delete", "endpointslice", "harbour"]);
    assert_eventually!(
        60,
        "the server is missed",
        match &*reason(&server) {
            "EndpointsNotFound" => Ok(()),
            other => Err(other.to_owned()),
        }
    );
    assert!(server.kubectl_try(&["get", "--raw", BOATS]).unwrap_err().contains("unable to handle the request"));
    server.kubectl(&["delete", "namespace", "bay", "--wait=false"]);
    let condition = "jsonpath={.status.conditions[?(@.type=='NamespaceDeletionDiscoveryFailure')].message}";
    assert_eventually!(60, "the namespace says why it stays", {
        let why = server.kubectl(&["get", "namespace", "bay", "-o", condition]);
        if why.contains("harbour.example/v1: ") { Ok(()) } else { Err(why) }
    });
    server.kubectl(&["delete", "apiservice", "v1.harbour.example"]);
    server.kubectl(&["wait", "namespace/bay", "--for=delete", "--timeout=90s"]);
}

#[test]
fn the_groups_of_the_server_itself_are_listed_and_come_back() {
    let server = Server::start(&["--disable-agent"]);
    let apps = || server.kubectl_try(&["get", "apiservice", "v1.apps", "--no-headers"]);
    let listed = || apps().and_then(|row| if row.contains("Local") { Ok(row) } else { Err(row) });
    let row = assert_eventually!(60, "v1.apps is listed", listed());
    assert!(row.split_whitespace().take(3).eq(["v1.apps", "Local", "True"]), "{row}");
    server.kubectl(&["delete", "apiservice", "v1.apps"]);
    assert_eventually!(60, "v1.apps is back", listed());
}
