//! The status of Gateway API objects.

use coracle_apimachinery::client::Client;
use coracle_routes::gateway::{Serving, merge_status};
use coracle_routes::{Kind, Report};
use serde_json::{Value, json};

use crate::records;

pub(crate) const KINDS: [Kind; 6] =
    [Kind::GatewayClass, Kind::Gateway, Kind::HttpRoute, Kind::GrpcRoute, Kind::TlsRoute, Kind::BackendTlsPolicy];

/// The request that writes a status that differs, or removes our entries from an object that is no longer ours.
pub(crate) fn request(
    client: &Client,
    kind: Kind,
    object: &Value,
    report: Option<Report>,
    serving: &Serving,
) -> Option<records::Request> {
    let (wanted, now) = (report.and_then(|report| report.status), coracle_apimachinery::time::now());
    let status = merge_status(kind, object, wanted.as_ref(), serving, &now)?;
    Some(records::patch_status(client, kind, object, vec![json!({"op": "add", "path": "/status", "value": status})]))
}
