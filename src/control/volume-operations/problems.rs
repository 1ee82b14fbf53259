//! The findings and metrics of backups, from objects alone, so that any server can report them without a leader.

use std::collections::BTreeMap;

use coracle_apimachinery::metrics::Text;
use coracle_common::findings::{Code, Finding, Reference, Severity};
use jiff::{SignedDuration, Timestamp};

use crate::cluster::listed;
use crate::inventory::{ReadyNodes, Records};
use crate::record::{Claim, Operation, Order, Phase, State, Status, Whereabouts};
use crate::refusal::Refusal;
use crate::settings::{Destination, Settings};
use crate::skipped::{Reason, Skipped};
use crate::usage::Usage;
use crate::volume::{Outcome, Volume, WANTED};

/// Claims that one finding names.
const NAMED_MAX: usize = 5;
const AFFECTED_MAX: usize = 20;
/// Findings about unclaimed backups, beside one that counts the rest.
const UNCLAIMED_MAX: usize = 20;

/// Precedes the command that restores a host's folder whose files are of unknown origin.
const SUSPENDED: &str =
    "backups are suspended until you accept the files with `coracle volume dismiss CLAIM`, or restore the data";

/// The value of a metric for a claim.
type Gauge<'a> = &'a dyn Fn(&Volume) -> i64;

/// What the findings are made of.
pub struct Snapshot<'a> {
    pub settings: &'a Settings,
    pub is_drill: bool,
    pub volumes: Vec<Volume>,
    pub skipped: Vec<Skipped>,
    /// The metrics need none.
    pub nodes: ReadyNodes,
    pub records: Records,
    pub now: Timestamp,
}

