//! The status of Gateway API objects.

use coracle_apimachinery::client::{ApiError, Client};
use coracle_routes::gateway::{Serving, merge_status};
use coracle_routes::table::Origin;
use coracle_routes::{Compiled, Kind, Objects};
use serde_json::json;

use crate::records;

const KINDS: [Kind; 6] =
    [Kind::GatewayClass, Kind::Gateway, Kind::HttpRoute, Kind::GrpcRoute, Kind::TlsRoute, Kind::BackendTlsPolicy];

/// Writes each status that differs, and removes our entries from objects that are no longer ours. A failure skips only its object.
pub(crate) async fn write(
    client: &Client,
    objects: &Objects,
    compiled: &Compiled,
    serving: &Serving,
) -> Result<(), ApiError> {
    let (now, mut outcome) = (coracle_apimachinery::time::now(), Ok(()));
    for kind in KINDS {
        for (name, object) in objects.all(kind) {
            let report = compiled.reports.get(&Origin { kind, name: name.clone() });
            let wanted = report.and_then(|report| report.status.as_ref());
            if let Some(status) = merge_status(kind, object, wanted, serving, &now) {
                let operations = vec![json!({"op": "add", "path": "/status", "value": status})];
                outcome = outcome.and(records::patch_status(client, kind, object, operations).await);
            }
        }
    }
    outcome
}
