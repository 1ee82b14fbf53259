//! Empty lists and maps. Upstream tells them from absent ones while it validates, but not in its store, which holds protobuf.

use crate::encoding::codec;
use crate::routing::call::Call;
use bytes::Bytes;
use coracle_apimachinery::field::{ErrorList, ErrorType, FieldError};
use coracle_apimachinery::json::from_slice;
use coracle_schema::node::{Kind, Schema, TypeId};
use coracle_strategy::declarative;
use serde_json::Value;

/// A larger body is not held in memory for the sake of an error text.
const KEPT_MAX: usize = 16 * 1024;

/// What [`restate`] needs of a request's body.
pub fn keep(body: &Bytes) -> Bytes {
    if body.len() <= KEPT_MAX { body.clone() } else { Bytes::new() }
}

/// Shows `[]` or `{}` instead of `null` in errors about a field that the JSON `body` has as empty. Decoding has dropped it.
pub fn restate(kind: &str, body: &[u8], errors: &mut ErrorList) {
    let Ok(sent) = from_slice::<Value>(body) else { return };
    let shows_absence = |error: &FieldError| {
        matches!(error.kind, ErrorType::Invalid | ErrorType::NotSupported)
            && error.value.as_deref() == Some("null")
            && *error != declarative::immutable(error.field.as_str())
    };
    for error in errors.iter_mut().filter(|error| shows_absence(error)) {
        // The one error that shows another field than it names.
        let path = if kind == "Ingress" && error.field == "spec" { "spec.rules" } else { error.field.as_str() };
        match sent.pointer(&format!("/{}", path.replace(['.', '['], "/").replace(']', ""))) {
            Some(Value::Array(items)) if items.is_empty() => error.value = Some("[]".to_owned()),
            Some(Value::Object(entries)) if entries.is_empty() => error.value = Some("{}".to_owned()),
            _ => {}
        }
    }
}

/// Makes `null` of empty lists that Go always writes, unless the stored object has `[]`: the notation is never a change.
pub fn unify(call: &Call<'_>, object: &mut Value, old: Option<&Value>) {
    let kind = call.storage_kind();
    if call.resource.has_protobuf()
        && let Ok(root) = codec::type_of(kind)
    {
        unify_struct(kind.schema, root, object, old.unwrap_or(&Value::Null));
    }
}

/// Items of lists stay as they are: a ReplicaSet's copy of a stored pod template must equal the original.
fn unify_struct(schema: &Schema, id: TypeId, value: &mut Value, old: &Value) {
    let is_empty_list = |value: &Value| value.as_array().is_some_and(Vec::is_empty);
    for (name, value) in value.as_object_mut().into_iter().flatten() {
        let is_empty = value.is_null() || is_empty_list(value);
        if !(is_empty || value.is_object()) || matches!(name.as_str(), "metadata" | "status") {
            continue;
        }
        let Some(field) = schema.field(id, name) else { continue };
        let old = &old[name.as_str()];
        match schema.kind(field.node) {
            Kind::Struct => unify_struct(schema, field.node, value, old),
            Kind::List if is_empty && !field.pointer => {
                *value = if is_empty_list(old) { old.clone() } else { Value::Null };
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::Harness;
    use serde_json::json;

    #[tokio::test]
    async fn an_error_shows_an_empty_value_as_it_was_sent() {
        let h = Harness::new();
        let template = json!({"metadata": {"labels": {}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        let deployment = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template});
        for (group, plural, spec, expected) in [
            ("networking.k8s.io", "ingresses", json!({"rules": []}), "spec: Invalid value: []"),
            ("networking.k8s.io", "ingresses", json!({}), "spec: Invalid value: null"),
            ("apps", "deployments", deployment, "labels: Invalid value: {}"),
        ] {
            let path = format!("/apis/{group}/v1/namespaces/default/{plural}");
            let (_, refused) = h.post(&path, json!({"metadata": {"name": "x"}, "spec": spec})).await;
            assert!(refused["message"].as_str().unwrap().contains(expected), "{refused}");
        }
    }
}