impl Snapshot<'_> {
    pub fn problems(&self) -> Vec<Finding> {
        let mut all = Vec::new();
        all.extend(self.volumes.iter().filter_map(|volume| self.of_copies(volume)));
        self.of_repository(&mut all);
        self.of_backups(&mut all);
        self.of_skipped(&mut all);
        self.of_unclaimed(&mut all);
        self.of_nodes(&mut all);
        self.of_operations(&mut all);
        all
    }

    pub fn write_metrics(&self, text: &mut Text) {
        self.write_copies(text);
        if !self.settings.is_enabled() {
            return;
        }
        let since = self.since();
        let gauges: [(&str, &str, Gauge<'_>); 3] = [
            (
                "coracle_volume_backup_last_success_timestamp_seconds",
                "Time of a claim's last consistent backup, or 0.",
                &|volume| {
                    let status = volume.status();
                    status
                        .stored
                        .filter(|_| status.outcome == Some(Outcome::Empty))
                        .or(status.last_good)
                        .map_or(0, Timestamp::as_second)
                },
            ),
            (
                "coracle_volume_backup_failing",
                "1 if a claim's last backup has failed, lacks files or is not consistent.",
                &|volume| flaw(volume).is_some().into(),
            ),
            ("coracle_volume_backup_overdue", "1 if a claim's scheduled backup is late.", &|volume| {
                volume.is_overdue(self.settings, since, self.now).into()
            }),
        ];
        for (name, help, value) in gauges {
            text.metric(name, "gauge", help);
            for volume in self.wanted() {
                let Claim { namespace, name: claim } = &volume.claim;
                text.sample(name, &[("namespace", namespace), ("persistentvolumeclaim", claim)], value(volume));
            }
        }
        let is_failing = self.state().is_some_and(|state| state.problem().is_some());
        text.gauge(
            "coracle_volume_repository_failing",
            "1 if the last check or pruning has failed.",
            &[],
            is_failing.into(),
        );
    }

    fn state(&self) -> Option<&State> {
        self.records.state.as_ref()
    }

    fn since(&self) -> Timestamp {
        self.state().and_then(|state| state.since).unwrap_or(self.now)
    }

    fn wanted(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.iter().filter(|volume| volume.is_wanted() && self.settings.is_enabled() && !self.is_drill)
    }

    fn is_lost(&self, volume: &Volume) -> bool {
        !volume.site.is_shared && !self.nodes.contains_key(&volume.site.node)
    }

    /// Where the volumes of a lost node can go.
    pub(crate) fn other_node(&self) -> &str {
        self.nodes.iter().find(|(_, is_open)| **is_open).map_or("NODE", |(name, _)| name)
    }

    fn of_repository(&self, all: &mut Vec<Finding>) {
        let Some(state) = self.state().filter(|_| !self.is_drill) else { return };
        if self.settings.destination == Destination::Unset && state.node.is_some() {
            let what = format!(
                "volumes were backed up to {}, but this server has neither backup-to nor volume-backup",
                state.location
            );
            all.push(Finding::coded(
                Code::VolumeBackupUnset,
                what,
                "set one of them on every server, or set volume-backup to false to end the backups",
            ));
        }
        if self.settings.is_enabled() {
            all.extend(self.records.usages.iter().filter_map(Usage::finding));
        }
        if let Some(claim) = state.sought_by.as_ref().filter(|_| state.node.is_none()) {
            let what =
                format!("the claim {claim} has begun empty, because there is no repository at {}", state.location);
            let remedy = "if backups should be there, mount the share or correct the settings, and restore the claims; otherwise create it";
            all.push(
                Finding::coded(Code::VolumeRepositoryMissing, what, remedy)
                    .with_command("coracle volume backup".to_owned()),
            );
        }
        if let Some(what) = state.problem().filter(|_| self.settings.is_enabled()) {
            let finding = Finding::coded(Code::VolumeRepositoryFailing, what, "correct the cause, and check again");
            all.push(finding.with_command("coracle volume check".to_owned()));
        }
    }

    fn of_backups(&self, all: &mut Vec<Finding>) {
        let groups = self.records.unclaimed.groups();
        // One cause, such as an unreachable bucket, is one finding.
        let mut causes = BTreeMap::<(String, Option<&str>), (Code, Vec<&Volume>)>::new();
        for volume in self.wanted() {
            let late = || {
                (volume.is_overdue(self.settings, self.since(), self.now))
                    .then(|| (Code::VolumeBackupOverdue, "is overdue".to_owned()))
            };
            if let Some((code, cause)) =
                flaw(volume).or_else(late).filter(|_| !self.is_lost(volume) || volume.status().stored.is_none())
            {
                let restore =
                    self.suspender(volume).and_then(|it| groups.iter().find(|group| group.claims.contains(it)));
                let key = (cause, restore.map(|group| group.command.as_str()));
                causes.entry(key).or_insert((code, Vec::new())).1.push(volume);
            }
        }
        // Also of the others, since a mistyped opt-in leaves a claim out.
        for volume in self.volumes.iter().filter(|_| self.settings.is_enabled()) {
            if let Some(mistake) = volume.mistake() {
                let what = format!("an annotation of claim {} is ignored: {mistake}", volume.claim);
                all.push(about(Finding::coded(Code::VolumeBackupAnnotation, what, "correct it"), &[volume]));
            }
        }
        for ((cause, restore), (code, volumes)) in causes {
            let what = format!("the backup of {} {cause}", named(&volumes));
            if let Some(command) = restore {
                all.push(about(Finding::coded(code, what, SUSPENDED).with_command(command.to_owned()), &volumes));
                continue;
            }
            let command = format!("coracle volume backup {}", arguments(&volumes[..volumes.len().min(NAMED_MAX)]));
            all.push(about(
                Finding::coded(code, what, "correct the cause, and repeat it").with_command(command),
                &volumes,
            ));
        }
    }

    /// The listed claim because of which another backup of the volume would be refused: its own, or one that shares its pods.
    fn suspender(&self, volume: &Volume) -> Option<&Claim> {
        let (entries, uid) = (&self.records.unclaimed.entries, volume.request.metadata.uid.as_ref());
        let own = entries.iter().find(|entry| volume.is_host && Some(&entry.uid) == uid);
        let message = volume.status().message;
        let named = || entries.iter().find(|entry| message == Refusal::HostUnrestored(entry.claim.clone()).to_string());
        own.or_else(named).map(|entry| &entry.claim)
    }

    fn of_skipped(&self, all: &mut Vec<Finding>) {
        if !self.settings.is_enabled() || self.is_drill {
            return;
        }
        let mut reasons = BTreeMap::<(Reason, bool), Vec<&Claim>>::new();
        for skipped in self.skipped.iter().filter(|it| it.reason.has_data_at_risk()) {
            reasons.entry((skipped.reason, skipped.is_requested)).or_default().push(&skipped.claim);
        }
        for ((reason, is_requested), claims) in reasons {
            let Some(Claim { namespace, name }) = claims.first() else { continue };
            let what = format!("no backup is made of {}: {reason}", first_of(&claims));
            let (remedy, value) = match reason {
                Reason::NotRequested => ("ask for backups, or opt out with the value false", true),
                Reason::Ephemeral => ("set the annotation in the pod's template, or opt out", false),
                Reason::NoNode => ("annotate the PersistentVolume, or opt out", false),
                _ => ("back it up with another tool, and opt out", false),
            };
            let command = format!("kubectl annotate -n {namespace} pvc/{name} {WANTED}={value} --overwrite");
            // A claim that asks for backups before its first pod runs gets its node later.
            let is_fault = is_requested && reason != Reason::NoNode;
            let finding = Finding::coded(Code::VolumeNotBackedUp, what, remedy).with_command(command);
            all.push(about_claims(
                finding.with_severity(if is_fault { Severity::Warning } else { Severity::Advice }),
                &claims,
            ));
        }
    }

    fn of_unclaimed(&self, all: &mut Vec<Finding>) {
        let (record, code) = (&self.records.unclaimed, Code::VolumeBackupUnclaimed);
        if let Some(failure) = &record.failure {
            let what = format!(
                "new claims wait, because the search for backups that are newer than the snapshot fails: {failure}"
            );
            all.push(Finding::coded(
                code,
                what,
                "correct the cause, or do without them with `coracle volume dismiss --all`",
            ));
        } else if record.since.is_some() {
            let what = "the repository is being searched for claims that are newer than the snapshot";
            all.push(Finding::coded(Code::VolumeRecovery, what, "wait").with_severity(Severity::Advice));
        }
        let groups = record.groups();
        for group in groups.iter().take(UNCLAIMED_MAX) {
            if group.has_other_files {
                let finding = Finding::coded(Code::VolumeRecoveryFailed, group.to_string(), SUSPENDED);
                all.push(about_claims(finding.with_command(group.command.clone()), &Vec::from_iter(&group.claims)));
                continue;
            }
            let has_begun = self.volumes.iter().any(|volume| group.claims.contains(&volume.claim));
            let what = format!("{group}{}", if has_begun { "; a claim of that name is in use without it" } else { "" });
            let finding = Finding::coded(code, what, "give it up with `coracle volume dismiss CLAIM`, or restore it");
            all.push(about_claims(finding.with_command(group.command.clone()), &Vec::from_iter(&group.claims)));
        }
        let more = record.omitted + groups.iter().skip(UNCLAIMED_MAX).map(|group| group.claims.len()).sum::<usize>();
        if more > 0 {
            let what = format!("the repository has data of {more} more claims that the restored snapshot lacks");
            let command = format!("coracle volume ls{}", if record.omitted > 0 { " --backups" } else { "" });
            all.push(Finding::coded(code, what, "list them").with_command(command));
        }
    }

    /// The administrator decides whether a node is lost, so this only offers the way.
    fn of_nodes(&self, all: &mut Vec<Finding>) {
        let mut lost = BTreeMap::<(&str, &str), Vec<&Volume>>::new();
        let is_stranded = |it: &&Volume| self.is_lost(it) && it.filled_record().is_none();
        for volume in self.volumes.iter().filter(is_stranded).filter(|it| it.status().stored.is_some()) {
            let (claim, node) = (&volume.claim, &volume.site.node);
            if volume.is_pinned_host() {
                let what = format!("the data of {claim} is on node {node}, which is unavailable");
                let remedy = format!(
                    "bring the node back, or add a machine under its name; otherwise put the backup into a new claim, give \
                     that to the pods, and delete {claim}, which ends this problem"
                );
                let command = format!("coracle volume restore {claim} --as {}-restored", claim.name);
                all.push(about(Finding::coded(Code::VolumeNodeLost, what, remedy).with_command(command), &[volume]));
            } else {
                lost.entry((&claim.namespace, node)).or_default().push(volume);
            }
        }
        let other = self.other_node();
        for ((_, node), volumes) in lost {
            let oldest =
                volumes.iter().filter_map(|it| it.status().last_good.or(it.status().stored)).min().unwrap_or(self.now);
            let age = age(self.now.duration_since(oldest));
            let what = format!(
                "the data of {} is on node {node}, which is unavailable; its last backup is {age} old",
                named(&volumes)
            );
            let remedy = "bring the node back; if it is lost, give up the changes since that backup";
            let command = format!("coracle volume restore {} --node {other}", arguments(&volumes));
            all.push(about(Finding::coded(Code::VolumeNodeLost, what, remedy).with_command(command), &volumes));
        }
        let mut recoveries: Vec<_> = self.records.operations.iter().collect();
        recoveries.retain(|operation| matches!(operation.order, Order::Recover { .. }));
        for volume in &self.volumes {
            let mut kept = volume.former_copies();
            kept.retain(|copy| copy.expires.is_none() && copy.folder.is_none());
            if let Some(newest) = kept.last().filter(|_| volume.holder().is_none()) {
                let what =
                    format!("replaced data of {} is kept on node {} in {}", volume.claim, newest.node, newest.aside);
                // A node that a recovery has given up has returned, and nobody has decided against its data.
                if newest.node != volume.site.node && recoveries.iter().any(|it| volume.switched_by() == Some(&it.uid))
                {
                    let remedy = format!(
                        "it may be newer than the data in use; return to it with `coracle volume restore {0} --undo`, or \
                         delete it with `coracle volume release {0}`",
                        volume.claim
                    );
                    all.push(about(Finding::coded(Code::VolumeCopyKept, what, remedy), &[volume]));
                    continue;
                }
                let finding = Finding::coded(Code::VolumeCopyKept, what, "when it is no longer needed, free its room");
                let command = format!("coracle volume release {}", volume.claim);
                all.push(about(finding.with_severity(Severity::Advice).with_command(command), &[volume]));
            }
        }
    }

    /// The claims that the recovery `name` has left to the administrator.
    fn of_unrestored(&self, name: &str, status: &Status, all: &mut Vec<Finding>) {
        if status.unrestored.is_empty() {
            return;
        }
        let mut lacking = Vec::new();
        // The claims of one backup shared pods, so they are restored together.
        let mut choices = BTreeMap::<(&str, &str), (&str, Vec<&Volume>)>::new();
        for volume in &self.volumes {
            let claim = &volume.claim;
            let is_unchanged =
                status.unrestored.iter().any(|(it, last)| it == claim && last.as_deref() == volume.switched_by());
            let stranded = status.stranded.iter().find(|it| it.claim == *claim);
            if !is_unchanged || stranded.is_some_and(|it| it.uid != volume.request.metadata.uid) {
                continue;
            }
            if let Some(it) = status.undecided.iter().find(|it| it.claim == *claim) {
                if it.uid == volume.request.metadata.uid {
                    let key = (claim.namespace.as_str(), it.backup.as_str());
                    choices.entry(key).or_insert((it.cause.as_str(), Vec::new())).1.push(volume);
                }
                continue;
            }
            match stranded.map(|it| &it.data) {
                Some(Whereabouts::LeftBehind { others }) => all.extend(self.of_left_behind(volume, others)),
                Some(Whereabouts::Deleted { id, node, until }) if self.now < *until => {
                    let what = format!(
                        "{claim} was deleted after the snapshot; node {node} keeps its newest data until {until:.0}"
                    );
                    let finding = Finding::coded(
                        Code::VolumeRecoveryFailed,
                        what,
                        "stop its pods, delete the claim, and bring the data back",
                    );
                    all.push(about(finding.with_command(format!("coracle volume undelete {id}")), &[volume]));
                }
                _ => lacking.push(volume),
            }
        }
        for ((_, backup), (cause, volumes)) in choices {
            let what = format!("the restore of {} waits for your choice, because {cause}", named(&volumes));
            let is_lost = volumes.iter().any(|volume| self.is_lost(volume));
            let node = if is_lost { format!(" --node {}", self.other_node()) } else { String::new() };
            let command = format!("coracle volume restore {} --backup {backup}{node}", arguments(&volumes));
            let finding =
                Finding::coded(Code::VolumeRecoveryFailed, what, "name one of them by its ID, such as the first");
            all.push(about(finding.with_command(command), &volumes));
        }
        if !lacking.is_empty() {
            let what = format!("the restored snapshot has volumes without data: {}", named(&lacking));
            let remedy = format!(
                "`coracle volume ls` shows the causes; use `coracle volume restore`, with --empty for a claim without a backup, or \
                 dismiss this with `coracle volume cancel {name}`"
            );
            all.push(about(Finding::coded(Code::VolumeRecoveryFailed, what, remedy), &lacking));
        }
    }

    /// `None` once the volumes are on one node again.
    fn of_left_behind(&self, volume: &Volume, others: &[Claim]) -> Option<Finding> {
        let (claim, own) = (&volume.claim, &volume.site.node);
        let apart: Vec<_> =
            self.volumes.iter().filter(|it| others.contains(&it.claim) && it.site.node != *own).collect();
        let node = &apart.first()?.site.node;
        let what = format!(
            "{claim} has its newest data on node {own}, but its pods also use {} on node {node}",
            named(&apart)
        );
        let remedy = format!(
            "return to the data on node {own} with `coracle volume restore {} --undo`, or give up the changes since the \
             last backup with `coracle volume restore {claim} --node {node}`",
            arguments(&apart)
        );
        Some(about(Finding::coded(Code::VolumeRecoveryFailed, what, remedy), &[volume]))
    }

    fn of_operations(&self, all: &mut Vec<Finding>) {
        for Operation { name, order, status, .. } in self.records.operations.iter().cloned() {
            let message = status.message.lines().next().unwrap_or_default();
            self.of_unrestored(&name, &status, all);
            all.push(match (order, status.phase) {
                (Order::Recover { .. }, Phase::Running) if status.obstacle.is_some() => {
                    let what = format!(
                        "a volume of the restored snapshot is not recovered yet: {}",
                        status.obstacle.unwrap_or_default()
                    );
                    Finding::coded(Code::VolumeRecoveryFailed, what, "correct the cause; the recovery is retried")
                }
                (Order::Recover { .. }, Phase::Pending | Phase::Running) => {
                    let what = format!("the volumes of the restored snapshot are being recovered: {message}");
                    Finding::coded(Code::VolumeRecovery, what, "wait").with_severity(Severity::Advice)
                }
                (Order::Fill { claim, .. }, Phase::Failed) => {
                    let what = format!("the claim {claim} cannot be filled from a backup: {message}");
                    let object = Reference::new("v1", "PersistentVolumeClaim", &claim.namespace, &claim.name);
                    Finding::coded(
                        Code::VolumeFillFailed,
                        what,
                        "correct the cause; it is retried within 15 minutes, or an hour after a failed download",
                    )
                    .about(object)
                }
                (Order::Recover { .. }, Phase::Failed) if status.unrestored.is_empty() => {
                    let finding = Finding::coded(
                        Code::VolumeRecoveryFailed,
                        message,
                        "restore the volumes that are missing, and dismiss this",
                    );
                    finding.with_command(format!("coracle volume cancel {name}"))
                }
                _ if status.is_holding && self.volumes.iter().any(|volume| volume.holder() == Some(&name)) => {
                    Finding::coded(Code::VolumeRestorePartial, message, "correct the cause, and repeat the restore")
                        .with_severity(Severity::Critical)
                }
                _ => continue,
            });
        }
    }
}

