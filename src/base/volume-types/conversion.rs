//! What the annotations of a PersistentVolume say about its way between a plain folder and [replicated](crate::replicated) copies.

use std::collections::BTreeMap;

use coracle_apimachinery::volume::HELD_BY;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::replicated::{COPIES, RECORD, Record, Replica};

/// The only value of [`COPIES`], and of the parameter `copies` of a class.
pub const TWO: &str = "2";
/// On a PersistentVolume whose import cannot begin: its pods use the plain folder meanwhile.
pub const DEFERRED: &str = "coracle.io/replication-deferred";
/// On a PersistentVolume: its [`Retired`] copies, until their nodes have removed them.
pub const RETIRED: &str = "coracle.io/retired-copies";

pub type Annotations = BTreeMap<String, String>;

/// A copy that has left the record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Retired {
    #[serde(flatten)]
    pub replica: Replica,
    /// It may have data that exists nowhere else, so its node keeps it like a deleted volume.
    pub is_kept: bool,
}

/// Whether no pod may be scheduled or started on the volume: an operation works on it, or a conversion is due or running.
pub fn is_held(annotations: &Annotations) -> bool {
    annotations.contains_key(HELD_BY) || is_converting(annotations)
}

/// Whether an import or an export is due or running.
pub fn is_converting(annotations: &Annotations) -> bool {
    match (annotations.contains_key(COPIES), annotations.contains_key(RECORD)) {
        (false, has_record) => has_record,
        (true, false) => !annotations.contains_key(DEFERRED),
        (true, true) => !is_in_copies(annotations),
    }
}

/// Whether the volume's path is the mount of its primary, and not a folder.
pub fn is_in_copies(annotations: &Annotations) -> bool {
    record(annotations).is_some_and(|record| record.seed.is_none())
}

/// `None` also if it is unreadable.
pub fn record(annotations: &Annotations) -> Option<Record> {
    decode(annotations, RECORD)
}

pub fn retired(annotations: &Annotations) -> Vec<Retired> {
    decode(annotations, RETIRED).unwrap_or_default()
}

/// The value of an annotation that holds JSON.
pub fn decode<T: DeserializeOwned>(annotations: &Annotations, key: &str) -> Option<T> {
    coracle_apimachinery::json::from_slice(annotations.get(key)?.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVING: &str =
        r#"{"serial":1,"incarnation":1,"primary":{"node":"a","id":"1"},"standing":"alone","bytes":1}"#;

    #[test]
    fn a_volume_is_held_while_its_data_is_not_where_it_is_wanted() {
        let filling = SERVING.replace(r#""bytes""#, r#""seed":{"base":"/s","folder":"f"},"bytes""#);
        let cases: [(&[(&str, &str)], bool); 8] = [
            (&[], false),
            (&[(HELD_BY, "restore-1")], true),
            (&[(COPIES, TWO)], true),
            (&[(COPIES, TWO), (DEFERRED, "true")], false),
            (&[(COPIES, TWO), (RECORD, &filling)], true),
            (&[(COPIES, TWO), (RECORD, SERVING)], false),
            (&[(COPIES, TWO), (RECORD, "{")], true),
            (&[(RECORD, SERVING)], true),
        ];
        for (entries, expected) in cases {
            let annotations = entries.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
            assert_eq!(is_held(&annotations), expected, "{entries:?}");
        }
    }
}
