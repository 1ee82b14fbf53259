//! get, and what all reads have in common: how fresh they are, and which objects are selected.

use crate::definitions::conversion;
use crate::kinds::fields;
use crate::routing::call::Call;
use crate::routing::deadline;
use crate::routing::options::{ListOptions, parse_revision};
use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_storage::heavy;
use coracle_storage::scan::{self, RawLabels};
use http::{Response, StatusCode};
use std::borrow::Cow;
use std::pin::pin;
use std::time::Duration;

/// How long a read waits for a revision that this server does not have yet.
const REVISION_WAIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The verb get.
pub async fn get(call: &Call<'_>) -> Result<Response<Body>, Status> {
    let version = parse_revision(call.query.get("resourceVersion").unwrap_or_default())
        .map_err(|e| Status::new(StatusCode::INTERNAL_SERVER_ERROR, "", e.to_string()))?;
    fresh(call, version).await?;
    let mut kv = call.server.backend().get(&call.key())?.ok_or_else(|| call.not_found())?;
    conversion::open(call.dialer(), call.resource, call.info.version, [&mut kv.value]).await?;
    // A copy costs a fraction of what the shapes cost for which it is parsed.
    let bytes = if call.copies()? { kv.value.len() / heavy::COPIED } else { kv.value.len() };
    heavy::run(bytes, pin!(async { call.stored(StatusCode::OK, &kv.value, kv.mod_revision) })).await
}

/// Waits until the store shows what a read at this resource version must see: none for everything acknowledged,
/// 0 for anything, else at least that revision.
pub async fn fresh(call: &Call<'_>, version: Option<u64>) -> Result<(), Status> {
    let backend = call.server.backend();
    match version {
        Some(wanted) if backend.store().revision() >= wanted => return Ok(()),
        _ => backend.barrier_within(deadline::of(call.query)?).await?,
    };
    let Some(wanted) = version else { return Ok(()) };
    let deadline = tokio::time::Instant::now() + REVISION_WAIT_TIMEOUT;
    while backend.store().revision() < wanted {
        if tokio::time::Instant::now() >= deadline {
            return Err(Status::too_large_resource_version(wanted, backend.store().revision()));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

/// Whether a stored object satisfies the selectors.
pub fn selected(options: &ListOptions, json: &[u8]) -> bool {
    coracle_tasks::budget::checkpoint();
    if !options.labels.is_empty() && !options.labels.matches(&RawLabels::of(json)) {
        return false;
    }
    options.fields.is_empty() || options.fields.matches(|field| field_value(json, field))
}

/// The value of a selectable field of a stored object.
pub fn field_value<'a>(json: &'a [u8], field: &str) -> Cow<'a, str> {
    let renamed = match field {
        // An event's source is its component, or who reports it.
        "source" => {
            let component = scan::text(json, &["source", "component"]).filter(|c| !c.is_empty());
            return component.or_else(|| scan::text(json, &["reportingComponent"])).unwrap_or_default();
        }
        "reportingController" => "reportingComponent",
        other => other,
    };
    let regarding;
    let renamed = match renamed.strip_prefix("regarding.") {
        Some(rest) => {
            regarding = format!("involvedObject.{rest}");
            regarding.as_str()
        }
        None => renamed,
    };
    let path: Vec<&str> = renamed.split('.').collect();
    scan::text(json, &path).unwrap_or(Cow::Borrowed(fields::zero(field)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_of_stored_objects() {
        let node = br#"{"apiVersion":"v1","kind":"Node","metadata":{"name":"n"},"spec":{}}"#;
        assert_eq!(field_value(node, "spec.unschedulable"), "false");
        assert_eq!(field_value(node, "metadata.name"), "n");
        let event = br#"{"metadata":{},"involvedObject":{"name":"p"},"source":{},"reportingComponent":"k"}"#;
        assert_eq!(field_value(event, "regarding.name"), "p");
        assert_eq!(field_value(event, "source"), "k");
        assert_eq!(field_value(event, "reportingController"), "k");
    }
}
