//! Nobody does more than their roles say.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::assert_eventually;
use crate::harness::Server;

/// Gives `user` these verbs on these resources.
fn allow(server: &Server, user: &str, verbs: &str, resources: &str) {
    let (name, user) = (format!("{user}-{}", verbs.replace(',', "-")), format!("--user={user}"));
    server.kubectl(&["create", "clusterrole", &name, &format!("--verb={verbs}"), &format!("--resource={resources}")]);
    server.kubectl(&["create", "clusterrolebinding", &name, &format!("--clusterrole={name}"), &user]);
}

/// What kubectl says when it fails.
fn refusal(server: &Server, args: &[&str]) -> String {
    server.kubectl_try(args).expect_err(&format!("{args:?} was allowed"))
}

fn file(content: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), content).unwrap();
    file
}

#[test]
fn patches_and_labels_give_no_new_rights() {
    let server = Server::start(&["--disable-agent"]);
    allow(&server, "mallory", "get,patch", "configmaps,clusterroles.rbac.authorization.k8s.io");
    let map = file("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: m\ndata:\n  a: b\n");
    let map = map.path().to_string_lossy();
    let apply = ["apply", "--server-side", "-f", &map];
    let why = refusal(&server, &[&apply[..], &["--as=mallory"]].concat());
    assert!(why.contains(r#"User "mallory" cannot create resource "configmaps""#), "{why}");
    server.kubectl(&apply);
    server.kubectl(&["patch", "configmap", "m", "--as=mallory", "--type=merge", "-p", r#"{"data":{"a":"c"}}"#]);

    let label = "rbac.authorization.k8s.io/aggregate-to-view=true";
    let why = refusal(&server, &["label", "clusterrole", "cluster-admin", label, "--as=mallory"]);
    assert!(why.contains("attempting to grant RBAC permissions not currently held"), "{why}");
    // What somebody holds may be passed on, and the aggregate follows.
    server.kubectl(&["label", "clusterrole", "mallory-get-patch", label, "--as=mallory"]);
    assert_eventually!(60, "the role is part of view", {
        let rules = server.kubectl(&["get", "clusterrole", "view", "-o", "jsonpath={.rules[*].resources}"]);
        if rules.contains("clusterroles") { Ok(()) } else { Err(rules) }
    });
}

#[test]
fn an_upgrade_does_not_open_the_logs_of_machines_to_readers() {
    // The kubelet's refusal shows that a request was authorized, and the logs of the test machine stay unread.
    let flags = ["--enable-system-log-handler=false"];
    let mut server = Server::start(&flags);
    allow(&server, "scraper", "get", "nodes/proxy");
    allow(&server, "operator", "get,create", "nodes/proxy");
    let expect = |server: &Server, user: &str, reason: &str| {
        assert_eventually!(60, format!("{user} gets {reason}"), {
            let why = server.kubectl_try(&["get", "--raw", "/api/v1/nodes/n1/proxy/logs/", "--as", user]).unwrap_err();
            if why.contains(reason) { Ok(()) } else { Err(why) }
        });
    };
    let (refused, authorized) = (r#"cannot create resource "nodes/proxy""#, "MethodNotAllowed");
    expect(&server, "scraper", authorized);

    // This is the Namespace of a cluster that is older than the switch.
    let annotate = ["annotate", "namespace/kube-system", "defaults.coracle.io/node-logs-"];
    server.kubectl(&[&annotate[..], &["coracle.io/switches-migrated-"]].concat());
    expect(&server, "scraper", refused);
    server.restart_with(&flags);
    let path = r"jsonpath={.metadata.annotations.defaults\.coracle\.io/node-logs}";
    assert_eq!(server.kubectl(&["get", "namespace/kube-system", "-o", path]), "false");
    expect(&server, "scraper", refused);
    expect(&server, "operator", authorized);

    server.kubectl(&annotate);
    expect(&server, "scraper", authorized);
}

#[test]
fn reading_runs_no_commands_and_reaches_no_addresses_of_the_server() {
    let server = Server::start(&[]);
    server.kubectl(&["run", "web", "--image=coracle.local/hello", "--port=8080", "--expose"]);
    server.kubectl(&["wait", "pod/web", "--for=condition=Ready", "--timeout=60s"]);
    allow(&server, "mallory", "get", "pods,pods/exec,nodes/proxy");
    allow(&server, "watcher", "get", "nodes/metrics");
    let why = refusal(&server, &["exec", "web", "--as=mallory", "--", "/bin/echo", "hi"]);
    assert!(why.contains(r#"cannot create resource "pods/exec""#), "{why}");
    assert_eq!(server.kubectl(&["exec", "web", "--", "/bin/echo", "hi"]), "hi");

    let node = |user: &str, path: &str| {
        server.kubectl_try(&["get", "--raw", &format!("/api/v1/nodes/n1/proxy/{path}"), &format!("--as={user}")])
    };
    assert!(node("mallory", "pods").unwrap().contains("\"web\""));
    let why = node("mallory", "exec/default/web/web?command=/bin/echo&output=1").unwrap_err();
    assert!(why.contains(r#"cannot create resource "nodes/proxy""#), "{why}");
    assert!(node("watcher", "metrics/resource").unwrap().contains("container_"));
    assert!(node("watcher", "pods").unwrap_err().contains(r#"cannot get resource "nodes/proxy""#));

    let through = |service: &str| server.kubectl_try(&["get", "--raw", &proxy(service)]);
    assert_eventually!(60, "the Service is reached through the server", through("web"));
    let endpoints = |ip: &str| {
        format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: trap}}\nspec: {{ports: [{{port: 80}}]}}\n---\napiVersion: v1\n\
             kind: Endpoints\nmetadata: {{name: trap}}\nsubsets: [{{addresses: [{{ip: {ip}}}], ports: [{{port: 6443}}]}}]\n"
        )
    };
    for ip in ["127.0.0.1", "169.254.169.254", "\"::1\""] {
        let why = server.apply_try(&endpoints(ip)).unwrap_err();
        assert!(why.contains("may not be in the"), "{why}");
    }
    // An address that may be an endpoint is not a pod for that.
    server.apply(&endpoints(&server.host.address));
    assert_eventually!(60, "the slice is there", {
        let slices = server.kubectl(&["get", "endpointslices", "-l", "kubernetes.io/service-name=trap", "-o", "name"]);
        if slices.is_empty() { Err("none") } else { Ok(()) }.map_err(str::to_owned)
    });
    let why = through("trap").unwrap_err();
    assert!(why.contains("no endpoints available for service"), "{why}");
}

#[test]
fn a_constrained_impersonator_does_only_what_its_own_rules_name() {
    let server = Server::start(&[]);
    server.kubectl(&["run", "web", "--image=coracle.local/hello"]);
    server.kubectl(&["wait", "pod/web", "--for=condition=Ready", "--timeout=60s"]);
    server.kubectl(&["create", "clusterrolebinding", "jane", "--clusterrole=cluster-admin", "--user=jane"]);
    let constrain = |verb: &str| {
        server.apply(&format!(
            "apiVersion: rbac.authorization.k8s.io/v1\nkind: ClusterRole\nmetadata: {{name: deputy}}\nrules:\n\
             - {{apiGroups: [authentication.k8s.io], resources: [users], resourceNames: [jane], verbs: ['impersonate:user-info']}}\n\
             - {{apiGroups: [authentication.k8s.io], resources: [nodes], verbs: ['impersonate:associated-node']}}\n\
             - {{nonResourceURLs: ['*'], verbs: ['impersonate-on:user-info:get']}}\n\
             - {{apiGroups: [''], resources: ['*'], verbs: ['impersonate-on:user-info:get', 'impersonate-on:{verb}']}}\n"
        ))
    };
    constrain("associated-node:get");
    server.kubectl(&["create", "clusterrolebinding", "a", "--clusterrole=deputy", "--serviceaccount=default:default"]);
    let token = server.kubectl(&["create", "token", "default", "--bound-object-kind=Pod", "--bound-object-name=web"]);
    server.kubectl(&["config", "set-credentials", "deputy", "--token", &token]);
    let acting = |user: &str, args: &[&str]| server.kubectl_try(&[&["--user=deputy", "--as", user][..], args].concat());

    for (user, is_allowed) in [("jane", true), ("joe", false), ("system:node:n1", true), ("system:node:n2", false)] {
        let result = acting(user, &["get", "--raw", "/api/v1/namespaces/default/pods/web"]);
        assert_eq!(result.is_ok(), is_allowed, "{user}: {result:?}");
    }
    let exec = ["exec", "web", "--", "/bin/echo", "hi"];
    for (args, text) in [
        (&["delete", "pod", "web"][..], "cannot impersonate-on:user-info:delete"),
        (&exec[..], "cannot impersonate-on:user-info:create"),
        (
            &["get", "--raw", "/api/v1/nodes/n1/proxy/exec/default/web/web"][..],
            "cannot impersonate-on:user-info:create",
        ),
        (&["get", "--raw", "/api/v1/nodes/n1/proxy/coracle/usage"][..], "requires cluster-admin"),
        (&["get", "--raw", "/coracle/v1/kubeconfigs"][..], "requires cluster-admin"),
    ] {
        let why = acting("jane", args).unwrap_err();
        assert!(why.contains(text), "{args:?}: {why}");
    }
    constrain("user-info:create");
    assert_eq!(acting("jane", &exec).unwrap(), "hi");
}

fn proxy(service: &str) -> String {
    format!("/api/v1/namespaces/default/services/{service}/proxy/")
}

#[test]
fn certificates_are_for_those_who_were_approved() {
    let server = Server::start(&["--disable-agent"]);
    let request = |name: &str, signer: &str, group: &str| {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, "jane");
        params.distinguished_name.push(rcgen::DnType::OrganizationName, group);
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let pem = STANDARD.encode(params.serialize_request(&key).unwrap().pem().unwrap());
        server.apply_try(&format!(
            "apiVersion: certificates.k8s.io/v1\nkind: CertificateSigningRequest\nmetadata: {{name: {name}}}\nspec:\n  \
             signerName: kubernetes.io/{signer}\n  usages: [client auth]\n  expirationSeconds: 600\n  request: {pem}\n"
        ))
    };
    let why = request("old", "legacy-unknown", "system:masters").unwrap_err();
    assert!(why.contains("the legacy signerName is not allowed"), "{why}");
    let why = request("root", "kube-apiserver-client", "system:masters").unwrap_err();
    assert!(why.contains("signer with system:masters group is not allowed"), "{why}");
    request("jane", "kube-apiserver-client", "dev").unwrap();
    server.kubectl(&["certificate", "approve", "jane"]);
    assert_eventually!(60, "the certificate is issued", {
        let issued = server.kubectl(&["get", "csr", "jane", "-o", "jsonpath={.status.certificate}"]);
        if issued.is_empty() { Err("not yet".to_owned()) } else { Ok(()) }
    });
}
