//! Reading and writing single objects.

use std::pin::Pin;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::{ApiError, Client, PatchKind, Resource};
use coracle_apimachinery::json::canonical_base64;
use coracle_apimachinery::json::text_at;
use coracle_routes::Kind;
use coracle_routes::table::Name;
use serde_json::{Value, json};

/// A write that can outlast its pass.
pub(crate) type Request = Pin<Box<dyn Future<Output = Result<(), ApiError>> + Send>>;

/// The name of one of the controller's own objects.
pub(crate) fn own(name: &str) -> Name {
    Name::new("kube-system", name)
}

pub(crate) async fn read(client: &Client, resource: &Resource, name: &Name) -> Result<Option<Value>, ApiError> {
    optional(client.get(&resource.object(&name.namespace, &name.name)).await)
}

/// The stored object, or an empty one that [`write`] creates.
pub(crate) async fn read_or_new(client: &Client, resource: &Resource, name: &Name) -> Result<Value, ApiError> {
    Ok(read(client, resource, name).await?.unwrap_or_else(|| new(resource, name)))
}

pub(crate) fn new(resource: &Resource, name: &Name) -> Value {
    let labels = json!({"app.kubernetes.io/managed-by": "coracle"});
    let metadata = json!({"namespace": name.namespace, "name": name.name, "labels": labels});
    json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": metadata})
}

/// Creates or updates an object. It fails if another writer has done so since the object was read.
pub(crate) async fn write(client: &Client, resource: &Resource, object: &Value) -> Result<Value, ApiError> {
    let namespace = text_at(object, "/metadata/namespace");
    match text_at(object, "/metadata/resourceVersion") {
        "" => client.create(&resource.collection(namespace), object).await,
        _ => client.update(&resource.object(namespace, text_at(object, "/metadata/name")), object).await,
    }
}

/// Deletes an object, if it exists.
pub(crate) async fn remove(client: &Client, resource: &Resource, name: &Name) -> Result<(), ApiError> {
    optional(client.delete(&resource.object(&name.namespace, &name.name), &()).await).map(drop)
}

/// A member of a Secret, decoded.
pub(crate) fn member(secret: &Value, key: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD.decode(&*canonical_base64(secret["data"][key].as_str()?)).ok()
}

/// Sets the data of one of our objects, given its cached state. `None` deletes it.
pub(crate) async fn set_data(
    client: &Client,
    resource: &Resource,
    name: &Name,
    cached: Option<&Value>,
    data: Option<Value>,
) -> Result<(), ApiError> {
    if cached.map(|object| &object["data"]) == data.as_ref() {
        return Ok(());
    }
    let Some(data) = data else { return remove(client, resource, name).await };
    let mut object = cached.cloned().unwrap_or_else(|| new(resource, name));
    object["data"] = data;
    write(client, resource, &object).await.map(drop)
}

/// The resource of a watched object, in the version in which it was read.
pub(crate) fn resource(kind: Kind, object: &Value) -> Resource {
    let (group, name, plural) = kind.names();
    let version = text_at(object, "/apiVersion").rsplit('/').next().filter(|version| !version.is_empty());
    Resource {
        group: group.into(),
        version: version.unwrap_or("v1").to_owned().into(),
        plural: plural.into(),
        kind: name.into(),
        namespaced: !text_at(object, "/metadata/namespace").is_empty(),
    }
}

/// The request that patches the status of a cached object. If the cache is behind, the watch brings another pass.
pub(crate) fn patch_status(client: &Client, kind: Kind, object: &Value, mut operations: Vec<Value>) -> Request {
    let metadata = &object["metadata"];
    operations.push(json!({"op": "add", "path": "/metadata/resourceVersion", "value": metadata["resourceVersion"]}));
    let path = resource(kind, object).object(text_at(metadata, "/namespace"), text_at(metadata, "/name")) + "/status";
    let client = client.clone();
    Box::pin(async move {
        match client.patch::<Value, Value>(&path, PatchKind::Json, &operations.into()).await {
            Err(error) if !error.is_conflict() && !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    })
}
