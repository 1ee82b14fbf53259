//! The state of the latest upgrade, as this server's store has it.

use coracle_apimachinery::metrics::Text;
use coracle_common::status::upgrade::Phase;
use coracle_raft::Node;

use crate::plan::Stored;
use crate::view::UpgradeView;

const PHASES: [(Option<Phase>, &str); 5] = [
    (None, "none"),
    (Some(Phase::Upgrading), "upgrading"),
    (Some(Phase::Upgraded), "upgraded"),
    (Some(Phase::RollingBack), "rollingBack"),
    (Some(Phase::RolledBack), "rolledBack"),
];

/// Writes nothing if the store cannot be read.
pub fn write(text: &mut Text, node: &Node) {
    const PHASE: &str = "coracle_upgrade_phase";
    let Ok(stored) = Stored::read(node) else { return };
    let plan = UpgradeView::of(&stored).plan;
    text.metric(PHASE, "gauge", "1 for the phase of the latest upgrade.");
    for (phase, name) in PHASES {
        text.sample(PHASE, &[("phase", name)], u8::from(phase == plan.as_ref().map(|plan| plan.phase)));
    }
    let (pending, failed, stuck) = plan.map_or((0, 0, false), |it| (it.pending.len(), it.failures.len(), it.stuck));
    let window = stored.version.rises_at.and(stored.version.seconds_left).unwrap_or(0);
    for (name, help, value) in [
        ("coracle_upgrade_pending_machines", "Machines that the latest upgrade has yet to visit.", pending as u64),
        ("coracle_upgrade_failed_machines", "Machines that failed in the latest upgrade.", failed as u64),
        ("coracle_upgrade_stuck", "1 if the upgrade has stopped advancing.", stuck.into()),
        ("coracle_upgrade_rollback_window_seconds", "Time until the cluster version rises; 0 if none is due.", window),
        ("coracle_cluster_version", "The cluster version.", stored.version.version.into()),
    ] {
        text.gauge(name, help, &[], value);
    }
}
