//! `coracle status`: everything that can be wrong with this server and its cluster, each with what to do.

use std::path::Path;
use std::time::{Duration, Instant};

use coracle_apimachinery::clock;
use coracle_auth::pki::rotation::Progress;
use coracle_common::files::block_size;
use coracle_common::findings::Finding;
use coracle_common::problem::Problem;
use coracle_storage::objects::Objects;
use coracle_system_controllers::manifests;
use coracle_upgrade::plan::Stored;
use coracle_upgrade::view::{PlanView, UpgradeView};
use serde::{Deserialize, Serialize};

use super::Admin;
use super::certificates::{self, CertificateState, CertificateView};
use super::disk_usage::{self, DiskUsage};
use super::member_health::{self, MemberHealth};
use super::workloads;
use crate::api_address;
use crate::rotation::followers::{self, Kind, RotationView};

/// Less than this free is worth a warning.
const LITTLE_SPACE: u64 = 1 << 30;
/// A sync that takes longer is worth a warning: every write waits for one.
const SLOW_SYNC: Duration = Duration::from_millis(100);
/// So long before the end of the old keys those who have not followed are a problem.
const LAST_CALL: jiff::SignedDuration = jiff::SignedDuration::from_hours(24);

/// What there is to say.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StatusView {
    /// Name of this server.
    pub name: String,
    /// Its id.
    pub id: String,
    /// Its URL.
    pub address: String,
    /// The URL for clients on other machines: that of the API address, else `address`.
    #[serde(default)]
    pub url: String,
    /// The addresses of `--api-address`.
    #[serde(default)]
    pub api_addresses: Vec<api_address::status::ApiAddressView>,
    /// Version of the program.
    pub version: String,
    /// `leader`, `follower`, `learner`, or what else it is.
    pub role: String,
    /// Name of the leader.
    pub leader: Option<String>,
    /// All servers.
    pub members: Vec<MemberHealth>,
    /// The disk under the data folder.
    pub disk: Disk,
    /// What takes space on it.
    #[serde(default)]
    pub disk_usage: Vec<DiskUsage>,
    /// This machine's clock.
    pub clock: String,
    /// Certificates of this server.
    pub certificates: Vec<CertificateView>,
    /// The replacement of the cluster's keys, while one is under way.
    #[serde(default)]
    pub rotation: Option<RotationView>,
    /// The copies in S3, for each reachable server that uploads.
    #[serde(default)]
    pub offsite: Vec<coracle_backup::offsite::record::OffsiteView>,
    /// The latest upgrade, while it is under way or has left something to do.
    #[serde(default)]
    pub upgrade: Option<PlanView>,
    /// What is wrong.
    pub problems: Vec<Problem>,
}

/// The disk under the data folder.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Disk {
    /// Bytes free.
    pub free: u64,
    /// Bytes in all.
    pub size: u64,
    /// How long one small durable write took, in microseconds; none when it failed.
    pub sync_microseconds: Option<u64>,
}

pub(super) fn problem(what: impl Into<String>, remedy: impl Into<String>) -> Problem {
    Problem { what: what.into(), remedy: remedy.into() }
}

