//! Valid objects that depend on something of k3s.

use std::collections::BTreeMap;
use std::path::Path;

use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::json::{self, items, text, text_at};
use coracle_common::pod::limits;
use coracle_network::dns::config::Config;
use coracle_network::dns::corefile;
use serde_json::{Value, json};

use super::{Options, controller, describe, has_ended, kind_of, name_of};
use crate::convert::KEEP_COREDNS;
use crate::report::Report;

/// Volume sources without a plug-in. A test compares them with `tests/fields.txt`.
pub(super) const UNSUPPORTED_SOURCES: &str = "awsElasticBlockStore azureDisk azureFile cephfs cinder fc flexVolume flocker \
    gcePersistentDisk gitRepo glusterfs iscsi photonPersistentDisk portworxVolume quobyte rbd scaleIO storageos vsphereVolume";
/// The first words of the RuntimeClasses that k3s and Kata's installer create for shims of containerd.
const SHIMS: [&str; 8] = ["kata", "lunatic", "slight", "spin", "wasmedge", "wasmer", "wasmtime", "wws"];
const RUNTIME_DIRS: [&str; 4] = ["/run/k3s", "/var/run/k3s", "/run/containerd", "/var/run/containerd"];
/// What stays in use below k3s's data directory: volumes, and the files of CNI plug-ins.
const KEPT: [&str; 3] = ["storage", "agent/etc/cni", "data"];
/// The plug-ins of CoreDNS without which names would stop resolving.
const RECORD_SOURCES: &str = "auto azure clouddns dns64 etcd file grpc k8s_external route53 secondary";

pub(super) fn check(object: &Value, options: &Options, report: &mut Report) {
    let spec = &object["spec"];
    match kind_of(object) {
        ("", "Pod") if !has_ended(object) => {
            pod(&workload(object), spec, options, report);
            if spec["restartPolicy"] == "Never" && object["status"]["phase"] == "Running" {
                let text = "its pod has restartPolicy Never, so it ends when its containers are stopped";
                report.differs("pod-ends", workload(object), text, "wait until it has finished");
            }
        }
        ("apps", "Deployment" | "StatefulSet" | "DaemonSet") => {
            pod(&describe(object), &spec["template"]["spec"], options, report);
        }
        ("batch", "CronJob") => pod(&describe(object), &spec["jobTemplate"]["spec"]["template"]["spec"], options, report),
        ("", "PersistentVolume") => {
            volume(&describe(object), spec, options, report);
            if ["hostPath", "local", "nfs"].iter().any(|source| spec[*source].is_object()) {
                report.unchanged("volume", describe(object), "the data stays where it is");
            }
        }
        ("upgrade.cattle.io", "Plan") if text_at(spec, "/upgrade/image").contains("k3s") => report.blocks(
            "upgrade-plan",
            describe(object),
            "with each release of k3s it would cordon nodes, and then fail because k3s does not run",
            "delete it, also from the place that it is deployed from; `coracle upgrade` replaces it",
        ),
        // It configures the built-in proxy, which is no release.
        ("helm.cattle.io", "HelmChartConfig") if name_of(object) == (NAMESPACE, "traefik") => {}
        ("helm.cattle.io", "HelmChart" | "HelmChartConfig") if spec["failurePolicy"] == "reinstall" => report.differs(
            "helm-reinstall",
            describe(object),
            "with failurePolicy reinstall, two failed upgrades in a row uninstall the release, which can delete its volumes",
            "set spec.failurePolicy to abort, or after the migration to retry",
        ),
        ("", "ConfigMap") if name_of(object) == (NAMESPACE, "coredns-custom") && !options.disabled.contains("coredns") => {
            custom_dns(object, options, report);
        }
        _ => {}
    }
}

