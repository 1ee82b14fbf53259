//! Who may call Coracle's own routes, and what remains of a revoked node.

use std::io::Read;
use std::process::Stdio;

use coracle_common::routes::{Callers, Entrance, ROUTES, Route};
use serde_json::{Value, json};

use crate::assert_eventually;
use crate::harness::{Background, Server, run};

const SECRET: &str = "the-secret-of-node-a1";
const PUBLIC: [&str; 3] = ["/ping", "/coracle/v1/join/exchange", "/coracle/v1/join/succession"];
const JOIN: [&str; 2] = ["/coracle/v1/join/settings", "/coracle/v1/join/agent"];

/// A credential, as an option of curl.
struct Caller<'a>(&'a Server, &'static str, String);

impl Caller<'_> {
    /// `source` selects a loopback address, since wrong tokens are counted for each.
    fn call(&self, source: usize, method: &str, path: &str, body: &Value) -> (u16, String) {
        let mut curl = self.0.host.command("curl");
        curl.args(["-sk", "--noproxy", "*", "-m", "30", "-w", "\n%{http_code}", "-X", method, self.1, &self.2]);
        // Over HTTP/2, some versions of curl discard a response that arrives before they have sent the body.
        curl.arg("--http1.1");
        if method != "GET" {
            curl.args(["-H", "content-type: application/json", "-d", &body.to_string()]);
        }
        curl.args(["--interface", &format!("127.0.1.{}", source + 1), &format!("https://127.0.0.1:6443{path}")]);
        let text = String::from_utf8(curl.output().unwrap().stdout).unwrap();
        let (text, code) = text.rsplit_once('\n').unwrap();
        (code.parse().unwrap(), text.to_owned())
    }

    fn is_served(&self, source: usize, route: &Route, join: &Value) -> bool {
        let prefix = match route.entrance {
            Entrance::Protocol => return self.is_connected(route.path),
            Entrance::NodeProxy | Entrance::Link => "/api/v1/nodes/n1/proxy",
            Entrance::Api | Entrance::Listener => "",
        };
        let mut body = join.clone();
        if route.callers == Callers::Secret {
            body["nodeSecret"] = json!("a-guess-of-the-secret");
        }
        let (method, path) = (route.method.replace('*', "GET"), format!("{prefix}{}", route.path.replace('*', "0")));
        let (code, text) = self.call(source, &method, &path, &body);
        if route.entrance == Entrance::Link {
            return ![401, 403, 404].contains(&code);
        }
        assert!(![0, 404, 429].contains(&code), "{method} {path}: {code} {text}");
        !matches!((code, route.callers), (401 | 403, _) | (400, Callers::Secret))
    }

    /// A connection that is refused ends without a byte.
    fn is_connected(&self, protocol: &str) -> bool {
        let mut client = self.0.host.command("timeout");
        client.args(["20", "openssl", "s_client", "-quiet", "-connect", "127.0.0.1:6443", "-alpn", protocol]);
        // It does not verify the server, and the machine's CAs are slow to load.
        client.args(["-no-CAfile", "-no-CApath", "-no-CAstore"]);
        if self.1 == "--cert" {
            client.args(["-cert", &self.2]);
        }
        let mut client = Background(client.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
        client.0.stdout.take().unwrap().read(&mut [0]).unwrap() == 1 || client.0.wait().unwrap().code() == Some(124)
    }
}

/// The relay admits a node only while it is registered, and no user can make a node connect to it.
fn check_relay(server: &Server, node: &Caller<'_>, admin: &Caller<'_>) {
    let created = admin.call(0, "POST", "/api/v1/nodes", &json!({"metadata": {"name": "a1"}}));
    assert_eq!(created.0, 201, "{}", created.1);
    assert!(node.is_connected("coracle-relay/1"));
    server.kubectl(&["delete", "node", "a1"]);
    assert!(!node.is_connected("coracle-relay/1"));
    assert_eq!(admin.call(0, "POST", "/api/v1/nodes/n1/proxy/coracle/relay", &json!({})).0, 404);
}

/// A service account with the cluster role that `role` creates, or else with the one of its name.
fn account<'a>(server: &'a Server, name: &str, binding: &str, role: &str) -> Caller<'a> {
    let kubectl = |line: String| server.kubectl(&line.split(' ').collect::<Vec<_>>());
    if !role.is_empty() {
        kubectl(format!("create clusterrole {name} {role}"));
    }
    kubectl(format!("create serviceaccount {name}"));
    kubectl(format!("create {binding} story-{name} --clusterrole={name} --serviceaccount=default:{name}"));
    Caller(server, "--oauth2-bearer", kubectl(format!("create token {name}")).trim().to_owned())
}

