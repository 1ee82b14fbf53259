//! A server that is reinstalled without `--server` creates a cluster of its own, while its former peers keep dialling it. They share
//! no keys with it, so anyone can pose as one: the report is a constant, and its remedy changes nothing.

use std::time::Duration;

use coracle_common::findings::{Code, Finding};

use super::order::Order;
use crate::admin::Admin;

/// Servers dial a missing member far more often.
const REPORT_DURATION: Duration = Duration::from_secs(60);

/// Only for a single server that was not restored or reset: others are dialled under an outdated ID while members move or rejoin.
pub(crate) fn problem(Admin { cluster, leaf, .. }: &Admin) -> Option<Finding> {
    leaf.misdirected_at().filter(|at| at.elapsed() < REPORT_DURATION)?;
    (cluster.is_alone() && Order::current(cluster).is_none()).then(|| {
        Finding::coded(
            Code::ServerReinstalled,
            "this server is a cluster of its own, but other machines expect a server of their cluster at its \
               address, as after a reinstallation without --server",
            "their connections are not authenticated, so change nothing yet: run `coracle status` on your other \
                 servers, which shows the repair if they lack this one",
        )
    })
}
