//! The API addresses in `coracle status`: their holders, the servers that cannot hold them, and conflicts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use coracle_apimachinery::ordering::Gather;
use coracle_common::findings::{Code, Finding, Reference, Severity};
use coracle_diagnosis::status::ApiAddressView;
use coracle_network::announce::floating::{FloatingAddress, Report};
use coracle_raft::MemberState;
use futures::future::join_all;

use super::{ApiAddresses, peer};
use crate::cluster::Cluster;

/// Queries all servers.
pub async fn collect(addresses: &ApiAddresses, cluster: &Cluster) -> (Vec<ApiAddressView>, Vec<Finding>) {
    let members = cluster.node.members();
    let views = join_all(addresses.0.iter().map(|(ip, local)| inspect(cluster, &members, *ip, local))).await;
    let mut problems: Vec<Finding> = views.iter().filter_map(|view| problem(view, members.len())).collect();
    let ports: BTreeSet<u16> =
        members.iter().filter_map(|member| member.address.parse::<SocketAddr>().ok()).map(|at| at.port()).gather();
    if !views.is_empty() && ports.len() > 1 {
        problems.push(Finding::coded(
            Code::ApiAddressPorts,
            format!("the port of the API address changes with its holder: the servers listen on {ports:?}"),
            "give all servers the same --https-listen-port",
        ));
    }
    (views, problems)
}

async fn inspect(cluster: &Cluster, members: &[MemberState], ip: IpAddr, local: &FloatingAddress) -> ApiAddressView {
    let reports = join_all(members.iter().map(|member| async move {
        let is_own = member.id == cluster.node.id();
        let report = if is_own { local.inspect().await } else { peer::inspect(cluster, member, ip).await? };
        Some((member.name.clone(), report))
    }));
    view(ip, reports.await.into_iter().flatten())
}

fn view(address: IpAddr, reports: impl IntoIterator<Item = (String, Report)>) -> ApiAddressView {
    let mut view = ApiAddressView { address, holder: None, used_by: None, ineligible: BTreeMap::new() };
    for (server, report) in reports {
        view.used_by = view.used_by.or(report.used_by);
        if report.held {
            view.holder = Some(server);
        } else if let Some(reason) = report.obstacle {
            view.ineligible.insert(server, reason);
        }
    }
    view
}

/// A server on another subnet is no problem while the address can still move between two others.
fn problem(view: &ApiAddressView, servers: usize) -> Option<Finding> {
    let ApiAddressView { address, holder, used_by, ineligible } = view;
    let reasons: Vec<String> = ineligible.iter().map(|(server, reason)| format!("{server}: {reason}")).collect();
    let reasons = reasons.join("; ");
    let change = "restart one server with another --api-address, or with `--api-address none`";
    let connect = || format!("connect the servers to its subnet, or {change}");
    let (what, remedy) = match (holder, used_by, servers.saturating_sub(ineligible.len())) {
        (_, Some(mac), _) => {
            let effect = if holder.is_some() { "clients reach either machine" } else { "no server announces it" };
            (
                format!("another machine ({mac}) uses the API address {address}; {effect}"),
                format!("remove the address from that machine and from the DHCP range, or {change}"),
            )
        }
        (None, None, 0) => (format!("no server can announce the API address {address} ({reasons})"), connect()),
        (None, None, _) => (
            format!("no reachable server announces the API address {address}"),
            "it needs a leader: make a majority of the servers reachable".to_owned(),
        ),
        (Some(holder), None, 1) if servers > 1 => {
            (format!("the API address {address} cannot move away from {holder} ({reasons})"), connect())
        }
        (Some(_), None, _) => return None,
    };
    let (code, severity) = match (holder, used_by) {
        (_, Some(_)) => (Code::ApiAddressConflict, Severity::Critical),
        (None, None) => (Code::ApiAddressDown, Severity::Critical),
        (Some(_), None) => (Code::ApiAddressPinned, Severity::Warning),
    };
    // The holder changes or is missing, so the address tells the problems apart.
    let address = Reference::new("networking.k8s.io/v1", "IPAddress", "", &address.to_string());
    Some(Finding::coded(code, what, remedy).with_severity(severity).related_to(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_problem_without_a_holder_with_a_rival_or_when_it_cannot_move() {
        let (idle, held) = (&Report::default(), &Report { held: true, ..Report::default() });
        let away = &Report { obstacle: Some("no link".into()), ..Report::default() };
        let blocked = &Report { used_by: Some("02:00:00:00:00:07".into()), ..Report::default() };
        let contested = &Report { held: true, ..blocked.clone() };
        let what = |reports: &[&Report]| {
            let named = reports.iter().zip(1..).map(|(report, n)| (format!("s{n}"), (*report).clone()));
            problem(&view([192, 0, 2, 9].into(), named), reports.len()).map(|problem| problem.what)
        };
        for fine in [&[held][..], &[idle, held, idle], &[away, held, idle]] {
            assert_eq!(what(fine), None);
        }
        for (reports, expected) in [
            (&[away, held, away][..], "cannot move away from s2 (s1: no link; s3: no link)"),
            (&[away], "no server can announce the API address 192.0.2.9 (s1: no link)"),
            (&[idle, away], "no reachable server announces"),
            (&[idle, blocked], "(02:00:00:00:00:07) uses the API address 192.0.2.9; no server announces it"),
            (&[contested, idle], "clients reach either machine"),
        ] {
            assert!(what(reports).is_some_and(|what| what.contains(expected)), "{expected}: {:?}", what(reports));
        }
    }
}