/// The code and the cause.
fn flaw(volume: &Volume) -> Option<(Code, String)> {
    let status = volume.status();
    match status.outcome? {
        Outcome::Failed => Some((Code::VolumeBackupFailed, format!("has failed: {}", status.message))),
        Outcome::Incomplete => Some((Code::VolumeBackupIncomplete, format!("lacks files: {}", status.message))),
        Outcome::Inconsistent => {
            Some((Code::VolumeBackupInconsistent, format!("is not consistent: {}", status.message)))
        }
        Outcome::Consistent | Outcome::Empty => None,
    }
}

pub(crate) fn about(finding: Finding, volumes: &[&Volume]) -> Finding {
    about_claims(finding, &Vec::from_iter(volumes.iter().map(|volume| &volume.claim)))
}

fn about_claims(mut finding: Finding, claims: &[&Claim]) -> Finding {
    let reference = |it: &&Claim| Reference::new("v1", "PersistentVolumeClaim", &it.namespace, &it.name);
    finding.object = claims.first().map(reference).map(Box::new);
    finding.affected = claims.iter().skip(1).take(AFFECTED_MAX).map(reference).collect();
    finding
}

fn named(volumes: &[&Volume]) -> String {
    first_of(&Vec::from_iter(volumes.iter().map(|volume| &volume.claim)))
}

