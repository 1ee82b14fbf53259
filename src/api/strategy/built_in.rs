//! The Deployments of k3s's components, which scripts restart and wait for. Those components are built in, so these stay at zero
//! replicas, until a manifest or chart of the real program replaces them.

use coracle_apimachinery::defaults::{BUILT_IN_LABEL, NAMESPACE};
use coracle_apimachinery::json::{items, text_at};
use coracle_apimachinery::status::Status;
use serde_json::{Value, json};

/// No such image exists.
const IMAGE: &str = "coracle.local/built-in:none";
/// Scripts append to `args` and `tolerations` by JSON patch, so both lists need an item.
const ARGUMENT: &str = "--built-in";
/// The fields of a container that configure its program.
const CONFIGURATION: [&str; 6] = ["args", "command", "env", "envFrom", "ports", "volumeMounts"];

/// A component that k3s runs as a Deployment.
pub struct Component {
    /// Of the Deployment and its container.
    pub name: &'static str,
    label: (&'static str, &'static str),
    /// What configures the built-in one.
    settings: Option<&'static str>,
}

/// The cluster DNS.
pub const DNS: Component =
    Component { name: "coredns", label: ("k8s-app", "kube-dns"), settings: Some("the ConfigMap coredns-custom") };
/// The ingress proxy.
pub const INGRESS: Component = Component {
    name: "traefik",
    label: ("app.kubernetes.io/name", "traefik"),
    settings: Some("the HelmChartConfig traefik"),
};
/// The provisioner of `local-path`.
pub const STORAGE: Component = Component {
    name: "local-path-provisioner",
    label: ("app", "local-path-provisioner"),
    settings: Some("the ConfigMap local-path-config"),
};
/// The metrics API. The usual arguments select how to reach kubelets, which needs no setting here.
pub const METRICS: Component =
    Component { name: "metrics-server", label: ("k8s-app", "metrics-server"), settings: None };

impl Component {
    /// With the metadata by which Helm adopts an object for a release of the same name.
    pub fn deployment(&self) -> Value {
        let (name, (key, value)) = (self.name, self.label);
        let labels = json!({BUILT_IN_LABEL: name});
        let pod = json!({
            "containers": [{"name": name, "image": IMAGE, "args": [ARGUMENT]}],
            "tolerations": [{"key": BUILT_IN_LABEL, "operator": "Exists"}],
        });
        json!({
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {
                "name": name, "labels": {key: value, "app.kubernetes.io/managed-by": "Helm"},
                "annotations": {"meta.helm.sh/release-name": name, "meta.helm.sh/release-namespace": NAMESPACE},
            },
            "spec": {"replicas": 0, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}},
        })
    }

    /// The component that a stored object stands for.
    pub fn of(object: &Value) -> Option<&'static Self> {
        if object["kind"] != "Deployment" || object["metadata"]["namespace"] != NAMESPACE {
            return None;
        }
        let name = &object["spec"]["selector"]["matchLabels"][BUILT_IN_LABEL];
        [&DNS, &INGRESS, &STORAGE, &METRICS]
            .into_iter()
            .find(|it| *name == it.name && object["metadata"]["name"] == *name)
    }

    /// Adjusts an update, and returns the warning for its author. Only a whole manifest brings another selector.
    ///
    /// # Errors
    /// 403 for a change that is meant to configure the program.
    pub fn update(&self, new: &mut Value, old: &Value) -> Result<Option<String>, Status> {
        if new["spec"] == old["spec"] || !new["spec"].is_object() {
            return Ok(None);
        }
        if new["spec"]["selector"] != old["spec"]["selector"] {
            remove_traces(&mut new["spec"]);
            return Ok(None);
        }
        let what = format!("{} is built into Coracle and has no pods", self.name);
        let configuration = |object: &Value| -> Vec<_> {
            let containers = items(&object["spec"]["template"]["spec"]["containers"]);
            containers.map(|container| CONFIGURATION.map(|field| container[field].clone())).collect()
        };
        if let Some(settings) = self.settings.filter(|_| configuration(new) != configuration(old)) {
            let why = format!("{what}, so spec.template.spec.containers cannot configure it: use {settings}");
            return Err(Status::forbidden("apps", "deployments", self.name, why));
        }
        new["spec"]["replicas"] = json!(0);
        Ok(Some(format!("{what}: it keeps running unchanged, and this Deployment stays at 0 replicas")))
    }
}

/// Removes what a merge has kept of the former `spec`.
fn remove_traces(spec: &mut Value) {
    let remove = |value: &mut Value, pointer: &str, key: &str| {
        value.pointer_mut(pointer).and_then(Value::as_object_mut).and_then(|map| map.remove(key));
    };
    remove(spec, "/selector/matchLabels", BUILT_IN_LABEL);
    remove(spec, "/template/metadata/labels", BUILT_IN_LABEL);
    if text_at(spec, "/strategy/type") == "Recreate" {
        remove(spec, "/strategy", "rollingUpdate");
    }
    if spec["replicas"] == 0 {
        spec["replicas"] = json!(1);
    }
    if let Some(Value::Array(tolerations)) = spec.pointer_mut("/template/spec/tolerations") {
        tolerations.retain(|toleration| toleration["key"] != BUILT_IN_LABEL);
    }
    if let Some(Value::Array(containers)) = spec.pointer_mut("/template/spec/containers") {
        containers.retain(|container| container["image"] != IMAGE);
        for container in containers.iter_mut().filter(|container| container["args"][0] == ARGUMENT) {
            remove(container, "", "args");
        }
    }
}
