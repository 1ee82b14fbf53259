//! Set-ups with which no migration was tested. They follow the list "Not modeled" in `tests/migrate/README.md`.

use coracle_apimachinery::json::{items, text, text_at};
use serde_json::Value;

use super::{kind_of, name_of};
use crate::report::Report;

/// The minor versions of Kubernetes from which a cluster was migrated.
const TESTED_MINORS: [u32; 2] = [33, 37];

struct Setup {
    name: &'static str,
    /// What to confirm while a revert is still possible.
    proof: &'static str,
}

const PODS_CONNECT: &str = "pods resolve names and reach the pods of other nodes";
const PODS_START: &str = "all pods start and can write to their volumes";
const SERVICES_RESPOND: &str = "Services, node ports and the cluster DNS respond";
const OBJECTS_EXIST: &str = "all objects are there and `coracle status` reports no problem";

const WIREGUARD: Setup = Setup { name: "flannel's WireGuard backend", proof: PODS_CONNECT };
const HOST_GW: Setup = Setup { name: "flannel's host-gw backend", proof: PODS_CONNECT };
const PLUGIN: Setup = Setup { name: "a CNI plug-in in place of flannel", proof: PODS_CONNECT };
const NO_KUBE_PROXY: Setup = Setup { name: "a replacement for kube-proxy", proof: SERVICES_RESPOND };
const IPV6: Setup = Setup { name: "IPv6", proof: SERVICES_RESPOND };
const ENCRYPTION: Setup = Setup {
    name: "encrypted Secrets",
    proof: "Secrets are readable and `coracle secrets-encrypt status` shows encryption",
};
const DATASTORE: Setup = Setup { name: "datastore-endpoint, such as external SQL or etcd", proof: OBJECTS_EXIST };
const SELINUX: Setup = Setup { name: "SELinux", proof: PODS_START };
const NO_AGENT: Setup = Setup { name: "a server without an agent", proof: OBJECTS_EXIST };
const ARCHITECTURE: Setup = Setup { name: "an architecture other than amd64", proof: PODS_START };
const VERSION: Setup = Setup { name: "this minor version of Kubernetes", proof: OBJECTS_EXIST };

impl Setup {
    fn report(&self, subject: &str, report: &mut Report) {
        let remedy = format!("back up k3s and rehearse on a copy; before --finish, confirm that {}", self.proof);
        report.differs("untested", subject, format!("no migration was tested with {}", self.name), remedy);
    }
}

/// Checks one translated setting of a machine. A setting that Coracle leaves out has an empty value.
pub fn setting(node: &str, name: &str, value: &str, report: &mut Report) {
    let setup = match (name, value) {
        ("flannel-backend", "wireguard" | "wireguard-native") => WIREGUARD,
        ("flannel-backend", "host-gw") => HOST_GW,
        ("flannel-backend", "none") => PLUGIN,
        ("disable", "kube-proxy") => NO_KUBE_PROXY,
        ("cluster-cidr" | "service-cidr", _) if value.contains(':') => IPV6,
        ("secrets-encryption", "true") | ("kube-apiserver-arg encryption-provider-config", _) => ENCRYPTION,
        ("datastore-endpoint" | "kube-apiserver-arg etcd-servers", _) => DATASTORE,
        ("selinux", "true") => SELINUX,
        ("disable-agent", "true") => NO_AGENT,
        _ => return,
    };
    setup.report(&format!("Node {node}"), report);
}

/// A Node also shows what its published flags lack: variables, and the settings that an agent takes from its servers.
pub(super) fn node(object: &Value, report: &mut Report) {
    if kind_of(object) != ("", "Node") {
        return;
    }
    let name = name_of(object).1;
    let annotations = &object["metadata"]["annotations"];
    setting(name, "flannel-backend", text(annotations, "flannel.alpha.coreos.com/backend-type"), report);
    let variables: Value = serde_json::from_str(text(annotations, "k3s.io/node-env")).unwrap_or_default();
    for (setup, applies) in [
        (IPV6, items(&object["spec"]["podCIDRs"]).filter_map(Value::as_str).any(|range| range.contains(':'))),
        (ENCRYPTION, annotations["k3s.io/encryption-config-hash"].is_string()),
        (DATASTORE, !text(&variables, "K3S_DATASTORE_ENDPOINT").is_empty()),
        (SELINUX, variables["K3S_SELINUX"] == "true"),
        (ARCHITECTURE, !["", "amd64"].contains(&text_at(object, "/status/nodeInfo/architecture"))),
    ] {
        if applies {
            setup.report(&format!("Node {name}"), report);
        }
    }
}

pub(super) fn version(minor: u32, report: &mut Report) {
    if !TESTED_MINORS.contains(&minor) {
        VERSION.report(&format!("Kubernetes 1.{minor}"), report);
    }
}
