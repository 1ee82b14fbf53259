//! The result of one round of checks, and the rules that combine its findings.

use std::time::Duration;

use coracle_apimachinery::conditions::find_json;
use coracle_apimachinery::failover::CLUSTER_RESTORED;
use coracle_common::findings::{Code, Finding, Reference, Severity};
use coracle_common::status::certificates::{CertificateState, CertificateView};
use coracle_common::status::members::MemberHealth;
use coracle_common::status::rotation::{Kind, Progress, RotationView};
use coracle_common::status::snapshots::OffsiteView;
use coracle_common::status::upgrade::PlanView;
use coracle_diagnosis::status::ApiAddressView;
use coracle_diagnosis::{Overview, Report};

use crate::Server;
use crate::member_health::Role;
use crate::network::Network;

/// Affected objects that are shown for a dead server, as many as in a shortened report.
const AFFECTED_MAX: usize = 20;

/// So long before the end of the old keys those who have not followed are a problem.
const LAST_CALL: jiff::SignedDuration = jiff::SignedDuration::from_hours(24);

/// The findings, and the state that they were derived from.
pub struct Checks {
    pub members: Vec<MemberHealth>,
    pub role: Role,
    pub api_addresses: Vec<ApiAddressView>,
    pub rotation: Option<RotationView>,
    pub offsite: Vec<OffsiteView>,
    pub upgrade: Option<PlanView>,
    /// About the servers, their store, keys and backups. Every server finds these.
    pub servers: Vec<Finding>,
    /// What only this server knows about itself. Each finding has an object.
    pub machine: Vec<Finding>,
    pub network: Network,
    /// About this machine's firewall, charts and the backups of volumes.
    pub services: Vec<Finding>,
    /// About nodes and applications.
    pub objects: Report,
    pub overview: Option<Overview>,
    /// How long the check of the objects took. It alone grows with the cluster, so it sets the pace of repetitions.
    pub cost: Duration,
}

impl Checks {
    /// Whether a majority has confirmed a leader, so that the local store is current.
    pub fn has_majority(&self) -> bool {
        matches!(self.role, Role::Leader | Role::Follower) && self.members.iter().any(|one| one.member.leader)
    }
}

/// Makes its machine the object of a finding, as the rules do with those that a Node publishes, so that both are one alert.
pub fn on_node(mut finding: Finding, node: &str) -> Finding {
    finding.related = finding.object.take().filter(|object| object.kind != "Node");
    finding.about(Reference::node(node))
}

/// Whether a check of this process made the finding.
pub fn is_first_hand(finding: &Finding) -> bool {
    finding.code.raised_here().is_some_and(|code| code != Code::Unclassified)
}

/// Whether this server has found that the object of the finding, a machine, does not respond.
pub fn is_dead_machine(finding: &Finding) -> bool {
    matches!(finding.code.raised_here(), Some(Code::ServerUnreachable | Code::NodeUnreachable))
}

/// A dead server is a dead node, too. The server's finding stays, because it comes first and ends last.
pub fn merge_dead_machines(servers: &mut [Finding], objects: &mut Vec<Finding>) {
    for server in servers.iter_mut().filter(|one| one.code == Code::ServerUnreachable) {
        let is_its_node = |one: &Finding| one.code == Code::NodeUnreachable && one.object == server.object;
        if let Some(node) = objects.iter().position(is_its_node).map(|index| objects.remove(index)) {
            server.what = format!("{}; {}", server.what, node.what);
            server.affected = node.affected;
        }
    }
}

/// The rules know the workloads of a replicated volume, but the volume's own finding has the remedy, so that one stays.
pub fn merge_replicated_volumes(services: &mut [Finding], objects: &mut Vec<Finding>) {
    let codes = [Code::VolumeUndecided, Code::VolumeInterrupted, Code::VolumeNotReplicated];
    for volume in services.iter_mut().filter(|one| codes.iter().any(|code| one.code == *code)) {
        let is_same = |one: &Finding| one.code == volume.code && one.object == volume.object;
        if let Some(of_rule) = objects.iter().position(is_same).map(|index| objects.remove(index)) {
            volume.severity = std::cmp::min_by_key(volume.severity, of_rule.severity, |it| it.rank());
            volume.affected = shortened(of_rule).affected;
        }
    }
}