/// Checks everything.
pub async fn collect(admin: &Admin) -> StatusView {
    let cluster = &admin.cluster;
    let (members, (api_addresses, address_problems)) =
        tokio::join!(member_health::collect(cluster), api_address::status::collect(&admin.api_addresses, cluster));
    let data_dir = admin.settings.data_dir.clone();
    let disk = coracle_tasks::spawn_blocking(move || measure_disk(&data_dir)).await.unwrap_or(Disk {
        free: 0,
        size: 0,
        sync_microseconds: None,
    });
    let settings = admin.settings.clone();
    let disk_usage =
        coracle_tasks::spawn_blocking(move || disk_usage::measure_all(&settings)).await.unwrap_or_default();
    let own_id = coracle_raft::id_text::to_text(cluster.node.id());
    let role = member_health::role(cluster, &members);
    let certificates = certificates::list(admin);
    let mut problems = member_health::problems(&members, &own_id, role);
    problems.extend(crate::divergence::problem(&cluster.node));
    problems.splice(..0, crate::holder::problems_of_others(&cluster.node));
    problems.extend(crate::recovery::abandoned::problems(cluster));
    problems.extend(crate::recovery::reinstalled::problem(admin));
    problems.extend(address_problems);
    problems.extend(crate::join::holders::problems(cluster.node.store()));
    problems.extend(of_disk(&disk));
    // The node's own record of its address may be seconds old.
    let findings = &admin.settings.node.findings;
    findings.set("node-ip", cluster.address.machine.problem().map(|(what, remedy)| Finding::new(what, remedy)));
    problems.extend(findings.list().into_iter().map(Problem::from));
    problems.extend(admin.footprints.findings().into_iter().map(Problem::from));
    let in_vain = crate::cluster_settings::without_effect(&admin.settings);
    problems.extend(in_vain.into_iter().map(|(what, remedy)| problem(what, remedy)));
    let (objects, now) = (Objects::new(cluster.node.store().clone()), jiff::Timestamp::now());
    if role == member_health::Role::Follower {
        let (folder, objects) = (manifests::folder(&admin.settings.data_dir), objects.clone());
        let unapplied = coracle_tasks::spawn_blocking(move || manifests::unapplied(&folder, &objects)).await;
        problems.extend(unapplied.ok().flatten().map(Problem::from));
    }
    let (stored, has_helm) = (objects.clone(), admin.settings.helm.is_some());
    let charts = coracle_tasks::spawn_blocking(move || super::charts::problems(&stored, now.as_second(), has_helm));
    // The check that follows reports a store that cannot be read.
    problems.extend(charts.await.ok().and_then(Result::ok).unwrap_or_default());
    let own_node = admin.settings.agent.then(|| admin.settings.node.name.clone());
    let workloads =
        coracle_tasks::spawn_blocking(move || workloads::problems(&objects, now.as_second(), own_node.as_deref()));
    problems.extend(match workloads.await {
        Ok(Ok(found)) => found,
        Ok(Err(error)) => vec![problem(format!("the objects of the cluster cannot be read: {error}"), "check the log")],
        Err(error) => {
            vec![problem(format!("the objects of the cluster could not be checked: {error}"), "check the log")]
        }
    });
    problems.extend(super::network::problems(admin, &members).await);
    problems.extend(Box::pin(super::clocks::problems(admin, &members)).await);
    problems.extend(certificates.iter().filter(|c| c.state != CertificateState::Valid).map(of_certificate));
    let rotation = followers::view(admin)
        .await
        .inspect_err(|error| tracing::warn!(%error, "failed to read the state of the key rotation"));
    let rotation = rotation.ok().filter(|rotation| rotation.phase.is_some());
    problems.extend(rotation.iter().flat_map(|rotation| of_rotation(rotation, clock::timestamp())));
    let offsite = super::offsite::collect(cluster, &members).await;
    problems.extend(offsite.iter().flat_map(|view| view.problems.clone()));
    let upgrade = Stored::read(&cluster.node).map(|stored| UpgradeView::of(&stored).plan);
    problems.extend(upgrade.as_ref().err().map(|status| problem(status.message(), "check the log")));
    let upgrade = upgrade.ok().flatten().filter(PlanView::is_open);
    problems.extend(upgrade.iter().flat_map(PlanView::problems));
    // Its store is outdated, and the remedy for a lost majority would turn a copy into a second cluster.
    if let Some(inactive) = crate::holder::own_problem(&cluster.node) {
        problems = findings.list().into_iter().map(Problem::from).filter(|other| *other != inactive).collect();
        problems.insert(0, inactive);
        problems.extend(of_disk(&disk));
        problems.extend(member_health::unreachable(&members, &own_id));
    }
    StatusView {
        upgrade,
        offsite,
        rotation,
        name: cluster.name.clone(),
        id: own_id,
        address: format!("https://{}", cluster.address),
        url: api_address::url(&admin.settings, cluster),
        api_addresses,
        version: crate::version().to_owned(),
        role: role.as_str().to_owned(),
        leader: members.iter().find(|m| m.member.leader).map(|m| m.member.name.clone()),
        disk,
        disk_usage,
        clock: coracle_node::clock::finding(clock::read()).map_or_else(|| "plausible".to_owned(), |one| one.what),
        certificates,
        problems,
        members,
    }
}

