//! What a recovery from the destination would bring back, for `coracle status` and `coracle backup`.

use std::path::Path;

use anyhow::Context;
use coracle_backup::proof::{Fault, Record};
use coracle_common::findings::{Code, Finding, Severity};
use coracle_common::status::snapshots::{BackupView, OffsiteView, Snapshot, THROW_AWAY_MARKER};
use coracle_volume_operations::coverage::Coverage;
use serde::{Deserialize, Serialize};

use super::{Admin, member_probes, offsite};
use crate::cluster::Cluster;
use crate::volumes::Volumes;

/// What `coracle backup` needs to know.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub has_destination: bool,
    pub is_witness: bool,
    pub view: BackupView,
    pub volumes: Coverage,
}

pub(super) async fn report(admin: &Admin) -> anyhow::Result<Report> {
    let volumes = of_volumes(admin).await.context("the volumes cannot be read from the store")?;
    let view = view(&uploads(&admin.cluster).await, Record::read(&admin.cluster.node), &volumes);
    Ok(Report {
        has_destination: admin.settings.snapshots.s3.is_enabled(),
        is_witness: admin.settings.is_witness,
        view,
        volumes,
    })
}

/// The backups for `coracle status`, or else the advice to have some. `offsite` is the state of the servers that upload.
pub(super) async fn for_status(admin: &Admin, offsite: &[OffsiteView]) -> (Option<BackupView>, Option<Finding>) {
    let (node, options) = (&admin.cluster.node, &admin.settings.snapshots.s3);
    let is_declined = options.enabled == Some(false) || Path::new(THROW_AWAY_MARKER).exists();
    if offsite.is_empty() && (options.is_enabled() || is_declined) {
        return (None, None);
    }
    // The checks report a store that cannot be read.
    let Some(volumes) = of_volumes(admin).await else { return (None, None) };
    if offsite.is_empty() {
        return (None, advice(volumes.lacking, coracle_registry::has_images(node.store())));
    }
    (Some(view(&without_witnesses(&admin.cluster, offsite.to_vec()), Record::read(node), &volumes)), None)
}

pub(super) async fn of_volumes(admin: &Admin) -> Option<Coverage> {
    let volumes = Volumes::new(&admin.cluster, &admin.settings);
    coracle_tasks::spawn_blocking(move || volumes.coverage()).await.ok()?.ok()
}

/// The newest in a folder, or with an empty one anywhere, by the records of the reachable servers.
pub(super) async fn newest_point(cluster: &Cluster, folder: &str) -> Option<Snapshot> {
    let mut views = uploads(cluster).await;
    views.retain(|view| view.last_good.as_ref().is_some_and(|point| point.path.starts_with(folder)));
    newest_of(&views)?.last_good.clone()
}

async fn uploads(cluster: &Cluster) -> Vec<OffsiteView> {
    let members = Box::pin(member_probes::collect(cluster)).await;
    without_witnesses(cluster, offsite::collect(cluster, &members).await)
}

/// The point of a witness has neither the imported images nor the files of a full server, so it shows nothing about a recovery.
/// It counts only on that witness, when no other server has one.
fn without_witnesses(cluster: &Cluster, mut views: Vec<OffsiteView>) -> Vec<OffsiteView> {
    let (members, witnesses) = (cluster.node.members(), crate::witness::all(&cluster.node));
    let is_witness = |name: &str| members.iter().any(|member| member.name == name && witnesses.contains(&member.id));
    if views.iter().any(|view| view.last_good.is_some() && view.server != cluster.name) {
        for view in views.iter_mut().filter(|view| is_witness(&view.server)) {
            (view.last_good, view.age_seconds) = (None, None);
        }
    }
    views
}

/// The server with the newest point.
fn newest_of(views: &[OffsiteView]) -> Option<&OffsiteView> {
    views.iter().filter(|view| view.age_seconds.is_some()).min_by_key(|view| view.age_seconds)
}

fn view(servers: &[OffsiteView], record: Option<Record>, volumes: &Coverage) -> BackupView {
    let newest = newest_of(servers);
    // The others may mount the folder from that server.
    let holder = servers.iter().find(|view| view.problems.iter().any(|finding| finding.code == Code::OffsiteSameDisk));
    let point = newest.and_then(|view| view.last_good.clone());
    let is_gap = |finding: &Finding| finding.code == Code::OffsiteIncomplete && finding.is_problem();
    let is_incomplete = newest.is_some_and(|view| view.problems.iter().any(is_gap));
    let taken = point.as_ref().and_then(|point| point.created.parse::<jiff::Timestamp>().ok());
    let record = record.unwrap_or_default();
    let has_volumes = volumes.backed_up > 0;
    let checked = volumes.checked.filter(|time| !record.outdates(Some(*time)));
    let is_restorable = !is_incomplete && !matches!(record.fault, Some(Fault::Failed(_)));
    let (proven, unproven) = match (record.fault, record.passed) {
        _ if is_incomplete => (None, Some("the newest recovery point is incomplete".to_owned())),
        (Some(Fault::Failed(_)), _) => (None, Some("the last check has failed".to_owned())),
        _ if has_volumes && volumes.is_failing => (None, Some("the repository of the volumes is failing".to_owned())),
        (Some(Fault::Unproven(cause)), _) => (None, Some(cause)),
        (None, Some(_)) if has_volumes && checked.is_none() => {
            (None, Some("the repository of the volumes has not been checked yet".to_owned()))
        }
        (None, Some(passed)) if has_volumes => (checked.min(Some(passed)), None),
        (None, passed) => (passed, None),
    };
    let oldest = taken.map(|taken| volumes.oldest.map_or(taken, |oldest| oldest.min(taken)));
    BackupView {
        point,
        restorable_to: if is_restorable { oldest } else { None },
        lost_with: holder.map(|view| view.server.clone()),
        claims: volumes.backed_up,
        claims_without_backup: volumes.lacking,
        proven,
        unproven,
    }
}