/// During a disputed reset, a silent node may be running on the other side, so its deletion is bad advice.
pub fn defer_to_dispute(servers: &[Finding], objects: &mut [Finding]) {
    if servers.iter().all(|one| one.code != Code::ResetDisputed) {
        return;
    }
    for node in objects.iter_mut().filter(|one| one.code == Code::NodeUnreachable) {
        node.remedy = "choose which state to keep first: the machine may be on the other side of the reset".into();
        node.command = None;
    }
}

/// A restore makes every node unknown, so its deletion is bad advice until it has had time to report. After a restore in place,
/// nothing suggests a fault until then.
pub fn defer_to_restore(server: &Server, report: &mut Report, is_in_place: bool) {
    let is_awaited = |node: &Reference| {
        let node = server.objects().get::<serde_json::Value>("", "nodes", "", &node.name).ok().flatten();
        node.is_some_and(|node| find_json(&node, "Ready").is_some_and(|ready| ready["reason"] == CLUSTER_RESTORED))
    };
    defer_awaited(report, is_in_place, &is_awaited);
}

fn defer_awaited(report: &mut Report, is_in_place: bool, is_awaited: &dyn Fn(&Reference) -> bool) {
    report.findings.retain_mut(|one| {
        if one.code != Code::NodeUnreachable || !one.object.as_deref().is_some_and(is_awaited) {
            return true;
        }
        one.remedy = "wait: the cluster has just been restored, and a running node reports within a minute".into();
        one.command = None;
        if is_in_place {
            report.pending.extend(one.object.as_deref().cloned());
        }
        !is_in_place
    });
}

/// None if the store cannot be read.
pub async fn of_charts(server: &Server, has_helm: bool) -> Option<Report> {
    let objects = server.objects();
    let check = move || crate::charts::problems(&objects, jiff::Timestamp::now().as_second(), has_helm);
    coracle_tasks::spawn_blocking(check).await.ok()?.ok()
}

pub fn store_unreadable(what: impl Into<String>) -> Finding {
    Finding::coded(Code::StoreUnreadable, what, "check the log").with_severity(Severity::Critical)
}

/// Who has not followed when the old keys end has to join again: that is worth a warning the day before.
pub fn of_rotation(rotation: &RotationView, now: jiff::Timestamp) -> Vec<Finding> {
    let Some(ends) = rotation.ends.filter(|ends| ends.duration_since(now) < LAST_CALL) else { return Vec::new() };
    let late = rotation.followers.iter().filter(|one| one.progress != Progress::Followed);
    late.map(|one| {
        let (what, remove) = match one.kind {
            Kind::Server => ("server", "member remove"),
            Kind::Node => ("node", "kubectl delete node"),
        };
        let name = &one.name;
        Finding::coded(
            Code::KeysNotRotated,
            format!("{what} {name} does not have the new keys of the cluster yet; the old keys expire at {ends:.0}"),
            "start it before then, or it must join again; if it is permanently gone",
        )
        .with_command(format!("coracle {remove} {name}"))
        .about(Reference::node(name))
    })
    .collect()
}

pub fn of_certificate(certificate: CertificateView) -> Option<Finding> {
    let (code, severity) = match certificate.state {
        CertificateState::Valid => return None,
        CertificateState::ExpiresSoon => (Code::ServerCertificateExpiring, Severity::Warning),
        CertificateState::Expired => (Code::ServerCertificateExpired, Severity::Critical),
    };
    let what = format!("the certificate {:?} {} ({})", certificate.name, certificate.state, certificate.expires);
    Some(Finding::coded(code, what, "").with_severity(severity).with_command("coracle certificate rotate".to_owned()))
}

