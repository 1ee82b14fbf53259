//! Helm's records of a release: one Secret or ConfigMap for each revision.

use std::fmt;
use std::io::{BufReader, Read};

use base64::{Engine, engine::general_purpose::STANDARD};
use coracle_apimachinery::client::resource::{CONFIG_MAPS, SECRETS};
use coracle_apimachinery::client::{ApiResult, Client, Target};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::time::epoch;
use flate2::read::GzDecoder;
use serde::Deserialize;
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

/// What the controller needs of the content of a revision.
#[derive(Debug, Deserialize)]
pub struct Record {
    chart: RecordedChart,
    #[serde(default)]
    apply_method: String,
}

#[derive(Debug, Deserialize)]
struct RecordedChart {
    metadata: ChartMetadata,
}

#[derive(Debug, Deserialize)]
struct ChartMetadata {
    name: String,
    version: String,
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

impl Record {
    /// Decodes the Secret or ConfigMap of a revision. It is `None` if the record is damaged or too large.
    pub fn decode(object: &Value) -> Option<Record> {
        let mut packed = STANDARD.decode(text_at(object, "/data/release")).ok()?;
        if object["kind"] == "Secret" {
            packed = STANDARD.decode(packed).ok()?;
        }
        serde_json::from_reader(BufReader::new(GzDecoder::new(&packed[..]).take(RECORD_MAX))).ok()
    }

    /// Whether helm wrote the revision by server-side apply; Helm 3 never did.
    pub fn is_server_side(&self) -> bool {
        self.apply_method == "ssa"
    }

    /// The installed version, unless the release has another chart than this.
    pub fn version_of(&self, chart: &str) -> Option<&str> {
        let ChartMetadata { name, version } = &self.chart.metadata;
        (name == chart).then_some(version)
    }
}

#[cfg(test)]
pub mod tests {
    use std::io::Write;

    use serde_json::json;

    use super::*;

    /// The ConfigMap of a revision with version 1.2.0 of the chart `c`.
    pub fn config_map(apply_method: &str) -> Value {
        let chart = json!({"metadata": {"name": "c", "version": "1.2.0"}, "templates": []});
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        packed.write_all(json!({"chart": chart, "apply_method": apply_method}).to_string().as_bytes()).unwrap();
        json!({"kind": "ConfigMap", "data": {"release": STANDARD.encode(packed.finish().unwrap())}})
    }

    #[test]
    fn a_record_is_decoded_from_either_driver() {
        let map = config_map("ssa");
        let secret = json!({"kind": "Secret", "data": {"release": STANDARD.encode(text_at(&map, "/data/release"))}});
        for object in [map, secret] {
            let record = Record::decode(&object).unwrap();
            assert!(record.is_server_side());
            assert_eq!(record.version_of("c"), Some("1.2.0"));
        }
        assert!(Record::decode(&json!({"data": {"release": "AAAA"}})).is_none());
    }
}
