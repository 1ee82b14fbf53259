//! Connects the node's copies of replicated volumes to the leader's requests, and to the end of the node.

use std::io;
use std::path::Path;

use coracle_apimachinery::error_chain::explain;
use coracle_common::query::Query;
use coracle_kubelet::context::Context;
use coracle_kubelet::server::{Body, answer, local_path};
use coracle_network::Network;
use coracle_replicas::{Error, Replicas};
use coracle_volume_types::replicated::{COPY_PATH, OVERVIEW_PATH};
use coracle_volumes::replicated::Storage;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use serde_json::{Value, json};

/// The most bytes of a request.
const REQUEST_MAX: usize = 16 << 10;

/// Stops the pods of the instance in `data_dir`, and then takes its copies down, so that none can freeze and hold up a reboot.
/// This blocks.
///
/// # Errors
/// Processes or copies are left.
pub fn stop_pods_and_copies(data_dir: &Path) -> io::Result<()> {
    let stopped = coracle_kubelet::shutdown::request::stop_pods(data_dir);
    let failures: Vec<_> = coracle_replicas::take_down_all(data_dir).iter().map(|error| explain(error)).collect();
    if failures.is_empty() {
        return stopped;
    }
    stopped.and(Err(io::Error::other(format!("take down replicated volumes: {}", failures.join("; ")))))
}

pub(crate) async fn start(context: &Context, network: &Network) -> Replicas {
    let storage = Storage { host: context.volumes.clone(), node: local_path::copying_node(context) };
    let replicas = Replicas::new(&context.config.data_dir, storage, network.replication());
    replicas.resume().await;
    replicas
}

pub(crate) async fn respond(replicas: Replicas, request: Request<Incoming>) -> Response<Body> {
    let (code, body) = match handle(&replicas, request).await {
        Ok(body) => (StatusCode::OK, body),
        Err((code, message)) => (
            code,
            json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "code": code.as_u16(), "message": message}),
        ),
    };
    answer(code, "application/json", body.to_string())
}

async fn handle(replicas: &Replicas, request: Request<Incoming>) -> Result<Value, (StatusCode, String)> {
    let invalid = |message: String| (StatusCode::BAD_REQUEST, message);
    let result = if request.method() == Method::POST && request.uri().path() == COPY_PATH {
        let body = Limited::new(request.into_body(), REQUEST_MAX).collect().await;
        let body = body.map_err(|error| invalid(error.to_string()))?.to_bytes();
        let request = serde_json::from_slice(&body).map_err(|error| invalid(error.to_string()))?;
        replicas.respond(request).await.map(|report| json!(report))
    } else if request.method() == Method::GET && request.uri().path() == OVERVIEW_PATH {
        let query = Query::parse(request.uri().query().unwrap_or_default());
        let parse = |text: &str| text.parse().map_err(|_| invalid(format!("since is {text:?}: expected a digest")));
        let since = query.get("since").map(parse).transpose()?;
        replicas.overview(since).await.map(|overview| json!(overview))
    } else {
        return Err((StatusCode::NOT_FOUND, format!("expected POST {COPY_PATH} or GET {OVERVIEW_PATH}")));
    };
    result.map_err(|error| match error {
        Error::Invalid { .. } => invalid(error.to_string()),
        error => (StatusCode::SERVICE_UNAVAILABLE, explain(&error)),
    })
}
