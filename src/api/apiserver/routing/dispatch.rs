//! From a call to what its verb does.

use super::call::Call;
use crate::encoding::codec;
use crate::kinds::resources::{SubresourceKind, Virtual};
use crate::nodes::usage;
use crate::reading::{list, read, watch};
use crate::reviews;
use crate::subresource;
use crate::subresource::connect::Incoming;
use crate::writing::{bounds, delete, patch, write};
use coracle_apimachinery::body::Body;
use coracle_apimachinery::json::Shape;
use coracle_apimachinery::status::Status;
use coracle_storage::heavy;
use http::{Method, Response};
use http_body::Body as _;
use std::pin::pin;

/// Sends a request on to where it is answered: a pod, a node, a Service.
///
/// # Errors
/// 405 for a verb that the subresource does not have, and what the other side says.
pub async fn connect(call: &Call<'_>, incoming: Incoming) -> Result<Response<Body>, Status> {
    let (verbs, does) = call.subresource.map(|s| (s.verbs, s.does)).unzip();
    // There is no verb for it, but servers behind a proxy may know it.
    let is_options = does == Some(SubresourceKind::Proxy) && incoming.method == Method::OPTIONS;
    if !is_options && !verbs.unwrap_or_default().contains_name(call.info.verb) {
        return Err(Status::method_not_allowed());
    }
    subresource::connect::connect(call, incoming).await
}

/// Receives the body and runs the verb, away from the async workers when the body is long.
///
/// # Errors
/// What the verb refuses.
pub async fn work_on(call: &Call<'_>, body: Body) -> Result<Response<Body>, Status> {
    let deletes = call.info.verb == "delete";
    if body.is_end_stream() && !deletes {
        return dispatch(call, body).await;
    }
    let bytes = body.collect(codec::BODY_MAX).await?;
    // Other formats are bounded by their decoders.
    let is_json = matches!(bytes.trim_ascii_start().first(), Some(b'{' | b'['));
    let shape = if is_json { heavy::shape_of(&bytes) } else { Shape::default() };
    let mut cost = heavy::cost_of_json(heavy::cost_of_body(call.headers, &bytes), shape);
    // A small update counts the stored object when it reads it.
    if deletes || cost >= heavy::LONG {
        // The verb reports an object that cannot be read, or deletes it.
        let stored =
            if call.info.name.is_empty() { None } else { call.server.backend().get(&call.key()).unwrap_or_default() };
        let stored = stored.as_ref().map(|kv| &*kv.value);
        // What the body changes is not known yet; the result is checked again.
        bounds::check_body(shape, stored, bounds::Headroom::of(call, true))?;
        cost = cost.max(stored.map_or(0, |json| heavy::cost_of_json(json.len(), heavy::shape_of(json))));
    }
    heavy::run_for(call.owner(), cost, pin!(dispatch(call, Body::full(bytes)))).await
}

/// Verbs are boxed, so that a request does not allocate and copy the state of the largest of them.
async fn dispatch(call: &Call<'_>, body: Body) -> Result<Response<Body>, Status> {
    let verb = call.info.verb;
    let verbs = call.subresource.map_or(call.resource.verbs, |s| s.verbs);
    let lacks_namespace =
        call.resource.is_namespaced() && call.info.namespace.is_empty() && !matches!(verb, "list" | "watch");
    if lacks_namespace && (call.resource.definition().is_some() || !matches!(verb, "create" | "deletecollection")) {
        return Err(Status::no_such_resource());
    }
    if lacks_namespace || !verbs.contains_name(verb) {
        return Err(Status::method_not_allowed());
    }
    if call.info.name.is_empty() && matches!(verb, "update" | "patch") {
        return Err(Status::method_not_allowed());
    }
    if let Some(what) = call.resource.answers {
        return match (verb, what) {
            ("create", _) => Box::pin(reviews::create(call, what, body)).await,
            (_, Virtual::Usage) => Box::pin(usage::answer(call)).await,
            _ => reviews::component_status(call),
        };
    }
    match (verb, call.subresource) {
        ("get", None) => read::get(call).await,
        ("list", None) => Box::pin(list::list(call)).await,
        ("watch", None) => Box::pin(watch::watch(call)).await,
        ("create", None) => Box::pin(write::create(call, body)).await,
        ("update", None) => Box::pin(write::update(call, body)).await,
        ("patch", None) => Box::pin(patch::patch(call, body)).await,
        ("delete", None) => Box::pin(delete::delete(call, body)).await,
        ("deletecollection", None) => Box::pin(delete::delete_collection(call, body)).await,
        (_, Some(_)) => Box::pin(subresource::dispatch(call, body)).await,
        _ => Err(Status::method_not_allowed()),
    }
}
