//! `AdmissionReview`: what a webhook is asked, and what its answer means.

use super::hook::Hook;
use crate::Request;
use crate::interfaces::{Form, GroupVersion};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use coracle_apimachinery::names;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// A question.
pub struct Review {
    pub uid: String,
    pub body: Bytes,
}

fn kind_value(kind: &GroupVersion) -> Value {
    json!({ "group": kind.group, "version": kind.version, "kind": kind.name })
}

fn resource_value(resource: &GroupVersion) -> Value {
    json!({ "group": resource.group, "version": resource.version, "resource": resource.name })
}

/// `request` of an AdmissionReview, without the objects: webhooks and expressions see the same. `own` is the form of the request,
/// `form` that which matched.
pub fn request_value(request: &Request<'_>, own: &Form, form: &Form) -> Value {
    let mut value = json!({
        "kind": kind_value(&form.kind),
        "resource": resource_value(&form.resource),
        "requestKind": kind_value(&own.kind),
        "requestResource": resource_value(&own.resource),
        "operation": request.operation.name(),
        "userInfo": request.identity.user().to_value(),
        "dryRun": request.dry_run,
        "options": request.options.cloned().unwrap_or(Value::Null),
    });
    for (key, text) in [
        ("subResource", request.subresource),
        ("requestSubResource", request.subresource),
        ("name", request.name),
        ("namespace", request.namespace),
    ] {
        if !text.is_empty() {
            value[key] = json!(text);
        }
    }
    value
}

impl Review {
    /// The question to a webhook about objects in the form that matched.
    ///
    /// # Errors
    /// The webhook understands no version of ours.
    pub fn new(hook: &Hook, mut request: Value, object: &Value, old: &Value) -> Result<Review, String> {
        let version = hook.review_version.ok_or(
            "could not create admission objects: webhook does not accept known AdmissionReview versions (v1, v1beta1)",
        )?;
        let uid = names::uuid();
        request["uid"] = json!(uid);
        // The objects may be large: they are written where they are.
        let mut body =
            format!("{{\"kind\":\"AdmissionReview\",\"apiVersion\":\"admission.k8s.io/{version}\",\"request\":");
        let fields = request.to_string();
        body.push_str(fields.strip_suffix('}').unwrap_or(&fields));
        for (key, object) in [("object", object), ("oldObject", old)] {
            body.push_str(&format!(",\"{key}\":"));
            body.push_str(&object.to_string());
        }
        body.push_str("}}");
        Ok(Review { uid, body: body.into() })
    }
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct Answer {
    api_version: String,
    kind: String,
    response: Option<Response>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct Response {
    uid: String,
    allowed: bool,
    status: Option<Value>,
    patch: Option<String>,
    patch_type: Option<String>,
    audit_annotations: Option<BTreeMap<String, String>>,
    warnings: Option<Vec<String>>,
}

/// What a webhook decided.
#[derive(Debug, Default, PartialEq)]
pub struct Verdict {
    pub allowed: bool,
    /// A `metav1.Status`, when it was refused and explained.
    pub status: Option<Value>,
    /// A JSON patch, if there is one.
    pub patch: Option<Vec<u8>>,
    pub annotations: BTreeMap<String, String>,
    pub warnings: Vec<String>,
}

impl Verdict {
    /// Reads an answer to `review`.
    ///
    /// # Errors
    /// It is none, in upstream's words.
    pub fn read(version: &str, uid: &str, mutates: bool, body: &[u8]) -> Result<Verdict, String> {
        let invalid = |why: String| Err(format!("received invalid webhook response: {why}"));
        let answer: Answer = match serde_json::from_slice(body) {
            Ok(answer) => answer,
            Err(error) => {
                return Err(format!("failed to call webhook: couldn't get version/kind; json parse error: {error}"));
            }
        };
        let Some(response) = answer.response else { return invalid("webhook response was absent".to_owned()) };
        let (patch, patch_type) = (response.patch.unwrap_or_default(), response.patch_type);
        // Nobody checked these while v1beta1 was all there was.
        if version == "v1" {
            if response.uid != uid {
                return invalid(format!("expected response.uid={uid:?}, got {:?}", response.uid));
            }
            if (answer.api_version.as_str(), answer.kind.as_str()) != ("admission.k8s.io/v1", "AdmissionReview") {
                let wanted = "admission.k8s.io/v1, Kind=AdmissionReview";
                return invalid(format!(
                    "expected webhook response of {wanted}, got {}, Kind={}",
                    answer.api_version, answer.kind
                ));
            }
            match (mutates, patch.is_empty(), &patch_type) {
                (true, false, None) => {
                    return invalid("webhook returned response.patch but not response.patchType".to_owned());
                }
                (true, true, Some(_)) => {
                    return invalid("webhook returned response.patchType but not response.patch".to_owned());
                }
                (false, false, _) => return invalid("validating webhook may not return response.patch".to_owned()),
                (false, true, Some(_)) => {
                    return invalid("validating webhook may not return response.patchType".to_owned());
                }
                _ => {}
            }
            if let Some(kind) = patch_type.filter(|kind| kind != "JSONPatch") {
                return Err(format!("unsupported patch type {kind:?}"));
            }
        }
        let patch = if mutates && !patch.is_empty() {
            Some(STANDARD.decode(&patch).map_err(|_| "failed to call webhook: response.patch is not valid base64")?)
        } else {
            None
        };
        Ok(Verdict {
            allowed: response.allowed,
            status: response.status.filter(Value::is_object),
            patch,
            annotations: response.audit_annotations.unwrap_or_default(),
            warnings: response.warnings.unwrap_or_default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(mutates: bool, response: Value) -> Result<Verdict, String> {
        let body = json!({ "apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response });
        Verdict::read("v1", "u", mutates, body.to_string().as_bytes())
    }

    #[test]
    fn answers_are_checked_as_upstream_checks_them() {
        assert!(read(false, json!({ "uid": "u", "allowed": true })).unwrap().allowed);
        let patched = read(true, json!({ "uid": "u", "allowed": true, "patch": "W10=", "patchType": "JSONPatch" }));
        assert_eq!(patched.unwrap().patch.unwrap(), b"[]");
        let refused = |mutates, response| read(mutates, response).unwrap_err();
        assert_eq!(
            refused(false, json!({ "uid": "x" })),
            "received invalid webhook response: expected response.uid=\"u\", got \"x\""
        );
        assert!(
            refused(true, json!({ "uid": "u", "patch": "W10=" })).contains("response.patch but not response.patchType")
        );
        assert!(refused(false, json!({ "uid": "u", "patch": "W10=" })).contains("may not return response.patch"));
        assert!(refused(false, Value::Null).contains("webhook response was absent"));
        assert!(Verdict::read("v1", "u", false, b"<html>").unwrap_err().starts_with("failed to call webhook"));
    }
}
