//! `/coracle/local-path/<folder>`: the provisioner's requests for volumes of the storage class `local-path`.

use std::sync::Arc;

use coracle_common::query::Query;
use coracle_volume_types::{PART_MAX, READ, WRITE, deleted};
use coracle_volumes::consistent_copy::Node;
use coracle_volumes::deleted::{DeletedError, DeletedVolumes};
use coracle_volumes::local_path::{provision, remove};
use coracle_volumes::{Usage, VolumeError, clones, workspace};
use http::{Method, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use serde_json::{Value, json};

use super::{Body, Refusal, answer};
use crate::context::Context;
use crate::eviction::signals::Signal;

/// Answers a request about the folder `name`; each may be repeated.
///
/// | request | effect |
/// | --- | --- |
/// | `POST ?bytes=N` | creates it; returns its `path`, and whether it is `limited` to that size |
/// | `POST ?bytes=N&expand=true` | the same for a folder that must exist: lost data is not replaced by an empty one; 422 if its disk is too small |
/// | `DELETE` | removes it |
/// | either, with the name `clone` | see [`clones::request`] and [`clones::cancel`] |
/// | any, with the name `deleted` | see [`deleted`] |
pub async fn respond(context: &Context, method: &Method, name: &str, query: &Query) -> Response<Body> {
    if name == deleted::PATH {
        return respond_about_deleted(context, method, query).await;
    }
    let host = &context.volumes;
    let result = match *method {
        Method::POST if name == "clone" => {
            clones::request(host, copying_node(context), query).await.map(|state| json!(state))
        }
        Method::DELETE if name == "clone" => {
            clones::cancel(host, query);
            Ok(json!({}))
        }
        Method::POST => match provision(host, name, query).await {
            Err(error @ VolumeError::BeyondDisk { .. }) => return failure(StatusCode::UNPROCESSABLE_ENTITY, &error),
            result => result,
        },
        Method::DELETE => remove(host, name, query).await.map(|removal| json!(removal)),
        _ => return answer(StatusCode::METHOD_NOT_ALLOWED, "text/plain", "POST or DELETE"),
    };
    encode(result)
}

async fn respond_about_deleted(context: &Context, method: &Method, query: &Query) -> Response<Body> {
    type Action = fn(&DeletedVolumes, &str) -> Result<Value, DeletedError>;
    let action: Action = match *method {
        Method::GET => |all, _| Ok(json!(all.list())),
        Method::POST => |all, id| all.bring_back(id).map(|path| json!(path)),
        Method::PUT => |all, id| all.forget(id).map(|()| json!({})),
        Method::DELETE => |all, id| all.purge_now(id).map(|()| json!({})),
        _ => return answer(StatusCode::METHOD_NOT_ALLOWED, "text/plain", "GET, POST, PUT or DELETE"),
    };
    let all = context.volumes.deleted.clone();
    let id = query.get("id").unwrap_or_default().to_owned();
    match coracle_tasks::spawn_blocking(move || action(&all, &id)).await {
        Ok(result) => encode(result),
        Err(error) => encode(Err(error)),
    }
}

fn encode(result: Result<Value, impl std::fmt::Display>) -> Response<Body> {
    match result {
        Ok(body) => answer(StatusCode::OK, "application/json", body.to_string()),
        Err(error) => failure(StatusCode::INTERNAL_SERVER_ERROR, &error),
    }
}

fn failure(code: StatusCode, error: &dyn std::fmt::Display) -> Response<Body> {
    let body = json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "message": error.to_string()});
    answer(code, "application/json", body.to_string())
}

/// Serves the paths of [`coracle_volume_types`].
///
/// # Errors
/// The body is invalid, or the workspace of a stream is gone.
pub async fn work(context: &Context, name: &str, query: &Query, body: Incoming) -> Result<Response<Body>, Refusal> {
    let body = Limited::new(body, PART_MAX).collect().await;
    let body = body.map_err(|error| Refusal::bad_request(error.to_string()))?.to_bytes();
    let (host, id) = (&context.volumes, query.get("workspace").unwrap_or_default());
    let bytes = match name {
        READ => workspace::read(host, id).await,
        WRITE => workspace::write(host, id, body.into()).await.map(|()| Vec::new()),
        _ => {
            let request = serde_json::from_slice(&body).map_err(|error| Refusal::bad_request(error.to_string()))?;
            let reply = workspace::request(host, copying_node(context), request).await;
            return Ok(answer(StatusCode::OK, "application/json", json!(reply).to_string()));
        }
    };
    let bytes = bytes.map_err(|error| Refusal(StatusCode::GONE, error.to_string()))?;
    Ok(answer(StatusCode::OK, "application/octet-stream", bytes))
}

/// What a copy of a volume needs of this node.
pub fn copying_node(context: &Context) -> Node {
    let (thresholds, host) = (context.config.eviction.clone(), &context.volumes);
    let reserve = move |disk: &Usage| {
        let bytes = thresholds.highest(&[Signal::NodeFs, Signal::ImageFs], disk.capacity_bytes);
        (bytes, thresholds.highest(&[Signal::NodeFsInodes, Signal::ImageFsInodes], disk.inodes))
    };
    Node {
        runtime: context.runtime.clone(),
        reserve: Arc::new(reserve),
        pauses: host.pauses.clone(),
        pods_dir: host.pods_dir.clone(),
    }
}
