//! The cases of upstream's Ingress documentation and the main annotations, as a client outside the node sees them.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use crate::assert_eventually;
use crate::harness::Server;

/// The user `ann` with the password `password`.
const USERS: &str = "ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=";

/// Responds with its name, the target and `Remote-User`. As an authentication server it admits the cookie `session`.
pub(super) fn respond(name: &str, stream: &TcpStream) -> Option<()> {
    let mut reader = BufReader::new(stream);
    loop {
        let head: Vec<String> =
            reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let target = head.first()?.split(' ').nth(1)?;
        let header = |name: &str| {
            let mut fields = head.iter().filter_map(|line| line.split_once(": "));
            fields.find(|(key, _)| key.eq_ignore_ascii_case(name)).map_or("", |(_, value)| value)
        };
        reader.read_exact(&mut vec![0; header("content-length").parse().unwrap_or(0)]).ok()?;
        let status = match name {
            "auth" if header("cookie") == "session" => "200 OK\r\nRemote-User: ann",
            "auth" => "401 Unauthorized",
            _ => "200 OK",
        };
        let body = format!("{name} {target} user={};", header("remote-user"));
        let response = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        reader.get_mut().write_all(response.as_bytes()).ok()?;
    }
}

pub(super) fn object(api_version: &str, kind: &str, name: &str, mut fields: Value) -> Value {
    let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
    (fields["apiVersion"], fields["kind"]) = (json!(api_version), json!(kind));
    (fields["metadata"]["namespace"], fields["metadata"]["name"]) = (json!(namespace), json!(name));
    fields
}

/// A Service whose port `web` leads to `address`.
pub(super) fn service(name: &str, address: SocketAddr) -> [Value; 2] {
    let slice = json!({
        "metadata": {"labels": {"kubernetes.io/service-name": name.rsplit('/').next()}},
        "addressType": "IPv4",
        "ports": [{"name": "web", "port": address.port()}],
        "endpoints": [{"addresses": [address.ip()]}],
    });
    let service = json!({"spec": {"ports": [{"name": "web", "port": 80}]}});
    [object("v1", "Service", name, service), object("discovery.k8s.io/v1", "EndpointSlice", name, slice)]
}

/// Each rule is `TYPE HOST/PATH SERVICE`. An annotation that begins with `router.` is Traefik's, and others are ingress-nginx's.
pub(super) fn ingress(name: &str, rules: &[&str], annotations: &[(&str, &str)]) -> Value {
    let rules = rules.iter().map(|rule| {
        let [path_type, url, service] = rule.split(' ').collect::<Vec<_>>()[..] else { panic!("{rule}") };
        let (host, path) = url.split_at(url.find('/').unwrap());
        let backend = json!({"service": {"name": service, "port": {"name": "web"}}});
        json!({"host": host, "http": {"paths": [{"path": path, "pathType": path_type, "backend": backend}]}})
    });
    let mut fields = json!({"spec": {"rules": rules.collect::<Vec<_>>()}});
    for (key, value) in annotations {
        let controller = if key.starts_with("router.") { "traefik" } else { "nginx" };
        fields["metadata"]["annotations"][format!("{controller}.ingress.kubernetes.io/{key}")] = json!(value);
    }
    object("networking.k8s.io/v1", "Ingress", name, fields)
}

fn with(mut ingress: Value, field: &str, value: Value) -> Value {
    ingress["spec"][field] = value;
    ingress
}

fn middleware(name: &str, spec: Value) -> Value {
    object("traefik.io/v1alpha1", "Middleware", name, json!({"spec": spec}))
}

fn secret(name: &str, data: Value) -> Value {
    object("v1", "Secret", name, json!({"stringData": data}))
}

pub(super) fn apply(server: &Server, items: Vec<Value>) {
    server.apply(&json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string());
}

