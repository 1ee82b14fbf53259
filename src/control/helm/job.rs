//! The Job of an attempt, and the Secret of the same name with its files.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::helm::JOB_NAMESPACE;
use serde_json::{Map, Value, json};

use crate::access::SERVICE_ACCOUNT;
use crate::attempt::Purpose;
use crate::chart::Chart;
use crate::command::Command;
use crate::inputs::{DIRECTORY, REGISTRIES, REPOSITORIES, digest};
use crate::release::Location;

/// The labels of Jobs, pods and Secrets that name their chart; the first is k3s's.
pub const CHART_NAME: &str = "helmcharts.helm.cattle.io/chart";
pub const CHART_NAMESPACE: &str = "coracle.io/chart-namespace";
/// Seconds that a Job may take beyond helm's timeouts, for the image and the chart to download.
const DOWNLOAD_SECONDS: u64 = 1800;
/// Helm's timeout applies to each phase: hooks before and after, of an uninstallation and an installation.
const PHASES: u64 = 5;
/// The taints of a cluster that lacks its network or cloud provider, and those of servers.
const BOOTSTRAP_TAINTS: [&str; 6] = [
    "node.kubernetes.io/not-ready",
    "node.kubernetes.io/network-unavailable",
    "node.cloudprovider.kubernetes.io/uninitialized",
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/etcd",
    "CriticalAddonsOnly",
];

/// The server's proxy variables, as helm needs them; none without a proxy. `direct` is reached without it.
pub fn proxy_variables(variable: &dyn Fn(&str) -> Option<String>, direct: &[String]) -> Vec<(&'static str, String)> {
    let read = |name: &str| variable(name).or_else(|| variable(&name.to_lowercase())).filter(|value| !value.is_empty());
    let mut variables: Vec<_> =
        ["HTTP_PROXY", "HTTPS_PROXY"].into_iter().filter_map(|name| Some((name, read(name)?))).collect();
    if !variables.is_empty() {
        let direct: Vec<String> = read("NO_PROXY").into_iter().chain(direct.iter().cloned()).collect();
        variables.push(("NO_PROXY", direct.join(",")));
    }
    variables
}

/// Everything that a Job is made of.
pub struct Template<'a> {
    pub chart: &'a Chart,
    pub purpose: &'a Purpose,
    pub location: &'a Location,
    pub image: &'a str,
    /// Not empty.
    pub commands: &'a [Command],
    pub files: &'a BTreeMap<String, Vec<u8>>,
    /// They may contain passwords, so they are in the Secret.
    pub proxy: &'a [(&'static str, String)],
    /// The address and port of an API server, for a Job that cannot rely on Services.
    pub api_server: Option<(String, u64)>,
    /// See [`crate::placement::on_servers`].
    pub server_taints: Option<BTreeSet<String>>,
}

