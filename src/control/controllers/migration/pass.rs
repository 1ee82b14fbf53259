//! One pass over the objects of a resource. An empty patch makes the API server store an object in its current form.

use coracle_apimachinery::client::{ApiError, Client, ListMeta, PatchKind, Resource, query_escape};
use futures::future::join_all;
use http::Method;
use serde::Deserialize;
use serde_json::json;

/// Objects in one reconcile.
const PAGE: usize = 64;
/// Patches in flight.
const CONCURRENCY: usize = 4;

/// The position of a pass. It is kept in memory: a new leader lists from the start, and skips what has been written since the
/// checkpoint.
#[derive(Clone, Debug, Default)]
pub struct Pass {
    token: String,
    /// Objects of the pages that are complete.
    done: u64,
    /// Objects at the start, if the server has counted them.
    total: u64,
}

/// Why a page is not complete.
#[derive(Debug, thiserror::Error)]
pub enum PassError {
    #[error(transparent)]
    List(ApiError),
    #[error(transparent)]
    Patch(ApiError),
    #[error("resource version is not well formed: {0}")]
    Version(String),
}

#[derive(Deserialize)]
struct Item {
    metadata: ItemMeta,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ItemMeta {
    namespace: String,
    name: String,
    resource_version: String,
}

impl PassError {
    /// Whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        match self {
            PassError::List(_) => true,
            PassError::Patch(error) => matches!(error.code(), None | Some(429 | 500..)),
            PassError::Version(_) => false,
        }
    }
}

impl Pass {
    /// Rewrites those objects of the next page that are not newer than `checkpoint`. Returns whether the pass is complete.
    pub async fn advance(&mut self, client: &Client, resource: &Resource, checkpoint: &str) -> Result<bool, PassError> {
        let checkpoint = revision(checkpoint)?;
        let (items, metadata) = match list(client, resource, PAGE, &self.token).await {
            Ok(page) => page,
            // Whatever has changed since the first page is in the current form already.
            Err(error) if error.is_gone() && !self.token.is_empty() => {
                self.token = error.continue_token().unwrap_or_default().to_owned();
                return Ok(false);
            }
            Err(error) => return Err(PassError::List(error)),
        };
        if self.token.is_empty() {
            (self.done, self.total) = (0, items.len() as u64 + metadata.remaining_item_count.unwrap_or(0));
        }
        for batch in items.chunks(CONCURRENCY) {
            let mut patches = Vec::new();
            for item in batch {
                patches.push(rewrite(client, resource, &item.metadata, checkpoint));
            }
            join_all(patches).await.into_iter().collect::<Result<(), PassError>>()?;
        }
        self.done += items.len() as u64;
        self.token = metadata.token.unwrap_or_default();
        self.total = if self.token.is_empty() { self.done } else { self.total.max(self.done) };
        Ok(self.token.is_empty())
    }

    /// `3/10`: the objects that are left, and all.
    pub fn left(&self) -> String {
        format!("{}/{}", self.total - self.done, self.total)
    }

    /// The message of the condition `Running`.
    pub fn message(&self) -> String {
        match self.total {
            0 => "The migration is running".to_owned(),
            total if total == self.done => format!("The migration is running, {total} objects verified migrated"),
            _ => format!("The migration is running, {} objects not yet migrated", self.left()),
        }
    }
}

/// The current resource version of a collection.
pub async fn checkpoint(client: &Client, resource: &Resource) -> Result<u64, PassError> {
    let (_, metadata) = list(client, resource, 1, "").await.map_err(PassError::List)?;
    revision(&metadata.resource_version)
}

fn revision(text: &str) -> Result<u64, PassError> {
    text.parse().map_err(|_| PassError::Version(text.to_owned()))
}

async fn list(
    client: &Client,
    resource: &Resource,
    limit: usize,
    token: &str,
) -> Result<(Vec<Item>, ListMeta), ApiError> {
    let path = format!("{}?limit={limit}&continue={}", resource.collection(""), query_escape(token));
    client.metadata_page(&path).await
}

async fn rewrite(client: &Client, resource: &Resource, object: &ItemMeta, checkpoint: u64) -> Result<(), PassError> {
    if revision(&object.resource_version)? > checkpoint {
        return Ok(());
    }
    let path = resource.object(&object.namespace, &object.name);
    let patch = json!({"metadata": {"resourceVersion": object.resource_version}}).to_string();
    match client.send(Method::PATCH, &path, PatchKind::Merge.media_type(), patch).await {
        // After a conflict, another write has stored the current form.
        Err(error) if !error.is_conflict() && !error.is_not_found() => Err(PassError::Patch(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_apimachinery::client::resource::SECRETS;
    use coracle_apimachinery::client::testing::scripted;

    #[tokio::test]
    async fn a_pass_skips_newer_objects_and_outlasts_its_token() {
        let item = |name: &str, version: &str| json!({"metadata": {"namespace": "n", "name": name, "resourceVersion": version}});
        let first = json!({"metadata": {"continue": "one", "remainingItemCount": 1}, "items": [item("a", "5"), item("b", "8")]});
        let (client, requests) = scripted(vec![
            (200, first.to_string()),
            (409, String::new()),
            (410, json!({"metadata": {"continue": "two"}}).to_string()),
            (200, json!({"metadata": {}, "items": [item("c", "7")]}).to_string()),
            (200, String::new()),
        ]);
        let mut pass = Pass::default();
        for (is_complete, left) in [(false, "1/3"), (false, "1/3"), (true, "0/3")] {
            assert_eq!(pass.advance(&client, &SECRETS, "7").await.unwrap(), is_complete);
            assert_eq!(pass.left(), left);
        }
        let expected = ["continue=", "secrets/a", "continue=one", "continue=two", "secrets/c"];
        assert!(requests.lock().iter().zip(expected).all(|(request, end)| request.ends_with(end)), "{requests:?}");
    }
}
