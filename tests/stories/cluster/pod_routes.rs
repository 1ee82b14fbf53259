//! Pods that change their own routes, such as those with a VPN sidecar.

use std::io::Write;
use std::net::TcpListener;

use serde_json::{Value, json};

use super::agents::node_is;
use super::hosts::{Cluster, Role};
use crate::assert_eventually;
use crate::harness::{Background, Network, container_of, output, run};
use crate::image::ImageFiles;

/// An address behind the VPN server.
const BEHIND_VPN: &str = "198.51.100.1";

/// A ready pod with a web server, whose network namespace is entered without the help of a server.
pub(super) struct WebPod {
    pub name: String,
    pub ip: String,
    pid: u32,
}

pub(super) fn field(cluster: &Cluster, object: &str, path: &str) -> String {
    cluster.kubectl(cluster.founder(), &["get", object, "-o", &format!("jsonpath={{{path}}}")]).unwrap()
}

impl WebPod {
    pub(super) fn start(cluster: &Cluster, host: usize, name: &str) -> WebPod {
        WebPod::start_with(cluster, host, name, json!({}))
    }

    fn start_with(cluster: &Cluster, host: usize, name: &str, mut spec: Value) -> WebPod {
        let server = cluster.founder();
        let probe = json!({"httpGet": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 20});
        spec["containers"] = json!([{"name": "web", "image": "coracle.local/hello", "readinessProbe": probe}]);
        spec["nodeName"] = json!(cluster.hosts[host].name);
        let metadata = json!({"name": name, "labels": {"app": name}});
        assert_eventually!(120, "pods can be created", cluster.kubectl(server, &["get", "serviceaccount/default"]));
        cluster
            .apply(server, &json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}).to_string());
        let object = format!("pod/{name}");
        if cluster.kubectl(server, &["wait", "--for=condition=Ready", &object, "--timeout=180s"]).is_err() {
            let logs = cluster.kubectl(server, &["logs", "--all-containers", "--ignore-errors", &object]);
            panic!("{name} is not ready: {:?}\n{logs:?}", cluster.kubectl(server, &["events", "--for", &object]));
        }
        let pid = container_of(&field(cluster, &object, ".metadata.uid")).unwrap();
        WebPod { name: name.to_owned(), ip: field(cluster, &object, ".status.podIP"), pid }
    }

    /// Runs `work` in the pod's network namespace, where the sockets that it opens stay.
    pub(super) fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        Network::of(self.pid).run(work)
    }

    fn run(&self, words: &str) -> Result<String, String> {
        let (program, arguments) = words.split_once(' ').unwrap();
        output(Network::of(self.pid).command(program).args(arguments.split(' ')))
    }

    pub(super) fn ip_command(&self, words: &str) -> String {
        self.run(&format!("ip {words}")).unwrap_or_else(|error| panic!("ip {words} in {}: {error}", self.name))
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}:8080/", self.ip)
    }

    pub(super) fn fetch(&self, url: &str) -> Result<String, String> {
        self.run(&format!("curl -sSf --noproxy * --connect-timeout 2 {url}"))
    }

    pub(super) fn reaches(&self, url: &str) {
        assert_eventually!(60, format!("{} reaches {url}", self.name), self.fetch(url));
    }

    /// As wg-quick does. The tunnel leads nowhere.
    pub(super) fn route_through_tunnel(&self) {
        self.ip_command("tuntap add tun0 mode tun");
        self.ip_command("link set tun0 up");
        self.ip_command("route add default dev tun0 table 51820");
        self.ip_command("rule add not fwmark 51820 table 51820");
        self.ip_command("rule add table main suppress_prefixlength 0");
    }

    /// Creates a Service, and returns the URLs of its cluster IP and of its port on the first node.
    pub(super) fn expose(&self, cluster: &Cluster) -> [String; 2] {
        let (pod, service) = (format!("pod/{}", self.name), format!("service/{}", self.name));
        cluster.kubectl(0, &["expose", &pod, "--type=NodePort", "--port=80", "--target-port=8080"]).unwrap();
        let port = field(cluster, &service, ".spec.ports[0].nodePort");
        [
            format!("http://{}/", field(cluster, &service, ".spec.clusterIP")),
            format!("http://{}:{port}/", cluster.hosts[0].address),
        ]
    }
}

