//! The part of `coracle status` about the cluster's objects: runs the shared rules on the local store, so it needs no leader.

use std::time::Duration;

use coracle_apimachinery::budget::Budget;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::reading::Gaps;
use coracle_apiserver::subresource::port;
use coracle_common::evidence::port::PortState;
use coracle_common::findings::{Code, Finding, Reference};
use coracle_diagnosis::{Kind, Outcome, Overview, Probe, ROUTE_FINDINGS, Report, Snapshot, Unchecked};
use coracle_storage::objects::{ObjectError, Objects};
use coracle_webhook::Pod;

use crate::Server;
use crate::fences::Fences;
use crate::rounds::{Rounds, Turn};

/// This covers the largest cluster on a slow machine, whether or not the server has caches by which to count its objects.
pub(crate) const BUDGET: Budget = Budget { cpu: Duration::from_secs(300), ..Budget::POLL };
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// One runs at a time, because its memory grows with the cluster. The blocking work owns the turn, since it continues when a
/// client disconnects.
static DIAGNOSES: Rounds<(Report, Option<Overview>)> = Rounds::new();

/// Everything that is wrong with the cluster's objects, and their counts. The findings of this server's own node are left to the
/// caller.
pub async fn diagnose(server: &Server) -> (Report, Option<Overview>) {
    DIAGNOSES.share(|turn| Box::pin(run(server, turn))).await
}

async fn run(server: &Server, turn: Turn) -> (Report, Option<Overview>) {
    let objects = server.objects();
    let own_node = server.has_node.then(|| server.name.clone());
    let shared = server.clone();
    let read = in_background(move || {
        let (mut snapshot, own) = read(&objects, own_node.as_deref())?;
        snapshot.add_evidence(crate::evidence::current(&shared, None));
        Ok((snapshot.probes(), snapshot, own, turn))
    });
    let (probes, mut snapshot, own, turn) = match read.await {
        Ok(read) => read,
        Err(report) => return (report, None),
    };
    let outcomes = futures::future::join_all(probes.iter().map(|probe| connect(server, probe))).await;
    for (probe, outcome) in probes.into_iter().zip(outcomes) {
        if let Some(outcome) = outcome {
            snapshot.observe(probe, outcome);
        }
    }
    let diagnosed = in_background(move || {
        let mut report = snapshot.diagnose();
        let overview = snapshot.overview();
        drop(snapshot);
        drop(turn);
        let end = report.findings.partition_point(Finding::is_problem);
        report.findings.splice(end..end, own.findings);
        report.unchecked.extend(own.unchecked);
        Ok((report, overview))
    });
    diagnosed.await.unwrap_or_else(|report| (report, None))
}

/// The work has a budget of its own, because that of a request does not cover a large cluster.
async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ObjectError> + Send + 'static,
) -> Result<T, Report> {
    match coracle_tasks::spawn_blocking(move || BUDGET.run(work)).await {
        Ok(Ok(result)) => result.map_err(|error| failed(&explain(&error))),
        Ok(Err(exceeded)) => Err(failed(&format!("that needs {exceeded}"))),
        Err(error) => Err(failed(&error.to_string())),
    }
}

/// The entry for the objects that a check has skipped, if there are any.
pub(crate) fn unchecked(subject: &str, gaps: &Gaps) -> Option<Unchecked> {
    let mut entry = Unchecked::new(subject, gaps.first()?.to_string());
    if !gaps.affects("") {
        entry.objects.extend(gaps.namespaces().map(|name| Reference::new("v1", "Namespace", "", name)));
    }
    Some(entry)
}

fn failed(reason: &str) -> Report {
    let what = format!("the objects of the cluster cannot be checked: {reason}");
    Report {
        findings: vec![Finding::coded(Code::ObjectsUnreadable, what, "check the log")],
        unchecked: vec![Unchecked::new("objects", reason)],
        ..Report::default()
    }
}

