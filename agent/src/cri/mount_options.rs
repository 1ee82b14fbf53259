//! The `mountOptions` of volumes under containerd.
//!
//! CRI has no field for them, and runc clears those of a bind mount's source. containerd stores a container's OCI specification and
//! reads it at the start, so they are added in between. The kubelet never starts a container whose creation was interrupted.

use std::path::Path;

use coracle_apimachinery::json::{from_slice, text};
use coracle_runtime::{Mount, Runtime, RuntimeResult};
use serde_json::Value;

use super::Remote;
use super::endpoint::{CHANGE_TIMEOUT, Endpoint};
use super::messages::{GetRecordResponse, Record, Text, UpdateRecordRequest};

impl Remote {
    /// For a container that has been created and not started.
    pub(super) async fn add_mount_options(&self, id: &str, mounts: &[Mount]) -> RuntimeResult<()> {
        let mut wanted = Vec::new();
        for mount in mounts {
            let options = mount.options.iter().filter(|name| self.applies_mount_option(name));
            wanted.extend(options.map(|name| (mount.container_path.as_str(), name.as_str())));
        }
        if wanted.is_empty() {
            return Ok(());
        }
        let records = Endpoint::containerd(self.options.socket.clone());
        let invalid = || records.invalid("Get", "the mounts that have mountOptions");
        let GetRecordResponse { container } = records.query("Get", &Text::from(id)).await?;
        let mut spec = container.and_then(|container| container.spec).ok_or_else(invalid)?;
        spec.value = with_options(&spec.value, &wanted).ok_or_else(invalid)?;
        let container = Some(Record { id: id.to_owned(), spec: Some(spec) });
        let request = UpdateRecordRequest { container, update_mask: Some(Text::from("spec")) };
        Ok(records.call("Update", &request, CHANGE_TIMEOUT).await?)
    }
}

/// Adds each option to all mounts at its destination. `None` if there is no such mount.
fn with_options(spec: &[u8], wanted: &[(&str, &str)]) -> Option<Vec<u8>> {
    let mut spec: Value = from_slice(spec).ok()?;
    let mounts = spec.get_mut("mounts")?.as_array_mut()?;
    for (destination, option) in wanted {
        let mut found = mounts
            .iter_mut()
            .filter(|mount| Path::new(text(mount, "destination")) == Path::new(destination))
            .peekable();
        found.peek()?;
        for mount in found {
            mount.get_mut("options")?.as_array_mut()?.push(Value::from(*option));
        }
    }
    Some(spec.to_string().into_bytes())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_option_reaches_its_mount_or_fails_the_container() {
        let spec = |options: Value| {
            let mounts = json!([{"destination": "/v", "options": options}, {"destination": "/v/w", "options": ["rw"]}]);
            json!({"mounts": mounts, "unknown": u64::MAX}).to_string().into_bytes()
        };
        assert_eq!(with_options(&spec(json!(["ro"])), &[("/v/", "noexec")]), Some(spec(json!(["ro", "noexec"]))));
        assert_eq!(with_options(&spec(json!(["ro"])), &[("/other", "noexec")]), None);
    }
}
