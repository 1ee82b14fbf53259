//! The record of a file: the objects that it has brought, and which server's version of it was applied last.
//!
//! Each server has its own copy of a file. A new leader's copy may be older or incomplete, so it neither replaces a newer one nor
//! deletes an object that it has never declared.

use serde_json::{Value, json};

use super::document::ObjectRef;

/// One server's copy of a file.
#[derive(Default)]
pub struct Version {
    pub server: String,
    pub digest: String,
    /// Seconds since the epoch; none for a disabled file.
    pub modified: Option<i64>,
}

/// The `data` of the ConfigMap.
#[derive(Default)]
pub struct Record {
    pub objects: Vec<ObjectRef>,
    /// Those of `objects` that only another server's copy has declared.
    pub foreign: Vec<ObjectRef>,
    version: Version,
}

impl Record {
    pub fn of(map: &Value) -> Record {
        let text = |key: &str| map["data"][key].as_str().unwrap_or_default();
        let list = |key: &str| text(key).lines().filter_map(|line| line.parse().ok()).collect();
        let version = Version {
            server: text("server").to_owned(),
            digest: text("digest").to_owned(),
            modified: text("modified").parse().ok(),
        };
        Record { objects: list("objects"), foreign: list("foreign"), version }
    }

    pub fn into_data(self) -> Value {
        let list = |mut objects: Vec<ObjectRef>| {
            objects.sort();
            objects.dedup();
            objects.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
        };
        let Version { server, digest, modified } = self.version;
        let modified = modified.map(|seconds| seconds.to_string()).unwrap_or_default();
        json!({
            "objects": list(self.objects), "foreign": list(self.foreign),
            "server": server, "digest": digest, "modified": modified,
        })
    }

    /// Adds what this server's copy declares.
    ///
    /// # Errors
    /// Another server has applied a newer copy.
    pub fn add(&mut self, own: Version, declared: &[ObjectRef]) -> anyhow::Result<()> {
        let last = &self.version;
        if last.server != own.server && last.digest != own.digest {
            anyhow::ensure!(
                own.modified.zip(last.modified).is_none_or(|(own, last)| own >= last),
                "server {} has applied a newer version; copy that one here, or touch this one to apply it",
                last.server
            );
            self.foreign.clone_from(&self.objects);
        }
        self.foreign.retain(|object| !declared.iter().any(|other| other.is_same(object)));
        self.objects.extend_from_slice(declared);
        self.version = own;
        Ok(())
    }
}
