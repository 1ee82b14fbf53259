use std::path::Path;
use std::sync::Arc;

use coracle_apimachinery::field::ErrorList;
use coracle_auth::{Authorizer, Identity};
use coracle_common::dns::resolve::Resolver;
use coracle_storage::backend::memory;
use serde_json::{Value, json};

use super::Directory;
use crate::interfaces::testing::ConfigMapsOnly;
use crate::plugins::{Plugin, Plugins};
use crate::{Admission, Operation, Request};

const API_VERSION: &str = "admissionregistration.k8s.io/v1";

fn open(plugin: Plugin, kind: &str, directory: &Path) -> Result<Directory, String> {
    let document = json!({ "apiVersion": "apiserver.config.k8s.io/v1", "kind": kind, "staticManifestsDir": directory });
    Directory::open(plugin, &document, |_| ErrorList::new()).map(Option::unwrap)
}

fn policies(directory: &Path) -> Result<Directory, String> {
    open(Plugin::ValidatingAdmissionPolicy, "ValidatingAdmissionPolicyConfiguration", directory)
}

fn object(kind: &str, spec: Value) -> Value {
    json!({ "apiVersion": API_VERSION, "kind": kind, "metadata": { "name": "a.static.k8s.io" }, "spec": spec })
}

/// A policy that refuses everything with this message, and its binding.
fn refusing(message: &str) -> String {
    let rule = json!({ "apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": ["*"] });
    let validations = json!([{ "expression": "false", "message": message }]);
    let policy = json!({ "matchConstraints": { "resourceRules": [rule] }, "validations": validations });
    let binding = json!({ "policyName": "a.static.k8s.io", "validationActions": ["Deny"] });
    let list =
        json!({ "apiVersion": "v1", "kind": "List", "items": [object("ValidatingAdmissionPolicyBinding", binding)] });
    format!("{}\n---\n{list}\n", object("ValidatingAdmissionPolicy", policy))
}

/// Why the creation of a cluster-scoped object is refused; empty if it is not.
async fn refusal(admission: &Admission, group: &str, resource: &str) -> String {
    let mut request = Request {
        identity: &Identity::in_process("jane", &[]),
        operation: Operation::Create,
        group,
        version: "v1",
        resource,
        subresource: "",
        kind: "Any",
        namespace: "",
        name: "c",
        object: &mut json!({ "metadata": { "name": "c" } }),
        old: None,
        dry_run: false,
        options: None,
        interfaces: &ConfigMapsOnly,
    };
    admission.admit(&mut request).await.err().map(|status| status.message().to_owned()).unwrap_or_default()
}

#[tokio::test]
async fn static_policies_guard_admission_itself_and_follow_their_valid_files() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("policy.YAML");
    std::fs::write(&file, refusing("first")).unwrap();
    std::fs::write(directory.path().join("notes.txt"), "{").unwrap();
    let mut plugins = Plugins::default();
    plugins.manifests.push(policies(directory.path()).unwrap());
    let backend = memory::backend();
    let authorizer = Authorizer::new(backend.store().clone());
    let admission = Admission::with_plugins(backend, authorizer, Resolver::new("/dev/null".into()), Arc::new(plugins));
    let own = async || refusal(&admission, "admissionregistration.k8s.io", "validatingadmissionpolicies").await;
    assert!(own().await.ends_with("denied request: first"));
    assert_eq!(refusal(&admission, "authentication.k8s.io", "tokenreviews").await, "");

    for (content, message) in [("kind: [".to_owned(), "first"), (refusing("second"), "second")] {
        std::fs::write(&file, content).unwrap();
        admission.manifests()[0].reload();
        assert!(own().await.ends_with(message));
    }
    std::fs::remove_file(&file).unwrap();
    admission.manifests()[0].reload();
    assert_eq!(own().await, "");
}

#[test]
fn one_fault_refuses_a_directory() {
    let directory = tempfile::tempdir().unwrap();
    let (file, good) = (directory.path().join("a.yaml"), refusing("no"));
    for (content, error) in [
        (good.replace(".static.k8s.io", ""), "must have a name ending with \".static.k8s.io\""),
        (good.replace("\"message\"", "\"massage\""), "unknown field \"spec.validations[0].massage\""),
        (good.replace("\"items\"", "\"item\""), "items: expected a list"),
        (good.replace("\"validations\"", "\"paramKind\":{},\"validations\""), "spec.paramKind is not supported"),
        (good.replace("\"policyName\":\"a", "\"policyName\":\"b"), "does not exist in the manifest directory"),
        (good.replace("ValidatingAdmission", "MutatingAdmission"), "line 1: unsupported kind"),
        (format!("{good}---\n{good}"), "duplicate name"),
    ] {
        std::fs::write(&file, content).unwrap();
        let found = policies(directory.path()).unwrap_err();
        assert!(found.contains(error), "{found}");
    }
    std::fs::remove_file(&file).unwrap();
    std::fs::write(file.with_added_extension("txt"), good).unwrap();
    assert!(policies(directory.path()).unwrap_err().contains("a.yaml.txt: its name does not end in .yaml"));
    assert!(policies(Path::new("relative")).unwrap_err().contains("must be an absolute file path"));
    assert!(policies(&directory.path().join("absent")).is_err());
}

#[test]
fn static_webhooks_get_defaults_and_need_a_url() {
    let directory = tempfile::tempdir().unwrap();
    let load = |client: Value| {
        let webhooks = json!([{ "name": "a.example.com", "clientConfig": client }]);
        let item = json!({ "metadata": { "name": "a.static.k8s.io" }, "webhooks": webhooks });
        let list = json!({ "apiVersion": API_VERSION, "kind": "MutatingWebhookConfigurationList", "items": [item] });
        std::fs::write(directory.path().join("a.json"), list.to_string()).unwrap();
        open(Plugin::MutatingAdmissionWebhook, "WebhookAdmissionConfiguration", directory.path())
    };
    let configured = load(json!({ "url": "https://hook.invalid/" })).unwrap().configured();
    assert!(configured.mutating_webhooks[0].criteria.namespaces.is_some());
    let error = load(json!({ "service": { "namespace": "a", "name": "b" } })).unwrap_err();
    assert!(error.contains("use clientConfig.url instead"), "{error}");
}
