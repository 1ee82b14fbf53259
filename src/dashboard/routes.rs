//! The paths of the dashboard. Everything below `/-/` but the sign-in needs a session.
//!
//! A session travels in `Authorization`, not in a cookie: browsers send cookies to every port of a host, so any other user of the
//! machine could collect them.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::{Body, CollectError};
use coracle_apimachinery::status::Status;
use coracle_auth::authn::bearer_token;
use coracle_http::places::{ConnectionSlot, Rank};
use coracle_http::server::respond as response;
use http::{Method, Request, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::sessions::{self, Session};
use crate::{Dashboard, assets, documents, forward, guard, shell, socket, streams};

/// The API server's own limit, in bytes.
const BODY_MAX: usize = 3 << 20;
const SIGN_IN_MAX: usize = 32 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn respond(
    dashboard: Arc<Dashboard>,
    request: Request<Body>,
    local: IpAddr,
    slot: Arc<ConnectionSlot>,
) -> Response<Body> {
    let mut response = match guard::check(request.headers(), local, dashboard.certificate.as_ref()) {
        Ok(()) => Box::pin(route(dashboard, request, slot)).await.unwrap_or_else(Status::into_response),
        Err(refusal) => refusal.into_response(),
    };
    guard::protect(response.headers_mut());
    response
}

async fn route(
    dashboard: Arc<Dashboard>,
    request: Request<Body>,
    slot: Arc<ConnectionSlot>,
) -> Result<Response<Body>, Status> {
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let Some(path) = uri.path().strip_prefix("/-/") else {
        return match method {
            Method::GET | Method::HEAD => assets::respond(uri.path()),
            _ => Err(Status::method_not_allowed()),
        };
    };
    if (&method, path) == (&Method::POST, "session") {
        let id = sessions::sign_in(&dashboard, parse(&collect(request.into_body(), SIGN_IN_MAX).await?)?).await?;
        return Ok(to_json(&json!({ "id": id })));
    }
    let id = bearer_token(request.headers()).ok().flatten().unwrap_or_default();
    let Some(session) = dashboard.sessions.find(&id) else {
        // The reason tells the page which way of signing in to offer.
        let reason = if dashboard.certificate.is_some() { "TokenRequired" } else { "LinkRequired" };
        return Err(Status::new(StatusCode::UNAUTHORIZED, reason, "this browser is not signed in"));
    };
    slot.promote(Rank::Caller);
    match (method.as_str(), path) {
        ("GET", "session") => Ok(to_json(&describe(&dashboard))),
        ("DELETE", "session") => {
            dashboard.sessions.end(&session);
            Ok(to_json(&json!({})))
        }
        ("GET", "streams") => {
            socket::accept(request, slot, session.clone(), |socket| streams::serve(dashboard, session, socket))
        }
        ("GET", "shell") => {
            let target = shell::Target::parse(uri.query().unwrap_or_default())?;
            socket::accept(request, slot, session.clone(), |socket| shell::serve(dashboard, session, target, socket))
        }
        ("POST", "yaml") => convert(&dashboard, request, |object| Ok(documents::write(&object).into())).await,
        ("POST", "objects") => convert(&dashboard, request, |text: String| documents::read(&text)).await,
        ("POST", "diff") => {
            convert(&dashboard, request, |[old, new]: [Value; 2]| Ok(documents::diff(&old, &new))).await
        }
        _ if path.starts_with("cluster/") => to_cluster(&dashboard, &session, request).await,
        _ => Err(Status::no_such_resource()),
    }
}

fn describe(dashboard: &Dashboard) -> Value {
    let cluster = &dashboard.cluster;
    let is_shared = dashboard.certificate.is_some();
    json!({ "context": cluster.context(), "server": cluster.server(), "namespace": cluster.namespace(), "isShared": is_shared })
}

async fn to_cluster(
    dashboard: &Dashboard,
    session: &Session,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let (parts, body) = request.into_parts();
    let target = parts.uri.path_and_query().and_then(|target| target.as_str().strip_prefix("/-/cluster"));
    let body = collect(body, BODY_MAX).await?;
    forward::send(dashboard, session, parts.method, target.unwrap_or_default(), &parts.headers, body).await
}

async fn convert<T: DeserializeOwned + 'static>(
    dashboard: &Dashboard,
    request: Request<Body>,
    work: fn(T) -> Result<Value, Status>,
) -> Result<Response<Body>, Status> {
    // A diff has two objects.
    let body = collect(request.into_body(), 2 * BODY_MAX).await?;
    let turn = dashboard.document_turns.clone().acquire_owned().await.map_err(Status::internal)?;
    let result = coracle_tasks::spawn_blocking(move || {
        let _turn = turn;
        Ok(to_json(&work(parse(&body)?)?))
    });
    result.await.map_err(Status::internal)?
}

async fn collect(body: Body, limit: usize) -> Result<Bytes, Status> {
    match tokio::time::timeout(BODY_TIMEOUT, body.collect(limit)).await {
        Ok(Ok(bytes)) => Ok(bytes),
        Ok(Err(error @ CollectError::TooLarge { .. })) => Err(Status::too_large(error)),
        Ok(Err(error)) => Err(Status::bad_request(error.to_string())),
        Err(_) => Err(Status::bad_request("the request body timed out")),
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Status> {
    serde_json::from_slice(body).map_err(|error| Status::bad_request(format!("invalid request body: {error}")))
}

fn to_json(value: &Value) -> Response<Body> {
    response(StatusCode::OK, "application/json", value.to_string().into())
}
