//! Subresources: what lies below an object's path.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`scale`] | `autoscaling/v1` Scale over `spec.replicas` |
//! | [`binding`] | a pod's node |
//! | [`eviction`] | deletion of a pod within its disruption budget |
//! | [`connect`] | log, exec, attach and portforward: requests that go on to a node |
//! | [`proxy`], [`html`] | HTTP to nodes, pods and Services; links in their pages |
//! | [`port`] | a bare connection to a pod, for the diagnosis |
//! | [`kubelet_paths`] | who may reach which path of a node |
//! | [`log_socket`] | `pods/log` over a WebSocket, for browsers: the log in messages, binary or base64 |

pub mod binding;
pub mod connect;
pub mod eviction;
pub mod html;
pub mod kubelet_paths;
pub mod log_socket;
pub mod port;
pub mod proxy;
pub mod scale;

use super::reviews::token_request;
use crate::encoding::codec::{self, BodyFormat, Kind};
use crate::kinds::resources::SubresourceKind;
use crate::reading::read;
use crate::routing::call::Call;
use crate::routing::options::WriteOptions;
use crate::writing::{patch, write};
use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use http::{Response, StatusCode};
use serde_json::{Value, json};

/// Sends a request below an object to what the subresource does.
pub async fn dispatch(call: &Call<'_>, body: Body) -> Result<Response<Body>, Status> {
    use SubresourceKind as S;
    let Some(subresource) = call.subresource else { return Err(Status::no_such_resource()) };
    match (subresource.does, call.info.verb) {
        (S::Status | S::Approval | S::EphemeralContainers | S::Resize, "get") => read::get(call).await,
        (S::Status | S::Approval | S::EphemeralContainers | S::Resize | S::Finalize, "update") => {
            write::update(call, body).await
        }
        (S::Status | S::Approval | S::EphemeralContainers | S::Resize, "patch") => patch::patch(call, body).await,
        (S::Scale, "get") => scale::get(call).await,
        (S::Scale, "update") => scale::update(call, body).await,
        (S::Scale, "patch") => scale::patch(call, body).await,
        (S::Binding, "create") => binding::create(call, &call.info.name, body).await,
        (S::Eviction, "create") => eviction::create(call, body).await,
        (S::Token, "create") => token(call, body).await,
        _ => Err(Status::method_not_allowed()),
    }
}

/// Whether a subresource is a connection to somewhere else rather than a view of the object.
pub fn connects(does: SubresourceKind) -> bool {
    use SubresourceKind as S;
    matches!(does, S::Log | S::Exec | S::Attach | S::PortForward | S::Proxy)
}

/// Decodes the body of a subresource that is of another kind than its parent.
pub async fn read_body(call: &Call<'_>, kind: Kind<'_>, body: Body, options: &WriteOptions) -> Result<Value, Status> {
    let format = BodyFormat::of(call.headers)?;
    let bytes = body.collect(codec::BODY_MAX).await?;
    let decoded = codec::decode(kind, &bytes, format, options.field_validation)?;
    call.warn(decoded.warnings);
    let mut value = decoded.value;
    codec::default(kind, &mut value);
    Ok(value)
}

/// The answer of a create that leaves nothing to show.
pub fn success(call: &Call<'_>) -> Result<Response<Body>, Status> {
    let status = json!({ "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201 });
    call.value(StatusCode::CREATED, &status)
}

/// `serviceaccounts/token`: a TokenRequest.
async fn token(call: &Call<'_>, body: Body) -> Result<Response<Body>, Status> {
    let options = WriteOptions::new(call.query, "CreateOptions", false)?;
    let kind = Kind::builtin("authentication.k8s.io", "v1", "TokenRequest");
    let request = read_body(call, kind, body, &options).await?;
    let answer = token_request::issue(call, call.server.answers()?, request, &options).await?;
    call.value(StatusCode::CREATED, &answer)
}
