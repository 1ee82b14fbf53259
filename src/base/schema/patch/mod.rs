//! The three kinds of patch. Server-side apply is [`super::managed`].

mod json;
mod strategic;

use coracle_apimachinery::field::FieldError;
use coracle_apimachinery::status::Status;
use http::StatusCode;
use serde_json::{Map, Value};

use super::decode::{Decoded, FieldValidation};
use super::node::{Schema, TypeId};
use super::{default, generic, typed};
pub use json::Failure as JsonPatchError;

/// Which patch a body is, by its content type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchKind {
    /// `application/json-patch+json`, RFC 6902.
    Json,
    /// `application/merge-patch+json`, RFC 7386.
    Merge,
    /// `application/strategic-merge-patch+json`
    Strategic,
}

/// A patch that cannot be applied. `Display` is upstream's message; for `Invalid` it is the detail of the cause, and the message is
/// ` "" is invalid: patch: Invalid value: "VALUE": DETAIL` (value quoted).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// 400 `BadRequest`.
    #[error("{0}")]
    BadRequest(String),
    /// 413 `RequestEntityTooLarge`.
    #[error("{0}")]
    TooLarge(String),
    /// 422 `Invalid` with empty details. Upstream keeps the reason to itself; here it is for the log.
    #[error("the server rejected our request due to an error in our request")]
    Unprocessable(String),
    /// 422 `Invalid` with one cause: `field.Invalid("patch", value, detail)`, of no kind and no name.
    #[error("{detail}")]
    Invalid { value: String, detail: String },
    /// 500 without a reason: upstream passes these on as they are.
    #[error("{0}")]
    Internal(String),
}

/// Upstream's bound on the number of operations.
const MAX_JSON_PATCH_OPERATIONS: usize = 10_000;

/// Applies a patch to an object in Go form; gives the new object in Go form with defaults, and warnings.
///
/// `apiVersion` and `kind` cannot be changed by a patch.
///
/// # Errors
/// See [`PatchError`].
pub fn apply(
    schema: &Schema,
    id: TypeId,
    kind: PatchKind,
    current: &Value,
    body: &[u8],
    validation: FieldValidation,
) -> Result<Decoded, PatchError> {
    let strict = validation != FieldValidation::Ignore;
    let document = || match kind {
        PatchKind::Json => json_patch(current, body, strict),
        PatchKind::Merge => merge_patch(current, body, strict),
        PatchKind::Strategic => strategic_patch(schema, id, current, body),
    };
    let invalid = |patched: &Value, detail: String| {
        // What `field.Invalid` shows as the bad value.
        let value = match generic::parse_object(body) {
            Ok((patch, _)) if kind == PatchKind::Strategic => go_print(&Value::Object(patch)),
            _ => patched.to_string(),
        };
        PatchError::Invalid { value, detail }
    };
    let (patched, mut found) = document()?;
    check_kind(current, &patched).map_err(|detail| invalid(&patched, detail))?;
    if !strict {
        found.clear();
    }
    // Decoding consumes the document, so that no third copy of the object exists. An error builds the document again.
    let mut value = into_go_form(schema, id, patched, validation, &mut found).map_err(|detail| match document() {
        Ok((patched, _)) => invalid(&patched, detail),
        Err(error) => error,
    })?;
    default::apply(schema, id, &mut value);
    Ok(Decoded { value, warnings: found })
}

/// Decodes a patched document and adds the strict findings to `found`. The error is the detail of [`PatchError::Invalid`].
fn into_go_form(
    schema: &Schema,
    id: TypeId,
    patched: Value,
    validation: FieldValidation,
    found: &mut Vec<String>,
) -> Result<Value, String> {
    let value = if typed::is_go_form(schema, id, &patched) {
        patched
    } else {
        let strict = validation != FieldValidation::Ignore;
        let (value, findings) = typed::decode(schema, id, strict, patched).map_err(|e| e.to_string())?;
        if let Some(detail) = findings.error {
            return Err(detail);
        }
        found.extend(findings.strict);
        value
    };
    if validation == FieldValidation::Strict && !found.is_empty() {
        return Err(format!("strict decoding error: {}", found.join(", ")));
    }
    Ok(value)
}

/// The patched document, not yet of any type, and what a strict reader found in the patch.
type Patched = Result<(Value, Vec<String>), PatchError>;

/// Runs the operations of a JSON patch that a webhook or policy made.
///
/// # Errors
/// The first operation that fails; [`JsonPatchError::TestFailed`] when the patch is not for this document.
pub fn run_operations(document: &Value, patch: Value) -> Result<Value, JsonPatchError> {
    json::apply(document.clone(), &json::operations(patch).map_err(JsonPatchError::Operation)?)
}