/// All kinds at one revision, and what only Coracle's own components can be wrong about.
fn read(objects: &Objects, own_node: Option<&str>) -> Result<(Snapshot, Report), ObjectError> {
    let mut snapshot = Snapshot::new(jiff::Timestamp::now().as_second(), None);
    own_node.into_iter().for_each(|name| snapshot.set_own_node(name));
    let objects = &objects.pinned()?;
    let mut fences = Fences::default();
    for &kind in Kind::ALL {
        let info = kind.info();
        let scan = objects.scan(info.group, info.plural, "");
        let mut gaps = Gaps::default();
        if info.is_name_only {
            scan.names(|namespace, name| snapshot.add_name(kind, namespace, name))?;
        } else {
            let read = scan.raw(|item| {
                snapshot.add_named(kind, item.namespace, item.name, item.json)?;
                if kind == Kind::Pod { fences.add(item) } else { Ok(()) }
            });
            read?.noting(&mut gaps);
        }
        for namespace in gaps.namespaces() {
            snapshot.mark_incomplete(kind, namespace, "one of them cannot be read");
        }
        snapshot.mark_listed(kind, None);
    }
    let listed = objects.row("", "configmaps", ROUTE_FINDINGS.0, ROUTE_FINDINGS.1)?;
    snapshot.add_route_findings(listed.as_ref().map(|row| &row.value[..]));
    Ok((snapshot, of_coracle(objects, own_node, fences)?))
}

fn of_coracle(objects: &Objects, own_node: Option<&str>, fences: Fences) -> Result<Report, ObjectError> {
    let mut gaps = Gaps::default();
    let mut findings = crate::traefik::problems(objects, &mut gaps)?;
    findings.extend(fences.problems(objects)?);
    if let Some(name) = own_node
        && objects.row("", "nodes", "", name)?.is_none()
    {
        let finding = Finding::coded(
            Code::NodeNotRegistered,
            format!("this server's node {name} is not registered"),
            "check the log",
        );
        findings.insert(0, finding.about(Reference::node(name)));
    }
    Ok(Report { findings, unchecked: Vec::from_iter(unchecked("Traefik's routes", &gaps)), ..Report::default() })
}

/// A failure at the pod's node may have other causes than a refusal, and is too uncertain for an alert.
async fn connect(server: &Server, probe: &Probe) -> Option<Outcome> {
    let pod = Pod { node: probe.node.clone(), namespace: probe.namespace.clone(), name: probe.pod.clone() };
    match port::connect(&server.links, &pod, probe.address.parse().ok()?, probe.port, PROBE_TIMEOUT).await {
        PortState::Open => Some(Outcome::Open),
        PortState::Refused => Some(Outcome::Refused),
        PortState::FailedAtNode | PortState::Unknown => None,
    }
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::failover::{FENCE, LEASE_NAMESPACE};
    use coracle_apimachinery::reading::unreadable;
    use coracle_storage::objects::testing::World;
    use serde_json::json;

    use super::*;

    fn objects_of(report: &Report) -> Vec<String> {
        report.findings.iter().map(|it| it.object.as_ref().unwrap().to_string()).collect()
    }

    #[test]
    fn an_undecodable_pod_or_lease_hides_no_other_finding() {
        let mut world = World::new();
        for (namespace, containers) in [("bank", json!([])), ("odd", json!(7)), ("shop", json!([]))] {
            let metadata = json!({"namespace": namespace, "name": "p", "annotations": {FENCE: "true"}});
            let spec = json!({"nodeName": "a1", "containers": containers});
            world.put("", "pods", json!({"metadata": metadata, "spec": spec, "status": {"phase": "Running"}}));
        }
        let lease = json!({"metadata": {"namespace": LEASE_NAMESPACE, "name": "a1"}, "spec": 7});
        world.put("coordination.k8s.io", "leases", lease);
        let (snapshot, own) = read(&world.objects, None).unwrap();
        assert_eq!(objects_of(&own), ["pod bank/p", "pod shop/p"]);
        let unchecked = snapshot.diagnose().unchecked;
        assert_eq!(unchecked.len(), 1);
        assert_eq!(unchecked[0].objects, [Reference::new("v1", "Namespace", "", "odd")]);
        assert_eq!(unreadable::recorded().iter().filter(|it| it.namespace == "odd").count(), 1);
    }

    #[test]
    fn each_namespace_has_its_own_finding_about_traefik() {
        let mut world = World::new();
        world.put("networking.k8s.io", "ingressclasses", json!({"metadata": {"name": "coracle"}}));
        for (namespace, name) in [("bank", "a"), ("bank", "b"), ("shop", "a")] {
            world.put("traefik.io", "ingressrouteudps", json!({"metadata": {"namespace": namespace, "name": name}}));
        }
        let (_, own) = read(&world.objects, None).unwrap();
        assert_eq!(objects_of(&own), ["ingressrouteudp bank/a", "ingressrouteudp shop/a"]);
    }
}