/// The holder of the agent token, the node `a1` that it admits, and the request for that.
fn join(server: &Server) -> (Caller<'_>, Caller<'_>, Value) {
    for condition in ["--for=create", "--for=condition=Ready"] {
        server.kubectl(&["wait", condition, "--timeout=120s", "node/n1"]);
    }
    let token = std::fs::read_to_string(server.data_dir().join("server/agent-token")).unwrap();
    let holder = Caller(server, "--user", token.trim().split_once("::").unwrap().1.to_owned());
    let file = server.dir.path().join("a1.pem");
    let line = "req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /O=system:nodes/CN=system:node:a1";
    let csr = run(server.host.command("openssl").args(line.split(' ')).arg("-keyout").arg(&file)).stdout;
    let request = json!({"nodeName": "a1", "nodeSecret": SECRET, "csr": String::from_utf8(csr).unwrap()});
    let response: Value = serde_json::from_str(&holder.call(0, "POST", JOIN[1], &request).1).unwrap();
    let key = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, key + response["certificate"].as_str().unwrap()).unwrap();
    (holder, Caller(server, "--cert", file.display().to_string()), request)
}

#[test]
fn every_route_serves_only_its_callers() {
    let server = Server::start(&[]);
    let (holder, node, request) = join(&server);
    let with_role = |name, role| account(&server, name, "clusterrolebinding", role);
    let status = "/coracle/v1/status";
    let named = format!("--verb=* --non-resource-url=/*,{status},/coracle/v1/snapshots/restore");
    let callers = [
        ("a stranger", Caller(&server, "--user-agent", "stranger".to_owned()), vec![]),
        ("a tenant", account(&server, "admin", "rolebinding", ""), vec![]),
        ("a role with all URLs", with_role("urls", "--verb=* --non-resource-url=*"), vec![]),
        ("a role that names paths", with_role("named", &named), vec![status]),
        ("a role with nodes/proxy", with_role("system-proxy", "--verb=* --resource=nodes/proxy"), vec![]),
        ("a token holder", holder, JOIN.to_vec()),
        // The feed, the relay and the serving certificate also require a registered Node.
        (
            "a node",
            node,
            vec![
                JOIN[0],
                JOIN[1],
                "/coracle/v1/join/holder",
                "/coracle/kubelet/namespaces",
                "/coracle/kubelet/removed-images",
                "/coracle/kubelet/saved-image",
                "/coracle/kubelet/unnamed-images",
                "coracle-link/1",
                "coracle-metered-link/1",
            ],
        ),
    ];
    for (source, (name, caller, own)) in callers.iter().enumerate() {
        for route in ROUTES {
            let expected = PUBLIC.contains(&route.path) || own.contains(&route.path);
            assert_eq!(caller.is_served(source, route, &request), expected, "{name}: {route:?}");
        }
    }
    let admin = with_role("cluster-admin", "");
    let [.., (_, node, _)] = &callers;
    check_relay(&server, node, &admin);
    let backup = with_role("backup", "--verb=post --non-resource-url=/coracle/v1/snapshots/*,/coracle/v1/*");
    let elsewhere = json!({"dir": server.dir.path().join("elsewhere")});
    let saved = backup.call(0, "POST", "/coracle/v1/snapshots/save", &json!({})).1;
    let saved = serde_json::from_str::<serde_json::Value>(&saved).unwrap()["path"].take();
    let upload = json!({"upload": saved});
    for (flags, operation, code) in [
        (json!({}), &json!("list"), 200),
        (json!({}), &upload, 200),
        (json!({}), &json!({"prune": {"keep": 1}}), 200),
        (json!({}), &json!({"verify": {"source": saved}}), 200),
        (json!({}), &json!({"verify": {"source": "s3://other/name"}}), 403),
        (json!({}), &json!({"upload": elsewhere["dir"]}), 403),
        (json!({}), &json!({"restore": saved}), 403),
        (json!({"values": {"bucket": "other"}}), &upload, 403),
        (json!({"values": {"config-secret": "other"}}), &upload, 403),
        (json!({"passphraseFile": elsewhere["dir"]}), &upload, 403),
        (json!({"environment": {"CORACLE_SNAPSHOT_PASSPHRASE": "known"}}), &upload, 403),
    ] {
        let body = json!({"flags": flags, "operation": operation});
        let (found, text) = backup.call(0, "POST", "/coracle/v1/snapshots/s3", &body);
        assert_eq!(found, code, "{body}: {text}");
    }
    for (caller, path, body, code) in [
        (&backup, "snapshots/save", &json!({"name": "cron"}), 200),
        (&backup, "snapshots/prune", &json!({"name": "cron", "keep": 1}), 200),
        (&backup, "snapshots/save", &elsewhere, 403),
        (&backup, "snapshots/delete", &elsewhere, 403),
        (&backup, "tokens/rotate", &json!({}), 403),
        (&admin, "snapshots/save", &elsewhere, 200),
    ] {
        let (found, text) = caller.call(0, "POST", &format!("/coracle/v1/{path}"), body);
        assert_eq!(found, code, "{path} {body}: {text}");
    }
    let reads = ROUTES.iter().filter(|route| route.callers == Callers::Readers).map(|route| ("GET", route.path, 200));
    for (method, path, code) in reads.chain([
        ("POST", "/coracle/v1/snapshots/save", 200),
        ("GET", "/api/v1/nodes/n1/proxy/coracle/usage", 200),
        ("POST", "/coracle/v1/kubeconfigs", 403),
        ("POST", "/api/v1/nodes/n1/proxy/coracle/%75pgrade/", 403),
        ("GET", "/coracle/v1/join/unknown", 404),
        ("POST", "/coracle/ingress/feed", 404),
    ]) {
        let (found, text) = admin.call(0, method, &path.replace('*', "n1"), &json!({}));
        assert_eq!(found, code, "{method} {path}: {text}");
    }
}