pub(super) fn machine_reaches(cluster: &Cluster, host: usize, url: &str) {
    assert_eventually!(60, format!("{} reaches {url}", cluster.hosts[host].name), cluster.fetch(host, url));
}

/// A server, an agent and a client.
fn two_nodes() -> (Cluster, [usize; 2]) {
    let mut cluster = Cluster::of(1, 0, &[]);
    let [agent, client] = [Role::Agent, Role::Client].map(|role| cluster.add(role, &[]));
    cluster.start(agent);
    node_is(&mut cluster, 0, agent, "True");
    (cluster, [agent, client])
}

#[test]
fn a_pod_routes_through_its_gateway_and_keeps_its_clients_and_policies_with_a_tunnel() {
    let (cluster, [agent, client]) = two_nodes();
    let [vpn, near, far] =
        [(0, "vpn"), (0, "near"), (agent, "far")].map(|(host, name)| WebPod::start(&cluster, host, name));
    let routes = vpn.ip_command("route");
    let subnet = format!("10.42.0.0/24 dev eth0 proto kernel scope link src {}", vpn.ip);
    let of_flannel = ["default via 10.42.0.1 dev eth0", subnet.as_str(), "10.42.0.0/16 via 10.42.0.1 dev eth0"];
    assert_eq!(routes.lines().map(str::trim).collect::<Vec<_>>(), of_flannel);
    vpn.ip_command("route add 10.43.0.0/16 via 10.42.0.1");
    vpn.ip_command("route add default via 10.42.0.1 dev eth0 table 200");

    vpn.route_through_tunnel();
    let [service, node_port] = vpn.expose(&cluster);
    for pod in [&vpn, &near, &far] {
        pod.reaches(&vpn.url());
        pod.reaches(&service);
    }
    for machine in [0, agent] {
        machine_reaches(&cluster, machine, &vpn.url());
        machine_reaches(&cluster, machine, &service);
    }
    machine_reaches(&cluster, client, &node_port);
    cluster.kubectl(0, &["create", "ingress", "vpn", "--rule=/*=vpn:80"]).unwrap();
    machine_reaches(&cluster, client, &format!("http://{}/", cluster.hosts[0].address));

    let spec = json!({"podSelector": {"matchLabels": {"app": "vpn"}},
        "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "far"}}}]}]});
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "vpn"}, "spec": spec});
    cluster.apply(0, &policy.to_string());
    assert_eventually!(60, "a pod of the same subnet is denied", near.fetch(&vpn.url()).map_or(Ok(()), Err));
    assert!(cluster.fetch(client, &node_port).is_err(), "the gateway's address gets a client past the policy");
    far.reaches(&service);
    machine_reaches(&cluster, 0, &vpn.url());
}

#[test]
fn a_pod_that_routes_through_another_pod_gets_a_warning() {
    let cluster = Cluster::of(1, 0, &[]);
    let [client, router] = ["client", "router"].map(|name| WebPod::start(&cluster, 0, name));
    let warns = |effect: &str| {
        let events = cluster.kubectl(0, &["events", "--for=pod/client", "--types=Warning"]).unwrap_or_default();
        let parts = ["RouteThroughPod", router.ip.as_str(), effect, "VXLAN"];
        if events.lines().any(|line| parts.iter().all(|part| line.contains(part))) { Ok(()) } else { Err(events) }
    };
    client.ip_command(&format!("route add 198.51.100.0/24 via {} table 7", router.ip));
    assert_eventually!(60, "the route is reported", warns("that route are dropped"));
    client.ip_command(&format!("route replace default via {}", router.ip));
    assert_eventually!(60, "the default route is reported", warns("the node drops"));
    client.reaches(&router.url());
}

