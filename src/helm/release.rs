//! Helm's records of a release: one Secret or ConfigMap for each revision.

use std::fmt;
use std::io::Read;

use base64::{Engine, engine::general_purpose::STANDARD};
use coracle_apimachinery::client::resource::{CONFIG_MAPS, SECRETS};
use coracle_apimachinery::client::{ApiResult, Client, Target};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::time::epoch;
use serde_json::Value;

/// Bytes of a record that are unpacked.
const RECORD_MAX: u64 = 16 << 20;

/// Where the records of a release are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    pub namespace: String,
    pub in_config_maps: bool,
}

/// The latest revision of a release.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revision {
    pub number: u64,
    /// `deployed`, `failed`, `pending-upgrade`, `uninstalling`, ...
    pub status: String,
    /// Seconds since the epoch.
    pub created: i64,
    /// The URL path and uid of its record.
    pub path: String,
    pub uid: String,
}

impl Location {
    pub fn parse(text: &str) -> Option<Location> {
        let (driver, namespace) = text.split_once('/').filter(|(_, namespace)| !namespace.is_empty())?;
        Some(Location { namespace: namespace.to_owned(), in_config_maps: driver == "configmap" })
    }

    /// The value of `HELM_DRIVER`.
    pub fn driver(&self) -> &'static str {
        if self.in_config_maps { "configmap" } else { "secret" }
    }

    /// Reads from the API, because a cache may not have what a Job wrote just before it ended.
    pub async fn latest(&self, client: &Client, release: &str) -> ApiResult<Option<Revision>> {
        let resource = if self.in_config_maps { &CONFIG_MAPS } else { &SECRETS };
        let target =
            Target::all(resource.collection(&self.namespace)).with_labels(format!("owner=helm,name={release}"));
        let revisions = client.scan(target).metadata_only().project(|record: Value| {
            let record = &record;
            Some(Revision {
                number: text_at(record, "/metadata/labels/version").parse().ok()?,
                status: text_at(record, "/metadata/labels/status").to_owned(),
                created: epoch(text_at(record, "/metadata/creationTimestamp"))?.0,
                path: resource.object(&self.namespace, text_at(record, "/metadata/name")),
                uid: text_at(record, "/metadata/uid").to_owned(),
            })
        });
        Ok(revisions.await?.complete()?.into_iter().max_by_key(|revision| revision.number))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.driver(), self.namespace)
    }
}

/// Whether helm wrote the revision of this Secret or ConfigMap by server-side apply; Helm 3 never did.
pub fn is_server_side(record: &Value) -> bool {
    const METHOD: &[u8] = br#""apply_method":"ssa""#;
    let mut packed = STANDARD.decode(text_at(record, "/data/release")).unwrap_or_default();
    if record["kind"] == "Secret" {
        packed = STANDARD.decode(packed).unwrap_or_default();
    }
    let mut release = Vec::new();
    let is_read = flate2::read::GzDecoder::new(&packed[..]).take(RECORD_MAX).read_to_end(&mut release).is_ok();
    is_read && release.windows(METHOD.len()).rev().any(|bytes| bytes == METHOD)
}
