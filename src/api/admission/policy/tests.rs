use crate::interfaces::testing::ConfigMapsOnly;
use crate::{Admission, Operation, Request};
use coracle_auth::{Authorizer, Identity};
use coracle_common::dns::resolve::Resolver;
use coracle_storage::backend::{StoreHandle, memory};
use coracle_store::{Op, Txn};
use serde_json::{Value, json};

/// A store in memory and the admission over it.
struct Scene {
    backend: StoreHandle,
    admission: Admission,
}

impl Scene {
    /// A cluster with one policy of a kind (`validating` or `mutating`), bound to everything.
    async fn new(kind: &str, mut spec: Value, binding: Value) -> Scene {
        let backend = memory::backend();
        let authorizer = Authorizer::new(backend.store().clone());
        let admission = Admission::new(backend.clone(), authorizer, Resolver::new("/dev/null".into()));
        let scene = Scene { backend, admission };
        let rule = json!({ "apiGroups": [""], "apiVersions": ["v1"], "operations": ["*"], "resources": ["*"] });
        spec["matchConstraints"] = json!({ "resourceRules": [rule] });
        let group = "/registry/admissionregistration.k8s.io";
        scene
            .put(&format!("{group}/{kind}admissionpolicies/p"), json!({ "metadata": { "name": "p" }, "spec": spec }))
            .await;
        let binding = json!({ "metadata": { "name": "b" }, "spec": binding });
        scene.put(&format!("{group}/{kind}admissionpolicybindings/b"), binding).await;
        scene.put("/registry/core/namespaces/a", json!({ "metadata": { "name": "a", "labels": { "l": "x" } } })).await;
        scene
    }

    async fn put(&self, key: &str, object: Value) {
        let op = Op::Put { key: key.to_owned().into(), value: object.to_string().into(), lease: 0 };
        self.backend.txn(Txn { then: vec![op], ..Txn::default() }).await.unwrap();
    }

    /// What becomes of a new ConfigMap, or the message of its refusal.
    async fn create(&self, data: Value) -> Result<Value, String> {
        let mut object = json!({ "metadata": { "name": "c", "namespace": "a" }, "data": data });
        let mut request = Request {
            identity: &Identity::in_process("jane", &[]),
            operation: Operation::Create,
            group: "",
            version: "v1",
            resource: "configmaps",
            subresource: "",
            kind: "ConfigMap",
            namespace: "a",
            name: "c",
            object: &mut object,
            old: None,
            dry_run: false,
            options: None,
            interfaces: &ConfigMapsOnly,
        };
        self.admission.admit(&mut request).await.map_err(|status| status.message().to_owned())?;
        Ok(object)
    }
}

#[tokio::test]
async fn a_policy_refuses_with_the_message_that_it_computes() {
    let validation = json!({
        "expression": "variables.count <= int(params.data.max)",
        "messageExpression": "'at most ' + params.data.max + ' in ' + request.namespace",
    });
    let spec = json!({
        "failurePolicy": "Fail",
        "paramKind": { "apiVersion": "v1", "kind": "ConfigMap" },
        "matchConditions": [{ "name": "m", "expression": "request.userInfo.username != 'admin'" }],
        "variables": [{ "name": "count", "expression": "size(object.data)" }],
        "validations": [validation, { "expression": "namespaceObject.metadata.labels.l == 'x'" }],
    });
    let param = json!({ "name": "limits", "parameterNotFoundAction": "Deny" });
    let binding = json!({ "policyName": "p", "paramRef": param, "validationActions": ["Deny"] });
    let scene = Scene::new("validating", spec, binding).await;
    assert!(scene.create(json!({ "a": "", "b": "" })).await.is_ok());
    assert_eq!(
        scene.create(json!({ "a": "", "b": "", "c": "" })).await.unwrap_err(),
        "configmaps \"c\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'b' denied request: at most 2 in a"
    );
}

#[tokio::test]
async fn an_expression_without_end_ends_and_refuses() {
    let mut expression = "true".to_owned();
    for name in ["a", "b", "c", "d", "e", "f"] {
        expression = format!("object.data.all({name}, {expression})");
    }
    let spec = json!({ "failurePolicy": "Fail", "validations": [{ "expression": expression }] });
    let scene = Scene::new("validating", spec, json!({ "policyName": "p", "validationActions": ["Deny"] })).await;
    let data: Value = (0..200).map(|n| (n.to_string(), json!(""))).collect::<serde_json::Map<_, _>>().into();
    let refused = scene.create(data).await.unwrap_err();
    assert!(refused.contains("actual cost limit exceeded"), "{refused}");
    assert!(scene.create(json!({ "a": "" })).await.is_ok());
}

#[tokio::test]
async fn policies_change_objects_by_patch_and_by_configuration() {
    let patch = "[JSONPatch{op: 'add', path: '/data/' + jsonpatch.escapeKey('a/b'), value: 'x'}]";
    let apply = "Object{data: {'c': object.data['a/b'] + 'y'}}";
    let spec = json!({ "failurePolicy": "Fail", "reinvocationPolicy": "Never", "mutations": [
        { "patchType": "JSONPatch", "jsonPatch": { "expression": patch } },
        { "patchType": "ApplyConfiguration", "applyConfiguration": { "expression": apply } },
    ] });
    let scene = Scene::new("mutating", spec, json!({ "policyName": "p" })).await;
    let changed = scene.create(json!({ "z": "1" })).await.unwrap();
    assert_eq!(changed["data"], json!({ "z": "1", "a/b": "x", "c": "xy" }));
}