/// Each case is curl's arguments, and the parts of the response, separated by ` | `.
pub(super) fn expect(server: &Server, cases: &[(&str, &str)]) {
    for (arguments, expected) in cases {
        assert_eventually!(60, format!("curl {arguments} shows {expected:?}"), {
            let mut curl = server.host.outside("curl");
            curl.args([
                "-sSi",
                "--noproxy",
                "*",
                "--max-time",
                "10",
                "--connect-to",
                &format!("::{}:", server.host.address),
            ]);
            let text = super::output(curl.current_dir(server.dir.path()).args(arguments.split(' ')))?;
            if expected.split(" | ").all(|part| text.to_lowercase().contains(&part.to_lowercase())) {
                Ok(())
            } else {
                Err(text)
            }
        });
    }
}

#[test]
fn ingresses_route_as_documented_and_keep_their_protections() {
    let server = Server::start(&[]);
    let outside = server.host.outside_address.clone();
    let mut items = vec![json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "other"}})];
    for name in ["one", "two", "rest", "auth", "other/guest"] {
        let listener = server.host.listen_outside(&format!("{outside}:0"));
        items.extend(service(name, listener.local_addr().unwrap()));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                std::thread::spawn(move || respond(name, &stream));
            }
        });
    }
    apply(&server, items);
    the_documented_cases(&server);
    the_annotations_of_nginx(&server, &outside);
    middlewares(&server);
    backends_with_tls(&server);
    a_host_stays_with_its_namespace(&server);
}

fn the_documented_cases(server: &Server) {
    let mut items = Vec::new();
    for name in ["a", "b"] {
        let own = rcgen::generate_simple_self_signed([format!("{name}.tls.test")]).unwrap();
        std::fs::write(server.dir.path().join(format!("{name}.pem")), own.cert.pem()).unwrap();
        items.push(secret(name, json!({"tls.crt": own.cert.pem(), "tls.key": own.signing_key.serialize_pem()})));
    }
    let paths =
        ["Exact p.test/foo one", "Prefix p.test/foo two", "Prefix p.test/aaa/bbb/ one", "Prefix p.test/aaa two"];
    let rest = json!({"service": {"name": "rest", "port": {"number": 80}}});
    let tls = json!([{"hosts": ["a.tls.test"], "secretName": "a"}, {"secretName": "b"}]);
    items.extend([
        with(ingress("paths", &paths, &[]), "defaultBackend", rest),
        ingress("hosts", &["Prefix *.foo.test/ one", "Prefix bar.foo.test/ two", "Prefix /hostless two"], &[]),
        with(ingress("tls", &["Prefix a.tls.test/ one", "Prefix b.tls.test/ two"], &[]), "tls", tls),
    ]);
    apply(server, items);
    expect(
        server,
        &[
            ("--cacert a.pem https://a.tls.test/", "one / "),
            ("--cacert b.pem https://b.tls.test/", "two / "),
            ("a.tls.test/", "one / "),
            ("p.test/foo", "one /foo "),
            ("p.test/foo/", "two /foo/ "),
            ("p.test/aaa/bbb", "one /aaa/bbb "),
            ("p.test/aaa/bbb/ccc?q", "one /aaa/bbb/ccc?q "),
            ("p.test/aaa/bbbxyz", "two /aaa/bbbxyz "),
            ("p.test/aaaccc", "rest /aaaccc "),
            ("baz.foo.test/", "one / "),
            ("bar.foo.test/", "two / "),
            ("baz.bar.foo.test/", "rest / "),
            ("foo.test/", "rest / "),
            ("unknown.test/hostless", "two /hostless "),
        ],
    );
}

