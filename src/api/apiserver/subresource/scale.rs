//! The scale subresource: `autoscaling/v1` Scale as a window on the replicas of any workload.

use super::read_body;
use crate::definitions::conversion;
use crate::encoding::codec::{self, Kind};
use crate::kinds::resources::Resource;
use crate::reading::read;
use crate::routing::call::Call;
use crate::routing::options::WriteOptions;
use crate::writing::metadata;
use crate::writing::patch;
use crate::writing::write;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::field::FieldError;
use coracle_apimachinery::selector;
use coracle_apimachinery::status::Status;
use coracle_storage::object::{self, meta};
use http::{Response, StatusCode};
use serde_json::{Value, json};

fn kind() -> Kind<'static> {
    Kind::builtin("autoscaling", "v1", "Scale")
}

fn at<'v>(object: &'v Value, path: &[String]) -> Option<&'v Value> {
    path.iter().try_fold(object, |value, step| value.get(step))
}

/// The Scale of a workload.
///
/// # Errors
/// 500 when a custom resource does not say how many replicas it wants.
pub fn of(resource: &Resource, object: &Value) -> Result<Value, Status> {
    let mut fields = json!({});
    for key in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = object.get("metadata").and_then(|m| m.get(key)) {
            fields[key] = value.clone();
        }
    }
    let count = |value: Option<&Value>| value.and_then(Value::as_i64).unwrap_or(0);
    let (wanted, is, selector) = match &resource.scale {
        None => {
            let selector = object.pointer("/spec/selector").map(selector::format_json).unwrap_or_default();
            (count(object.pointer("/spec/replicas")), count(object.pointer("/status/replicas")), selector)
        }
        Some(paths) => {
            let wanted = at(object, &paths.spec).ok_or_else(|| {
                Status::internal(format!("the spec replicas field \".{}\" does not exist", paths.spec.join(".")))
            })?;
            let selector = paths.selector.as_ref().and_then(|path| at(object, path)?.as_str());
            (count(Some(wanted)), count(at(object, &paths.status)), selector.unwrap_or_default().to_owned())
        }
    };
    let mut spec = json!({});
    if wanted != 0 {
        spec["replicas"] = json!(wanted);
    }
    let mut status = json!({ "replicas": is });
    if !selector.is_empty() {
        status["selector"] = json!(selector);
    }
    Ok(json!({ "kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": fields, "spec": spec, "status": status }))
}

/// The workload with what a Scale says.
pub fn write_back(call: &Call<'_>, scale: &Value, old: &Value) -> Result<Value, Status> {
    let replicas = scale.pointer("/spec/replicas").and_then(Value::as_i64).unwrap_or(0);
    if replicas < 0 {
        let why = "must be greater than or equal to 0";
        let errors = [FieldError::invalid("spec.replicas", replicas, why)];
        return Err(Status::invalid("autoscaling", "Scale", &call.info.name, &errors));
    }
    let mut object = old.clone();
    match &call.resource.scale {
        None => object["spec"]["replicas"] = json!(replicas),
        Some(paths) => {
            let mut place = &mut object;
            for step in &paths.spec {
                if !place.is_object() {
                    *place = json!({});
                }
                place = &mut place[step];
            }
            *place = json!(replicas);
        }
    }
    for key in ["resourceVersion", "uid"] {
        let sent = meta(scale, key);
        if !sent.is_empty() {
            object["metadata"][key] = json!(sent);
        }
    }
    Ok(object)
}

/// get
pub async fn get(call: &Call<'_>) -> Result<Response<Body>, Status> {
    read::fresh(call, None).await?;
    let mut kv = call.server.backend().get(&call.key())?.ok_or_else(|| call.not_found())?;
    conversion::open(call.dialer(), call.resource, call.info.version, [&mut kv.value]).await?;
    let mut object = object::decode_kv(&kv)?;
    codec::from_storage(call.resource, call.info.version, &mut object);
    call.value(StatusCode::OK, &of(call.resource, &object)?)
}

/// update
pub async fn update(call: &Call<'_>, body: Body) -> Result<Response<Body>, Status> {
    let options = WriteOptions::new(call.query, "UpdateOptions", false)?;
    let scale = read_body(call, kind(), body, &options).await?;
    let name = meta(&scale, "name");
    if !name.is_empty() && name != call.info.name {
        return Err(Status::bad_request(format!(
            "the name of the object ({name}) does not match the name on the URL ({})",
            call.info.name
        )));
    }
    let change = |old: Option<&Value>| write_back(call, &scale, old.ok_or_else(|| call.not_found())?);
    answer(call, write::modify_existing(call, &options, &change).await?).await
}

/// patch
pub async fn patch(call: &Call<'_>, body: Body) -> Result<Response<Body>, Status> {
    let request = patch::read(call, body).await?;
    let now = metadata::now();
    let change = |old: Option<&Value>| {
        let old = old.ok_or_else(|| call.not_found())?;
        if request.method != patch::Method::Apply {
            let scale = patch::apply(call, &request, kind(), Some(&of(call.resource, old)?), &now)?;
            return write_back(call, &scale, old);
        }
        // The workload knows who owns its replicas, so they are applied to it.
        let scale = patch::apply(call, &request, kind(), None, &now)?;
        if scale.pointer("/metadata/managedFields/0/fieldsV1/f:spec/f:replicas").is_none() {
            return Ok(old.clone());
        }
        let configuration = write_back(call, &scale, &json!({"apiVersion": old["apiVersion"], "kind": old["kind"]}))?;
        patch::merge_applied(call, &request, call.kind(), Some(old), &configuration, &now)
    };
    answer(call, write::modify_existing(call, &request.options, &change).await?).await
}

async fn answer(call: &Call<'_>, mut written: write::Written) -> Result<Response<Body>, Status> {
    written.open(call).await?;
    let mut object = written.object()?;
    codec::from_storage(call.resource, call.info.version, &mut object);
    call.value(StatusCode::OK, &of(call.resource, &object)?)
}
