//! Reports the ports: to the leader in an annotation of the Node, and to the administrator as a finding.

use std::time::Duration;

use coracle_apimachinery::client::resource::NODES;
use coracle_apimachinery::client::{Backoff, Client, PatchKind};
use coracle_common::findings::{Code, Finding};
use coracle_ingress_state::report::{ANNOTATION, NodeReport};
use coracle_network::ingress::View;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::sync::watch;

use super::ports::{HELD, RECENTLY_HELD, RESERVED};

pub(super) const FINDING: Code = Code::IngressPortUnavailable;
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));
/// Ports that a finding names.
const NAMED_MAX: usize = 4;

/// What the annotation is to be.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Wanted {
    /// As an earlier agent left it.
    Undecided,
    Absent,
    Present(String),
}

/// Keeps the annotation as wanted, also when the Node is registered again.
pub(super) async fn publish(
    client: Client,
    node: String,
    mut wanted: watch::Receiver<Wanted>,
    mut view: watch::Receiver<View>,
) {
    let mut backoff = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
    // The view may not show the last write yet.
    let mut written = None;
    loop {
        let stored = view.borrow_and_update().report.clone();
        let annotation = match wanted.borrow_and_update().clone() {
            Wanted::Undecided => stored.clone(),
            Wanted::Absent => None,
            Wanted::Present(text) => Some(text),
        };
        if annotation != stored || written.as_ref().is_some_and(|written| *written != annotation) {
            let patch = json!({"metadata": {"annotations": {ANNOTATION: annotation}}});
            let path = NODES.object("", &node);
            if let Err(error) = Box::pin(client.patch::<_, IgnoredAny>(&path, PatchKind::Merge, &patch)).await {
                tracing::debug!(%error, "failed to report the ports of the ingress proxy");
                tokio::time::sleep(backoff.delay()).await;
                continue;
            }
            backoff.reset();
            written = Some(annotation);
        }
        tokio::select! {
            Ok(()) = wanted.changed() => {}
            Ok(()) = view.changed() => {}
            else => return,
        }
    }
}

pub(super) fn finding(report: &NodeReport) -> Option<Finding> {
    let refusals: Vec<&str> = report.ports.values().flatten().map(String::as_str).collect();
    let more = refusals.len().checked_sub(NAMED_MAX).filter(|more| *more > 0).map(|more| format!(" (and {more} more)"));
    let named = &refusals[..refusals.len().min(NAMED_MAX)];
    let mut remedies = Vec::new();
    for remedy in named.iter().copied().map(remedy) {
        if !remedies.contains(&remedy) {
            remedies.push(remedy);
        }
    }
    let what = format!("ingress: {}{}", named.join("; "), more.unwrap_or_default());
    (!named.is_empty()).then(|| Finding::new(what, remedies.join("; ")))
}

fn remedy(refusal: &str) -> String {
    let reason = refusal.split_once(" because ").map_or(refusal, |(_, reason)| reason);
    let release = match reason.strip_suffix(" has it") {
        _ if reason.starts_with(RESERVED) => return "change the Gateway's port".to_owned(),
        _ if reason.starts_with(RECENTLY_HELD) => return "wait: the port is taken if it stays free".to_owned(),
        _ if reason == HELD => "stop the host process (`ss -tlpn` shows it)".to_owned(),
        Some(holder) => format!("delete {holder} or give it another port"),
        None => return "see the log of this node, or change the Gateway's port".to_owned(),
    };
    format!("{release}; if it is to serve the routes, give them its class or use --disable ingress")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remedy_fits_the_cause_and_is_given_once() {
        for (reason, start) in [
            ("Service default/lb has it", "delete Service default/lb or"),
            ("pod a/b has it", "delete pod a/b or"),
            (HELD, "stop the host process"),
            (RECENTLY_HELD, "wait"),
            (RESERVED, "change the Gateway's port"),
        ] {
            let ports = [80_u16, 443].map(|port| (port, Some(format!("port {port} is not served because {reason}"))));
            let remedy = finding(&NodeReport { ports: ports.into(), ..NodeReport::default() }).unwrap().remedy;
            assert!(remedy.starts_with(start) && remedy.matches(start).count() == 1, "{remedy}");
        }
        assert!(finding(&NodeReport::default()).is_none());
    }
}
