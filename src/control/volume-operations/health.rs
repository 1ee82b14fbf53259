//! The findings and the metric of replicated volumes.

use coracle_apimachinery::metrics::Text;
use coracle_common::findings::{Code, Finding, Severity};
use coracle_controllers::local_path::copies::UNUSED;
use coracle_volume_types::replicated::{Health, Record, Status};
use jiff::Timestamp;

use crate::problems::{Snapshot, about};
use crate::record::{Operation, Order};
use crate::replicated::{NO_COPY, replicas};
use crate::volume::Volume;

/// Seconds in which a failover, or the resync after a short absence, ends by itself.
const SETTLING_SECONDS: i64 = 45;
/// Seconds for which a new leader, or nodes that start together, may lack the facts for a decision.
const DECISION_SECONDS: i64 = 10;
const COPIES_METRIC: &str = "coracle_volume_current_copies";

impl Snapshot<'_> {
    pub(crate) fn of_copies(&self, volume: &Volume) -> Option<Finding> {
        let (claim, Status { health, since, detail }) = (&volume.claim, volume.replication()?);
        // A time in the future, after the clock was set back, must not hide the state.
        let seconds = since.parse::<Timestamp>().map_or(i64::MAX, |time| self.now.duration_since(time).as_secs().abs());
        let cause = if detail.is_empty() { String::new() } else { format!(": {detail}") };
        let node = &volume.site.node;
        let is_new = volume.object.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(UNUSED));
        let finding = match health {
            Health::Undecided if seconds >= DECISION_SECONDS => {
                let what =
                    format!("{claim} does not serve, because no available copy is known to have every write{cause}");
                self.decision(volume, &volume.record()?, &detail, what).with_severity(Severity::Critical)
            }
            Health::Converting if detail.is_empty() => {
                let what = if is_new {
                    format!("the copies of {claim} are being created, and its pods wait for them")
                } else {
                    format!("the data of {claim} is being copied for its conversion, and its pods are stopped")
                };
                Finding::coded(Code::VolumeNotReplicated, what, "wait").with_severity(Severity::Advice)
            }
            Health::Converting if seconds >= DECISION_SECONDS && is_new => {
                let what = format!("the copies of {claim} cannot be created{cause}");
                Finding::coded(Code::VolumeNotReplicated, what, "correct the cause; its pods wait until then")
            }
            Health::Converting if seconds >= DECISION_SECONDS => {
                let (goal, flag) =
                    if volume.wants_copies() { ("replicated", " --off") } else { ("converted back", "") };
                let what = format!("{claim} waits to be {goal}{cause}");
                Finding::coded(Code::VolumeNotReplicated, what, "correct the cause, or leave the volume as it is")
                    .with_command(format!("coracle volume replicate {claim}{flag}"))
            }
            _ if seconds < SETTLING_SECONDS => return None,
            Health::Interrupted => {
                let what = format!("the replicated volume of {claim} does not serve{cause}");
                let remedy = "correct the cause, or bring back the nodes of its copies; it then continues by itself";
                Finding::coded(Code::VolumeInterrupted, what, remedy).with_severity(Severity::Critical)
            }
            Health::OneCopy => {
                let what = format!("{claim} has only one current copy, on node {node}{cause}");
                let remedy = "bring back the node of the other copy; if its disk has failed, repair that, or provide another \
                              node that can hold a copy, where it is rebuilt after ten minutes";
                Finding::coded(Code::VolumeOneCopy, what, remedy)
            }
            Health::Resyncing => {
                let what =
                    format!("{claim} has only one current copy, on node {node}, while the other catches up{cause}");
                Finding::coded(Code::VolumeOneCopy, what, format!("keep node {node} running until that has ended"))
            }
            // The node of an unobserved volume has a finding of its own.
            Health::Replicated | Health::Unobserved | Health::Converting | Health::Undecided => return None,
        };
        Some(about(finding, &[volume]))
    }

    /// Offers the way that loses least.
    fn decision(&self, volume: &Volume, record: &Record, detail: &str, what: String) -> Finding {
        let claim = &volume.claim;
        let says = |node: &str, what: &str| detail.contains(&format!("node {node} {what}"));
        let nodes = replicas(record).map(|replica| replica.node.as_str()).filter(|node| !says(node, NO_COPY));
        // After a restore, a node counts as ready until it has had the time to report.
        let is_ready = |node: &&str| self.nodes.contains_key(*node) && !says(node, "does not respond");
        let (ready, lost): (Vec<_>, Vec<_>) = nodes.partition(is_ready);
        let promote = |node: &str| format!("coracle volume promote {claim} --node {node}");
        let (source, loss) = match volume.status().stored {
            Some(_) => ("", "give up the changes since the last backup"),
            None => (" --empty", "begin with an empty volume, since it has no known backup"),
        };
        let restore = format!("coracle volume restore {claim}{source} --node {}", self.other_node());
        let finding = |remedy: String| Finding::coded(Code::VolumeUndecided, what, remedy);
        let is_recovering = |it: &Operation| {
            matches!(it.order, Order::Recover { is_new_machine: true, .. })
                && !it.is_finished()
                && it.status.pending.as_ref().is_none_or(|all| all.contains(claim))
        };
        match (&ready[..], &lost[..]) {
            ([node], [other]) => finding(format!(
                "bring back node {other}, which loses nothing; if it is lost, continue with the copy on node {node}, and give \
                 up the writes that only node {other} has"
            ))
            .with_command(promote(node)),
            ([first, second], _) => finding(format!(
                "choose a copy, and give up the writes that only the other has: `{}` or `{}`",
                promote(first),
                promote(second)
            )),
            ([], []) if self.records.operations.iter().any(is_recovering) => {
                finding("wait for the recovery, which restores any backup".to_owned())
            }
            ([], []) => finding(format!("no copy is left, so {loss}")).with_command(restore),
            ([node], []) if record.secondary.is_some() => finding(format!(
                "continue with the copy on node {node}, and give up any writes that it lacks; if that copy is unusable, {loss}: \
                 `{restore}`"
            ))
            .with_command(promote(node)),
            ([node], _) => {
                finding(format!("repair the disk of node {node}; if its copy is lost, {loss}")).with_command(restore)
            }
            _ => finding(format!("bring back node {}; if no copy is left, {loss}", lost.join(" and node ")))
                .with_command(restore),
        }
    }

    pub(crate) fn write_copies(&self, text: &mut Text) {
        let mut all = self.volumes.iter().filter_map(|it| Some((&it.claim, it.replication()?.health))).peekable();
        if all.peek().is_some() {
            text.metric(COPIES_METRIC, "gauge", "Current copies of a replicated volume; 0 while it does not serve.");
        }
        for (claim, health) in all {
            let copies = match health {
                Health::Replicated | Health::Unobserved => 2,
                Health::Resyncing | Health::OneCopy => 1,
                Health::Converting | Health::Interrupted | Health::Undecided => 0,
            };
            text.sample(
                COPIES_METRIC,
                &[("namespace", &claim.namespace), ("persistentvolumeclaim", &claim.name)],
                copies,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;

    use super::*;
    use crate::inventory::Records;
    use crate::settings::Settings;
    use crate::testing::{HEALTH_SINCE, at, replicated};

    fn report(health: Health, detail: &str, seconds: i64, ready: &[&str]) -> (Vec<Finding>, String) {
        let snapshot = Snapshot {
            settings: &Settings::default(),
            is_drill: false,
            volumes: vec![replicated(health, detail)],
            skipped: Vec::new(),
            nodes: ready.iter().map(|node| ((*node).to_owned(), true)).collect(),
            records: Records::default(),
            now: at(HEALTH_SINCE) + SignedDuration::from_secs(seconds),
        };
        let mut text = Text::default();
        snapshot.write_metrics(&mut text);
        (snapshot.problems(), text.finish())
    }

    #[test]
    fn a_state_that_ends_by_itself_is_reported_only_if_it_lasts() {
        for (health, code) in [
            (Health::Resyncing, Code::VolumeOneCopy),
            (Health::OneCopy, Code::VolumeOneCopy),
            (Health::Interrupted, Code::VolumeInterrupted),
        ] {
            assert!(report(health, "", 20, &["n1"]).0.is_empty());
            assert_eq!(report(health, "", 60, &["n1"]).0[0].code, code);
        }
        assert!(report(Health::Replicated, "", 60, &["n1", "n2"]).0.is_empty());
    }

    #[test]
    fn a_backup_is_advised_only_if_no_copy_is_available() {
        let commands = |ready: &[&str]| -> Vec<_> {
            report(Health::Undecided, "", 60, ready).0.into_iter().map(|finding| finding.command).collect()
        };
        assert_eq!(commands(&["n2", "n3"]), [Some("coracle volume promote shop/data --node n2".into())]);
        assert_eq!(commands(&["n3"]), [Some("coracle volume restore shop/data --node n3".into())]);
        assert_eq!(commands(&["n1", "n2"]), [None]);
    }

    #[test]
    fn only_a_copy_that_exists_and_responds_is_offered() {
        let command = |detail: &str| report(Health::Undecided, detail, 60, &["n1", "n2"]).0.remove(0).command.unwrap();
        for detail in ["node n1 has lost its copy", "node n1 does not respond"] {
            assert_eq!(&*command(detail), "coracle volume promote shop/data --node n2");
        }
        assert!(command("node n1 has lost its copy; node n2 has lost its copy").starts_with("coracle volume restore"));
    }

    #[test]
    fn a_conversion_is_a_problem_only_while_it_has_an_obstacle() {
        assert!(!report(Health::Converting, "", 600, &["n1"]).0[0].is_problem());
        let waiting = report(Health::Converting, "no room", 600, &["n1"]).0.remove(0);
        assert!(waiting.what.ends_with(": no room"));
        assert_eq!(waiting.command.as_deref(), Some("coracle volume replicate shop/data --off"));
    }

    #[test]
    fn the_copies_are_counted_without_backups() {
        let metrics = report(Health::OneCopy, "", 0, &[]).1;
        assert!(metrics.ends_with("copies{namespace=\"shop\",persistentvolumeclaim=\"data\"} 1\n"), "{metrics}");
    }
}
