//! Tells a node which of its imported images no workload names. The others are only copies, which it never collects.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_common::cluster_images::REMOVED_NAMES_MAX;
use coracle_image_format::Reference;
use coracle_tasks::fair::Owner;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response};

use crate::Registry;
use crate::error::{Error, Result};
use crate::purge::NAME_BYTES_MAX;
use crate::retention;
use crate::service::json;

/// What precedes the image of a container and that of a volume in canonical JSON.
const FIELDS: [&str; 2] = [r#""image":""#, r#""reference":""#];
/// A node accepts so many digits of an ID.
const ID_DIGITS_MIN: usize = 12;

impl Registry {
    /// Responds with those names and IDs of the request that nothing needs. The cluster needs `own_images` without a workload.
    pub fn respond_with_unnamed(
        self: Arc<Self>,
        request: Request<Body>,
        own_images: Vec<String>,
    ) -> BoxFuture<'static, Response<Body>> {
        async move { self.list_unnamed(request.into_body(), own_images).await.unwrap_or_else(Error::into_response) }
            .boxed()
    }

    async fn list_unnamed(self: &Arc<Self>, body: Body, own_images: Vec<String>) -> Result<Response<Body>> {
        let body = body.collect(REMOVED_NAMES_MAX * NAME_BYTES_MAX).await.map_err(Status::too_large)?;
        let mut names: BTreeSet<String> =
            serde_json::from_slice(&body).map_err(|_| Status::bad_request("expected a list of images"))?;
        // An outdated store would lack a new workload.
        self.backend.barrier().await?;
        let turn = self.scans.enter(Owner::new("", "")).await;
        let unnamed = self.blocking(move |this| {
            let _turn = turn;
            own_images.iter().for_each(|image| strike(&mut names, image));
            retention::visit_users(this.backend.store(), &mut |object| {
                images_in(object).for_each(|image| strike(&mut names, image));
            })?;
            Ok(names)
        });
        json(&unnamed.await?)
    }
}

fn images_in(object: &[u8]) -> impl Iterator<Item = &str> {
    let starts = FIELDS
        .into_iter()
        .flat_map(move |field| memchr::memmem::find_iter(object, field).map(move |at| at + field.len()));
    starts.filter_map(move |start| std::str::from_utf8(object[start..].split(|byte| *byte == b'"').next()?).ok())
}

/// Removes the names under which a node would find `image`.
fn strike(names: &mut BTreeSet<String>, image: &str) {
    let digits = image.strip_prefix("sha256:").unwrap_or(image);
    if digits.len() >= ID_DIGITS_MIN && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        names.retain(|name| !name.strip_prefix("sha256:").is_some_and(|id| id.starts_with(digits)));
    }
    let Ok(reference) = Reference::parse(image) else { return };
    for name in [reference.tagged(), reference.digested()].into_iter().flatten() {
        names.remove(&name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_workload_names_an_image_in_any_spelling() {
        let id = format!("sha256:{}", "ab".repeat(32));
        let all = ["docker.io/library/app:latest", "docker.io/library/app:2", "example.com/model:1", id.as_str()];
        let mut names: BTreeSet<String> = all.into_iter().map(str::to_owned).collect();
        let object = br#"{"containers":[{"image":"app"},{"image":"abababababab"}],"volumes":[{"image":{"reference":"example.com/model:1"}}]}"#;
        images_in(object).for_each(|image| strike(&mut names, image));
        assert_eq!(Vec::from_iter(names), ["docker.io/library/app:2"]);
    }
}