fn advice(claims: usize, has_images: bool) -> Option<Finding> {
    let data = match (claims > 0, has_images) {
        (true, true) => "volumes and pushed images",
        (true, false) => "volumes",
        (false, true) => "pushed images",
        (false, false) => return None,
    };
    let what = format!("the cluster has {data}, but no destination for backups");
    let remedy = "set backup-to on every server, or set it to false if you need none; see docs/guide/backup.md";
    Some(Finding::coded(Code::NoBackupDestination, what, remedy).with_severity(Severity::Advice))
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    fn hour(number: i64) -> Timestamp {
        Timestamp::from_second(number * 3600).unwrap()
    }

    fn server() -> OffsiteView {
        let point = Snapshot { name: "a".into(), path: "/nas/a".into(), size: 1, created: hour(50).to_string() };
        OffsiteView {
            server: "s1".into(),
            last_good: Some(point),
            age_seconds: Some(0),
            stale: false,
            problems: vec![],
        }
    }

    fn volumes(oldest: i64, checked: Option<i64>) -> Coverage {
        Coverage { backed_up: 1, oldest: Some(hour(oldest)), checked: checked.map(hour), ..Coverage::default() }
    }

    #[test]
    fn the_cluster_is_restorable_to_its_oldest_part() {
        let time = |servers: &[OffsiteView], volumes: Coverage| view(servers, None, &volumes).restorable_to;
        assert_eq!(time(&[server()], Coverage::default()), Some(hour(50)));
        assert_eq!(time(&[server()], volumes(40, None)), Some(hour(40)));
        assert_eq!(time(&[server()], volumes(60, None)), Some(hour(50)));
        assert_eq!(time(&[], volumes(60, None)), None);
    }

    #[test]
    fn a_point_that_is_incomplete_or_has_failed_its_check_is_not_called_restorable() {
        let problems = vec![Finding::coded(Code::OffsiteIncomplete, "it lacks the images", "")];
        let incomplete = view(&[OffsiteView { problems, ..server() }], None, &Coverage::default());
        assert_eq!(incomplete.restorable_to, None);
        let record = Record::default().end(Some(Fault::Failed("gone".into())), hour(51));
        assert_eq!(view(&[server()], Some(record), &Coverage::default()).restorable_to, None);
    }

    #[test]
    fn a_proof_needs_both_checks_with_the_present_secret() {
        let check = |last, secret: &str, fault| Record::begin(last, secret.into(), hour(30)).end(fault, hour(30));
        let passed = check(None, "a", None);
        let after = |secret, fault| check(Some(passed.clone()), secret, fault);
        for (record, volumes, proven, cause) in [
            (Record::default(), volumes(40, Some(20)), None, None),
            (passed.clone(), Coverage::default(), Some(30), None),
            (passed.clone(), volumes(40, Some(20)), Some(20), None),
            (passed.clone(), volumes(40, Some(35)), Some(30), None),
            (passed.clone(), volumes(40, None), None, Some("checked yet")),
            (passed.clone(), Coverage { is_failing: true, ..volumes(40, Some(35)) }, None, Some("is failing")),
            (after("b", None), volumes(40, Some(20)), None, Some("checked yet")),
            (after("a", Some(Fault::Failed("damaged".into()))), Coverage::default(), None, Some("has failed")),
            (after("a", Some(Fault::Unproven("denied".into()))), Coverage::default(), None, Some("denied")),
        ] {
            let view = view(&[server()], Some(record), &volumes);
            assert_eq!(view.proven, proven.map(hour), "{view:?}");
            assert_eq!(view.unproven.is_some(), cause.is_some(), "{view:?}");
            assert!(view.unproven.unwrap_or_default().contains(cause.unwrap_or_default()), "{cause:?}");
        }
    }

    #[test]
    fn only_a_cluster_with_data_gets_the_advice() {
        assert_eq!(advice(0, false), None);
        for (claims, has_images) in [(1, false), (0, true)] {
            assert!(!advice(claims, has_images).unwrap().is_problem());
        }
    }
}
