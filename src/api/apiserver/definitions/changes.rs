//! Whether the definition that a watch began with still holds. A watch prunes, defaults and converts by that definition, so it
//! ends when there is another one; its client resumes from the last event.

use super::PREFIX;
use crate::kinds::resources::Resource;
use crate::routing::call::Call;
use crate::service::ApiServer;
use coracle_apimachinery::status::Status;
use coracle_store::{WatchRequest, Watcher, key_after};
use std::sync::Arc;

/// Follows the definition of one custom kind.
pub struct Changes {
    server: ApiServer,
    resource: Arc<Resource>,
    watcher: Watcher,
}

impl Changes {
    /// For the kind of a call; none for a built-in one.
    ///
    /// # Errors
    /// 500 when the store cannot be watched.
    pub fn of(call: &Call<'_>) -> Result<Option<Changes>, Status> {
        if call.resource.definition().is_none() {
            return Ok(None);
        }
        let key = format!("{PREFIX}{}.{}", call.resource.plural, call.resource.group);
        let request = WatchRequest { end: key_after(key.as_bytes()), start: key.into(), from_revision: None };
        let watcher = call.server.backend().store().watch(request).map_err(Status::internal)?;
        Ok(Some(Changes { server: call.server.clone(), resource: call.resource.clone(), watcher }))
    }

    /// Whether the version is now served by another `spec`. Not so once it is gone: its last events are still delivered.
    pub fn is_replaced(&self) -> bool {
        self.has_same_spec() == Some(false)
    }

    /// Waits until the definition is replaced or the version is gone. Cancel safe.
    pub async fn outdated(&mut self) {
        while self.has_same_spec() == Some(true) && self.watcher.next().await.is_ok() {}
    }

    /// None when the version is not served.
    fn has_same_spec(&self) -> Option<bool> {
        let (old, snapshot) = (&self.resource, self.server.registry().snapshot());
        let new = snapshot.find(&old.group, old.versions.first()?, &old.plural)?;
        Some(new.definition()?.shape == old.definition()?.shape)
    }
}
