//! `coracle status`: everything that can be wrong with this server and its cluster, each with what to do.

use std::path::Path;
use std::time::{Duration, Instant};

use coracle_apimachinery::clock;
use coracle_common::findings::{Code, Finding, Reference, Severity};
use coracle_common::query::Query;
use coracle_diagnosis::{Overview, Unchecked};
use coracle_storage::objects::Objects;
use coracle_system_controllers::manifests;
use coracle_upgrade::plan::Stored;
use coracle_upgrade::view::{PlanView, UpgradeView};
use serde::{Deserialize, Serialize};

use super::Admin;
use super::certificates::{self, CertificateView};
use super::checks::{self, Checks};
use super::disk_usage::{self, DiskUsage};
use super::member_health::{MemberHealth, Role};
use crate::api_address;
use crate::rotation::followers::RotationView;

/// A sync that takes longer is worth a warning: every write waits for one.
const SLOW_SYNC: Duration = Duration::from_millis(100);
/// Affected objects that are shown for a dead server, as many as in a shortened report.
const AFFECTED_MAX: usize = 20;

/// The query parameter that requests [`StatusView::overview`]. Earlier releases ignore it.
pub const OVERVIEW: &str = "overview";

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
    /// When the API gets this release's version of Kubernetes, while it has that of the previous one.
    #[serde(default)]
    pub emulation: Option<String>,
    /// What is wrong: first with the servers, last with applications.
    pub problems: Vec<Finding>,
    /// Findings that are no problem.
    #[serde(default)]
    pub advice: Vec<Finding>,
    /// Workloads that are not ready yet and have no finding.
    #[serde(default)]
    pub pending: Vec<Reference>,
    /// What could not be examined.
    #[serde(default)]
    pub unchecked: Vec<Unchecked>,
    /// The nodes and workloads, if the query has [`OVERVIEW`]. Without a majority they may be outdated, and are left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overview: Option<Overview>,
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

/// Checks everything, including what is too costly to repeat for alerts.
pub async fn collect(admin: &Admin, query: &Query) -> StatusView {
    let (cluster, settings) = (&admin.cluster, &admin.settings);
    let found = Box::pin(Checks::run(admin, super::network::Probes::Fresh)).await;
    let shows_overview = query.is_set(OVERVIEW) && found.has_majority();
    let Checks {
        members,
        role,
        api_addresses,
        rotation,
        offsite,
        upgrade,
        servers,
        machine,
        network,
        services,
        objects,
        overview,
        ..
    } = found;
    let services: Vec<Finding> = network.findings.into_iter().chain(services).collect();
    let data_dir = settings.data_dir.clone();
    let disk = coracle_tasks::spawn_blocking(move || measure_disk(&data_dir)).await;
    let disk = disk.unwrap_or(Disk { free: 0, size: 0, sync_microseconds: None });
    let measured = settings.clone();
    let disk_usage = coracle_tasks::spawn_blocking(move || disk_usage::measure_all(&measured));
    let disk_usage = disk_usage.await.unwrap_or_default();
    let unapplied = if role == Role::Follower { unapplied_manifests(admin).await } else { None };
    let probed = of_sync(&disk).into_iter().chain(unapplied).map(|one| checks::on_node(one, &settings.node.name));

    let mut report = objects.shortened();
    if network.has_distant_nodes {
        let reason = "their links are too slow for the probes".to_owned();
        report.unchecked.push(Unchecked::new("the pod network of distant nodes", reason));
    }
    let is_about_node = |one: &Finding| one.object.as_ref().is_some_and(|object| object.kind == "Node");
    let (nodes, applications): (Vec<_>, Vec<_>) = report.findings.into_iter().partition(is_about_node);
    let mut all: Vec<Finding> = servers.into_iter().map(shortened).collect();
    all.extend(super::member_latency::findings(&cluster.node, &admin.links));
    all.extend(machine.into_iter().chain(probed));
    all.extend([nodes, services, applications].into_iter().flatten());
    let (problems, advice) = all.into_iter().partition(Finding::is_problem);
    StatusView {
        upgrade,
        emulation: Stored::read(&cluster.node).ok().and_then(|stored| UpgradeView::of(&stored).emulation()),
        offsite,
        rotation,
        name: cluster.name.clone(),
        id: coracle_raft::id_text::to_text(cluster.node.id()),
        address: format!("https://{}", cluster.address),
        url: api_address::url(settings, cluster),
        api_addresses,
        version: crate::version().to_owned(),
        role: role.as_str().to_owned(),
        leader: members.iter().find(|m| m.member.leader).map(|m| m.member.name.clone()),
        disk,
        disk_usage,
        clock: coracle_node::clock::finding(clock::read()).map_or_else(|| "plausible".to_owned(), |one| one.what),
        certificates: certificates::list(admin),
        problems,
        advice,
        pending: report.pending,
        unchecked: report.unchecked,
        overview: if shows_overview { overview } else { None },
        members,
    }
}

fn shortened(finding: Finding) -> Finding {
    Finding { affected: finding.affected.iter().take(AFFECTED_MAX).cloned().collect(), ..finding }
}

async fn unapplied_manifests(admin: &Admin) -> Option<Finding> {
    let folder = manifests::folder(&admin.settings.data_dir);
    let objects = Objects::new(admin.cluster.node.store().clone());
    coracle_tasks::spawn_blocking(move || manifests::unapplied(&folder, &objects)).await.ok()?
}

fn measure_disk(data_dir: &Path) -> Disk {
    let (free, size) = checks::space(data_dir);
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

fn of_sync(disk: &Disk) -> Option<Finding> {
    let Some(took) = disk.sync_microseconds.map(Duration::from_micros) else {
        let finding =
            Finding::coded(Code::DiskUnwritable, "the data directory is not writable", "check the disk (dmesg)");
        return Some(finding.with_severity(Severity::Critical));
    };
    let what = format!("a durable write takes {} ms: every write to the API waits for one", took.as_millis());
    let remedy = "use a faster disk for the data directory, or reduce other load on the disk";
    (took > SLOW_SYNC).then(|| Finding::coded(Code::DiskSlow, what, remedy))
}
