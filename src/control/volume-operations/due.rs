//! The operations that the cluster creates by itself: scheduled backups, maintenance, and the filling of new claims.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use coracle_apimachinery::clock;
use coracle_apimachinery::ordering::Order as _;
use coracle_apimachinery::volume::BACKUP_SOURCE;
use coracle_tasks::fair::Owner;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use tokio::time::Instant;

use crate::batch::GROUPS_MAX;
use crate::cluster::{Cluster, Outcome};
use crate::record::{Claim, Maintenance, Operation, Order};
use crate::turns::NAMESPACES_MAX;
use crate::unclaimed::Unclaimed;
use crate::volume::Volume;

/// The schedules of claims are read again after so long.
pub(crate) const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// Claims with schedules of their own cause no more scans than this allows.
const SCAN_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// A namespace with so many recent fills that have failed waits.
const FAILED_FILLS_MAX: usize = 5;

/// When each waiting claim was last tried, by uid, so that those that fail do not starve the others.
#[derive(Default)]
pub(crate) struct FillAttempts(HashMap<String, Instant>);

/// The claims that were due at the last scan, so that the end of a backup does not read all claims again.
#[derive(Default)]
pub(crate) struct Agenda {
    /// Each namespace has one queue, and goes to the back after its turn.
    queues: VecDeque<VecDeque<Claim>>,
    next_scan: Option<Instant>,
}

impl Cluster {
    /// Creates the maintenance and the backups that are due, at most one for each namespace. Returns when to call it again.
    pub async fn submit_due(&self, operations: &[Operation], agenda: &mut Agenda) -> Outcome<Instant> {
        // A recovery with an obstacle may wait for weeks.
        let open: Vec<&Order> = operations
            .iter()
            .filter(|it| !it.is_finished() && it.status.obstacle.is_none())
            .map(|it| &it.order)
            .collect();
        let is_recovering = open.iter().any(|order| matches!(order, Order::Recover { .. }));
        // Without a clock, a backup would get a wrong date.
        if !self.settings.is_enabled() || self.situation.is_drill || clock::is_behind() || is_recovering {
            return Ok(Instant::now() + SCAN_INTERVAL);
        }
        // Restores would wait for the pruning. What tenants cause must not postpone it.
        let may_maintain = open.iter().all(|order| matches!(order, Order::Backup { .. } | Order::Fill { .. }));
        if may_maintain && self.state().await?.is_maintenance_due(Timestamp::now()) {
            self.submit(&Order::Maintain(Maintenance::default()), None).await?;
        }
        if agenda.next_scan.is_none_or(|time| time <= Instant::now()) {
            *agenda = self.agenda();
        }
        let backups = open.iter().filter(|order| matches!(order, Order::Backup { .. }));
        let mut busy: Vec<String> = backups.filter_map(|order| order.namespace().map(str::to_owned)).collect();
        while busy.len() < NAMESPACES_MAX
            && let Some(claims) = self.next_backup(agenda, &busy)
        {
            busy.extend(claims.first().map(|claim| claim.namespace.clone()));
            self.submit(&Order::Backup { claims, may_init: false }, None).await?;
        }
        Ok(agenda.next_scan.unwrap_or_else(Instant::now))
    }

    /// The namespace that was served longest ago comes first, under any leader.
    fn agenda(&self) -> Agenda {
        #[derive(Default)]
        struct Namespace {
            served: Option<Timestamp>,
            due: BTreeSet<(Timestamp, Claim)>,
        }
        let now = Timestamp::now();
        let mut delay = SCAN_INTERVAL;
        let mut namespaces = BTreeMap::<String, Namespace>::new();
        for volume in self.all_volumes() {
            let namespace = namespaces.entry(volume.claim.namespace.clone()).or_default();
            namespace.served = namespace.served.max(volume.status().attempted);
            let Some(due) = volume.due(&self.settings, now) else { continue };
            if due <= now {
                namespace.due.insert((due, volume.claim));
            } else {
                delay = delay.min(due.duration_since(now).unsigned_abs());
            }
        }
        let mut waiting: Vec<_> = namespaces.into_values().filter(|it| !it.due.is_empty()).collect();
        waiting.order_by_key(|namespace| namespace.served);
        let queues = waiting.into_iter().map(|it| it.due.into_iter().map(|(_, claim)| claim).collect()).collect();
        Agenda { queues, next_scan: Some(Instant::now() + delay.max(SCAN_INTERVAL_MIN)) }
    }