fn json_patch(current: &Value, body: &[u8], strict: bool) -> Patched {
    let context = |e: String| if strict { format!("error decoding patch: {e}") } else { e };
    let (patch, _) = generic::parse(body).map_err(|e| PatchError::BadRequest(context(e)))?;
    // Upstream's strict pass decodes into another Go type.
    let typed = |e: String| if strict { e.replace("jsonpatch.Patch", "[]handlers.jsonPatchOp") } else { e };
    let operations = json::operations(patch).map_err(|e| PatchError::BadRequest(context(typed(e))))?;
    if operations.len() > MAX_JSON_PATCH_OPERATIONS {
        return Err(PatchError::TooLarge(format!(
            "The allowed maximum operations in a JSON patch is {MAX_JSON_PATCH_OPERATIONS}, got {}",
            operations.len()
        )));
    }
    let found = if strict { json::strict_findings(&operations) } else { Vec::new() };
    let patched = json::apply(current.clone(), &operations).map_err(|failure| match failure {
        json::Failure::Operation(text) => PatchError::Unprocessable(text),
        json::Failure::TestFailed(_) => PatchError::Unprocessable(failure.to_string()),
        json::Failure::Limit(text) => PatchError::TooLarge(text),
    })?;
    Ok((patched, found))
}

fn merge_patch(current: &Value, body: &[u8], strict: bool) -> Patched {
    if strict {
        let context = |e: String| PatchError::BadRequest(format!("error decoding patch: {e}"));
        let (patch, found) = generic::parse_object(body).map_err(context)?;
        return Ok((merge(current.clone(), Value::Object(patch)), found));
    }
    let bad = || PatchError::BadRequest("Invalid JSON Patch".to_owned());
    let (patch, _) = generic::parse(body).map_err(|_| bad())?;
    if !(patch.is_object() || patch.is_array()) {
        return Err(bad());
    }
    Ok((merge(current.clone(), patch), Vec::new()))
}

fn strategic_patch(schema: &Schema, id: TypeId, current: &Value, body: &[u8]) -> Patched {
    let (patch, found) = generic::parse_object(body).map_err(PatchError::BadRequest)?;
    let original = current.as_object().cloned().unwrap_or_default();
    let mut patched = strategic::apply(schema, id, original, patch)?;
    // Upstream decodes into the type of the URL, whatever these are. Ansible sends those of the workload to `scale`.
    for key in ["apiVersion", "kind"] {
        if patched.get(key).is_none_or(Value::is_string) {
            patched.insert(key.to_owned(), current[key].clone());
        }
    }
    Ok((Value::Object(patched), found))
}

/// RFC 7386.
pub fn merge(target: Value, patch: Value) -> Value {
    let Value::Object(patch) = patch else { return patch };
    let mut target = match target {
        Value::Object(map) => map,
        _ => Map::new(),
    };
    for (key, value) in patch {
        if value.is_null() {
            target.remove(&key);
        } else {
            let old = target.remove(&key).unwrap_or(Value::Null);
            target.insert(key, merge(old, value));
        }
    }
    Value::Object(target)
}

fn check_kind(current: &Value, patched: &Value) -> Result<(), String> {
    let text = |value: &Value, key: &str| value.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
    if !patched.is_object() {
        return Ok(());
    }
    let (kind, version) = (text(patched, "kind"), text(patched, "apiVersion"));
    if kind.is_empty() {
        return Err(format!("Object 'Kind' is missing in '{patched}'"));
    }
    if version.is_empty() {
        return Err(format!("Object 'apiVersion' is missing in '{patched}'"));
    }
    if kind != text(current, "kind") || version != text(current, "apiVersion") {
        return Err(format!(
            "no kind {kind:?} is registered for version {version:?} in scheme \"pkg/runtime/scheme.go:111\""
        ));
    }
    Ok(())
}

/// Go's `%v` of a decoded JSON value.
pub(super) fn go_print(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::Bool(b) => b.to_string(),
        Value::Number(n) => n.to_string(),
        Value::String(s) => s.clone(),
        Value::Array(items) => format!("[{}]", items.iter().map(go_print).collect::<Vec<_>>().join(" ")),
        Value::Object(map) => {
            let entries: Vec<String> = map.iter().map(|(k, v)| format!("{k}:{}", go_print(v))).collect();
            format!("map[{}]", entries.join(" "))
        }
    }
}

