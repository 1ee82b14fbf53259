//! What a migrated cluster knows about its origin, from the seeding to `--finish`.

use std::collections::BTreeMap;

use coracle_apimachinery::client::PatchKind;
use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::CONFIG_MAPS;
use coracle_apimachinery::defaults::{self, NAMESPACE, NAMESPACE_PATH, WiderDefault};
use coracle_apimachinery::{json, migration};
use coracle_controllers::local_path;
use coracle_storage::object::meta;
use serde_json::{Value, json};

use super::{Subject, describe};
use crate::report::Report;
use crate::source::{Source, SourceError};

/// The roles by which flannel and the network policy controller of k3s's agents read the API.
const AGENT_ROLES: [&str; 2] = ["system:k3s-controller", "clustercidrs-node"];

pub(super) struct Marks {
    version: String,
    nodes: Vec<String>,
    /// The data of `local-path-config`.
    storage: BTreeMap<String, String>,
}

impl Marks {
    pub async fn read(source: &Source, nodes: &[Value]) -> Result<Marks, SourceError> {
        let config = source.get(&CONFIG_MAPS.object(NAMESPACE, "local-path-config")).await?;
        Ok(Marks {
            version: source.version().to_owned(),
            nodes: nodes.iter().map(|node| meta(node, "name").to_owned()).collect(),
            storage: config.and_then(|map| json::from_value(&map["data"]).ok()).unwrap_or_default(),
        })
    }

    pub fn add(&self, subject: &mut Subject<'_>, findings: &mut Report) {
        match subject.resource {
            "namespaces" if subject.name() == NAMESPACE => {
                subject.annotate(migration::FROM, &self.version);
                // All but the failover are behaviours of k3s.
                defaults::of_new_cluster().for_each(|key| subject.annotate(key, "true"));
                if self.nodes.len() > 1 && WiderDefault::Failover.is_on_in(subject.object) {
                    let key = WiderDefault::Failover.annotation();
                    let text = "leave a dead machine after 15 s instead of six minutes";
                    let remedy =
                        format!("to prevent that: kubectl annotate --overwrite namespace {NAMESPACE} {key}=false");
                    findings.differs("failover", "Pods without state", text, remedy);
                }
            }
            "nodes" => subject.annotate(migration::PENDING, "true"),
            "persistentvolumes" => {
                hold(subject.object);
                self.locate(subject, findings);
            }
            _ => {}
        }
    }

    fn locate(&self, subject: &mut Subject<'_>, findings: &mut Report) {
        let Some(volume) = json::from_value(subject.object).ok().filter(local_path::is_ours) else { return };
        let any_node = self.nodes.first().map_or("", String::as_str);
        let Some(annotations) = local_path::adoption(volume, &self.storage, any_node) else {
            let text = "does not name its node, so Coracle can mount it, but neither back it up nor delete it";
            let remedy = "annotate it with local.path.provisioner/selected-node=NODE";
            return findings.differs("volume-node", describe(subject.object), text, remedy);
        };
        for (key, value) in annotations {
            subject.object["metadata"]["annotations"][key] = value.into();
        }
    }
}

/// Its provisioner would delete a released volume. The binder releases it again after [`finish`].
fn hold(volume: &mut Value) {
    if volume["status"]["phase"] == "Released" && volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete" {
        volume["status"]["phase"] = "Bound".into();
    }
}

/// Deletes the rights of k3s's agents, and lets volumes be deleted again.
///
/// # Errors
/// A request failed; it can be repeated.
pub async fn finish(coracle: &Source) -> Result<(), SourceError> {
    for plural in ["clusterrolebindings", "clusterroles"] {
        for name in AGENT_ROLES {
            let path = format!("/apis/rbac.authorization.k8s.io/v1/{plural}/{name}");
            optional(coracle.client().delete(&path, &()).await).map_err(SourceError::at(&path))?;
        }
    }
    let patch = json!({"metadata": {"annotations": {migration::FROM: null}}});
    let patched = coracle.client().patch::<_, Value>(NAMESPACE_PATH, PatchKind::Merge, &patch).await;
    patched.map(drop).map_err(SourceError::at(NAMESPACE_PATH))
}