/// Starts an OpenVPN server that pushes itself as the default route, and behind it a web server that responds with its client's
/// address. `identity` is the file with the certificate and key of both ends.
fn start_vpn_server(cluster: &Cluster, host: usize, identity: &std::path::Path) -> Background {
    let host = &cluster.hosts[host];
    run(host.command("ip").args(["address", "add", BEHIND_VPN, "dev", "lo"]));
    let listener = host.namespace.network().run(|| TcpListener::bind((BEHIND_VPN, 80)).unwrap());
    std::thread::spawn(move || {
        let (mut stream, peer) = listener.accept().unwrap();
        write!(stream, "HTTP/1.0 200 OK\r\n\r\n{}", peer.ip()).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        // Closing with an unread request would reset the connection.
        let _ = std::io::copy(&mut stream, &mut std::io::sink());
    });
    let mut command = host.command("openvpn");
    command.args("--dev tun --topology subnet --server 10.8.0.0 255.255.255.0 --dh none --verb 0".split(' '));
    command.args(["--push", "redirect-gateway def1"]);
    for option in ["--ca", "--cert", "--key"] {
        command.arg(option).arg(identity);
    }
    Background(command.spawn().unwrap())
}

#[test]
fn a_pod_with_openvpn_as_its_sidecar_passes_its_probes_and_serves_its_service() {
    let (cluster, [agent, provider]) = two_nodes();
    let dir = tempfile::tempdir().unwrap();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = rcgen::CertificateParams::default().self_signed(&key).unwrap();
    let identity = dir.path().join("identity.pem");
    std::fs::write(&identity, certificate.pem() + &key.serialize_pem()).unwrap();
    let _server = start_vpn_server(&cluster, provider, &identity);
    let files = ImageFiles::shell_in(dir.path().join("image"), &["sh", "ip", "grep"]);
    files.program("/usr/sbin/openvpn").copy_to(&identity, "/identity.pem").open_folder("/tmp");
    files.import_into(&[cluster.hosts[0].data_dir()], "test.local/openvpn:1", json!({"Env": ["PATH=/bin:/usr/sbin"]}));

    let command = format!(
        "openvpn --client --dev tun --remote {} --ca /identity.pem --cert /identity.pem --key /identity.pem",
        cluster.hosts[provider].address
    );
    // The web server starts after this probe has passed, so all its own probes meet the tunnel.
    let is_redirected = json!({"exec": {"command": ["sh", "-c", "ip route | grep '^128.0.0.0/1 .*tun0'"]},
        "periodSeconds": 1, "timeoutSeconds": 20, "failureThreshold": 120});
    let sidecar = json!({"name": "openvpn", "image": "test.local/openvpn:1", "restartPolicy": "Always",
        "command": command.split(' ').collect::<Vec<_>>(), "startupProbe": is_redirected,
        "securityContext": {"capabilities": {"add": ["NET_ADMIN"]}},
        "volumeMounts": [{"name": "tun", "mountPath": "/dev/net/tun"}]});
    let volumes = json!([{"name": "tun", "hostPath": {"path": "/dev/net/tun", "type": "CharDevice"}}]);
    let vpn = WebPod::start_with(&cluster, 0, "vpn", json!({"initContainers": [sidecar], "volumes": volumes}));

    let seen = assert_eventually!(60, "the tunnel carries a request", vpn.fetch(&format!("http://{BEHIND_VPN}/")));
    assert_eq!(seen, "10.8.0.2");
    let rules = vpn.run("nft list ruleset").unwrap();
    assert!(rules.contains("nexthop"), "a pod with NET_ADMIN can route through another pod: {rules}");
    let [service, node_port] = vpn.expose(&cluster);
    for (host, name) in [(0, "near"), (agent, "far")] {
        WebPod::start(&cluster, host, name).reaches(&service);
        machine_reaches(&cluster, host, &service);
    }
    machine_reaches(&cluster, agent, &node_port);
    assert_eq!(field(&cluster, "pod/vpn", ".status.initContainerStatuses[0].restartCount"), "0");
}
