//! The status of Gateway API objects.

use coracle_apimachinery::client::{ApiError, Client};
use coracle_routes::gateway::{Serving, merge_status};
use coracle_routes::{Kind, Report};
use serde_json::{Value, json};

use crate::records;

pub(crate) const KINDS: [Kind; 6] =
    [Kind::GatewayClass, Kind::Gateway, Kind::HttpRoute, Kind::GrpcRoute, Kind::TlsRoute, Kind::BackendTlsPolicy];

/// Writes a status that differs, or removes our entries from an object that is no longer ours.
pub(crate) async fn write(
    client: &Client,
    kind: Kind,
    object: &Value,
    report: Option<Report>,
    serving: &Serving,
) -> Result<(), ApiError> {
    let (wanted, now) = (report.and_then(|report| report.status), coracle_apimachinery::time::now());
    let Some(status) = merge_status(kind, object, wanted.as_ref(), serving, &now) else { return Ok(()) };
    records::patch_status(client, kind, object, vec![json!({"op": "add", "path": "/status", "value": status})]).await
}