    /// Takes the next claims of the first namespace that has no backup running.
    fn next_backup(&self, agenda: &mut Agenda, busy: &[String]) -> Option<Vec<Claim>> {
        let now = Timestamp::now();
        let is_idle = |Claim { namespace, .. }: &Claim| {
            !busy.contains(namespace) && self.turns.namespaces.try_enter(Owner::new(namespace, "")).is_some()
        };
        let is_still_due = |it: &Volume| {
            it.holder().is_none()
                && !self.is_reserved(&it.claim)
                && it.due(&self.settings, now).is_some_and(|due| due <= now)
        };
        loop {
            let at = agenda.queues.iter().position(|queue| queue.front().is_some_and(is_idle))?;
            let mut queue = agenda.queues.remove(at)?;
            let first = queue.drain(..queue.len().min(GROUPS_MAX));
            let due: Vec<Volume> = first.filter_map(|claim| self.volume(&claim).ok()).filter(is_still_due).collect();
            let claims = next_claims(&Vec::from_iter(&due));
            for volume in due.into_iter().rev().filter(|volume| !claims.contains(&volume.claim)) {
                queue.push_front(volume.claim);
            }
            if !queue.is_empty() {
                agenda.queues.push_back(queue);
            }
            if !claims.is_empty() {
                return Some(claims);
            }
        }
    }

    /// Creates at most one operation for each namespace. One that has failed is repeated when its record has expired.
    pub async fn submit_fills(
        &self,
        operations: &[Operation],
        unclaimed: &Unclaimed,
        turns: &mut FillAttempts,
    ) -> Outcome {
        let is_candidate = |claim: &&std::sync::Arc<coracle_apimachinery::client::Object>| {
            claim.phase() != "Bound" && (claim.mentions(BACKUP_SOURCE.1) || unclaimed.lists(&Claim::of(&claim.key)))
        };
        let mut waiting: Vec<_> = self.claims.read().iter().filter(is_candidate).cloned().collect();
        waiting.retain(|claim| {
            claim.decode::<PersistentVolumeClaim>().is_ok_and(|claim| self.awaits_backup(&claim, unclaimed))
        });
        let uids = BTreeSet::from_iter(waiting.iter().map(|claim| &*claim.uid));
        turns.0.retain(|uid, _| uids.contains(uid.as_str()));
        let namespaces = BTreeSet::from_iter(waiting.iter().map(|claim| claim.key.namespace()));
        for namespace in namespaces {
            if self.turns.obstruction.lock().pauses(namespace) {
                continue;
            }
            let is_own =
                |it: &&Operation| matches!(&it.order, Order::Fill { claim, .. } if claim.namespace == namespace);
            let own: Vec<_> = operations.iter().filter(is_own).collect();
            let failed = own
                .iter()
                .filter(|it| it.status.phase == crate::record::Phase::Failed && !it.status.awaits_choice)
                .count();
            if failed >= FAILED_FILLS_MAX || own.iter().any(|operation| !operation.is_finished()) {
                continue;
            }
            let name = |uid: &str| format!("fill-{uid}");
            let untried = waiting
                .iter()
                .filter(|claim| claim.key.namespace() == namespace && own.iter().all(|it| it.name != name(&claim.uid)));
            let next = untried
                .filter(|claim| !self.is_reserved(&Claim::of(&claim.key)))
                .min_by_key(|claim| turns.0.get(&*claim.uid).copied());
            if let Some(claim) = next {
                self.submit(
                    &Order::Fill { claim: Claim::of(&claim.key), uid: claim.uid.to_string() },
                    Some(&name(&claim.uid)),
                )
                .await?;
                turns.0.insert(claim.uid.to_string(), Instant::now());
            }
        }
        Ok(())
    }
}

/// The first of the volumes that are `due`, and those that are likely to share its batch.
fn next_claims(due: &[&Volume]) -> Vec<Claim> {
    let Some(first) = due.first() else { return Vec::new() };
    if !first.status().is_quick {
        return vec![first.claim.clone()];
    }
    let quick = due.iter().filter(|volume| volume.site.node == first.site.node && volume.status().is_quick);
    quick.take(GROUPS_MAX).map(|volume| volume.claim.clone()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::listed;
    use crate::testing::volume;

    #[test]
    fn only_the_quick_backups_of_one_node_share_an_operation() {
        let [a, b, mut remote] = ["a", "b", "remote"].map(|name| volume(name, &json!({}), &json!({"isQuick": true})));
        remote.site.node = "n2".into();
        let large = volume("large", &json!({}), &json!({}));
        assert_eq!(listed(next_claims(&[&a, &large, &remote, &b])), "shop/a, shop/b");
        assert_eq!(listed(next_claims(&[&large, &a])), "shop/large");
        assert_eq!(next_claims(&[&a; 30]).len(), GROUPS_MAX);
    }
}
