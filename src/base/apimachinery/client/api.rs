//! One identity's requests in terms of resources and keys, with every answer to a write put into the shared caches at once, so
//! that a controller always reads its own writes and never creates anything twice.

use std::sync::Arc;

use bytes::Bytes;
use http::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::error::ApiError;
use super::informer::Informers;
use super::object::{Key, Object, parse_or_salvage};
use super::resource::Resource;
use super::{Client, JSON, PatchKind};

/// What a deletion found.
#[derive(Debug, PartialEq, Eq)]
pub enum Deleted {
    /// It is gone from the API.
    Gone,
    /// It waits for its grace period or finalizers.
    Terminating,
    /// It was not there.
    NotFound,
}

/// An identity's handle on the API. Cheap to clone.
#[derive(Clone)]
pub struct Api {
    client: Client,
    informers: Arc<Informers>,
}

impl Api {
    /// A handle that writes through to the caches of `informers`.
    pub fn new(client: Client, informers: Arc<Informers>) -> Api {
        Api { client, informers }
    }

    /// The caches shared by all loops.
    pub fn informers(&self) -> &Arc<Informers> {
        &self.informers
    }

    /// The client below, whose answers do not reach the caches.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Sends a request and reads the whole answer.
    pub async fn send(&self, method: Method, path: &str, content_type: &str, body: Vec<u8>) -> Result<Bytes, ApiError> {
        self.client.send(method, path, content_type, body).await
    }

    /// Reads one object from the API (not from a cache).
    pub async fn get<T: DeserializeOwned>(&self, resource: &Resource, key: &Key) -> Result<T, ApiError> {
        let bytes = self.get_path(&resource.object(key.namespace(), key.name())).await?;
        Ok(crate::json::from_slice(&bytes)?)
    }

    /// Reads any path.
    pub async fn get_path(&self, path: &str) -> Result<Bytes, ApiError> {
        self.send(Method::GET, path, JSON, Vec::new()).await
    }

    /// Creates an object and returns it as stored.
    pub async fn create(
        &self,
        resource: &Resource,
        namespace: &str,
        object: &impl Serialize,
    ) -> Result<Arc<Object>, ApiError> {
        let body = serde_json::to_vec(object)?;
        let bytes = self.send(Method::POST, &resource.collection(namespace), JSON, body).await?;
        self.written(resource, &bytes)
    }

    /// Replaces an object; `subresource` is empty, `status`, `scale`, ...
    pub async fn update(
        &self,
        resource: &Resource,
        key: &Key,
        subresource: &str,
        object: &impl Serialize,
    ) -> Result<Arc<Object>, ApiError> {
        let body = serde_json::to_vec(object)?;
        let path = subresource_path(resource, key, subresource);
        let body = self.with_stored_times(resource, key, body).await?;
        let bytes = self.send(Method::PUT, &path, JSON, body).await?;
        self.written(resource, &bytes)
    }

    /// Undoes the substitution of times by decoding. It would change the user's object, and be refused for an immutable field.
    async fn with_stored_times(&self, resource: &Resource, key: &Key, body: Vec<u8>) -> Result<Vec<u8>, ApiError> {
        if !crate::json::has_substitutes(&body) {
            return Ok(body);
        }
        let stored: Value = match self.get(resource, key).await {
            // Some roles may update what they may not get.
            Err(error) if error.code() == Some(403) => return Ok(body),
            stored => stored?,
        };
        let mut written: Value = crate::json::from_slice(&body)?;
        crate::json::restore_times(&mut written, &stored);
        Ok(serde_json::to_vec(&written)?)
    }