fn measure_disk(data_dir: &Path) -> Disk {
    let (free, size) = match nix::sys::statvfs::statvfs(data_dir) {
        Ok(all) => (all.blocks_available() * block_size(&all), all.blocks() * block_size(&all)),
        Err(_) => (0, 0),
    };
    let probe = data_dir.join("server/status.probe");
    let begin = Instant::now();
    let synced = std::fs::File::create(&probe).and_then(|mut file| {
        use std::io::Write;
        file.write_all(&[0; 512])?;
        file.sync_data()
    });
    let took = begin.elapsed();
    // Nothing reads it.
    let _ = std::fs::remove_file(&probe);
    Disk { free, size, sync_microseconds: synced.ok().map(|()| u64::try_from(took.as_micros()).unwrap_or(u64::MAX)) }
}

fn of_disk(disk: &Disk) -> Vec<Problem> {
    let mut problems = Vec::new();
    if disk.free < LITTLE_SPACE {
        problems.push(problem(
            format!("only {} MiB are free on the disk of the data directory", disk.free >> 20),
            "free disk space",
        ));
    }
    match disk.sync_microseconds {
        None => problems.push(problem("the data directory is not writable", "check the disk (dmesg)")),
        Some(took) if Duration::from_micros(took) > SLOW_SYNC => problems.push(problem(
            format!("a durable write takes {} ms: every write to the API waits for one", took / 1000),
            "use a faster disk for the data directory, or reduce other load on the disk",
        )),
        Some(_) => {}
    }
    problems
}

/// Who has not followed when the old keys end has to join again: that is worth a warning the day before.
fn of_rotation(rotation: &RotationView, now: jiff::Timestamp) -> Vec<Problem> {
    let Some(ends) = rotation.ends.filter(|ends| ends.duration_since(now) < LAST_CALL) else { return Vec::new() };
    let late = rotation.followers.iter().filter(|one| one.progress != Progress::Followed);
    late.map(|one| {
        let (what, remedy) = match one.kind {
            Kind::Server => ("server", "member remove"),
            Kind::Node => ("node", "kubectl delete node"),
        };
        let name = &one.name;
        problem(
            format!("{what} {name} does not have the new keys of the cluster yet; the old keys expire at {ends:.0}"),
            format!("start it before then, or it must join again; if it is permanently gone: coracle {remedy} {name}"),
        )
    })
    .collect()
}

fn of_certificate(certificate: &CertificateView) -> Problem {
    let what = format!("the certificate {:?} {} ({})", certificate.name, certificate.state, certificate.expires);
    problem(what, "coracle certificate rotate")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_not_followed_is_a_problem_on_the_last_day() {
        let now = jiff::Timestamp::now();
        let follower = |name: &str, progress| followers::Follower { kind: Kind::Node, name: name.into(), progress };
        let view = |hours| RotationView {
            generation: 1,
            phase: Some(coracle_auth::pki::rotation::Phase::Issue),
            started: Some(now),
            ends: Some(now + jiff::SignedDuration::from_hours(hours)),
            early: false,
            followers: vec![follower("a1", Progress::Followed), follower("a2", Progress::Away)],
        };
        assert_eq!(of_rotation(&view(48), now), []);
        let late = of_rotation(&view(1), now);
        assert!(late.len() == 1 && late[0].remedy.ends_with("coracle kubectl delete node a2"), "{late:?}");
    }
}