/// Limits the list of affected objects.
pub fn shortened(finding: Finding) -> Finding {
    Finding { affected: finding.affected.iter().take(AFFECTED_MAX).cloned().collect(), ..finding }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_not_followed_is_a_problem_on_the_last_day() {
        let now = jiff::Timestamp::now();
        let follower = |name: &str, progress| coracle_common::status::rotation::Follower {
            kind: Kind::Node,
            name: name.into(),
            progress,
        };
        let view = |hours| RotationView {
            generation: 1,
            phase: Some(coracle_common::status::rotation::Phase::Issue),
            started: Some(now),
            ends: Some(now + jiff::SignedDuration::from_hours(hours)),
            early: false,
            followers: vec![follower("a1", Progress::Followed), follower("a2", Progress::Away)],
        };
        assert_eq!(of_rotation(&view(48), now), []);
        let late = of_rotation(&view(1), now);
        assert!(late.len() == 1 && late[0].remedy.ends_with("coracle kubectl delete node a2"), "{late:?}");
    }

    #[test]
    fn a_dead_server_and_its_node_are_one_finding() {
        let dead =
            |code: Code, name: &str| Finding::coded(code, format!("{code} {name}"), "").about(Reference::node(name));
        let affected: Box<[_]> = [Reference::new("v1", "Pod", "shop", "web")].into();
        let node = Finding { affected: affected.clone(), ..dead(Code::NodeUnreachable, "s2") };
        let (mut servers, mut objects) =
            ([dead(Code::ServerUnreachable, "s2")], vec![dead(Code::NodeUnreachable, "a1"), node]);
        merge_dead_machines(&mut servers, &mut objects);
        assert_eq!(
            (&*servers[0].what, &servers[0].affected),
            ("server-unreachable s2; node-unreachable s2", &affected)
        );
        assert_eq!(objects, [dead(Code::NodeUnreachable, "a1")]);
    }

    #[test]
    fn the_finding_of_a_replicated_volume_names_its_workloads() {
        let undecided = |claim: &str, remedy: &str| {
            let claim = Reference::new("v1", "PersistentVolumeClaim", "shop", claim);
            Finding::coded(Code::VolumeUndecided, "", remedy).about(claim)
        };
        let affected: Box<[_]> = [Reference::new("apps/v1", "StatefulSet", "shop", "db")].into();
        let mut services = [undecided("data", "promote")];
        let mut objects = vec![undecided("logs", ""), Finding { affected: affected.clone(), ..undecided("data", "") }];
        merge_replicated_volumes(&mut services, &mut objects);
        assert_eq!(services, [Finding { affected, ..undecided("data", "promote") }]);
        assert_eq!(objects, [undecided("logs", "")]);
    }

    #[test]
    fn no_deletion_of_a_node_is_offered_during_a_disputed_reset() {
        for (code, is_offered) in [(Code::ResetDisputed, false), (Code::ServerUnreachable, true)] {
            let mut nodes = [Finding::coded(Code::NodeUnreachable, "", "").with_command("delete node s1".to_owned())];
            defer_to_dispute(&[Finding::coded(code, "", "")], &mut nodes);
            assert_eq!(nodes[0].remedy.contains("delete"), is_offered);
            assert_eq!(nodes[0].command.is_some(), is_offered);
        }
    }

    #[test]
    fn the_object_of_a_finding_of_a_machine_becomes_the_related_one() {
        let pod = Reference::new("v1", "Pod", "shop", "web");
        let expected = Finding::new("", "").about(Reference::node("s2")).related_to(pod.clone());
        assert_eq!(on_node(Finding::new("", "").about(pod), "s2"), expected);
    }

    #[test]
    fn a_node_that_has_time_to_report_after_a_restore_in_place_is_pending() {
        let dead = |name| Finding::coded(Code::NodeUnreachable, "", "").about(Reference::node(name));
        for (is_in_place, findings, pending) in [(true, 1, vec![Reference::node("a1")]), (false, 2, Vec::new())] {
            let mut report = Report { findings: vec![dead("a1"), dead("a2")], ..Report::default() };
            defer_awaited(&mut report, is_in_place, &|node| node.name == "a1");
            assert_eq!((report.findings.len(), report.pending), (findings, pending));
        }
    }
}