fn the_annotations_of_nginx(server: &Server, client: &str) {
    let on =
        |path: &str, annotations: &[(&str, &str)]| ingress(path, &[&format!("Prefix n.test/{path} two")], annotations);
    let external = [
        ("auth-url", "http://auth.default.svc.cluster.local/check"),
        ("auth-signin", "https://login.test/start"),
        ("auth-response-headers", "Remote-User"),
    ];
    let redirected = with(ingress("redirected", &["Prefix r.test/ one"], &[]), "tls", json!([{"secretName": "a"}]));
    apply(
        server,
        vec![
            secret("users", json!({"auth": USERS})),
            ingress("root", &["Prefix n.test/ one"], &[("app-root", "/ui"), ("proxy-buffer-size", "8k")]),
            with(redirected, "ingressClassName", json!("nginx")),
            ingress("rewrite", &["ImplementationSpecific n.test/app(/|$)(.*) two"], &[("rewrite-target", "/$2")]),
            on("small", &[("proxy-body-size", "4")]),
            on("allowed", &[("whitelist-source-range", client)]),
            on("refused", &[("whitelist-source-range", "192.0.2.0/24")]),
            on("basic", &[("auth-type", "basic"), ("auth-secret", "users")]),
            on("external", &external),
            on("cors", &[("enable-cors", "true"), ("cors-allow-origin", "https://app.test")]),
            on("sticky", &[("affinity", "cookie"), ("session-cookie-name", "route")]),
            on("limited", &[("limit-rpm", "1"), ("limit-burst-multiplier", "1")]),
            on("single", &[("limit-connections", "1")]),
            on("snippet", &[("configuration-snippet", "deny all;")]),
        ],
    );
    expect(
        server,
        &[
            ("n.test/snippet/x", "HTTP/1.1 503"),
            ("n.test/", "HTTP/1.1 302 | location: http://n.test/ui"),
            ("n.test/ui", "one /ui "),
            ("r.test/a?b", "HTTP/1.1 308 | location: https://r.test/a?b"),
            ("n.test/app/a/b?c", "two /a/b?c "),
            ("-d 1234 n.test/small", "two /small "),
            ("-d 12345 n.test/small", "HTTP/1.1 413"),
            ("n.test/allowed", "two /allowed "),
            ("-H X-Forwarded-For:192.0.2.1 n.test/refused", "HTTP/1.1 403"),
            ("-u ann:password n.test/basic", "two /basic "),
            ("-u ann:wrong n.test/basic", "HTTP/1.1 401 | www-authenticate: Basic"),
            ("-H Cookie:session -H Remote-User:root n.test/external", "two /external user=ann;"),
            ("n.test/external", "HTTP/1.1 302 | location: https://login.test/start?rd=http"),
            ("-H Origin:https://app.test n.test/cors", "access-control-allow-origin: https://app.test"),
            ("n.test/sticky", "set-cookie: route= | Path=/sticky"),
            ("n.test/limited n.test/limited n.test/limited", "two /limited  | HTTP/1.1 503"),
            ("n.test/single/1 n.test/single/2", "two /single/1  | two /single/2 "),
        ],
    );
    for (name, event) in [("snippet", "RouteClosed"), ("root", "IgnoredAnnotation")] {
        super::wait_for(event, || server.kubectl_try(&["describe", "ingress", name]));
    }
}

fn middlewares(server: &Server) {
    let on = |path: &str, names: &str| {
        let ingress =
            ingress(&format!("t-{path}"), &[&format!("Prefix t.test/{path} two")], &[("router.middlewares", names)]);
        with(ingress, "ingressClassName", json!("traefik"))
    };
    apply(
        server,
        vec![
            middleware("https", json!({"redirectScheme": {"scheme": "https", "permanent": true}})),
            middleware("strip", json!({"stripPrefix": {"prefixes": ["/chain"]}})),
            middleware("headers", json!({"headers": {"frameDeny": true}})),
            middleware("chain", json!({"chain": {"middlewares": [{"name": "strip"}, {"name": "headers"}]}})),
            ingress("t-root", &["Prefix t.test/ one"], &[]),
            on("secure", "default-https@kubernetescrd"),
            on("chain", "default-chain@kubernetescrd"),
            on("admin", "default-login@kubernetescrd"),
        ],
    );
    expect(
        server,
        &[
            ("t.test/admin", "HTTP/1.1 503"),
            ("t.test/secure", "HTTP/1.1 301 | location: https://t.test/secure"),
            ("-d x t.test/secure", "HTTP/1.1 308"),
            ("t.test/chain/a", "two /a  | x-frame-options: DENY"),
        ],
    );
    apply(server, vec![middleware("login", json!({"basicAuth": {"secret": "users", "headerField": "Remote-User"}}))]);
    expect(server, &[("t.test/admin", "HTTP/1.1 401"), ("-u ann:password t.test/admin", "two /admin user=ann;")]);
    server.kubectl(&["delete", "secret", "users"]);
    expect(server, &[("-u ann:password t.test/admin", "HTTP/1.1 503")]);
}

