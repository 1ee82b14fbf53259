//! `/coracle/images`: a server fetches the node's imported images for a backup.

use coracle_common::query::Query;
use coracle_image_format::ImageError;
use coracle_image_format::saved::Inventory;
use coracle_images::{Progress, PullPolicy};
use futures::TryStreamExt;
use http::{Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use serde_json::json;

use super::{Body, Refusal, answer};
use crate::context::Context;

/// The namespace for which the image of restic is pulled.
const PULL_NAMESPACE: &str = "coracle-volumes";

pub async fn list(context: &Context) -> Result<Response<Body>, Refusal> {
    let failed = |error: ImageError| Refusal::failed("failed to list the images", &error);
    let mut inventory = Inventory::default();
    if let Some(saved) = context.images.saved() {
        inventory = saved.inventory().await.map_err(failed)?;
    } else {
        // An external runtime does not record imports, but every image from a registry has a digest.
        for image in context.images.list().await.map_err(failed)? {
            let names = if image.repo_digests.is_empty() { &mut inventory.imported } else { &mut inventory.pulled };
            names.extend(image.names().cloned());
        }
    }
    Ok(answer(StatusCode::OK, "application/json", json!(inventory).to_string()))
}

pub async fn describe(context: &Context, query: &Query) -> Result<Response<Body>, Refusal> {
    let name = query.get("name").ok_or_else(|| Refusal::bad_request("expected name"))?;
    let images = &context.images;
    let external = || Refusal(StatusCode::NOT_IMPLEMENTED, "an external runtime keeps the images".to_owned());
    let saved = images.saved().ok_or_else(external)?;
    let described = async {
        if query.get("pull") == Some("true") && images.resolve(name, PullPolicy::IfNotPresent, &[]).await?.is_none() {
            images.pull(PULL_NAMESPACE, name, &[], &Progress::default()).await?;
        }
        saved.describe(name.to_owned()).await
    };
    let image = described.await.map_err(|error| Refusal(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    Ok(answer(StatusCode::OK, "application/json", json!(image).to_string()))
}

pub fn layer(context: &Context, digest: &str) -> Result<Response<Body>, Refusal> {
    let chunks = context.images.saved().and_then(|saved| saved.layer(digest));
    let chunks = chunks.ok_or_else(|| Refusal::not_found("the node has no such layer"))?;
    Ok(Response::new(BodyExt::boxed(StreamBody::new(chunks.map_ok(Frame::data)))))
}
