//! Which nodes hold the Secrets of a route, and how the others serve it.

use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_common::ingress::NODE_LABEL;
use coracle_common::routes;
use serde_json::json;

use super::{HOST, Load, first_commit, output, proxies, proxy_other_than, via, wait_for};
use crate::assert_eventually;
use crate::cluster::agents::node_is;
use crate::cluster::hosts::{Cluster, Role};
use crate::harness::{binary, run};

const SERVER: usize = 0;
const A1: usize = 1;
const A2: usize = 2;
const CLIENT: usize = 3;
/// For the password `secret`.
const USERS: &str = "ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=";
/// Two routes of one host, which admit only the client. The pods accept only the proxies.
const ROUTES: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: shop
  annotations: {nginx.ingress.kubernetes.io/whitelist-source-range: CLIENT/32}
spec:
  tls: [{hosts: [shop.example.com], secretName: shop}]
  rules:
    - host: shop.example.com
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: shop, port: {number: 80}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: admin
  annotations:
    nginx.ingress.kubernetes.io/whitelist-source-range: CLIENT/32
    nginx.ingress.kubernetes.io/auth-type: basic
    nginx.ingress.kubernetes.io/auth-secret: users
spec:
  rules:
    - host: shop.example.com
      http: {paths: [{path: /admin, pathType: Prefix, backend: {service: {name: admin, port: {number: 80}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: from-ingress}
spec:
  podSelector: {}
  ingress: [{from: [{namespaceSelector: {}, podSelector: {matchLabels: {app.kubernetes.io/name: coracle-ingress}}}]}]
";

/// A server, two agents and a client, with [`ROUTES`] and without pods.
struct Shop {
    cluster: Cluster,
    authority: tempfile::NamedTempFile,
    /// The key and the users, as the feed has them.
    secrets: [(&'static str, String); 2],
}

impl Shop {
    fn new(program: Option<std::path::PathBuf>, flags: &[&str]) -> Self {
        let mut cluster = Cluster::empty();
        cluster.add(Role::Server, flags);
        assert_eq!([Role::Agent, Role::Agent, Role::Client].map(|role| cluster.add(role, &[])), [A1, A2, CLIENT]);
        cluster.hosts.iter_mut().for_each(|host| host.program.clone_from(&program));
        cluster.start(SERVER);
        cluster.wait_ready(SERVER);
        for agent in [A1, A2] {
            cluster.start(agent);
            node_is(&mut cluster, SERVER, agent, "True");
        }
        let made = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
        let (authority, key) = (tempfile::NamedTempFile::new().unwrap(), made.signing_key.serialize_pem());
        std::fs::write(&authority, made.cert.pem()).unwrap();
        for (name, data) in
            [("shop", json!({"tls.crt": made.cert.pem(), "tls.key": key})), ("users", json!({"auth": USERS}))]
        {
            let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data});
            cluster.apply(SERVER, &secret.to_string());
        }
        for service in ["shop", "admin"] {
            cluster.kubectl(SERVER, &["create", "service", "clusterip", service, "--tcp=80:8080"]).unwrap();
        }
        cluster.apply(SERVER, &ROUTES.replace("CLIENT", &cluster.hosts[CLIENT].address.to_string()));
        let secrets = [("key", BASE64_STANDARD.encode(key)), ("users", BASE64_STANDARD.encode(USERS))];
        Self { cluster, authority, secrets }
    }

    fn place(&self, service: &str, node: usize) {
        let node = &self.cluster.hosts[node].name;
        let metadata = json!({"name": format!("{service}-on-{node}"), "labels": {"app": service}});
        let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "coracle.local/hello"}]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
        self.cluster.apply(SERVER, &pod.to_string());
    }

    fn curl(&self, from: usize, node: usize) -> Command {
        let mut curl = via(self.cluster.hosts[from].command("curl"), &self.cluster.hosts[node].address.to_string());
        curl.arg("--cacert").arg(self.authority.path());
        curl
    }

    /// Requests both routes with both schemes. The two requests of each scheme share a connection.
    fn visit(&self, node: usize) -> Command {
        let mut curl = self.curl(CLIENT, node);
        curl.args(["--fail-early", "--user", "ann:secret", &format!("{{https,http}}://{HOST}/{{,admin}}")]);
        curl
    }

    fn is_served_by(&self, nodes: &[usize]) {
        for node in nodes {
            assert_eventually!(90, format!("node {node} serves both routes"), {
                let pages = output(&mut self.visit(*node))?;
                let counts = ["Hello from shop", "Hello from admin"].map(|page| pages.matches(page).count());
                if counts == [2, 2] { Ok(()) } else { Err(pages) }
            });
        }
    }

    fn secrets_in(&self, text: &str) -> Vec<&'static str> {
        self.secrets.iter().filter(|(_, data)| text.contains(data)).map(|(name, _)| *name).collect()
    }

    /// Waits until an agent has cached the routes with exactly these Secrets.
    fn stores(&self, agent: usize, expected: &[&str]) {
        assert_eventually!(90, format!("node {agent} stores {expected:?}"), {
            let cache = std::fs::read_to_string(self.cluster.hosts[agent].data_dir().join("agent/ingress-routes"));
            let cache = cache.map_err(|error| error.to_string())?;
            let found = self.secrets_in(&cache);
            let has_routes = cache.contains("+ secrets. default/shop ") && cache.contains("+ secrets. default/users ");
            if has_routes && found == expected { Ok(()) } else { Err(format!("{found:?}")) }
        });
    }

    /// What the server sends to an agent that requests the feed as the previous release does.
    fn sends(&self, agent: usize) -> Vec<&'static str> {
        let (server, user) =
            (&self.cluster.hosts[SERVER], format!("--as=system:node:{}", self.cluster.hosts[agent].name));
        let mut kubectl = server.command("kubectl");
        kubectl.arg("--kubeconfig").arg(server.kubeconfig());
        let feed =
            first_commit(kubectl.args(["get", "--raw", routes::INGRESS_FEED.path, &user, "--as-group=system:nodes"]));
        assert!(feed.contains("+ secrets. default/shop "), "{feed}");
        self.secrets_in(&feed)
    }
}