const USES_SECRETS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web}
spec: {nodeName: a1, containers: [{name: c, image: i, envFrom: [{secretRef: {name: db}}]}]}
---
apiVersion: v1
kind: Secret
metadata: {name: shop-tls}
stringData: {tls.crt: none, tls.key: none}
";

#[test]
fn a_revocation_withdraws_what_the_node_published_and_names_its_secrets() {
    use base64::Engine;
    let server = Server::start(&[]);
    let (_, node, request) = join(&server);
    // Only an administrator can choose a range, here one outside the cluster's, or add a finalizer.
    let object = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a1", "finalizers": ["example.com/a"]},
        "spec": {"podCIDR": "10.99.0.0/24"}, "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.9"}]}});
    assert_eq!(node.call(0, "POST", "/api/v1/nodes", &object).0, 403);
    server.apply(&object.to_string());
    server.apply(USES_SECRETS);
    server.kubectl(&["create", "ingress", "shop", "--rule=shop.example.com/*=shop:80,tls=shop-tls"]);
    let csr = base64::engine::general_purpose::STANDARD.encode(request["csr"].as_str().unwrap());
    let csr = json!({"request": csr, "signerName": "example.com/a", "usages": ["client auth"]});
    let slice = json!({"nodeName": "a1", "driver": "a.io", "pool": {"name": "a1", "resourceSliceCount": 1}});
    let published = [
        ("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases", json!({})),
        ("/apis/storage.k8s.io/v1/csinodes", json!({"drivers": []})),
        ("/apis/resource.k8s.io/v1/resourceslices", slice),
        ("/apis/certificates.k8s.io/v1/certificatesigningrequests", csr),
    ];
    for (path, spec) in &published {
        let (code, text) = node.call(0, "POST", path, &json!({"metadata": {"name": "a1"}, "spec": spec}));
        assert_eq!(code, 201, "{text}");
    }
    let stub = coracle_common::pod_key::PodKey::generate(coracle_common::pod_key::KeyType::Ed25519).unwrap().request;
    let spec = json!({"signerName": "example.com/a", "nodeName": "a1", "nodeUID": "u", "podName": "web", "podUID": "u",
        "serviceAccountName": "a", "serviceAccountUID": "u", "stubPKCS10Request": base64::engine::general_purpose::STANDARD.encode(stub)});
    let kind = "PodCertificateRequest";
    server.apply(
        &json!({"apiVersion": "certificates.k8s.io/v1", "kind": kind, "metadata": {"name": "r"}, "spec": spec})
            .to_string(),
    );
    let is_routed = |expected: bool| {
        let routes = String::from_utf8(run(server.host.command("ip").arg("route")).stdout).unwrap();
        if routes.contains("10.99.0.") == expected { Ok(()) } else { Err(routes) }
    };
    assert_eventually!(60, "the range is routed", is_routed(true));

    let mut revoke = server.host.command(crate::harness::binary());
    let output = revoke.args(["node", "revoke", "a1", "--data-dir"]).arg(server.data_dir()).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let printed = String::from_utf8(output.stdout).unwrap();
    for expected in ["default/db", "default/shop-tls", "waits for its finalizers"] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
    assert!(server.log().contains("default/db"), "an interrupted command would lose the list");
    for (path, _) in published {
        assert!(server.kubectl_try(&["get", "--raw", &format!("{path}/a1")]).unwrap_err().contains("NotFound"));
    }
    assert_eq!(server.kubectl(&["get", "pods,podcertificaterequests", "-o", "name"]).trim(), "");
    assert_eventually!(60, "the route is gone", is_routed(false));
    server.kubectl(&["patch", "node", "a1", "--type=merge", r#"--patch={"metadata":{"finalizers":null}}"#]);
    run(&mut revoke);
}
