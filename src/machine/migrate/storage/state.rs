//! What the objects of a cluster record about data, at one time. It is stored, and a later release may read it.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use coracle_apimachinery::client::Resource;
use coracle_apimachinery::client::resource::{CONFIG_MAPS, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_apimachinery::json::{self, text_at};
use coracle_apimachinery::volume::HELD_BY;
use coracle_apiserver::kinds::resources::builtin;
use coracle_controllers::local_path::Site;
use coracle_storage::object::meta;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::changes::digest;
use crate::convert::{controller, describe};

/// The ConfigMap in which Rook records Ceph's monitors.
const ROOK_MONITORS: &str = "rook-ceph-mon-endpoints";

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct State {
    /// The objects that may belong to a driver, by resource and subject.
    pub(super) records: BTreeMap<String, BTreeMap<String, Record>>,
    pub(super) volumes: BTreeMap<String, Volume>,
    /// The name of the volume of each bound claim, by `NAMESPACE/NAME`.
    pub(super) claims: BTreeMap<String, String>,
}

/// The digests of an object.
#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    pub spec: u64,
    pub status: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Volume {
    pub place: Place,
    pub csi_driver: Option<String>,
    pub is_local_path: bool,
    /// Its data outlasts the object.
    pub is_retained: bool,
    /// An operation is replacing its data.
    pub is_held: bool,
}

/// Where the data of a volume is.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Place {
    /// A path, or the handle of a CSI volume.
    pub address: String,
    /// For a `local-path` volume that is not on a shared file system.
    pub node: Option<String>,
}

impl State {
    pub fn add(&mut self, resource: &Resource, object: &Value) {
        let name = meta(object, "name");
        if *resource == PERSISTENT_VOLUMES {
            self.volumes.insert(name.to_owned(), Volume::of(object));
        } else if *resource == PERSISTENT_VOLUME_CLAIMS {
            let volume = text_at(object, "/spec/volumeName");
            let is_ephemeral = controller(object).is_some_and(|owner| owner["kind"] == "Pod");
            if !volume.is_empty() && !is_ephemeral {
                self.claims.insert(format!("{}/{name}", meta(object, "namespace")), volume.to_owned());
            }
        } else if let Some(record) = Record::of(resource, object) {
            self.records.entry(resource.to_string()).or_default().insert(describe(object), record);
        }
    }

    /// The claims with their volumes.
    pub(super) fn bound(&self) -> impl Iterator<Item = (&String, &Volume)> {
        self.claims.iter().filter_map(|(claim, volume)| Some((claim, self.volumes.get(volume)?)))
    }
}

impl Record {
    fn of(resource: &Resource, object: &Value) -> Option<Record> {
        let metadata = &object["metadata"];
        let spec = if *resource == CONFIG_MAPS && metadata["name"] == ROOK_MONITORS {
            // The other keys list the same monitors, in no fixed order.
            json!([object["data"]["mapping"], object["data"]["maxMonId"]])
        } else if builtin(&resource.group, &resource.plural).is_none() {
            // Unlike the content, the generation also shows a change that was undone, as for a replica that was rebuilt.
            json!([metadata["uid"], metadata["generation"]])
        } else {
            return None;
        };
        Some(Record { spec: digest(&spec), status: digest(&object["status"]) })
    }
}

impl Volume {
    fn of(object: &Value) -> Volume {
        let spec = &object["spec"];
        let site = json::from_value(object).ok().and_then(|volume| Site::of(&volume));
        let fields = ["/local/path", "/hostPath/path", "/nfs/server", "/nfs/path", "/csi/volumeHandle"];
        let address = fields.map(|field| text_at(spec, field).trim_end_matches('/')).concat();
        Volume {
            is_local_path: site.is_some(),
            place: Place { address, node: site.filter(|site| !site.is_shared).map(|site| site.node) },
            csi_driver: spec["csi"]["driver"].as_str().map(str::to_owned),
            is_retained: spec["persistentVolumeReclaimPolicy"] == "Retain",
            is_held: object["metadata"]["annotations"][HELD_BY].is_string(),
        }
    }
}

impl Place {
    /// `own` is the node of this machine.
    pub fn is_current_on(&self, own: &str) -> bool {
        let folder = Path::new(&self.address);
        self.node.as_deref() == Some(own) && folder.is_dir() && !has_successor(folder)
    }
}

impl fmt::Display for Place {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.node {
            Some(node) => write!(out, "{} on {node}", self.address),
            None => out.write_str(&self.address),
        }
    }
}

/// Whether the claim may have been created again. Its folders are named `VOLUME_NAMESPACE_CLAIM`.
fn has_successor(folder: &Path) -> bool {
    let claim = |path: &Path| Some(path.file_name()?.to_str()?.split_once('_')?.1.to_owned());
    // Without birth times all folders count as equally new.
    let created = |path: &Path| path.metadata().and_then(|metadata| metadata.created()).ok();
    let Some(own) = claim(folder) else { return false };
    let Some(Ok(entries)) = folder.parent().map(Path::read_dir) else { return true };
    let mut others = entries.flatten().map(|entry| entry.path()).filter(|path| path.as_path() != folder);
    others.any(|path| claim(path.as_path()).as_ref() == Some(&own) && created(path.as_path()) >= created(folder))
}