#[test]
fn secrets_follow_their_backends_and_every_node_serves_every_route() {
    let mut shop = Shop::new(None, &[]);
    shop.place("shop", SERVER);
    shop.place("admin", A2);
    shop.is_served_by(&[SERVER, A1, A2]);
    shop.stores(A1, &[]);
    shop.stores(A2, &["key", "users"]);
    assert_eq!(shop.sends(A1), [""; 0]);
    let page = |from, arguments: &[&str]| output(shop.curl(from, A1).args(arguments));
    for scheme in ["https", "http"] {
        let url = format!("{scheme}://{HOST}/admin");
        wait_for("error: 401", || page(CLIENT, &[&url]));
        wait_for("error: 403", || page(A2, &["--user", "ann:secret", &url]));
    }
    let without_name = format!("https://{}/", shop.cluster.hosts[A1].address);
    wait_for("Hello from shop", || page(CLIENT, &["--insecure", "--header", &format!("Host: {HOST}"), &without_name]));

    let mut load = Load::start(shop.visit(A1));
    shop.place("shop", A1);
    shop.stores(A1, &["key"]);
    load.assert_unbroken("the arrival of a key");
    drop(load);
    shop.cluster.kubectl(SERVER, &["delete", "pod", "shop-on-a1"]).unwrap();
    shop.stores(A1, &[]);
    shop.is_served_by(&[A1]);

    // The only agent with the key is lost, and the server takes over.
    shop.cluster.part(&[A2], &[SERVER, A1]);
    wait_for("Hello from shop", || output(shop.curl(CLIENT, A1).arg(format!("https://{HOST}/"))));
    shop.cluster.switch.heal();

    shop.cluster.kubectl(SERVER, &["label", "node", "a1", &format!("{NODE_LABEL}=true")]).unwrap();
    shop.stores(A1, &["key", "users"]);
    shop.cluster.kubectl(SERVER, &["label", "node", "a1", &format!("{NODE_LABEL}-")]).unwrap();
    shop.stores(A1, &[]);

    // Without a server, a restarted agent still knows the other holder.
    shop.is_served_by(&[A2, A1]);
    let has_holder = || {
        let cache = std::fs::read_to_string(shop.cluster.hosts[A1].data_dir().join("agent/ingress-routes")).unwrap();
        Ok(format!("{}", cache.contains(r#""holdsAll":true"#) && cache.matches(r#""certificate""#).count() == 3))
    };
    wait_for("true", has_holder);
    shop.cluster.part(&[SERVER], &[A1, A2]);
    shop.cluster.hosts[A1].kill9();
    run(Command::new("kill").arg("-9").args(proxies(&shop.cluster.hosts[A1].data_dir()).iter().map(u32::to_string)));
    shop.cluster.start(A1);
    let url = format!("https://{HOST}/admin");
    wait_for("Hello from admin", || output(shop.curl(CLIENT, A1).args(["--user", "ann:secret", &url])));
}

#[test]
fn secret_request_headers_follow_their_backends() {
    let shop = Shop::new(None, &[]);
    let apply = |version: &str, kind: &str, metadata, spec| {
        let object = json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec});
        shop.cluster.apply(SERVER, &object.to_string());
    };
    let middleware = |name: &str, spec| apply("traefik.io/v1alpha1", "Middleware", json!({"name": name}), spec);
    let set =
        |name: &str, value: &str| middleware("token", json!({"headers": {"customRequestHeaders": {name: value}}}));
    let stores = |agent: usize, text: &str| {
        assert_eventually!(90, format!("node {agent} stores {text}"), {
            let cache = std::fs::read_to_string(shop.cluster.hosts[agent].data_dir().join("agent/ingress-routes"));
            cache.map_err(|error| error.to_string()).and_then(|it| if it.contains(text) { Ok(it) } else { Err(it) })
        })
    };
    let token = format!("Basic {}", BASE64_STANDARD.encode("ann:secret"));
    set("Authorization", &token);
    middleware("login", json!({"basicAuth": {"secret": "users"}}));
    // The second route admits only requests that have received the true value.
    for (name, list) in [("api", "default-token"), ("checked", "default-token@kubernetescrd,default-login")] {
        let annotations = json!({"traefik.ingress.kubernetes.io/router.middlewares": format!("{list}@kubernetescrd")});
        let backend = json!({"service": {"name": "admin", "port": {"number": 80}}});
        let path = json!({"path": format!("/{name}"), "pathType": "Prefix", "backend": backend});
        let spec = json!({"rules": [{"host": HOST, "http": {"paths": [path]}}]});
        apply("networking.k8s.io/v1", "Ingress", json!({"name": name, "annotations": annotations}), spec);
    }
    shop.place("admin", A2);
    let is_served = |node, path: &str| {
        wait_for("Hello from admin", || output(shop.curl(CLIENT, node).arg(format!("http://{HOST}/{path}"))));
    };
    stores(A2, &token);
    assert!(!stores(A1, "+ middlewares.traefik.io default/token ").contains(&token), "an idle agent has the value");
    for node in [SERVER, A1, A2] {
        is_served(node, "api");
        is_served(node, "checked");
    }

    set("X-Script-Name", "/public-value");
    stores(A1, "/public-value");
    is_served(A1, "api");
}

/// Adds two routes to `admin` with credentials in an annotation and in a ConfigMap, and returns these.
fn add_routes_with_credentials(shop: &Shop) -> [&'static str; 2] {
    let tokens = ["token-in-url", "token-in-config-map"];
    shop.cluster
        .kubectl(SERVER, &["create", "configmap", "token", &format!("--from-literal=X-Key={}", tokens[1])])
        .unwrap();
    for (name, query, map) in [("url", format!("?key={}", tokens[0]), ""), ("map", String::new(), "token")] {
        let annotations = json!({
            "nginx.ingress.kubernetes.io/auth-url": format!("http://admin.default.svc/{query}"),
            "nginx.ingress.kubernetes.io/auth-proxy-set-headers": map,
        });
        let backend = json!({"service": {"name": "admin", "port": {"number": 80}}});
        let path = json!({"path": format!("/{name}"), "pathType": "Prefix", "backend": backend});
        let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
            "metadata": {"name": name, "annotations": annotations},
            "spec": {"rules": [{"host": HOST, "http": {"paths": [path]}}]}});
        shop.cluster.apply(SERVER, &ingress.to_string());
    }
    tokens
}

