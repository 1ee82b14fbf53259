//! The verb patch: JSON patch, merge patch, strategic merge patch and server-side apply, all of them on the request's version.

use super::metadata;
use super::write;
use crate::encoding::codec::{self, Kind};
use crate::routing::call::Call;
use crate::routing::options::WriteOptions;
use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_schema as schema;
use coracle_schema::managed;
use coracle_schema::patch::PatchKind;
use coracle_storage::object::meta;
use coracle_strategy::built_in::Component;
use http::{HeaderMap, Response, header};
use serde::de::IgnoredAny;
use serde_json::Value;
use std::borrow::Cow;

/// Patches of custom resources: their schemas say nothing of strategic merges.
const CUSTOM_PATCHES: [&str; 3] =
    ["application/json-patch+json", "application/merge-patch+json", "application/apply-patch+yaml"];

/// What a body does to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    Patch(PatchKind),
    Apply,
}

fn method(headers: &HeaderMap) -> Result<Method, Status> {
    let text = headers.get(header::CONTENT_TYPE).and_then(|h| h.to_str().ok()).unwrap_or_default();
    match text.split(';').next().unwrap_or_default().trim() {
        "application/json-patch+json" => Ok(Method::Patch(PatchKind::Json)),
        "application/merge-patch+json" => Ok(Method::Patch(PatchKind::Merge)),
        "application/strategic-merge-patch+json" => Ok(Method::Patch(PatchKind::Strategic)),
        "application/apply-patch+yaml" => Ok(Method::Apply),
        _ => Err(Status::unsupported_patch()),
    }
}

/// A patch as it was sent.
pub struct Request {
    pub method: Method,
    pub options: WriteOptions,
    bytes: Bytes,
}

/// Reads the patch of a call.
///
/// # Errors
/// 415 for an unknown kind of patch, 422 for wrong options, 400 for malformed JSON.
pub async fn read(call: &Call<'_>, body: Body) -> Result<Request, Status> {
    let method = method(call.headers)?;
    if method == Method::Patch(PatchKind::Strategic) && call.resource.definition().is_some() {
        return Err(Status::unsupported_media_type(&CUSTOM_PATCHES));
    }
    let mut options = WriteOptions::new(call.query, "PatchOptions", method == Method::Apply)?;
    options.applied = method == Method::Apply;
    let bytes = body.collect(codec::BODY_MAX).await?;
    if method != Method::Apply && serde_json::from_slice::<IgnoredAny>(&bytes).is_err() {
        return Err(Status::bad_request("invalid JSON patch"));
    }
    Ok(Request { method, options, bytes })
}

/// The verb patch, also of status-like subresources.
pub async fn patch(call: &Call<'_>, body: Body) -> Result<Response<Body>, Status> {
    let request = read(call, body).await?;
    let now = metadata::now();
    let change = |old: Option<&Value>| {
        let current = old.map(|old| {
            let mut current = Cow::Borrowed(old);
            // A custom resource is in the request's version already.
            if call.resource.definition().is_none() && !codec::is_stored_form(call.resource, call.info.version) {
                codec::from_storage(call.resource, call.info.version, current.to_mut());
            }
            current
        });
        let mut patched = apply(call, &request, call.kind(), current.as_deref(), &now)?;
        if current.is_none() {
            write::place(call, &mut patched)?;
            write::check_name(call, &mut patched)?;
            check_no_uid(call, &patched)?;
        }
        codec::to_storage(call.resource, call.info.version, &mut patched);
        Ok(patched)
    };
    let creates = request.method == Method::Apply && call.subresource.is_none();
    write::modify_or(call, &request.options, creates, &change).await?.respond(call).await
}

/// The object of a kind after a patch.
///
/// # Errors
/// What is wrong with the patch, conflicts of an apply, 404 when there is nothing to patch.
pub fn apply(
    call: &Call<'_>,
    request: &Request,
    kind: Kind<'_>,
    current: Option<&Value>,
    now: &str,
) -> Result<Value, Status> {
    let node = codec::type_of(kind)?;
    let (table, validation) = (kind.schema, request.options.field_validation);
    let mut patched = match (request.method, current) {
        (Method::Patch(patch), Some(current)) => {
            let patched = schema::patch::apply(table, node, patch, current, &request.bytes, validation)?;
            call.warn(patched.warnings);
            patched.value
        }
        (Method::Patch(_), None) => return Err(call.not_found()),
        (Method::Apply, current) => {
            let decoded = codec::decode_apply(&request.bytes, validation)?;
            call.warn(decoded.warnings);
            let mut patch = decoded.value;
            if current.is_none() && call.subresource.is_none() && meta(&patch, "name").is_empty() {
                let name = &call.info.name;
                return Err(Status::bad_request(format!(
                    "the name of the object ({name} based on URL) was undeterminable: name must be provided"
                )));
            }
            check_target(call, &mut patch)?;
            merge_applied(call, request, kind, current, &patch, now)?
        }
    };
    if let Some(current) = current {
        if meta(&patched, "namespace").is_empty() || call.namespace().is_empty() {
            write::place(call, &mut patched)?;
        }
        for what in ["name", "namespace"] {
            let (after, before) = (meta(&patched, what), meta(current, what));
            if after != before {
                return Err(Status::bad_request(format!(
                    "the {what} of the object ({after}) does not match the {what} on the URL ({before})"
                )));
            }
        }
    }
    Ok(patched)
}

/// The object after a configuration has been applied to it, with the caller as the manager of its fields.
///
/// # Errors
/// Conflicts, and what does not fit the kind.
pub fn merge_applied(
    call: &Call<'_>,
    request: &Request,
    kind: Kind<'_>,
    current: Option<&Value>,
    configuration: &Value,
    now: &str,
) -> Result<Value, Status> {
    let node = codec::type_of(kind)?;
    let operation = managed::Operation {
        manager: &request.options.manager(call.user_agent()),
        api_version: &kind.api_version(),
        subresource: call.subresource_name(),
        now,
        reset: &call.reset_fields(kind, node),
    };
    // The real program must install as if its name were free.
    let force = request.options.force || current.and_then(Component::of).is_some();
    Ok(managed::apply(kind.schema, node, current, configuration, &operation, force)?)
}

/// A configuration with a UID means one object, and must not create that again after its deletion.
fn check_no_uid(call: &Call<'_>, new: &Value) -> Result<(), Status> {
    let uid = meta(new, "uid");
    if uid.is_empty() {
        return Ok(());
    }
    let why = format!("uid mismatch: the provided object specified UID {uid}, and no existing object was found");
    Err(Status::conflict(&call.resource.group, &call.resource.plural, &call.info.name, why))
}

/// An applied configuration names the object of the URL, or leaves that to it.
fn check_target(call: &Call<'_>, patch: &mut Value) -> Result<(), Status> {
    if !patch.is_object() {
        return Err(Status::bad_request("error decoding patch: an object is expected"));
    }
    write::check_name(call, patch)?;
    let (found, namespace) = (meta(patch, "namespace"), call.namespace());
    if !found.is_empty() && !namespace.is_empty() && found != namespace {
        return Err(Status::bad_request(format!(
            "the namespace of the object ({found}) does not match the namespace on the URL ({namespace})"
        )));
    }
    Ok(())
}
