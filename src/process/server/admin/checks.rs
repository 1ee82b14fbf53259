//! Collects the findings of this server and its cluster. `coracle status`, alerts and the metric all start from them.
//!
//! Alerts repeat these checks for as long as the server runs, so none may write, sync or walk a directory.
//! The exception is the network probes, whose results are reused.

use std::time::{Duration, Instant};

use coracle_apimachinery::clock;
use coracle_common::findings::{Code, Finding};
use coracle_common::status::upgrade::PlanView;
use coracle_diagnosis::{Report, Unchecked};
use coracle_status::checks::{
    Checks, defer_to_dispute, defer_to_restore, merge_dead_machines, merge_replicated_volumes, of_certificate,
    of_charts, of_rotation, on_node, store_unreadable,
};
use coracle_status::network::{self, Network, Probes};
use coracle_status::{clocks, member_health, objects};
use coracle_upgrade::plan::Stored;
use coracle_upgrade::view::UpgradeView;

use super::{Admin, certificates, member_probes};
use crate::api_address;
use crate::recovery::order::Order;
use crate::rotation::followers;

/// Runs all checks.
pub(crate) async fn run(admin: &Admin, probes: Probes) -> Checks {
    let cluster = &admin.cluster;
    let server = admin.for_status();
    let (members, (api_addresses, of_addresses), ()) = tokio::join!(
        member_probes::collect(cluster),
        api_address::status::collect(&admin.api_addresses, cluster),
        Box::pin(crate::evidence::refresh(admin, probes)),
    );
    let own_id = coracle_raft::id_text::to_text(cluster.node.id());
    let role = member_probes::role(cluster, &members);
    let rotation = followers::view(admin)
        .await
        .inspect_err(|error| tracing::warn!(%error, "failed to read the state of the key rotation"));
    let upgrade = Stored::read(&cluster.node).map(|stored| UpgradeView::of(&stored).plan);
    let unreadable = upgrade.as_ref().err().map(|status| store_unreadable(status.message()));
    let mut checks = Checks {
        role,
        api_addresses,
        rotation: rotation.ok().filter(|rotation| rotation.phase.is_some()),
        offsite: super::offsite::collect(cluster, &members).await,
        upgrade: upgrade.ok().flatten().filter(PlanView::is_open),
        members,
        servers: Vec::new(),
        machine: of_machine(admin).await,
        network: Network::default(),
        services: Vec::new(),
        objects: Report::default(),
        overview: None,
        cost: Duration::ZERO,
    };
    // Its store is outdated, and the remedy for a lost majority would turn a copy into a second cluster.
    if crate::holder::own_problem(&cluster.node).is_some() {
        checks.machine.extend(member_health::unreachable(&checks.members, &own_id));
        let reason = "the store of this server may be outdated".to_owned();
        checks.objects.unchecked.push(Unchecked::new("objects", reason));
        return checks;
    }
    let mut servers = crate::holder::problems_of_others(&cluster.node);
    let disputes = Box::pin(crate::recovery::dispute::problems(cluster, &checks.members)).await;
    let mut of_members = member_health::problems(&checks.members, &own_id, role);
    of_members.retain(|finding| disputes.iter().all(|dispute| dispute.object != finding.object));
    servers.extend(disputes);
    servers.extend(of_members);
    servers.extend(crate::recovery::abandoned::problems(cluster));
    servers.extend(of_addresses);
    servers.extend(crate::join::holders::problems(cluster.node.store()));
    servers.extend(Box::pin(clocks::problems(&server, &checks.members)).await);
    servers.extend(clocks::of_authority(cluster.keyring.keys.current().server_ca.not_before()));
    servers.extend(checks.rotation.iter().flat_map(|rotation| of_rotation(rotation, clock::timestamp())));
    servers.extend(checks.offsite.iter().flat_map(|view| view.problems.clone()));
    if !checks.offsite.is_empty() {
        servers.extend(super::backup_check::problem(cluster));
    }
    servers.extend(unreadable);
    servers.extend(checks.upgrade.iter().flat_map(PlanView::problems));

    let begin = Instant::now();
    (checks.objects, checks.overview) = Box::pin(objects::diagnose(&server)).await;
    let (charts, volumes) = (of_charts(&server, admin.settings.helm.is_some()).await, of_volumes(admin).await);
    checks.cost = begin.elapsed();
    checks.objects.unchecked.extend(charts.iter().flat_map(|report| report.unchecked.clone()));
    let charts = charts.map(|report| report.findings);
    // No node connects to a witness.
    if admin.settings.is_witness {
        checks.objects.unchecked.push(Unchecked::new("the network", "this server is a witness".to_owned()));
    } else {
        checks.network = Box::pin(network::check(&server, &checks.members, probes)).await;
    }
    checks.services.extend(checks.network.firewall.take());
    for (name, findings) in [("helmcharts", charts), ("volume backups", volumes)] {
        let reason = || Unchecked::new(name, "they cannot be read from the store".to_owned());
        checks.objects.unchecked.extend(findings.is_none().then(reason));
        checks.services.extend(findings.into_iter().flatten());
    }
    crate::unreadable::remove_repeats(&checks.machine, &mut checks.objects.findings);
    merge_dead_machines(&mut servers, &mut checks.objects.findings);
    merge_replicated_volumes(&mut checks.services, &mut checks.objects.findings);
    let is_in_place = Order::current(cluster).is_some_and(|order| !order.is_new_machine);
    defer_to_restore(&server, &mut checks.objects, is_in_place);
    defer_to_dispute(&servers, &mut checks.objects.findings);
    if crate::recovery::dispute::is_open(cluster) {
        let reason = "this server has stopped serving, so its objects are outdated".to_owned();
        checks.objects.unchecked.push(Unchecked::new("the current state of nodes and pods", reason));
    }
    Checks { servers, ..checks }
}

/// What only this server knows about itself. Each finding has an object.
pub(crate) async fn of_machine(admin: &Admin) -> Vec<Finding> {
    let (cluster, findings) = (&admin.cluster, &admin.settings.node.findings);
    // The node's own record of its address may be seconds old.
    findings.set(Code::NodeIp, cluster.address.machine.problem().map(|(what, remedy)| Finding::new(what, remedy)));
    let mut all = findings.list();
    // The check of the members reports it.
    all.retain(|finding| finding.code != Code::ServerRemoved);
    match crate::holder::own_problem(&cluster.node) {
        Some(inactive) => {
            all.retain(|other| other.code != inactive.code);
            all.insert(0, inactive);
        }
        None => {
            let of_store = crate::divergence::problem(&cluster.node);
            all.splice(..0, of_store.into_iter().chain(crate::recovery::reinstalled::problem(admin)));
            all.extend(admin.footprints.findings());
            let ineffective = crate::cluster_settings::without_effect(&admin.settings).into_iter();
            all.extend(ineffective.map(|(what, remedy)| Finding::coded(Code::SettingWithoutEffect, what, remedy)));
        }
    }
    let shared = admin.clone();
    let of_files = coracle_tasks::spawn_blocking(move || {
        certificates::list(&shared).into_iter().filter_map(of_certificate).collect::<Vec<_>>()
    });
    all.extend(of_files.await.unwrap_or_default());
    all.into_iter().map(|finding| on_node(finding, &admin.settings.node.name)).collect()
}

async fn of_volumes(admin: &Admin) -> Option<Vec<Finding>> {
    let volumes = crate::volumes::Volumes::new(&admin.cluster, &admin.settings);
    coracle_tasks::spawn_blocking(move || volumes.problems()).await.ok()?.ok()
}
