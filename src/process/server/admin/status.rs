//! `coracle status`: everything that can be wrong with this server and its cluster, each with what to do.

use coracle_apimachinery::clock;
use coracle_common::findings::Finding;
use coracle_common::query::Query;
use coracle_common::status::disk::Disk;
use coracle_diagnosis::Totals;
use coracle_diagnosis::status::{OVERVIEW, StatusView};
use coracle_status::checks::shortened;
use coracle_status::checks::{Checks, on_node};
use coracle_status::disk::{measure_disk, of_sync};
use coracle_status::member_health::Role;
use coracle_status::network::Probes;
use coracle_status::{member_latency, paths};
use coracle_storage::objects::Objects;
use coracle_system_controllers::manifests;

use super::{Admin, certificates, checks, coverage, disk_usage};
use crate::api_address;

/// Checks everything, including what is too costly to repeat for alerts.
pub async fn collect(admin: &Admin, query: &Query) -> StatusView {
    let (cluster, settings) = (&admin.cluster, &admin.settings);
    let server = admin.for_status();
    let (found, paths) =
        tokio::join!(Box::pin(checks::run(admin, Probes::Fresh)), Box::pin(paths::check(&server, settings.backend)));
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
    let services: Vec<Finding> = paths::merge(paths.findings, network.findings).into_iter().chain(services).collect();
    let data_dir = settings.data_dir.clone();
    let disk = coracle_tasks::spawn_blocking(move || measure_disk(&data_dir)).await;
    let disk = disk.unwrap_or(Disk { free: 0, size: 0, sync_microseconds: None });
    let measured = settings.clone();
    let disk_usage = coracle_tasks::spawn_blocking(move || disk_usage::measure_all(&measured));
    let disk_usage = disk_usage.await.unwrap_or_default();
    let unapplied = if role == Role::Follower { unapplied_manifests(admin).await } else { None };
    let probed = of_sync(&disk).into_iter().chain(unapplied).map(|one| on_node(one, &settings.node.name));

    let mut report = objects.shortened();
    report.unchecked.extend(network.unchecked);
    let is_about_node = |one: &Finding| one.object.as_ref().is_some_and(|object| object.kind == "Node");
    let (nodes, applications): (Vec<_>, Vec<_>) = report.findings.into_iter().partition(is_about_node);
    let mut all: Vec<Finding> = servers.into_iter().map(shortened).collect();
    all.extend(member_latency::findings(&cluster.node, &admin.links));
    all.extend(machine.into_iter().chain(probed));
    all.extend([nodes, services, applications].into_iter().flatten());
    let (backup, lacks_destination) = coverage::for_status(admin, &offsite).await;
    all.extend(lacks_destination);
    let (problems, advice) = all.into_iter().partition(Finding::is_problem);
    StatusView {
        backup,
        upgrade,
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
        traffic_totals: report.traffic.as_deref().map(Totals::of),
        overview: if shows_overview { overview } else { None },
        paths: paths.view,
        members,
    }
}

async fn unapplied_manifests(admin: &Admin) -> Option<Finding> {
    let folder = manifests::folder(&admin.settings.data_dir);
    let objects = Objects::new(admin.cluster.node.store().clone());
    coracle_tasks::spawn_blocking(move || manifests::unapplied(&folder, &objects)).await.ok()?
}
