//! `/coracle/deleted-pods`: the logs of deleted pods. The server has authorized the caller for the namespace and the pod.

use coracle_common::deleted_pods::{DeletedPod, Namespace};
use coracle_common::query::Query;
use http::{Response, StatusCode};
use serde_json::json;

use super::{Body, Refusal, answer, logs};
use crate::context::Context;
use crate::deleted_pods::log_name;

/// The pods that the query selects.
pub async fn list(context: &Context, query: &Query) -> Result<Response<Body>, Refusal> {
    Ok(answer(StatusCode::OK, "application/json", json!(select(context, query).await?).to_string()))
}

/// Streams a log of the pod with this uid, if the query selects it.
pub async fn log(context: &Context, uid: &str, query: &Query) -> Result<Response<Body>, Refusal> {
    let gone = || Refusal::not_found("the logs of this pod are no longer kept");
    let pod = select(context, query).await?.into_iter().find(|pod| pod.uid == uid).ok_or_else(gone)?;
    let name = file_name(&pod, query).map_err(Refusal::bad_request)?;
    logs::of_file(context, context.deleted_pods.path(&pod, &name).map_err(|_| gone())?, query)
}

/// Erases the logs of the pods that the query selects.
pub async fn purge(context: &Context, query: &Query) -> Result<Response<Body>, Refusal> {
    let erased = context.deleted_pods.erase(namespace(query)?, filter(query), context.volumes.pods_dir.clone()).await;
    let erased = erased.map_err(|error| Refusal::failed("failed to purge the logs of deleted pods", &error))?;
    Ok(answer(StatusCode::OK, "application/json", json!(erased).to_string()))
}

async fn select(context: &Context, query: &Query) -> Result<Vec<DeletedPod>, Refusal> {
    Ok(context.deleted_pods.list(namespace(query)?, filter(query)).await)
}

fn namespace(query: &Query) -> Result<Namespace, Refusal> {
    Namespace::from_query(query).ok_or_else(|| Refusal::bad_request("expected namespace, uid and revision"))
}

fn filter(query: &Query) -> impl Fn(&DeletedPod) -> bool + use<> {
    let query = query.clone();
    move |pod| {
        query.get("pod").is_none_or(|name| name == pod.name)
            && query.get("workload").is_none_or(|workload| pod.belongs_to(workload))
    }
}

fn file_name(pod: &DeletedPod, query: &Query) -> Result<String, String> {
    let asked = query.get("container").unwrap_or_default();
    let Some(container) = pod.containers.iter().find(|container| asked.is_empty() || container.name == asked) else {
        let names: Vec<&str> = pod.containers.iter().map(|container| container.name.as_str()).collect();
        return Err(format!("container {asked:?} of pod {:?} has no log; expected {}", pod.name, names.join(" or ")));
    };
    let is_previous = query.is_set("previous");
    if is_previous && !container.has_previous {
        return Err(format!("container {:?} of pod {:?} has no log of a previous run", container.name, pod.name));
    }
    Ok(log_name(&container.name, is_previous))
}