fn first_of(claims: &[&Claim]) -> String {
    let first = listed(claims.iter().take(NAMED_MAX));
    match claims.len().saturating_sub(NAMED_MAX) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

fn arguments(volumes: &[&Volume]) -> String {
    volumes.iter().map(|volume| volume.claim.to_string()).collect::<Vec<_>>().join(" ")
}

fn age(age: SignedDuration) -> String {
    match age.as_mins().max(0) {
        minutes @ ..120 => format!("{minutes} min"),
        minutes @ ..2880 => format!("{} h", minutes / 60),
        minutes => format!("{} days", minutes / 1440),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::{at, settings, volume};

    const NOW: &str = "2026-03-10T12:00:00Z";

    fn report(statuses: &[Value], is_ready: bool) -> (Vec<Finding>, String) {
        let mut nodes = ReadyNodes::from([("n2".to_owned(), true)]);
        nodes.extend(is_ready.then(|| ("n1".to_owned(), true)));
        let volumes =
            statuses.iter().enumerate().map(|(at, status)| volume(&format!("v{at}"), &json!({}), status)).collect();
        let settings = settings();
        let snapshot = Snapshot {
            settings: &settings,
            is_drill: false,
            volumes,
            skipped: Vec::new(),
            nodes,
            records: Records::default(),
            now: at(NOW),
        };
        let mut text = Text::default();
        snapshot.write_metrics(&mut text);
        (snapshot.problems(), text.finish())
    }

    #[test]
    fn one_cause_is_one_finding_and_each_claim_has_its_metrics() {
        let failed = json!({"outcome": "failed", "message": "no route", "stored": "2026-03-01T00:00:00Z"});
        let good = |time: &str| json!({"outcome": "consistent", "stored": time, "lastGood": time});
        let (findings, metrics) = report(
            &[failed.clone(), failed, good("2026-03-08T23:00:00Z"), good("2026-03-09T01:00:00Z"), json!({})],
            true,
        );
        let texts: Vec<_> = findings.iter().map(|finding| finding.what.as_str()).collect();
        assert_eq!(texts, ["the backup of shop/v0, shop/v1 has failed: no route", "the backup of shop/v2 is overdue"]);
        for (metric, claim, value) in [
            ("failing", 1, 1),
            ("failing", 2, 0),
            ("overdue", 2, 1),
            ("overdue", 3, 0),
            ("last_success_timestamp_seconds", 3, 1_773_018_000),
        ] {
            let line = format!(
                "coracle_volume_backup_{metric}{{namespace=\"shop\",persistentvolumeclaim=\"v{claim}\"}} {value}\n"
            );
            assert!(metrics.contains(&line), "{line}{metrics}");
        }
    }

    #[test]
    fn a_suspended_backup_gets_the_command_that_ends_the_suspension() {
        let message = Refusal::HostUnrestored(crate::testing::claim()).to_string();
        let failed = json!({"outcome": "failed", "message": message, "stored": "2026-03-10T07:00:00Z"});
        let settings = settings();
        let problems = |names: &[&str]| {
            let entry = |name: &&str| {
                let claim = json!({"namespace": "shop", "name": name});
                json!({"claim": claim, "uid": name, "backup": "", "time": NOW, "needsGrant": false})
            };
            let entries: Vec<_> = names.iter().map(entry).collect();
            let unclaimed = serde_json::from_value(json!({"entries": entries})).unwrap();
            let snapshot = Snapshot {
                settings: &settings,
                is_drill: false,
                volumes: ["data", "log"].map(|name| volume(name, &json!({}), &failed)).into(),
                skipped: Vec::new(),
                nodes: ReadyNodes::from([("n1".to_owned(), true)]),
                records: Records { unclaimed, ..Records::default() },
                now: at(NOW),
            };
            snapshot.problems()
        };
        let one = problems(&["data"]);
        let commands: Vec<_> = one.iter().map(|finding| finding.command.as_deref()).collect();
        assert_eq!(commands, [Some("coracle volume restore shop/data"); 2]);
        assert!(one[1].what.starts_with("shop/data was not restored"), "{one:?}");
        let both = problems(&["data", "log"]);
        assert!(both[1].what.starts_with("shop/data, shop/log were not restored"), "{both:?}");
        let dismissed = problems(&[]);
        assert_eq!(dismissed[0].command.as_deref(), Some("coracle volume backup shop/data shop/log"));
    }

    #[test]
    fn a_mistyped_opt_in_of_an_ephemeral_claim_is_a_finding() {
        let (mut volume, settings) = (volume("v", &json!({"coracle.io/backup": "yes"}), &json!({})), settings());
        let owner = json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u", "controller": true}]);
        volume.request.metadata.owner_references = serde_json::from_value(owner).unwrap();
        let (volumes, nodes, records) = (vec![volume], ReadyNodes::new(), Records::default());
        let findings = Snapshot {
            settings: &settings,
            is_drill: false,
            volumes,
            skipped: Vec::new(),
            nodes,
            records,
            now: at(NOW),
        }
        .problems();
        assert!(findings.len() == 1 && findings[0].what.contains(r#"is "yes": expected"#), "{findings:?}");
    }

    #[test]
    fn a_lost_node_gets_the_command_and_the_age_of_the_backup() {
        let status = json!({"outcome": "failed", "stored": "2026-03-10T07:00:00Z", "lastGood": "2026-03-10T07:00:00Z"});
        let (findings, _) = report(&[status], false);
        assert!(findings.len() == 1 && findings[0].what.ends_with("its last backup is 5 h old"), "{findings:?}");
        assert_eq!(findings[0].command.as_deref(), Some("coracle volume restore shop/v0 --node n2"));
    }

    /// The remedies for `shop/data` on `n1`, which had the `uid` during the recovery, while `shop/log` is on `node`.
    fn remedies(data: &Value, uid: &str, node: &str) -> String {
        let claim = crate::testing::claim();
        let status = json!({"unrestored": [[claim, null]], "stranded": [{"claim": claim, "uid": uid, "data": data}]});
        unrestored(status, node, ReadyNodes::new()).into_iter().map(|finding| finding.remedy).collect()
    }

    fn unrestored(status: Value, node: &str, nodes: ReadyNodes) -> Vec<Finding> {
        let mut volumes = ["data", "log"].map(|name| volume(name, &json!({}), &json!({})));
        volumes[1].site.node = node.into();
        let status: Status = serde_json::from_value(status).unwrap();
        let settings = settings();
        let snapshot = Snapshot {
            settings: &settings,
            is_drill: false,
            volumes: volumes.into(),
            skipped: Vec::new(),
            nodes,
            records: Records::default(),
            now: at(NOW),
        };
        let mut all = Vec::new();
        snapshot.of_unrestored("recover-1", &status, &mut all);
        all
    }

    #[test]
    fn claims_with_a_doubtful_backup_get_the_cause_and_one_command_with_its_id() {
        let claim = |name: &str| json!({"namespace": "shop", "name": name});
        let choice = |name: &str| json!({"claim": claim(name), "uid": name, "backup": "abc", "cause": "one is newer"});
        let status = json!({
            "unrestored": [[claim("data"), null], [claim("log"), null]], "undecided": [choice("data"), choice("log")],
        });
        for (ready, flag) in [("n1", ""), ("n2", " --node n2")] {
            let all = unrestored(status.clone(), "n1", ReadyNodes::from([(ready.to_owned(), true)]));
            assert!(all.len() == 1 && all[0].what.ends_with("because one is newer"), "{all:?}");
            let command = format!("coracle volume restore shop/data shop/log --backup abc{flag}");
            assert_eq!(all[0].command.as_deref(), Some(command.as_str()));
        }
    }

    #[test]
    fn a_claim_that_was_left_behind_gets_the_undo_until_the_others_return() {
        let data = json!({"leftBehind": {"others": [{"namespace": "shop", "name": "log"}]}});
        let text = remedies(&data, "data", "n2");
        assert!(text.contains("restore shop/log --undo") && !text.contains("--empty"), "{text}");
        assert_eq!(remedies(&data, "data", "n1"), "");
    }

    #[test]
    fn a_deleted_claim_gets_the_undelete_until_it_is_replaced_or_its_data_expires() {
        let data = |until: &str| json!({"deleted": {"id": "abc", "node": "n1", "until": until}});
        let kept = data("2026-03-11T00:00:00Z");
        let text = remedies(&kept, "data", "n1");
        assert!(text.contains("undelete abc") && !text.contains("--empty"), "{text}");
        assert_eq!(remedies(&kept, "earlier", "n1"), "");
        assert!(remedies(&data(NOW), "data", "n1").contains("--empty"));
    }
}
