//! `--heartbeat-url`: a request in each interval while the cluster works, so that a monitor elsewhere notices when it stops.
//!
//! The cluster works if a write commits and a node is Ready. Neither check passes admission or reads a tenant's object.
//! The request is a plain GET, because Uptime Kuma 1 accepts no other method.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use coracle_common::findings::{Code, Finding, Severity};
use coracle_raft::{Node, ProposeError};
use coracle_storage::objects::Objects;
use coracle_store::Txn;
use http::Method;
use tokio::time::{Instant, sleep_until, timeout};

use super::endpoint::{CallError, Endpoint};
use super::message::Payload;
use super::peer::{self, Candidate};
use crate::{InvalidReceiver, Server, Settings};

/// The delay before the first heartbeat, and before the first repetition of a heartbeat that has failed.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Failures in a row that are a finding.
const FAILURES_MAX: u32 = 2;

/// The settings of the heartbeat.
#[derive(Debug)]
pub struct Heartbeat {
    /// Where it goes.
    pub endpoint: Endpoint,
    /// The time from the beginning of one to that of the next.
    pub interval: Duration,
    /// This server's attempts since the last one that succeeded.
    failures: AtomicU32,
}

/// Why the monitor has not counted a heartbeat.
#[derive(Debug, thiserror::Error)]
pub(super) enum Missed {
    #[error("the heartbeat is withheld: {0}")]
    Withheld(#[from] Outage),
    #[error("the heartbeat cannot be sent to {origin}: {cause}")]
    Undelivered { origin: String, cause: Rejection },
}

/// Why the cluster does not count as working.
#[derive(Debug, thiserror::Error)]
pub(super) enum Outage {
    #[error("this server is not an active member of its cluster")]
    NotMember,
    #[error("a write has failed: {0}")]
    WriteFailed(ProposeError),
    #[error("a write has not committed in time")]
    WriteTimeout,
    #[error("no node is Ready")]
    NoReadyNode,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Rejection {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("it has no check with this URL")]
    UnknownCheck,
    #[error("it ignores requests at this rate; raise heartbeat-interval")]
    RateLimited,
}

impl Heartbeat {
    /// Half of what Uptime Kuma expects by default, and within the five requests a minute that Healthchecks records.
    pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(30);

    /// # Errors
    /// The URL is invalid.
    pub fn new(url: &str) -> Result<Self, InvalidReceiver> {
        let endpoint = Endpoint::new(url).map_err(|error| match error {
            InvalidReceiver::Url => InvalidReceiver::HeartbeatUrl,
            other => other,
        })?;
        Ok(Self { endpoint, interval: Self::DEFAULT_INTERVAL, failures: AtomicU32::new(0) })
    }

    pub(super) fn candidate(&self, node: &Node) -> Candidate {
        Candidate::new(&self.endpoint, self.is_failing(), node)
    }

    fn is_failing(&self) -> bool {
        self.failures.load(Ordering::Relaxed) > 0
    }

    /// The time from the beginning of the last attempt to the next one. A long interval must not prolong a short outage.
    fn pause(&self) -> Duration {
        match self.failures.load(Ordering::Relaxed) {
            0 => self.interval,
            1 => self.interval.min(RETRY_DELAY),
            _ => self.interval.min(Self::DEFAULT_INTERVAL),
        }
    }

    /// A server that has failed goes on trying beside the one that has taken over, because only a success ends its finding.
    async fn is_sender(&self, server: &dyn Server) -> bool {
        if self.is_failing() {
            return true;
        }
        let peers = peer::reports(server).await;
        let own = self.candidate(server.node());
        !peers.iter().filter_map(|(_, report)| report.as_ref()?.heartbeat.as_ref()).any(|other| own.yields_to(other))
    }

    /// Sends one heartbeat if the cluster works, and updates the findings.
    pub(super) async fn beat(&self, settings: &Settings, server: &dyn Server) -> Result<(), Missed> {
        let outcome = match check(server).await {
            Ok(()) => {
                self.send(settings).await.map_err(|cause| Missed::Undelivered { origin: self.endpoint.origin(), cause })
            }
            Err(outage) => Err(outage.into()),
        };
        let failures = if outcome.is_ok() { 0 } else { self.failures.load(Ordering::Relaxed).saturating_add(1) };
        self.failures.store(failures, Ordering::Relaxed);
        let lasting = outcome.as_ref().err().filter(|_| failures >= FAILURES_MAX);
        settings.findings.set(Code::HeartbeatUndelivered, lasting.map(Missed::finding));
        outcome
    }

