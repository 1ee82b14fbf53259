//! Reads and writes of the objects that the server itself maintains.

use anyhow::Context;
use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::{ApiError, Client, PatchKind};
use serde::de::IgnoredAny;
use serde_json::Value;

/// Reads an object; none when it is not there.
///
/// # Errors
/// The API does not answer.
pub async fn get(client: &Client, path: &str) -> anyhow::Result<Option<Value>> {
    optional(client.get(path).await).with_context(|| format!("read {path}"))
}

/// Deletes an object; one that is gone is fine.
///
/// # Errors
/// The API refuses or does not answer.
pub async fn delete(client: &Client, path: &str) -> anyhow::Result<()> {
    optional(client.delete(path, &()).await).map(drop).with_context(|| format!("delete {path}"))
}

/// Somebody else wrote or made the object.
pub fn is_conflict(error: &ApiError) -> bool {
    error.is_conflict() || error.is_already_exists()
}

fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

/// Creates an object; one that is there stays as it is.
pub async fn create(client: &Client, collection: &str, object: Value) -> anyhow::Result<()> {
    let path = format!("{collection}/{}", name(&object));
    if get(client, &path).await?.is_some() {
        return Ok(());
    }
    match client.create::<_, IgnoredAny>(collection, &object).await {
        Err(e) if is_conflict(&e) => Ok(()),
        created => created.map(drop).with_context(|| format!("create {path}")),
    }
}

/// Applies an object at its path (server-side apply), whoever else has set its fields.
///
/// # Errors
/// The API refuses or does not answer.
pub async fn apply(client: &Client, path: &str, object: &Value) -> anyhow::Result<()> {
    let path = format!("{path}?fieldManager=coracle&force=true");
    client.patch::<_, IgnoredAny>(&path, PatchKind::Apply, object).await?;
    Ok(())
}

/// Creates an object or replaces it.
///
/// # Errors
/// The API refuses or does not answer.
pub async fn put(client: &Client, collection: &str, object: Value) -> anyhow::Result<()> {
    let path = format!("{collection}/{}", name(&object));
    match client.create::<_, IgnoredAny>(collection, &object).await {
        Err(e) if is_conflict(&e) => {
            let replaced = client.update::<_, IgnoredAny>(&path, &object).await;
            replaced.map(drop).with_context(|| format!("update {path}"))
        }
        created => created.map(drop).with_context(|| format!("create {path}")),
    }
}
