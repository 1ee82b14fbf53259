//! The trust anchors of `clusterTrustBundle` sources.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::query_escape;
use coracle_apimachinery::client::resource::CLUSTER_TRUST_BUNDLES;
use coracle_apimachinery::selector::Selector;
use coracle_common::pem;
use coracle_common::pod::limits::Budget;
use k8s_openapi::api::certificates::v1::ClusterTrustBundleSpec;
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;
use serde::{Deserialize, Serialize};

use crate::VolumeError;
use crate::reads::Reads;

/// Bytes of the bundles that one pod reads.
const POD_BYTES: usize = 32 << 20;

/// What is read for a source. Labels are matched on the node, so all sources of a signer share one list.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Query {
    Name(String),
    Signer(String),
}

#[derive(Serialize, Deserialize)]
struct List {
    items: Vec<Stored>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    metadata: Metadata,
    spec: ClusterTrustBundleSpec,
}

#[derive(Serialize, Deserialize)]
struct Metadata {
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

#[derive(Debug)]
struct Bundle {
    labels: BTreeMap<String, String>,
    /// In DER.
    anchors: Vec<Vec<u8>>,
}

/// The bundles that one pass over a pod's volumes has read.
#[derive(Debug)]
pub struct TrustBundles {
    found: BTreeMap<Query, Vec<Bundle>>,
    budget: Budget,
}

impl Default for TrustBundles {
    fn default() -> Self {
        let budget = Budget::new("the ClusterTrustBundles that the pod refers to", POD_BYTES);
        Self { found: BTreeMap::new(), budget }
    }
}

impl Query {
    fn of(source: &ClusterTrustBundleProjection) -> Self {
        match &source.name {
            Some(name) => Self::Name(name.clone()),
            None => Self::Signer(source.signer_name.clone().unwrap_or_default()),
        }
    }
}

impl TrustBundles {
    /// Reads what [`TrustBundles::anchors`] needs for a source.
    pub(crate) async fn fetch(
        &mut self,
        reads: &Reads,
        source: &ClusterTrustBundleProjection,
    ) -> Result<(), VolumeError> {
        let query = Query::of(source);
        if self.found.contains_key(&query) {
            return Ok(());
        }
        let stored = match &query {
            Query::Name(name) => {
                Vec::from_iter(optional(reads.get_part::<Stored>(&CLUSTER_TRUST_BUNDLES.object("", name)).await)?)
            }
            Query::Signer(signer) => {
                let selector = query_escape(&format!("spec.signerName={signer}"));
                let path = format!("{}?fieldSelector={selector}", CLUSTER_TRUST_BUNDLES.collection(""));
                reads.get_part::<List>(&path).await?.items
            }
        };
        self.insert(query, stored)
    }

    fn insert(&mut self, query: Query, stored: Vec<Stored>) -> Result<(), VolumeError> {
        let mut bundles = Vec::new();
        for Stored { metadata: Metadata { labels }, spec } in stored {
            let label_bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
            self.budget.take(spec.trust_bundle.len() + label_bytes)?;
            bundles
                .push(Bundle { labels, anchors: pem::api_blocks(&spec.trust_bundle).map(|block| block.der).collect() });
        }
        self.found.insert(query, bundles);
        Ok(())
    }

    /// The file of a source: each anchor once, without comments. They are sorted, so the file changes only with them.
    pub(crate) fn anchors(&self, source: &ClusterTrustBundleProjection) -> Result<String, VolumeError> {
        let query = Query::of(source);
        let selector = match query {
            Query::Name(_) => Some(Selector::default()),
            Query::Signer(_) => Selector::of_label_selector(source.label_selector.as_ref()),
        };
        let mut anchors: BTreeSet<&Vec<u8>> = BTreeSet::new();
        for bundle in self.found.get(&query).into_iter().flatten() {
            if selector.as_ref().is_some_and(|selector| selector.matches(&bundle.labels)) {
                anchors.extend(&bundle.anchors);
            }
        }
        if anchors.is_empty() && source.optional != Some(true) {
            return Err(match query {
                Query::Name(name) => VolumeError::NotFound { kind: "clustertrustbundle", name },
                Query::Signer(signer) => VolumeError::NoTrustBundle { signer },
            });
        }
        Ok(anchors.into_iter().map(|der| pem::encode(pem::CERTIFICATE, der)).collect())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn text(anchors: &[u8]) -> String {
        anchors.iter().map(|byte| pem::encode(pem::CERTIFICATE, &[*byte])).collect()
    }

    fn stored(labels: &Value, text: &str) -> Stored {
        serde_json::from_value(json!({"metadata": {"labels": labels}, "spec": {"trustBundle": text}})).unwrap()
    }

    #[test]
    fn a_source_gets_each_selected_anchor_once() {
        let (mut bundles, live) = (TrustBundles::default(), json!({"live": "true"}));
        let of_signer = vec![stored(&live, &format!("comment\n{}", text(&[3, 2]))), stored(&json!({}), &text(&[1, 2]))];
        bundles.insert(Query::Signer("a.b/c".into()), of_signer).unwrap();
        bundles.insert(Query::Name("n".into()), vec![stored(&live, &text(&[4]))]).unwrap();
        for (source, expected) in [
            (json!({"name": "n"}), Some(text(&[4]))),
            (json!({"name": "absent"}), None),
            (json!({"name": "absent", "optional": true}), Some(String::new())),
            (json!({"signerName": "a.b/c", "labelSelector": {}}), Some(text(&[1, 2, 3]))),
            (json!({"signerName": "a.b/c", "labelSelector": {"matchLabels": live}}), Some(text(&[2, 3]))),
            (json!({"signerName": "a.b/c"}), None),
            (json!({"signerName": "a.b/c", "optional": true}), Some(String::new())),
        ] {
            let source: ClusterTrustBundleProjection = serde_json::from_value(source).unwrap();
            assert_eq!(bundles.anchors(&source).ok(), expected, "{source:?}");
        }
    }

    #[test]
    fn the_trust_bundles_of_a_pod_have_a_limit() {
        let mut bundles = TrustBundles::default();
        let mut read = |bytes| bundles.insert(Query::Name("n".into()), vec![stored(&json!({}), &":".repeat(bytes))]);
        read(32 << 20).unwrap();
        assert!(read(1).unwrap_err().to_string().ends_with("exceed the limit of 32 MiB"));
    }
}
