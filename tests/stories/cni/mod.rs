//! Pods on the network of CNI plug-ins. `tests/run flannel cni-kills` runs the stories that are marked `ignore`.
//!
//! # Layout
//! - `reference`: Debian's reference plug-ins
//! - `delegate`: plug-ins beside the built-in network
//! - `faulty`: plug-ins that hang, crash or return nonsense, and what every call receives
//! - `kills`: kill -9 while plug-ins run
//! - `flannel`: flannel on two hosts

mod delegate;
mod faulty;
mod flannel;
mod kills;
mod reference;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::assert_eventually;
use crate::harness::{Network, Server, container_of};

/// Where Debian installs the reference plug-ins.
const REFERENCE: &str = "/usr/lib/cni";

/// The folders of one node's plug-ins.
struct Plugins(tempfile::TempDir);

impl Plugins {
    fn new() -> Plugins {
        assert!(Path::new(REFERENCE).join("bridge").exists(), "install containernetworking-plugins");
        Plugins(tempfile::Builder::new().prefix("coracle-cni-").tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn flags(&self) -> [String; 2] {
        let (conf, bin) = (self.path("net.d"), self.path("bin"));
        [format!("--cni-conf-dir={}", conf.display()), format!("--cni-bin-dir={},{REFERENCE}", bin.display())]
    }

    /// A server that has no pod network between nodes.
    fn server(&self, more: &[&str]) -> Server {
        let [conf, bin] = self.flags();
        Server::start(&[&["--flannel-backend=none", &conf, &bin], more].concat())
    }

    fn write(&self, name: &str, text: &str) {
        let (path, unfinished) = (self.path(name), self.path("unfinished"));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&unfinished, text).unwrap();
        fs::set_permissions(&unfinished, fs::Permissions::from_mode(0o755)).unwrap();
        fs::rename(unfinished, path).unwrap();
    }

    fn configure(&self, name: &str, version: &str, plugins: &[Value]) {
        self.write("net.d/10.conflist", &json!({"cniVersion": version, "name": name, "plugins": plugins}).to_string());
    }

    /// A bridge with the first node's pod range, host ports and bandwidth limits.
    fn bridge(&self) -> [Value; 3] {
        let ipam = json!({"type": "host-local", "subnet": "10.42.0.0/24", "dataDir": self.path("ipam")});
        [
            json!({"type": "bridge", "bridge": "pods0", "isDefaultGateway": true, "hairpinMode": true, "ipMasq": true, "ipam": ipam}),
            json!({"type": "portmap", "capabilities": {"portMappings": true}}),
            json!({"type": "bandwidth", "capabilities": {"bandwidth": true}}),
        ]
    }

    /// The addresses that host-local has given out.
    fn leases(&self) -> Vec<String> {
        let entries = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
        let names = entries(self.path("ipam")).flat_map(entries).map(|path| path.file_name().unwrap().to_owned());
        names.map(|name| name.into_string().unwrap()).filter(|name| name.starts_with("10.")).collect()
    }
}

fn pod(name: &str, annotations: Value, ports: Value) -> String {
    let container = json!({"name": "c", "image": "coracle.local/hello", "ports": ports});
    let metadata = json!({"name": name, "labels": {"app": name}, "annotations": annotations});
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [container]});
    format!("---\n{}\n", json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))
}

fn plain_pod(name: &str) -> String {
    pod(name, json!({}), json!([]))
}

fn field(server: &Server, object: &str, path: &str) -> String {
    server.kubectl(&["get", object, "-o", &format!("jsonpath={{{path}}}")])
}

fn wait_ready(server: &Server, pod: &str) {
    server.kubectl(&["wait", "pod", pod, "--for=condition=Ready", "--timeout=120s"]);
}

/// A command in the network namespace of a pod; its output.
fn in_pod(uid: &str, command: &[&str]) -> Result<String, String> {
    let output = Network::of(container_of(uid)?).command(command[0]).args(&command[1..]).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

fn fetch_in_pod(uid: &str, url: &str) -> Result<String, String> {
    in_pod(uid, &["curl", "-sSf", "--noproxy", "*", "--connect-timeout", "1", url])
}

fn resolve_in_pod(uid: &str) -> Result<String, String> {
    in_pod(uid, &["busybox", "nslookup", "-type=a", "kubernetes.default.svc.cluster.local", "10.43.0.10"])
}

fn on_host(server: &Server, command: &str) -> String {
    String::from_utf8(server.host.command("sh").args(["-c", command]).output().unwrap().stdout).unwrap()
}

/// Waits until the text contains `expected`.
fn shows(expected: &str, mut text: impl FnMut() -> Result<String, String>) {
    assert_eventually!(120, format!("{expected:?} shows"), {
        text().and_then(|text| if text.contains(expected) { Ok(()) } else { Err(text) })
    });
}

fn events(server: &Server, pod: &str) -> Result<String, String> {
    server.kubectl_try(&["get", "events", &format!("--field-selector=involvedObject.name={pod}")])
}

/// What pods have on the machine: addresses, links, queues, rules and records.
fn traces(server: &Server, plugins: &Plugins) -> Vec<String> {
    let machine = on_host(server, "ip -br link; iptables -t nat -S");
    let is_of_pod = |line: &&str| {
        ["veth", "bwp", "cv"].iter().any(|prefix| line.starts_with(prefix))
            || line.starts_with("-N CNI-") && !line.starts_with("-N CNI-HOSTPORT")
            || line.contains("10.42.0.")
    };
    let mut found: Vec<String> = machine.lines().filter(is_of_pod).map(str::to_owned).collect();
    found.extend(plugins.leases());
    found.extend(sandboxes(server));
    found
}

/// The sandboxes that the node has a record of.
fn sandboxes(server: &Server) -> Vec<String> {
    let records = fs::read_dir(server.data_dir().join("agent/cni")).into_iter().flatten().flatten();
    records
        .map(|entry| entry.file_name().into_string().unwrap())
        .filter(|name| !["active", "awaited", "published"].contains(&name.as_str()))
        .collect()
}

fn netns_of(sandbox: &str) -> PathBuf {
    format!("/var/run/netns/cni-{sandbox:.32}").into()
}

fn assert_no_traces(server: &Server, plugins: &Plugins) {
    assert_eventually!(120, "the pods leave nothing behind", {
        let left = traces(server, plugins);
        if left.is_empty() { Ok(()) } else { Err(format!("{left:#?}")) }
    });
}