    async fn send(&self, settings: &Settings) -> Result<(), Rejection> {
        let body = self.endpoint.call(settings, Method::GET, Payload { headers: Vec::new(), body: Vec::new() }).await?;
        Rejection::of_body(&body).map_or(Ok(()), Err)
    }
}

impl Rejection {
    /// For a URL with a UUID, Healthchecks.io responds with 200 also to a request that it ignores.
    fn of_body(body: &[u8]) -> Option<Self> {
        match body.trim_ascii() {
            b"OK (not found)" => Some(Self::UnknownCheck),
            b"OK (rate limited)" => Some(Self::RateLimited),
            _ => None,
        }
    }
}

impl Missed {
    fn finding(&self) -> Finding {
        let what = self.to_string();
        match self {
            // Its cause is a problem of its own.
            Missed::Withheld(_) => {
                let remedy = "it resumes when a write commits and a node is Ready";
                Finding::coded(Code::HeartbeatWithheld, what, remedy).with_severity(Severity::Advice)
            }
            Missed::Undelivered { .. } => {
                let remedy = "check the monitor and heartbeat-url, then run on that server";
                Finding::coded(Code::HeartbeatUndelivered, what, remedy)
                    .with_command("coracle alert heartbeat".to_owned())
            }
        }
    }
}

/// Runs until it is dropped.
pub async fn run(settings: Settings, server: &dyn Server) {
    let Some(heartbeat) = settings.heartbeat.clone() else { return };
    let mut due = Instant::now() + RETRY_DELAY.min(heartbeat.interval);
    server.drill_decided().await;
    // A drill must not hide the death of the cluster that it copies.
    if server.is_drill() {
        return std::future::pending().await;
    }
    loop {
        sleep_until(due).await;
        let began = Instant::now();
        let was_failing = heartbeat.is_failing();
        if Box::pin(heartbeat.is_sender(server)).await
            && let Err(error) = Box::pin(heartbeat.beat(&settings, server)).await
            && !was_failing
        {
            tracing::info!(%error, "missed a heartbeat; retrying");
        }
        due = began + heartbeat.pause();
    }
}

async fn check(server: &dyn Server) -> Result<(), Outage> {
    if !server.is_member() {
        return Err(Outage::NotMember);
    }
    let node = server.node();
    // An empty transaction is synced by a majority like any other, and leaves the store current without changing it.
    let written = timeout(WRITE_TIMEOUT + node.write_slack(), node.txn(Txn::default())).await;
    written.map_err(|_| Outage::WriteTimeout)?.map_err(Outage::WriteFailed)?;
    let has_ready_node = coracle_status::network::has_ready_node(Objects::new(node.store().clone())).await;
    if has_ready_node { Ok(()) } else { Err(Outage::NoReadyNode) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_the_monitor_has_ignored_is_no_heartbeat() {
        assert!(matches!(Rejection::of_body(b"OK (not found)\n"), Some(Rejection::UnknownCheck)));
        assert!(matches!(Rejection::of_body(b"OK (rate limited)"), Some(Rejection::RateLimited)));
        for accepted in ["OK", r#"{"ok":true}"#, ""] {
            assert!(Rejection::of_body(accepted.as_bytes()).is_none(), "{accepted}");
        }
    }

    #[test]
    fn a_missed_heartbeat_is_repeated_soon_however_long_the_interval_is() {
        let mut heartbeat = Heartbeat::new("https://hc-ping.com/hidden").unwrap();
        for (interval, failures, pause) in [(3600, 0, 3600), (3600, 1, 5), (3600, 2, 30), (2, 1, 2), (20, 9, 20)] {
            heartbeat.interval = Duration::from_secs(interval);
            heartbeat.failures.store(failures, Ordering::Relaxed);
            assert_eq!(heartbeat.pause().as_secs(), pause, "after {failures} failures");
        }
    }

    #[test]
    fn a_failing_monitor_is_a_problem_and_a_withheld_heartbeat_only_advice() {
        let origin = Heartbeat::new("https://hc-ping.com/hidden").unwrap().endpoint.origin();
        let undelivered = Missed::Undelivered { origin, cause: Rejection::UnknownCheck }.finding();
        assert_eq!(
            undelivered.what,
            "the heartbeat cannot be sent to https://hc-ping.com: it has no check with this URL"
        );
        assert_eq!(undelivered.severity, Severity::Warning);
        assert_eq!(Missed::Withheld(Outage::NoReadyNode).finding().severity, Severity::Advice);
    }
}
