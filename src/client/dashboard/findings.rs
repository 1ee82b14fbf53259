//! `GET /-/findings`: the diagnosis of what a session may read.

use coracle_apimachinery::body::Body;
use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::status::Status;
use coracle_common::query::Query;
use coracle_diagnosis::{Report, Unchecked};
use http::{Response, StatusCode};

use crate::gather::{Occasion, gather};
use crate::sessions::Session;
use crate::shares::Resource;
use crate::{Dashboard, bodies};

/// Findings of a response, and affected objects of a finding.
const LISTED_MAX: usize = 2000;
/// Affected objects of all findings, which keeps a response within its owner's share.
const AFFECTED_MAX: usize = 40_000;

pub(crate) async fn respond(dashboard: &Dashboard, session: &Session, query: &str) -> Result<Response<Body>, Status> {
    let (query, owner) = (Query::parse(query), session.owner.clone());
    let namespace = query.get("namespace").filter(|name| !name.is_empty());
    let turn = owner.wait_for(Resource::Diagnoses, 1).await?;
    let snapshot = match gather(&dashboard.cluster, &session.caller, namespace, None, Occasion::Refresh).await {
        Err(status) if status.code() == 401 && session.caller.has_token() => {
            return Err(dashboard.sessions.end_rejected(session));
        }
        snapshot => snapshot?,
    };
    let body = coracle_tasks::spawn_blocking(move || {
        // The work continues when the browser disconnects.
        let _held = turn;
        bodies::hold(&owner, serde_json::to_vec(&bounded(snapshot.diagnose())).map_err(Status::internal)?)
    });
    Ok(coracle_http::server::respond(StatusCode::OK, "application/json", body.await.map_err(Status::internal)??))
}

/// What is left out must not pass for healthy, so it is reported as unchecked.
fn bounded(mut report: Report) -> Report {
    let mut is_cut = report.findings.len() > LISTED_MAX || report.pending.len() > AFFECTED_MAX;
    report.limit_findings(LISTED_MAX);
    report.limit_pending(AFFECTED_MAX);
    let mut room = AFFECTED_MAX;
    // The shortest lists come first, and each gets an equal share of the room that is left.
    let mut findings: Vec<_> = report.findings.iter_mut().collect();
    findings.order_by_key(|finding| finding.affected.len());
    for (left, finding) in (1..=findings.len()).rev().zip(findings) {
        let kept = finding.affected.len().min(LISTED_MAX).min(room / left);
        if kept < finding.affected.len() {
            finding.affected = finding.affected[..kept].into();
            is_cut = true;
        }
        room -= kept;
    }
    // Without objects, an entry concerns all of them.
    for unchecked in report.unchecked.iter_mut().filter(|unchecked| unchecked.objects.len() > LISTED_MAX) {
        unchecked.objects.clear();
    }
    // A part of the list would claim that the other Services had no requests.
    report.traffic.take_if(|traffic| traffic.len() > LISTED_MAX);
    if is_cut {
        let reason = "too many are affected to list them all; select a namespace".to_owned();
        report.unchecked.push(Unchecked::new("further objects", reason));
    }
    report
}

#[cfg(test)]
mod tests {
    use coracle_common::findings::{Finding, Reference};

    use super::*;

    #[test]
    fn one_namespace_does_not_fill_a_report() {
        let finding = |namespace| {
            let pod = Reference::new("v1", "Pod", namespace, "p");
            Finding { affected: vec![pod.clone(); 30].into(), ..Finding::new("", "").about(pod) }
        };
        let mut findings = vec![finding("busy"); LISTED_MAX];
        findings.push(finding("shop"));
        let last = bounded(Report { findings, ..Report::default() }).findings.pop().unwrap();
        assert_eq!(last.namespace(), "shop");
        assert_eq!(last.affected.len(), AFFECTED_MAX / LISTED_MAX);
    }

    #[test]
    fn a_report_that_is_cut_reports_that() {
        let sizes = |findings: usize, affected: usize| {
            let finding = Finding { affected: vec![Reference::default(); affected].into(), ..Finding::new("", "") };
            let report = bounded(Report { findings: vec![finding; findings], ..Report::default() });
            let affected: usize = report.findings.iter().map(|finding| finding.affected.len()).sum();
            [report.findings.len(), affected, report.unchecked.len()]
        };
        assert_eq!(sizes(2, LISTED_MAX), [2, 2 * LISTED_MAX, 0]);
        assert_eq!(sizes(1, LISTED_MAX + 1), [1, LISTED_MAX, 1]);
        assert_eq!(sizes(LISTED_MAX + 1, 30), [LISTED_MAX, AFFECTED_MAX, 1]);
    }
}
