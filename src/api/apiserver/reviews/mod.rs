//! Kinds that are questions: reviews of access and of tokens, and token requests. Nothing is stored.
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`access`] | [`Answers`]: access reviews, token reviews, who am I |
//! | `selectors` | the selectors of an access review |
//! | [`token_request`] | fresh tokens of service accounts |

pub mod access;
mod selectors;
pub mod token_request;

pub use access::Answers;

use super::subresource;
use super::table;
use crate::kinds::resources::Virtual;
use crate::routing::call::Call;
use crate::routing::negotiate::{self, View};
use crate::routing::options::WriteOptions;
use crate::writing::metadata;
use crate::writing::tracking;
use crate::writing::write;
use coracle_admission::{Operation, Request};
use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_storage::object::metadata_mut;
use http::{Response, StatusCode};
use serde_json::json;

/// create of a kind without storage.
pub async fn create(call: &Call<'_>, what: Virtual, body: Body) -> Result<Response<Body>, Status> {
    if what == Virtual::Binding {
        return subresource::binding::create(call, "", body).await;
    }
    let options = WriteOptions::new(call.query, "CreateOptions", false)?;
    let mut review = subresource::read_body(call, call.kind(), body, &options).await?;
    write::place(call, &mut review)?;
    let system = ["uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "selfLink"];
    metadata_mut(&mut review).retain(|key, _| !system.contains(&key.as_str()));
    tracking::track(call, &mut review, None, &options, &metadata::now())?;
    let (dry_run, raw) = (options.dry_run, options.to_value("CreateOptions"));
    call.admit(Request { dry_run, options: Some(&raw), ..call.request(Operation::Create, &mut review) }).await?;
    let answer = call.server.answers()?.review(what, call.identity, call.namespace(), review).await?;
    call.value(StatusCode::CREATED, &answer)
}

/// get and list of component statuses. All components are in this process, and as healthy as its store.
pub fn component_status(call: &Call<'_>) -> Result<Response<Body>, Status> {
    let status = if call.server.backend().store().revision() > 0 { "True" } else { "False" };
    let one = |name: &str| json!({ "metadata": { "name": name }, "conditions": [{ "type": "Healthy", "status": status, "message": "ok" }] });
    let names = ["scheduler", "controller-manager", "etcd-0"].into_iter();
    let mut found: Vec<_> =
        names.filter(|name| call.info.name.is_empty() || call.info.name == *name).map(one).collect();
    if call.info.verb != "list" {
        let mut object = found.pop().ok_or_else(|| call.not_found())?;
        object["kind"] = json!("ComponentStatus");
        object["apiVersion"] = json!("v1");
        return call.stored_value(StatusCode::OK, object);
    }
    let accepted = negotiate::negotiate(call.headers, true)?;
    let list = match accepted.view {
        View::Table => {
            table::render(call.resource, &found, json!({}), table::Include::of(call.query)?, accepted.meta_version)
        }
        _ => json!({ "kind": "ComponentStatusList", "apiVersion": "v1", "metadata": {}, "items": found }),
    };
    call.format(StatusCode::OK, accepted, &list)
}
