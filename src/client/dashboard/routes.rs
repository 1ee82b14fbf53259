//! The paths of the dashboard. Everything below `/-/` but the sign-in needs a session.
//!
//! A session travels in `Authorization`, not in a cookie: browsers send cookies to every port of a host, so any other user of the
//! machine could collect them.

use std::net::IpAddr;
use std::sync::Arc;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_http::bearer::bearer_token;
use coracle_http::places::{ConnectionSlot, Rank};
use coracle_http::server::respond as response;
use http::{Method, Request, Response, StatusCode};
use serde_json::{Value, json};

use crate::sessions::{self, Session};
use crate::shares::Resource;
use crate::{Dashboard, assets, bodies, documents, findings, forward, guard, shell, socket, streams};

/// The API server's own limit, in bytes.
const BODY_MAX: usize = 3 << 20;
const SIGN_IN_MAX: usize = 32 << 10;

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
        let proof = documents::parse(&bodies::collect(request.into_body(), SIGN_IN_MAX).await?)?;
        let id = sessions::sign_in(&dashboard, proof).await?;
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
        ("GET", "findings") => Box::pin(findings::respond(&dashboard, &session, uri.query().unwrap_or_default())).await,
        ("POST", "yaml") => convert(&session, request, documents::to_yaml).await,
        ("POST", "objects") => convert(&session, request, documents::to_objects).await,
        ("POST", "diff") => convert(&session, request, documents::to_diff).await,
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
    let (body, _share) = bodies::receive(&session.owner, body, BODY_MAX).await?;
    forward::send(dashboard, session, parts.method, target.unwrap_or_default(), &parts.headers, body).await
}

async fn convert(
    session: &Session,
    request: Request<Body>,
    work: documents::Conversion,
) -> Result<Response<Body>, Status> {
    let owner = session.owner.clone();
    // A diff has two objects.
    let (body, share) = bodies::receive(&owner, request.into_body(), 2 * BODY_MAX).await?;
    let turn = owner.wait_for(Resource::Conversions, 1).await?;
    let result = coracle_tasks::spawn_blocking(move || {
        // The work continues when the browser disconnects.
        let _held = (share, turn);
        bodies::hold(&owner, work(&body)?)
    });
    Ok(response(StatusCode::OK, "application/json", result.await.map_err(Status::internal)??))
}

fn to_json(value: &Value) -> Response<Body> {
    response(StatusCode::OK, "application/json", value.to_string().into())
}
