//! `/coracle/removed-images`: a server reports that a namespace has removed or purged a pushed image.

use std::sync::Arc;

use coracle_common::cluster_images::split_name;
use coracle_common::query::Query;
use http::{Response, StatusCode};
use serde_json::json;

use super::{Body, Refusal, answer};
use crate::context::Context;
use crate::lifecycle::removed_images::{self, CheckError};

const FAILURE: &str = "failed to delete the copies of removed images";

/// Deletes the node's copies, and responds with those of the namespace that stay.
pub async fn remove(context: Arc<Context>, query: &Query) -> Result<Response<Body>, Refusal> {
    let namespace = query.get("namespace").ok_or_else(|| Refusal::bad_request("expected namespace"))?.to_owned();
    let is_purge = query.get("purge") == Some("true");
    // The check continues when the server stops waiting.
    let check = coracle_tasks::spawn(async move {
        let mut kept = removed_images::check(&context).await?;
        if is_purge {
            context.images.discard_unfinished(&namespace).await?;
        }
        kept.retain(|copy| split_name(&copy.image).is_some_and(|(owner, _)| owner == namespace));
        Ok::<_, CheckError>(kept)
    });
    let kept = check.await.map_err(|error| Refusal::failed(FAILURE, &error))?;
    let kept = kept.map_err(|error| Refusal::failed(FAILURE, &error))?;
    Ok(answer(StatusCode::OK, "application/json", json!(kept).to_string()))
}
