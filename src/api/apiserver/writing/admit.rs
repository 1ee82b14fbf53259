//! The way into admission, the same for all verbs and subresources.

use crate::routing::call::Call;
use coracle_admission::{Operation, Request};
use coracle_apimachinery::status::Status;
use serde_json::Value;

impl Call<'_> {
    /// What the call does to an object (storage version), as admission sees it. Verbs change what is different about them.
    pub fn request<'r>(&'r self, operation: Operation, object: &'r mut Value) -> Request<'r> {
        let resource = self.resource;
        Request {
            identity: self.identity,
            operation,
            group: &resource.group,
            version: match resource.definition() {
                None if !resource.shares_storage() => &resource.storage_version,
                _ => self.info.version,
            },
            resource: &resource.plural,
            subresource: self.subresource_name(),
            kind: &resource.kind,
            namespace: self.info.namespace,
            name: &self.info.name,
            object,
            old: None,
            dry_run: false,
            options: None,
            interfaces: self,
        }
    }

    /// Passes both phases of admission: for requests that change nothing between them.
    ///
    /// # Errors
    /// A plug-in refuses.
    pub async fn admit(&self, mut request: Request<'_>) -> Result<(), Status> {
        self.warn(self.server.admission().admit(&mut request).await?);
        Ok(())
    }
}