fn backends_with_tls(server: &Server) {
    let backend = crate::https::serve(&server.host, Some("own.test"), None, |request| Some(json!([request.target])));
    let ca = String::from_utf8(BASE64_STANDARD.decode(&backend.ca_bundle).unwrap()).unwrap();
    std::fs::write(server.dir.path().join("own.pem"), &ca).unwrap();
    let (https, name) = (("backend-protocol", "HTTPS"), ("proxy-ssl-name", "own.test"));
    let mut items = Vec::from(service("secure", backend.address));
    items.extend([
        secret("ca", json!({"ca.crt": ca})),
        ingress("unverified", &["Prefix s.test/unverified secure"], &[https, name]),
        ingress("verified", &["Prefix s.test/verified secure"], &[https, name, ("proxy-ssl-secret", "ca")]),
        ingress("passthrough", &["Prefix own.test/ secure"], &[("ssl-passthrough", "true")]),
    ]);
    apply(server, items);
    expect(
        server,
        &[
            ("s.test/verified", r#"["/verified"]"#),
            ("s.test/unverified", "HTTP/1.1 502"),
            ("--cacert own.pem https://own.test/direct", r#"["/direct"]"#),
        ],
    );
}

/// With `$host`, each host has its own filter for authentication, in which a header's name takes many times the bytes of its text.
/// These Ingresses are thus within every limit on input.
#[test]
fn routes_that_take_too_much_memory_are_closed_alone() {
    let server = Server::start(&[]);
    let guarded = |name: &str, headers: usize| {
        let rules: Vec<String> = (0..300).map(|host| format!("Exact {name}{host}.test/own web")).collect();
        let rules: Vec<&str> = rules.iter().map(String::as_str).collect();
        let headers = vec!["a"; headers].join(",");
        let annotations = [
            ("temporal-redirect", "https://example.test"),
            ("auth-url", "http://web/?rd=http://$host"),
            ("auth-response-headers", headers.as_str()),
        ];
        ingress(name, &rules, &annotations)
    };
    let root = ingress("root", &["Prefix second1.test/ web"], &[("permanent-redirect", "https://example.test")]);
    apply(&server, vec![guarded("first", 3000), guarded("huge", 8000), guarded("second", 3000), root]);
    for (url, status) in
        [("first1.test/own", 302), ("huge1.test/own", 503), ("second1.test/own", 503), ("second1.test/other", 301)]
    {
        expect(&server, &[(url, &format!("HTTP/1.1 {status}"))]);
    }
    for reason in ["compiling it takes more than", "48 MiB of compiled routes"] {
        super::wait_for(reason, || server.kubectl_try(&["get", "events"]));
    }
    server.kubectl(&["delete", "ingress", "first"]);
    expect(&server, &[("second1.test/own", "HTTP/1.1 302")]);
}

fn a_host_stays_with_its_namespace(server: &Server) {
    apply(server, vec![ingress("other/guest", &["Prefix guest.test/ guest"], &[])]);
    expect(server, &[("guest.test/", "other/guest / ")]);
    let owners = ["-n", "kube-system", "get", "configmap", "coracle-ingress-hosts", "-o", "yaml"];
    super::wait_for("guest.test other", || server.kubectl_try(&owners));

    // `t-root` is older than the Ingress that owns the name.
    apply(server, vec![ingress("t-root", &["Prefix edited.test/ one", "Prefix guest.test/taken one"], &[])]);
    expect(server, &[("edited.test/", "one / "), ("guest.test/taken", "other/guest /taken ")]);
    super::wait_for("belongs to namespace other", || server.kubectl_try(&["describe", "ingress", "t-root"]));
    server.kubectl(&["-n", "other", "annotate", "ingress", "guest", "coracle.io/share-hosts-with=default"]);
    expect(server, &[("guest.test/taken", "one /taken ")]);
}
