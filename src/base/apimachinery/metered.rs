//! What nodes and servers agree on for a node with `--metered`.

use std::time::Duration;

use crate::client::Object;
use crate::scan;

/// On a Node it has the value `true`. On its Lease it repeats `spec.renewTime` to announce [`RENEWAL_DELAY`], so the next
/// renewal makes it void, also that of a binary that does not know it.
pub const ANNOTATION: &str = "coracle.io/metered";
/// The time between the probes of two nodes of which one is metered.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// What a metered node adds to the period of its lease, and the leader to each deadline. The period stays below the lease's
/// duration, and below the 30 s after which a server pings or a moved disk takes over.
pub const RENEWAL_DELAY: Duration = Duration::from_secs(15);

/// How much later than usual the next renewal of a node's lease is due.
pub fn renewal_delay(lease: &Object) -> Duration {
    let json = lease.json();
    let time = |path: &[&str]| scan::text(&json, path)?.parse::<jiff::Timestamp>().ok();
    let announced = time(&["metadata", "annotations", ANNOTATION]);
    let is_current = announced.is_some() && announced == time(&["spec", "renewTime"]);
    if is_current { RENEWAL_DELAY } else { Duration::ZERO }
}