fn custom_dns(map: &Value, options: &Options, report: &mut Report) {
    let data: BTreeMap<String, String> = json::from_value(&map["data"]).unwrap_or_default();
    for problem in Config::parse(&data, &options.routes.cluster_domain, &[]).1 {
        report.differs("dns", describe(map), problem, "docs/dns.md lists the directives that work");
    }
    for (key, content) in &data {
        let top = corefile::parse(content).unwrap_or_default();
        let in_blocks = top.iter().flat_map(|block| &block.children).filter(|_| key.ends_with(".server"));
        for directive in in_blocks.chain(top.iter().filter(|_| key.ends_with(".override"))) {
            let name = directive.name();
            let is_encrypted = name == "forward" && directive.arguments().iter().any(|to| to.starts_with("tls://"));
            if is_encrypted || RECORD_SOURCES.split(' ').any(|source| source == name) {
                let text = format!(
                    "{key}, line {}: the built-in DNS server cannot get records from this `{name}`",
                    directive.line
                );
                report.blocks(
                    "dns",
                    describe(map),
                    text,
                    format!("use `hosts` or a plain `forward`, or {KEEP_COREDNS}"),
                );
            }
        }
    }
}

/// The object to edit for a pod. Its findings then coincide with those of its template.
fn workload(pod: &Value) -> String {
    let Some(owner) = controller(pod).filter(|owner| owner["kind"] != "Node") else { return describe(pod) };
    let (namespace, name) = (name_of(pod).0, text(owner, "name"));
    match name.strip_suffix(&format!("-{}", text(&pod["metadata"]["labels"], "pod-template-hash"))) {
        Some(name) => format!("Deployment {namespace}/{name}"),
        None => format!("{} {namespace}/{name}", text(owner, "kind")),
    }
}

fn pod(subject: &str, spec: &Value, options: &Options, report: &mut Report) {
    items(&spec["volumes"]).for_each(|source| volume(subject, source, options, report));
    let class = text(spec, "runtimeClassName");
    if class.split('-').next().is_some_and(|word| SHIMS.contains(&word)) {
        let text = format!("the RuntimeClass {class} needs containerd, so its pods would not start");
        report.blocks("runtime-class", subject, text, "delete it, or use an OCI runtime; see docs/runtimes.md");
    }
    if let Some(limit) = json::from_value(&json!({"spec": spec})).ok().and_then(|pod| limits::past_limit(&pod)) {
        report.blocks("limit", subject, limit, "split the pod; see docs/limits.md");
    }
}

/// `source` is a volume of a pod, or the specification of a PersistentVolume.
fn volume(subject: &str, source: &Value, options: &Options, report: &mut Report) {
    if let Some(name) = UNSUPPORTED_SOURCES.split(' ').find(|name| source[*name].is_object()) {
        let remedy = "move the data to a local, NFS or CSI volume, and remove this one";
        report.blocks("volume-source", subject, format!("Coracle cannot mount a volume of type {name}"), remedy);
    }
    if let Some(driver) = source["csi"]["driver"].as_str() {
        let text = format!("no migration was tested with the storage driver {driver}");
        if options.allowed_drivers.iter().any(|allowed| allowed == driver) {
            report.differs("storage-driver", subject, text, "back up its volumes first");
        } else {
            let remedy = format!("back up its volumes, and add --allow-storage-driver {driver}");
            report.blocks("storage-driver", subject, text, remedy);
        }
    }
    let Some(name) = source["hostPath"]["path"].as_str().or(source["local"]["path"].as_str()) else { return };
    let path = Path::new(name);
    let in_data_dir = options.data_dirs.iter().find_map(|folder| path.strip_prefix(folder).ok());
    if path.ends_with("containerd.sock")
        || RUNTIME_DIRS.iter().any(|folder| path.starts_with(folder))
        || in_data_dir.is_some_and(|rest| rest.starts_with("agent/containerd"))
    {
        let text = format!("it mounts {name}, but containerd will not run; if it needs containerd, its pods fail");
        report.differs(
            "runtime-socket",
            subject,
            text,
            "turn that feature off and remove the volume, or delete the workload",
        );
    } else if path.starts_with("/etc/rancher/k3s")
        || in_data_dir.is_some_and(|rest| !KEPT.iter().any(|it| rest.starts_with(it)))
    {
        let text = format!("it mounts {name}, where k3s's files are no longer updated");
        report.differs(
            "k3s-path",
            subject,
            text,
            "after the migration, mount Coracle's path; see docs/coming-from-k3s.md",
        );
    }
}
