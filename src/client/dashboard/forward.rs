//! Requests of the page to the cluster. Only what the page needs passes, in either direction.

use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::percent;
use coracle_apimachinery::status::Status;
use coracle_common::routes;
use coracle_http::server::respond;
use futures::{StreamExt, TryStreamExt};
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::sessions::Session;
use crate::shares::Resource;
use crate::{Dashboard, bodies};

/// Of Coracle's own paths, these are read; the others create credentials or change the machines.
const OWN_PATHS: [&str; 2] = [routes::STATUS.path, routes::SNAPSHOTS.path];

/// Bytes of one page of Secrets that is read to remove their values.
const SECRETS_MAX: usize = 16 << 20;

/// What a search needs of a list. Annotations are left out, because deployment tools keep a Secret's values in them.
#[derive(Serialize, Deserialize)]
struct Names {
    #[serde(default)]
    metadata: Value,
    items: Option<Vec<Named>>,
}

#[derive(Serialize, Deserialize)]
struct Named {
    metadata: Identity,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Identity {
    name: String,
    namespace: String,
    uid: String,
    creation_timestamp: Option<String>,
    owner_references: Option<Vec<Value>>,
}

/// `target` is a path of the API with its query.
pub(crate) async fn send(
    dashboard: &Dashboard,
    session: &Session,
    method: Method,
    target: &str,
    headers: &HeaderMap,
    body: Bytes,
) -> Result<Response<Body>, Status> {
    if !is_allowed(&method, target) {
        return Err(Status::new(StatusCode::FORBIDDEN, "Forbidden", "the dashboard does not forward this path"));
    }
    let is_search = is_search_of_secrets(target, headers);
    let mut request = Request::builder().method(method).uri(target);
    for name in [header::ACCEPT, header::CONTENT_TYPE] {
        if let Some(value) = headers.get(&name) {
            request = request.header(name, value);
        }
    }
    let request = request.body(body).map_err(|error| Status::bad_request(error.to_string()))?;
    let (parts, body) = dashboard.cluster.send(request, &session.caller).await?.into_parts();
    if parts.status == StatusCode::UNAUTHORIZED && session.caller.has_token() {
        return Err(dashboard.sessions.end_rejected(session));
    }
    let body = body.into_data_stream().err_into::<BoxError>().take_until(session.ended.clone().cancelled_owned());
    let mut body = Body::stream(body);
    if is_search && parts.status.is_success() {
        let owner = session.owner.clone();
        let turn = owner.wait_for(Resource::Conversions, 1).await?;
        let list = bodies::collect(body, SECRETS_MAX).await?;
        let names = coracle_tasks::spawn_blocking(move || {
            // The work continues when the browser disconnects.
            let _held = turn;
            bodies::hold(&owner, names_of(&list).map_err(Status::internal)?)
        });
        body = names.await.map_err(Status::internal)??;
    }
    // Whatever an aggregated server returns is data, never a document of this origin.
    let mut response = respond(parts.status, "text/plain; charset=utf-8", body);
    for warning in parts.headers.get_all(header::WARNING) {
        response.headers_mut().append(header::WARNING, warning.clone());
    }
    Ok(response)
}

/// The cluster may respond to such a request with whole objects.
fn is_search_of_secrets(target: &str, headers: &HeaderMap) -> bool {
    let path = target.split('?').next().unwrap_or_default();
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    path.starts_with("/api/") && path.ends_with("/secrets") && accept.contains("as=PartialObjectMetadataList")
}

fn names_of(list: &[u8]) -> serde_json::Result<Vec<u8>> {
    serde_json::to_vec(&serde_json::from_slice::<Names>(list)?)
}

fn is_allowed(method: &Method, target: &str) -> bool {
    let path = target.split('?').next().unwrap_or_default();
    let Some(decoded) = percent::decode(path) else { return false };
    let is_api = matches!(path.split('/').nth(1), Some("api" | "apis" | "version")) && path.starts_with('/');
    (is_api || method == Method::GET && is_readable(path)) && !decoded.split('/').any(|segment| segment == "..")
}

/// The API authorizes each of these for the user.
fn is_readable(own_path: &str) -> bool {
    OWN_PATHS.contains(&own_path)
        || coracle_common::deleted_pods::Route::parse(own_path).is_some()
        || coracle_common::history::Route::parse(own_path).is_some()
        || std::path::Path::new(own_path).starts_with(coracle_common::evidence::PATH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_keeps_no_value_of_a_secret() {
        let list = br#"{"metadata": {"continue": "next"}, "items": [{"data": {"a": "classified"},
            "metadata": {"name": "login", "annotations": {"copy": "classified"}, "ownerReferences": [{"uid": "owner"}]}}]}"#;
        let names = String::from_utf8(names_of(list).unwrap()).unwrap();
        assert!(["next", "login", "owner"].iter().all(|kept| names.contains(kept)), "{names}");
        assert!(!names.contains("classified"), "{names}");
    }

    #[test]
    fn only_the_api_and_the_status_are_forwarded() {
        for target in ["/api", "/apis/apps/v1/deployments?watch=1", "/version", "/coracle/v1/status"] {
            assert!(is_allowed(&Method::GET, target), "{target}");
        }
        for target in
            ["", "/coracle/v1/kubeconfigs", "/api/../coracle/v1/kubeconfigs", "/api/%2e%2e/x", "x/api", "//api"]
        {
            assert!(!is_allowed(&Method::GET, target), "{target}");
        }
        assert!(!is_allowed(&Method::POST, "/coracle/v1/snapshots"));
        assert!(is_allowed(&Method::GET, "/coracle/history/namespaces/shop?periods=3"));
        assert!(is_allowed(&Method::GET, "/coracle/evidence/shop"));
        assert!(!is_allowed(&Method::GET, "/coracle/evidence/../v1/tokens"));
        assert!(is_allowed(&Method::GET, "/coracle/deleted-pods/shop/web/log?uid=1"));
        assert!(!is_allowed(&Method::GET, "/coracle/deleted-pods/%2e%2e/v1%2fkubeconfigs"));
    }
}