#[test]
fn the_credentials_for_an_authentication_server_follow_the_backends() {
    let shop = Shop::new(None, &[]);
    let tokens = add_routes_with_credentials(&shop);
    shop.place("admin", A2);
    for (agent, expected) in [(A2, [true; 2]), (A1, [false; 2])] {
        assert_eventually!(90, format!("node {agent} stores the tokens: {expected:?}"), {
            let cache = std::fs::read_to_string(shop.cluster.hosts[agent].data_dir().join("agent/ingress-routes"));
            let cache = cache.map_err(|error| error.to_string())?;
            let has_routes = ["token", "url", "map"].iter().all(|name| cache.contains(&format!(" default/{name} ")));
            if has_routes && tokens.map(|token| cache.contains(token)) == expected { Ok(()) } else { Err(cache) }
        });
        for path in ["url", "map"] {
            wait_for("Hello from admin", || output(shop.curl(CLIENT, agent).arg(format!("http://{HOST}/{path}"))));
        }
    }
}

#[test]
fn a_static_pod_gets_its_node_no_secret() {
    let shop = Shop::new(None, &[]);
    let kubectl = |arguments: &[&str]| shop.cluster.kubectl(SERVER, arguments);
    let uid = kubectl(&["get", "node", "a1", "-o=jsonpath={.metadata.uid}"]).unwrap();
    // The agent would delete a mirror pod without a manifest.
    shop.stores(A1, &[]);
    shop.cluster.hosts[A1].freeze();
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "a1", "uid": uid, "controller": true});
    let metadata = json!({"name": "admin-a1", "labels": {"app": "admin"}, "ownerReferences": [owner],
        "annotations": {"kubernetes.io/config.mirror": "1"}});
    let spec = json!({"nodeName": "a1", "containers": [{"name": "c", "image": "coracle.local/hello"}]});
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}).to_string())
        .unwrap();
    let as_node =
        |arguments: &[&str]| kubectl(&[arguments, &["--as=system:node:a1", "--as-group=system:nodes"]].concat());
    as_node(&["create", "--validate=false", "-f", file.path().to_str().unwrap()]).unwrap();
    let range = kubectl(&["get", "node", "a1", "-o=jsonpath={.spec.podCIDR}"]).unwrap();
    let address = range.replace(".0/24", ".9");
    let mut pod: serde_json::Value =
        serde_json::from_str(&kubectl(&["get", "pod", "admin-a1", "-o=json"]).unwrap()).unwrap();
    pod["status"] = json!({"phase": "Running", "podIP": address, "podIPs": [{"ip": address}]});
    pod["metadata"]["resourceVersion"].take();
    std::fs::write(&file, pod.to_string()).unwrap();
    let path = "--raw=/api/v1/namespaces/default/pods/admin-a1/status";
    as_node(&["replace", "--validate=false", path, "-f", file.path().to_str().unwrap()]).unwrap();
    wait_for(&address, || kubectl(&["get", "endpointslices"]));

    // The server has decided on that pod when it has decided on a later one.
    shop.place("admin", A2);
    shop.stores(A2, &["key", "users"]);
    assert_eq!(shop.sends(A1), [""; 0]);
}

