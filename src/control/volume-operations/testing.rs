//! Objects for the tests of this crate.

use std::cell::Cell;

use coracle_volume_types::replicated::{self, Health};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::catalog::{Backup, Origin};
use crate::record::Claim;
use crate::settings::{Destination, Settings};
use crate::volume::{Outcome, STATUS, Volume};

thread_local! {
    /// The bytes of the cached objects that this thread has decoded.
    pub static DECODED: Cell<usize> = const { Cell::new(0) };
}

pub fn count_decoded(bytes: usize) {
    DECODED.set(DECODED.get() + bytes);
}

pub fn at(text: &str) -> Timestamp {
    text.parse().unwrap()
}

pub fn settings() -> Settings {
    Settings { destination: Destination::S3, schedule: Some("@every 24h".into()), ..Settings::default() }
}

/// A volume on the node `n1` for the claim `shop/NAME`, created in 2026.
pub fn volume(name: &str, annotations: &Value, status: &Value) -> Volume {
    let own = json!({
        "pv.kubernetes.io/provisioned-by": "rancher.io/local-path", "local.path.provisioner/selected-node": "n1",
        STATUS: status.to_string(),
    });
    let object = json!({
        "metadata": {"name": format!("pvc-{name}"), "annotations": own, "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"hostPath": {"path": format!("/storage/{name}")}, "claimRef": {"uid": name}},
    });
    let metadata = json!({"namespace": "shop", "name": name, "uid": name, "annotations": annotations});
    let claim = json!({"metadata": metadata, "spec": {"volumeName": format!("pvc-{name}")}});
    Volume::new(serde_json::from_value(object).unwrap(), serde_json::from_value(claim).unwrap()).unwrap()
}

pub const HEALTH_SINCE: &str = "2026-03-10T12:00:00Z";

/// The volume of `shop/data`, with a backup and with copies on `n1` and `n2`.
pub fn replicated(health: Health, detail: &str) -> Volume {
    let mut volume = volume("data", &json!({}), &json!({"stored": HEALTH_SINCE}));
    let [primary, secondary] = ["n1", "n2"].map(|node| json!({"node": node, "id": node}));
    let record = json!({"serial": 1, "incarnation": 0, "primary": primary, "secondary": secondary, "standing": "both", "bytes": 1});
    let status = json!({"health": health, "since": HEALTH_SINCE, "detail": detail});
    let added = [(replicated::COPIES, json!(2)), (replicated::RECORD, record), (replicated::STATUS, status)];
    let annotations = volume.object.metadata.annotations.get_or_insert_default();
    annotations.extend(added.map(|(key, value)| (key.to_owned(), value.to_string())));
    volume
}

pub fn claim() -> Claim {
    Claim { namespace: "shop".into(), name: "data".into() }
}

/// Its ID is its time.
pub fn backup(time: &str, state: Outcome) -> Backup {
    let origin = Origin { cluster: "c".into(), namespace: "n".into(), claim: "u".into() };
    let (files, when) = (u64::from(state != Outcome::Empty), at(&format!("2026-{time}:00:00Z")));
    let storage_class = "local-path".into();
    Backup {
        id: time.into(),
        time: when,
        claim: claim(),
        state,
        files,
        bytes: 9,
        capacity: 10,
        storage_class,
        origin,
        is_salvaged: false,
        confirmation: None,
        first_id: None,
        former_state: None,
        mount_point: None,
        node: None,
    }
}
