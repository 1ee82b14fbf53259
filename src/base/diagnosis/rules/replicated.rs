//! Replicated volumes that do not serve their pods. A server replaces these findings with its own, which know the copies.

use coracle_apimachinery::json::from_slice;
use coracle_common::findings::Code;
use serde::Deserialize;

use super::pods::{Subject, first_problem};
use super::{SETTLED, detail};
use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::model::{Text, Time};
use crate::reference::Ref;

/// Seconds in which a failover ends by itself.
const FAILOVER: i64 = 45;

/// The annotation `coracle.io/replication-status`.
#[derive(Deserialize)]
struct Status {
    health: Text,
    since: Time,
    detail: Text,
}

pub(super) fn of_pod<'a>(subject: &Subject<'_, 'a>) -> Option<Fault<'a>> {
    let Subject { cluster, pod, .. } = *subject;
    first_problem(cluster.claims_of(pod).into_iter().filter_map(|claim| of_claim(cluster, claim)))
}

/// A state that may still end by itself is advice.
fn of_claim<'a>(cluster: &Cluster<'a>, claim: Ref<'a>) -> Option<Fault<'a>> {
    let volume = &cluster.volumes.get(&*cluster.claims.get(&claim)?.spec.volume_name)?.metadata;
    // Its pods use the plain folder until the conversion can begin.
    if volume.annotation(|all| &all.replication_deferred).is_some() {
        return None;
    }
    let status: Status = from_slice(volume.annotation(|all| &all.replication_status)?.as_bytes()).ok()?;
    // A time in the future, after the clock was set back, must not hide the state.
    let seconds = cluster.since(status.since).abs();
    let (code, is_lasting) = match &*status.health {
        "undecided" => (Code::VolumeUndecided, seconds >= SETTLED),
        "interrupted" => (Code::VolumeInterrupted, seconds >= FAILOVER),
        "converting" => (Code::VolumeNotReplicated, seconds >= SETTLED && !status.detail.is_empty()),
        _ => return None,
    };
    let what = format!("does not serve: its replicated volume is {}{}", status.health, detail(&status.detail));
    let remedy = if is_lasting { "run `coracle status` on a server, which names the remedy" } else { "wait" };
    Some(Fault::new(code, claim, what, remedy).advice_if(!is_lasting))
}