impl Template<'_> {
    /// A repeated request for one attempt finds its Job instead of making another.
    pub fn name(&self) -> String {
        let verb = if self.chart.object["metadata"]["deletionTimestamp"].is_null() { "install" } else { "delete" };
        let chart: String = self.chart.name().chars().take(30).map(|c| if c == '.' { '-' } else { c }).collect();
        let suffix = digest(&[self.purpose.attempt_digest.as_bytes(), &self.purpose.sequence.to_le_bytes()]);
        format!("helm-{verb}-{chart}-{}", &suffix[..8])
    }

    fn labels(&self) -> Value {
        json!({ CHART_NAME: self.chart.name(), CHART_NAMESPACE: self.chart.namespace() })
    }

    pub fn secret(&self) -> Value {
        let files = self.files.iter().map(|(name, content)| (name.clone(), STANDARD.encode(content).into()));
        let proxy = self.proxy.iter().map(|(name, value)| ((*name).to_owned(), STANDARD.encode(value).into()));
        let data: Map<String, Value> = files.chain(proxy).collect();
        json!({ "metadata": { "namespace": JOB_NAMESPACE, "labels": self.labels() }, "data": data })
    }

    pub fn job(&self) -> Value {
        let mut containers: Vec<Value> = self.commands.iter().map(|command| self.container(command)).collect();
        let last = containers.pop();
        let unprivileged = json!({ "runAsNonRoot": true, "runAsUser": 1000, "runAsGroup": 1000, "seccompProfile": { "type": "RuntimeDefault" } });
        let mut pod = json!({
            "restartPolicy": "Never", "serviceAccountName": SERVICE_ACCOUNT, "enableServiceLinks": false,
            "priorityClassName": "system-cluster-critical",
            "securityContext": self.given("podSecurityContext", unprivileged),
            "initContainers": containers, "containers": [last],
            "volumes": [{ "name": "inputs", "secret": { "secretName": self.name() } }, { "name": "tmp", "emptyDir": {} }],
        });
        let mut tolerated = Vec::new();
        if self.chart.is_set("bootstrap") {
            pod["hostNetwork"] = true.into();
            tolerated.extend(BOOTSTRAP_TAINTS);
        }
        if let Some(taints) = &self.server_taints {
            pod["affinity"] = crate::placement::affinity();
            tolerated.extend(taints.iter().map(String::as_str));
        }
        pod["tolerations"] = tolerated.iter().map(|key| json!({ "key": key, "operator": "Exists" })).collect();
        json!({
            "apiVersion": "batch/v1", "kind": "Job",
            "metadata": { "name": self.name(), "labels": self.labels(), "annotations": self.purpose.annotations() },
            "spec": {
                "backoffLimit": 0, "activeDeadlineSeconds": DOWNLOAD_SECONDS + PHASES * self.chart.timeout().as_secs(),
                "template": { "metadata": { "labels": self.labels() }, "spec": pod },
            },
        })
    }

    fn given(&self, field: &str, default: Value) -> Value {
        self.chart.spec().get(field).filter(|given| given.is_object()).cloned().unwrap_or(default)
    }

    fn container(&self, command: &Command) -> Value {
        // The kubelet expands `$(NAME)`.
        let arguments: Vec<String> = command.arguments.iter().map(|argument| argument.replace('$', "$$")).collect();
        let confined = json!({ "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": { "drop": ["ALL"] } });
        json!({
            "name": command.name, "image": self.image, "imagePullPolicy": "IfNotPresent",
            "command": ["helm"], "args": arguments, "env": self.environment(),
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "securityContext": self.given("securityContext", confined),
            "volumeMounts": [{ "name": "inputs", "mountPath": DIRECTORY, "readOnly": true }, { "name": "tmp", "mountPath": "/tmp" }],
        })
    }

    fn environment(&self) -> Vec<Value> {
        let variable = |name: &str, value: &str| json!({ "name": name, "value": value });
        let mut all = vec![variable("HOME", "/tmp"), variable("HELM_DRIVER", self.location.driver())];
        all.extend([variable("HELM_CACHE_HOME", "/tmp/cache"), variable("HELM_CONFIG_HOME", "/tmp/config")]);
        for (name, file) in [("HELM_REPOSITORY_CONFIG", REPOSITORIES), ("HELM_REGISTRY_CONFIG", REGISTRIES)] {
            all.extend(self.files.contains_key(file).then(|| variable(name, &format!("{DIRECTORY}/{file}"))));
        }
        if let Some((address, port)) = &self.api_server {
            all.push(variable("KUBERNETES_SERVICE_HOST", address));
            all.push(variable("KUBERNETES_SERVICE_PORT", &port.to_string()));
        }
        for (name, _) in self.proxy {
            all.push(json!({ "name": name, "valueFrom": { "secretKeyRef": { "name": self.name(), "key": name } } }));
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chart::tests::chart;

    fn job_and_secret(spec: Value, proxy: &[(&'static str, String)]) -> (Value, Value) {
        let chart = chart(spec);
        let commands = ["index", "helm"].map(|name| Command { name, arguments: vec!["$(HOME); x".into()] });
        let template = Template {
            chart: &chart,
            purpose: &Purpose::default(),
            location: &chart.location(),
            image: "i",
            commands: &commands,
            files: &BTreeMap::new(),
            proxy,
            api_server: None,
            server_taints: None,
        };
        (template.job(), template.secret())
    }

    #[test]
    fn helm_runs_unprivileged_and_its_arguments_are_not_expanded() {
        let pod = job_and_secret(json!({}), &[]).0["spec"]["template"]["spec"].take();
        let helm = &pod["containers"][0];
        assert_eq!((&helm["command"], &helm["args"]), (&json!(["helm"]), &json!(["$$(HOME); x"])));
        assert_eq!((&pod["initContainers"][0]["name"], &helm["name"]), (&json!("index"), &json!("helm")));
        assert!(pod["securityContext"]["runAsNonRoot"] == true && pod["hostNetwork"].is_null());
    }

    #[test]
    fn security_contexts_are_replaced_and_bootstrap_needs_no_pod_network() {
        let spec = json!({"bootstrap": true, "podSecurityContext": {"runAsUser": 7}, "securityContext": {}});
        let pod = job_and_secret(spec, &[]).0["spec"]["template"]["spec"].take();
        assert_eq!(
            (&pod["securityContext"], &pod["containers"][0]["securityContext"]),
            (&json!({"runAsUser": 7}), &json!({}))
        );
        assert!(pod["hostNetwork"] == true && pod["tolerations"][0]["key"] == "node.kubernetes.io/not-ready");
    }

    #[test]
    fn the_proxy_is_passed_in_the_secret_and_bypassed_for_the_cluster() {
        let direct = ["10.43.0.0/16".to_owned()];
        assert_eq!(proxy_variables(&|name| (name == "NO_PROXY").then(|| "x".into()), &direct), []);
        let proxy = proxy_variables(&|name| (name == "https_proxy").then(|| "http://u:hunter2@p".into()), &direct);
        assert_eq!(proxy, [("HTTPS_PROXY", "http://u:hunter2@p".to_owned()), ("NO_PROXY", direct[0].clone())]);
        let (job, secret) = job_and_secret(json!({}), &proxy);
        assert!(job.to_string().contains("HTTPS_PROXY") && !job.to_string().contains("hunter2"));
        assert_eq!(secret["data"]["HTTPS_PROXY"], STANDARD.encode("http://u:hunter2@p"));
    }

    /// A definition in the store may have a more lenient schema than ours, so each field also gets values of other types.
    #[test]
    fn any_value_of_any_field_gives_a_job_or_a_refusal() {
        let definition = include_str!("../../api/apiserver/definitions/bundled/helmcharts.json");
        let definition: Value = serde_json::from_str(definition).unwrap();
        let fields = definition.pointer("/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties").unwrap();
        let values = json!([null, true, i64::MIN, i64::MAX, 1e300, "", "\"\n\0\u{10ffff}", "2562047h", "http://r", "QR==", [], [null],
            [{"name": "s", "keys": [1]}], {}, {"name": 1}, {"": null, "a": [{}]}]);
        for field in fields.as_object().unwrap().keys() {
            let mut jobs = 0;
            for value in values.as_array().unwrap() {
                let mut spec = json!({"chart": "c", "repo": "https://r"});
                spec[field] = value.clone();
                let chart = Chart { config: spec.clone(), ..chart(spec.clone()) };
                let commands = chart.check().and_then(|()| {
                    let inputs = crate::inputs::tests::inputs(&chart, &[])?;
                    crate::command::install(&chart, &crate::source::Source::of(&chart)?, &inputs, true, None)
                });
                jobs += usize::from(commands.is_ok());
                // A refused chart still needs a Job to be uninstalled.
                let (job, _) = job_and_secret(spec, &[]);
                assert_eq!(job["spec"]["template"]["spec"]["containers"][0]["name"], "helm", "{field}: {value}");
            }
            assert!(jobs > 0, "every value of {field} is refused");
        }
    }
}