#[test]
fn an_idle_agent_needs_the_label_even_if_no_server_runs_a_proxy() {
    let shop = Shop::new(None, &["--disable-agent"]);
    shop.place("shop", A2);
    shop.place("admin", A2);
    shop.is_served_by(&[A2, A1]);
    shop.stores(A1, &[]);
    shop.cluster.kubectl(SERVER, &["label", "node", "a2", &format!("{NODE_LABEL}=false")]).unwrap();
    let server = &shop.cluster.hosts[SERVER];
    let status = || {
        let output = server.command(binary()).args(["status", "--data-dir"]).arg(server.data_dir()).output().unwrap();
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    wait_for("Secret default/shop", status);
    assert_eq!(shop.sends(A1), [""; 0]);
    shop.cluster.kubectl(SERVER, &["label", "node", "a1", &format!("{NODE_LABEL}=true")]).unwrap();
    shop.stores(A1, &["key", "users"]);
    shop.is_served_by(&[A1]);
}

#[test]
fn clients_are_passed_on_through_the_relay() {
    let shop = Shop::new(None, &["--disable-agent"]);
    let peer = shop.cluster.hosts[A1].address;
    shop.cluster.hosts[A2].nft(&format!(
        "table ip outside {{ chain prerouting {{ type filter hook prerouting priority -400; \
         iifname eth0 ip saddr {peer} drop; iifname eth0 ip daddr 10.42.0.0/16 drop; }}; }}"
    ));
    shop.place("shop", A2);
    shop.place("admin", A2);
    shop.is_served_by(&[A2, A1]);
    shop.stores(A1, &[]);
}

#[test]
#[ignore = "needs the binary of 08d1eb75 in PREVIOUS_BIN: tests/run route-keys-upgrade"]
fn keys_leave_an_upgraded_agent_while_all_nodes_keep_serving() {
    let previous = || Some(std::env::var_os("PREVIOUS_BIN").expect("PREVIOUS_BIN is not set").into());
    let mut shop = Shop::new(previous(), &[]);
    let switch = |shop: &mut Shop, node: usize, program| {
        let data_dir = shop.cluster.hosts[node].data_dir();
        let earlier = proxy_other_than(&data_dir, None);
        shop.cluster.hosts[node].stop();
        shop.cluster.hosts[node].program = program;
        shop.cluster.start(node);
        proxy_other_than(&data_dir, Some(earlier));
    };
    shop.place("shop", SERVER);
    shop.place("admin", SERVER);
    shop.is_served_by(&[SERVER, A1, A2]);
    shop.stores(A1, &["key", "users"]);
    let mut loads = [A1, A2].map(|agent| Load::start(shop.visit(agent)));
    switch(&mut shop, SERVER, None);
    switch(&mut shop, A1, None);
    shop.stores(A1, &[]);
    loads.iter_mut().for_each(|load| load.assert_unbroken("the upgrade of the server and of one agent"));
    drop(loads);

    for node in [A1, SERVER] {
        for (program, stored) in [(previous(), &["key", "users"][..]), (None, &[])] {
            switch(&mut shop, node, program);
            shop.stores(A1, stored);
            shop.is_served_by(&[A1, A2]);
        }
    }

    add_routes_with_credentials(&shop);
    let expect_pages = |shop: &Shop, node, expected| {
        for path in ["url", "map"] {
            wait_for(expected, || output(shop.curl(CLIENT, node).arg(format!("http://{HOST}/{path}"))));
        }
    };
    expect_pages(&shop, A2, "Hello from admin");
    assert_eq!(shop.sends(A2), ["key", "users"]);
    assert_eventually!(60, "the upgrade is finalized", shop.cluster.hosts[SERVER].coracle(&["upgrade", "--finalize"]));
    assert_eq!(shop.sends(A2), [""; 0]);
    shop.stores(A2, &[]);
    shop.is_served_by(&[A1]);
    expect_pages(&shop, A1, "Hello from admin");
    expect_pages(&shop, A2, "error: 503");
    let reports_old_agent = |shop: &Shop, expected: bool| {
        assert_eventually!(60, format!("the report of the old agent is {expected}"), {
            let server = &shop.cluster.hosts[SERVER];
            let mut command = server.command(binary());
            let printed = command.args(["status", "-o", "json", "--data-dir"]).arg(server.data_dir()).output().unwrap();
            let status = String::from_utf8(printed.stdout).unwrap();
            if status.contains("agent a2 is not upgraded") == expected { Ok(()) } else { Err(status) }
        });
    };
    reports_old_agent(&shop, true);
    switch(&mut shop, A2, None);
    shop.is_served_by(&[A2]);
    reports_old_agent(&shop, false);
}
