//! `/coracle/local-path/<folder>`: the provisioner's requests for volumes of the storage class `local-path`.

use coracle_common::query::Query;
use coracle_volumes::VolumeHost;
use coracle_volumes::local_path::{provision, remove};
use http::{Method, Response, StatusCode};
use serde_json::json;

use super::{Body, answer};

/// Answers a request about the folder `name`; each may be repeated.
///
/// | request | effect |
/// | --- | --- |
/// | `POST ?bytes=N` | creates it; returns its `path`, and whether it is `limited` to that size |
/// | `POST ?bytes=N&expand=true` | the same for a folder that must exist: lost data is not replaced by an empty one |
/// | `DELETE` | removes it |
pub async fn respond(host: &VolumeHost, method: &Method, name: &str, query: &Query) -> Response<Body> {
    let result = match *method {
        Method::POST => provision(host, name, query).await,
        Method::DELETE => remove(host, name, query).await.map(|()| json!({})),
        _ => return answer(StatusCode::METHOD_NOT_ALLOWED, "text/plain", "POST or DELETE"),
    };
    let (code, body) = match result {
        Ok(body) => (StatusCode::OK, body),
        Err(error) => {
            let body = json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "message": error.to_string()});
            (StatusCode::INTERNAL_SERVER_ERROR, body)
        }
    };
    answer(code, "application/json", body.to_string())
}