impl From<PatchError> for Status {
    fn from(error: PatchError) -> Status {
        match error {
            PatchError::BadRequest(text) => Status::bad_request(text),
            PatchError::TooLarge(text) => Status::too_large(text),
            // What was wrong stays here: upstream's generic answer has one text for all.
            PatchError::Unprocessable(_) => Status::new(
                StatusCode::UNPROCESSABLE_ENTITY,
                "Invalid",
                "the server rejected our request due to an error in our request",
            )
            .with_empty_details(),
            PatchError::Invalid { value, detail } => {
                Status::invalid("", "", "", &[FieldError::invalid("patch", value, detail)])
            }
            PatchError::Internal(text) => Status::new(StatusCode::INTERNAL_SERVER_ERROR, "", text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builtin;
    use serde_json::json;

    fn deployment() -> Value {
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "labels": {"a": "1", "b": "2"}},
            "spec": {"replicas": 1, "template": {"spec": {"containers": [{"name": "a", "image": "x:1"}]}}}})
    }

    fn patched(kind: PatchKind, body: &str, validation: FieldValidation) -> Result<Decoded, PatchError> {
        let schema = builtin();
        let id = schema.by_gvk("apps", "v1", "Deployment").unwrap();
        apply(schema, id, kind, &deployment(), body.as_bytes(), validation)
    }

    #[test]
    fn a_merge_patch_sets_and_removes() {
        let body = r#"{"metadata":{"labels":{"a":null,"c":"3"}},"spec":{"replicas":5}}"#;
        let value = patched(PatchKind::Merge, body, FieldValidation::Strict).unwrap().value;
        assert_eq!(value["metadata"]["labels"], json!({"b": "2", "c": "3"}));
        assert_eq!(
            (&value["spec"]["replicas"], &value["spec"]["strategy"]["type"]),
            (&json!(5), &json!("RollingUpdate"))
        );
    }

    #[test]
    fn unknown_fields_in_a_patch_warn_or_fail() {
        let body = r#"{"spec":{"foo":1}}"#;
        for kind in [PatchKind::Merge, PatchKind::Strategic] {
            let warned = patched(kind, body, FieldValidation::Warn).unwrap();
            assert_eq!(warned.warnings, [r#"unknown field "spec.foo""#]);
            assert!(patched(kind, body, FieldValidation::Ignore).unwrap().warnings.is_empty());
        }
        let error = patched(PatchKind::Strategic, body, FieldValidation::Strict).unwrap_err();
        let detail = r#"strict decoding error: unknown field "spec.foo""#.to_owned();
        assert_eq!(error, PatchError::Invalid { value: "map[spec:map[foo:1]]".to_owned(), detail });
    }

    #[test]
    fn a_wrong_type_is_invalid() {
        let error = patched(PatchKind::Merge, r#"{"spec":{"replicas":"x"}}"#, FieldValidation::Warn).unwrap_err();
        assert_eq!(
            error.to_string(),
            "json: cannot unmarshal string into Go struct field DeploymentSpec.spec.replicas of type int32"
        );
        assert!(matches!(error, PatchError::Invalid { .. }));
    }

    #[test]
    fn malformed_bodies_are_bad_requests() {
        for (kind, body, text) in [
            (PatchKind::Merge, "{", "error decoding patch: unexpected end of JSON input"),
            (PatchKind::Json, "{", "error decoding patch: unexpected end of JSON input"),
            (PatchKind::Strategic, "[]", "json: cannot unmarshal array into Go value of type map[string]interface {}"),
        ] {
            let error = patched(kind, body, FieldValidation::Warn).unwrap_err();
            assert_eq!(error, PatchError::BadRequest(text.to_owned()));
        }
    }

    #[test]
    fn the_kind_cannot_be_patched() {
        let body = r#"{"apiVersion":"v1","kind":"Pod","spec":{"replicas":2}}"#;
        let value = patched(PatchKind::Strategic, body, FieldValidation::Strict).unwrap().value;
        assert_eq!(
            json!([value["apiVersion"], value["kind"], value["spec"]["replicas"]]),
            json!(["apps/v1", "Deployment", 2])
        );
        let error = patched(PatchKind::Merge, r#"{"kind":"Pod"}"#, FieldValidation::Warn).unwrap_err();
        assert!(matches!(error, PatchError::Invalid { .. }));
    }

    #[test]
    fn a_json_patch_runs_its_operations() {
        let body = r#"[{"op":"test","path":"/spec/replicas","value":1},{"op":"replace","path":"/spec/replicas","value":3},
            {"op":"add","path":"/metadata/labels/x~1y","value":"z"},{"op":"remove","path":"/metadata/labels/a"}]"#;
        let value = patched(PatchKind::Json, body, FieldValidation::Strict).unwrap().value;
        assert_eq!(value["spec"]["replicas"], 3);
        assert_eq!(value["metadata"]["labels"], json!({"b": "2", "x/y": "z"}));
    }
}
