//! The administrator chooses admission plug-ins and the defaults of Pod Security.

use serde_json::json;

use super::identity::{assert_refused, file_flag};
use crate::assert_eventually;
use crate::harness::Server;

#[test]
fn a_hardened_server_restricts_unlabelled_namespaces_and_runs_the_chosen_plugins() {
    let limits = json!({ "apiVersion": "eventratelimit.admission.k8s.io/v1alpha1", "kind": "Configuration",
        "limits": [{ "type": "Namespace", "qps": 1, "burst": 1 }] });
    let (limits, _) = file_flag("", limits);
    let config = json!({ "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AdmissionConfiguration", "plugins": [
        { "name": "EventRateLimit", "path": limits.path().file_name().unwrap().to_str() },
        { "name": "PodSecurity", "configuration": {
            "apiVersion": "pod-security.admission.config.k8s.io/v1", "kind": "PodSecurityConfiguration",
            "defaults": { "enforce": "restricted", "enforce-version": "v1.30" },
            "exemptions": { "namespaces": ["kube-system"], "usernames": ["trusted"] },
        } },
    ] });
    let (_file, flag) = file_flag("admission-control-config-file", &config);
    let enable = "enable-admission-plugins=NodeRestriction,AlwaysPullImages,DenyServiceExternalIPs,EventRateLimit";
    let disable = "--disable-admission-plugins=DefaultTolerationSeconds,ServiceAccount";
    let server = Server::start(&["--disable-agent", &flag, "--kube-apiserver-arg", enable, disable]);
    let kubectl = |line: &str| server.kubectl_try(&line.split(' ').collect::<Vec<_>>());

    assert!(kubectl("run a --image=a:1").unwrap_err().contains("violates PodSecurity \"restricted:v1.30\""));
    kubectl("run a --image=a:1 -n kube-system").unwrap();
    kubectl("run a --image=a:1 --as=trusted --as-group=system:masters").unwrap();
    kubectl("label namespace default pod-security.kubernetes.io/enforce=baseline").unwrap();
    let shown = kubectl("run b --image=a:1 -o jsonpath={..imagePullPolicy}{.spec.tolerations}{.spec.volumes}");
    assert_eq!(shown.unwrap(), "Always");
    assert!(kubectl("expose pod b --port=80 --external-ip=192.0.2.1").unwrap_err().contains("external IPs is denied"));
    let event = json!({ "apiVersion": "v1", "kind": "Event", "metadata": { "generateName": "e" }, "involvedObject": { "namespace": "default" } });
    let (events, _) = file_flag("", event.to_string().repeat(5));
    let create = format!("create --validate=false -f {}", events.path().display());
    let limited = assert_eventually!(60, "events are limited", kubectl(&create).err().ok_or(String::new()));
    assert!(limited.contains("limit reached on type Namespace for key default"), "{limited}");

    let (_wrong, wrong) =
        file_flag("admission-control-config-file", config.to_string().replace("restricted", "strict"));
    assert_refused(&server, &[&wrong], "defaults.enforce \"strict\": must be one of");
    assert_refused(&server, &["--enable-admission-plugins=PodNodeSelector"], "no such plug-in");
    assert_refused(&server, &["--disable-admission-plugins=NodeRestriction"], "cannot be disabled");
    assert_refused(&server, &["--disable-admission-plugins=PodSecurity"], "the plug-in is not enabled");
}

#[test]
fn static_policies_protect_admission_itself_and_are_reloaded() {
    let directory = tempfile::tempdir().unwrap();
    let write = |expression: &str| {
        let object = |kind: &str, spec: serde_json::Value| {
            json!({ "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind,
                "metadata": { "name": "keep.static.k8s.io" }, "spec": spec })
        };
        let rule = json!({ "apiGroups": ["admissionregistration.k8s.io"], "apiVersions": ["*"], "operations": ["DELETE"],
            "resources": ["validatingadmissionpolicybindings"] });
        let policy =
            json!({ "matchConstraints": { "resourceRules": [rule] }, "validations": [{ "expression": expression }] });
        let binding = json!({ "policyName": "keep.static.k8s.io", "validationActions": ["Deny"] });
        let (policy, binding) =
            (object("ValidatingAdmissionPolicy", policy), object("ValidatingAdmissionPolicyBinding", binding));
        std::fs::write(directory.path().join("keep.yaml"), format!("{policy}\n---\n{binding}\n")).unwrap();
    };
    write("false");
    let config = json!({ "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AdmissionConfiguration", "plugins": [
        { "name": "ValidatingAdmissionPolicy", "configuration": { "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "ValidatingAdmissionPolicyConfiguration", "staticManifestsDir": directory.path() } },
    ] });
    let (_file, flag) = file_flag("admission-control-config-file", &config);
    let server = Server::start(&["--disable-agent", &flag]);
    let binding = json!({ "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicyBinding",
        "metadata": { "name": "b" }, "spec": { "policyName": "p", "validationActions": ["Deny"] } });
    let (binding, _) = file_flag("", binding);
    server.kubectl_try(&["create", "-f", binding.path().to_str().unwrap()]).unwrap();
    let delete = || server.kubectl_try(&["delete", "validatingadmissionpolicybinding", "b"]);
    assert!(delete().unwrap_err().contains("'keep.static.k8s.io' denied request"));

    write("true");
    assert_eventually!(60, "the changed policy is in force", delete());
    write("1 +");
    assert_refused(&server, &[&flag], "compilation failed");
}