    /// Replaces the status of a cached object; a conflict says that the cache was behind.
    pub async fn update_status(
        &self,
        resource: &Resource,
        object: &Object,
        status: &impl Serialize,
    ) -> Result<Arc<Object>, ApiError> {
        let mut body: Value = object.decode()?;
        if let Some(fields) = body.as_object_mut() {
            let mut status = serde_json::to_value(status)?;
            crate::json::restore_times(&mut status, fields.get("status").unwrap_or(&Value::Null));
            fields.insert("status".to_owned(), status);
            fields.entry("apiVersion").or_insert_with(|| resource.api_version().into());
            fields.entry("kind").or_insert_with(|| resource.kind.as_ref().into());
        }
        self.update(resource, &object.key, "status", &body).await
    }

    /// Patches an object.
    pub async fn patch(
        &self,
        resource: &Resource,
        key: &Key,
        subresource: &str,
        kind: PatchKind,
        patch: &Value,
    ) -> Result<Arc<Object>, ApiError> {
        let path = subresource_path(resource, key, subresource);
        let bytes = self.send(Method::PATCH, &path, kind.media_type(), serde_json::to_vec(patch)?).await?;
        self.written(resource, &bytes)
    }

    /// Applies top-level `fields` as `manager`, taking them over from other managers (server-side apply).
    pub async fn apply(
        &self,
        resource: &Resource,
        key: &Key,
        subresource: &str,
        manager: &str,
        mut fields: Value,
    ) -> Result<Arc<Object>, ApiError> {
        fields["apiVersion"] = json!(resource.api_version());
        fields["kind"] = json!(resource.kind);
        fields["metadata"]["name"] = json!(key.name());
        let path = format!("{}?fieldManager={manager}&force=true", subresource_path(resource, key, subresource));
        let bytes =
            self.send(Method::PATCH, &path, PatchKind::Apply.media_type(), serde_json::to_vec(&fields)?).await?;
        self.written(resource, &bytes)
    }

    /// Deletes the object with this uid. That it was gone already is no error.
    pub async fn delete(&self, resource: &Resource, key: &Key, uid: &str) -> Result<Deleted, ApiError> {
        self.delete_with(resource, key, uid, &json!({"preconditions": {"uid": uid}})).await
    }

    /// Deletes with `metav1.DeleteOptions`; `uid` is that of the cached object.
    pub async fn delete_with(
        &self,
        resource: &Resource,
        key: &Key,
        uid: &str,
        options: &impl Serialize,
    ) -> Result<Deleted, ApiError> {
        let path = resource.object(key.namespace(), key.name());
        let answer = self.send(Method::DELETE, &path, JSON, serde_json::to_vec(options)?).await;
        let bytes = match answer {
            Ok(bytes) => bytes,
            Err(error) if error.is_not_found() => return Ok(Deleted::NotFound),
            Err(error) => return Err(error),
        };
        match parse_or_salvage(resource, &bytes, false) {
            Ok(object)
                if object.deleting.is_some() && !is_removed(&bytes) && (*object.uid == *uid || uid.is_empty()) =>
            {
                self.informers.observe_object(resource, &Arc::new(object));
                Ok(Deleted::Terminating)
            }
            _ => {
                self.informers.forget(resource, key, uid);
                Ok(Deleted::Gone)
            }
        }
    }

    fn written(&self, resource: &Resource, bytes: &Bytes) -> Result<Arc<Object>, ApiError> {
        let object = Arc::new(parse_or_salvage(resource, bytes, false)?);
        self.informers.observe_object(resource, &object);
        Ok(object)
    }
}

fn subresource_path(resource: &Resource, key: &Key, subresource: &str) -> String {
    let path = resource.object(key.namespace(), key.name());
    if subresource.is_empty() { path } else { format!("{path}/{subresource}") }
}

/// Whether an object that is marked as deleted has neither a grace period nor a finalizer left, and so is gone already.
fn is_removed(answer: &[u8]) -> bool {
    let object: Value = crate::json::from_slice(answer).unwrap_or_default();
    object["metadata"]["deletionGracePeriodSeconds"] == 0 && object["metadata"]["finalizers"].is_null()
}
