//! k3s's add-ons and its own records. An add-on is recognized by the manifest that it came from, so a user's CoreDNS moves like any
//! other application. The finalizers of k3s stay: Coracle's controllers remove them at a deletion.

use std::collections::BTreeSet;

use coracle_apimachinery::json::{text, text_at};
use coracle_strategy::built_in;
use serde_json::{Value, json};

use super::{DEFINITIONS, Fate, KEEP_COREDNS, Subject, describe};
use crate::freeze;
use crate::report::Report;
use crate::source::kinds::K3S_GROUP;

/// The names of their files are common, so the name of the object must fit too.
const METRICS_ADDONS: [&str; 6] = [
    "auth-delegator",
    "auth-reader",
    "metrics-apiservice",
    "metrics-server-deployment",
    "metrics-server-service",
    "resource-reader",
];
const LEASES: [&str; 5] =
    ["k3s", "k3s-etcd", "k3s-cloud-controller-manager", "kube-controller-manager", "kube-scheduler"];
/// How the lines of k3s's Corefile begin.
const STOCK_DIRECTIVES: &str = "#|}|.:53|errors|health|ready|kubernetes |pods insecure|fallthrough|hosts /etc/coredns/NodeHosts|\
    ttl |reload|prometheus|cache|loop|loadbalance|import /etc/coredns/custom/|forward . /etc/resolv.conf";

pub(super) fn convert(subject: &mut Subject<'_>, disabled: &BTreeSet<String>, findings: &mut Report) -> Option<Fate> {
    if is_record(subject) {
        return Some(Fate::Drop);
    }
    if subject.resource == "daemonsets.apps" && !subject.label("svccontroller.k3s.cattle.io/svcname").is_empty() {
        let text = "gives way to the built-in load balancer, which needs no pods";
        findings.differs("built-in-component", describe(subject.object), text, "");
        return Some(Fate::Drop);
    }
    let (_, addon) = subject.applied_for("k3s.cattle.io/v1", "Addon")?;
    let is_metrics = METRICS_ADDONS.contains(&addon);
    match (addon, subject.resource, subject.name()) {
        _ if disabled.contains(if is_metrics { "metrics-server" } else { addon }) => {}
        _ if !subject.is_system() && subject.object["metadata"]["namespace"].is_string() => {}
        ("coredns", "deployments.apps", "coredns") => return Some(Fate::Replace(&built_in::DNS)),
        ("coredns", "configmaps", "coredns") => return corefile(subject.object, findings),
        ("local-storage", "deployments.apps", "local-path-provisioner") => {
            return Some(Fate::Replace(&built_in::STORAGE));
        }
        ("local-storage", _, name) if name.starts_with("local-path-provisioner-") => return Some(Fate::Drop),
        ("ccm", _, name) if name.starts_with("k3s-cloud-controller-manager") => return Some(Fate::Drop),
        (_, "deployments.apps", "metrics-server") if is_metrics => return Some(Fate::Replace(&built_in::METRICS)),
        (_, _, name) if is_metrics && name.contains("metrics") => return Some(Fate::Drop),
        _ => {}
    }
    release_fields(subject.object);
    None
}

/// Whether only the processes of k3s have a use for it.
fn is_record(subject: &Subject<'_>) -> bool {
    let name = subject.name();
    match subject.resource {
        DEFINITIONS | "apiservices.apiregistration.k8s.io" => subject.object["spec"]["group"] == K3S_GROUP,
        resource if resource.ends_with(".admissionregistration.k8s.io") => name == freeze::NAME,
        _ if !subject.is_system() => false,
        "leases.coordination.k8s.io" => {
            LEASES.contains(&name) || !subject.label("apiserver.kubernetes.io/identity").is_empty()
        }
        "secrets" => name == "k3s-serving" || name.ends_with(".node-password.k3s"),
        "configmaps" => name == "k3s-etcd-snapshots",
        "serviceaccounts" => name == "svclb",
        // Such a pod would delete a volume.
        "pods" => name.starts_with("helper-pod-delete-pvc-") || name.starts_with("helper-pod-create-pvc-"),
        _ => false,
    }
}

/// An edited Corefile stays, for the administrator to copy from.
fn corefile(map: &Value, findings: &mut Report) -> Option<Fate> {
    let is_stock = |line: &str| line.is_empty() || STOCK_DIRECTIVES.split('|').any(|start| line.starts_with(start));
    let Some(line) = text_at(map, "/data/Corefile").lines().map(str::trim).find(|line| !is_stock(line)) else {
        return Some(Fate::Drop);
    };
    let text = format!("the built-in DNS server does not read the Corefile, which has the line {line:?}");
    let remedy = format!("move your changes to the ConfigMap coredns-custom, or {KEEP_COREDNS}");
    findings.differs("corefile", describe(map), text, remedy);
    None
}

/// A field that k3s's manager still owned would outlast its removal from the manifest. The entry itself stays, because server-side
/// apply gives all fields of an object without any to a new manager.
fn release_fields(object: &mut Value) {
    let entries = object.pointer_mut("/metadata/managedFields").and_then(Value::as_array_mut);
    for entry in entries.into_iter().flatten().filter(|entry| text(entry, "manager").starts_with("deploy@")) {
        entry["fieldsV1"] = json!({"f:metadata": {"f:annotations": {"f:objectset.rio.cattle.io/owner-name": {}}}});
    }
}
