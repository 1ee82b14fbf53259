//! Detects that no server handles the node's requests, and lets the node serve its pods by itself until the API has caught up.
//!
//! A healthy node sends nothing for this: only a request that fails or hangs starts the probes.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::client::resource::LEASES;
use coracle_apimachinery::failover::LEASE_NAMESPACE;
use coracle_common::findings::{Code, Finding};
use coracle_common::pod::containers;
use coracle_http::progress::Progress;
use coracle_kubelet::context::Context;
use coracle_kubelet::status;
use coracle_kubelet::worker::PodStatuses;
use coracle_network::Network;
use coracle_network::announce::Announcer;
use coracle_network::autonomy::{OwnPod, Slices};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

/// A request that takes longer starts the probes.
pub(crate) const SLOW_REQUEST: Duration = Duration::from_secs(2);
/// The node is alone when no probe has succeeded for this long, which outlasts an election.
const ALONE_AFTER: Duration = Duration::from_secs(3);
/// How much later that is a finding.
const REPORT_DELAY: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The least time between successful probes, so that they add little to the load of a slow server.
const PROBE_DELAY: Duration = Duration::from_secs(2);
/// After an outage the API may list this node's pods as not ready, until watches and status updates have ended their backoff.
const CATCH_UP_MAX: Duration = Duration::from_secs(60);
/// How long pods get to start from their cached copies before they are reported.
const START_DELAY: Duration = Duration::from_secs(20);
const FINDING: Code = Code::NodeDisconnected;
const PODS_FINDING: Code = Code::PodsAwaitServer;

/// The inputs and outputs of the task.
#[derive(Clone)]
pub(crate) struct Autonomy {
    pub context: Arc<Context>,
    pub statuses: PodStatuses,
    pub network: Network,
    pub announcer: Announcer,
    /// Signals a request that has failed or is slow.
    pub doubt: Arc<Notify>,
    /// The measurements of an agent's connection to the API.
    pub progress: Arc<Mutex<Progress>>,
    /// The endpoints for the ingress proxy, while the node decides on them.
    pub endpoints: watch::Sender<Option<Slices>>,
}

impl Autonomy {
    pub async fn run(self) {
        tokio::join!(self.follow_contact(), self.serve(), self.freeze_at_shutdown());
    }

    async fn follow_contact(&self) {
        let config = &self.context.config;
        loop {
            // It is set already if the task has restarted.
            if !config.contact.is_alone() {
                self.doubt.notified().await;
            }
            tokio::select! {
                () = self.probe() => {}
                () = self.be_alone() => {}
            }
            config.contact.set_alone(false);
            config.findings.set(FINDING, None);
            config.findings.set(PODS_FINDING, None);
            sleep(PROBE_DELAY).await;
        }
    }

    /// Returns when a server has handled a read, for which it needs its majority.
    async fn probe(&self) {
        // Requests for the lease do not queue behind data.
        let path = LEASES.object(LEASE_NAMESPACE, &self.context.config.node_name);
        let mut retry = Backoff::new(POLL_INTERVAL / 4, POLL_INTERVAL);
        while self
            .context
            .api
            .get_bytes(&path)
            .await
            .is_err_and(|error| error.is_no_answer() && error.code() != Some(429))
        {
            sleep(retry.delay()).await;
        }
    }

    /// Never returns.
    async fn be_alone(&self) {
        let config = &self.context.config;
        sleep(ALONE_AFTER).await;
        let slack = self.progress.lock().slack();
        sleep(slack).await;
        config.contact.set_alone(true);
        let since = Instant::now();
        loop {
            self.announcer.resume().await;
            sleep(POLL_INTERVAL).await;
            if since.elapsed() >= REPORT_DELAY {
                let what = "this node has no API: it serves its pods with the last known Services, routes and policies";
                let remedy = "restore its connection to a majority of the servers; it then catches up by itself";
                config.findings.set(FINDING, Some(Finding::new(what, remedy)));
            }
            if since.elapsed() >= START_DELAY {
                config.findings.set(PODS_FINDING, self.waiting_pods());
            }
        }
    }

    /// Without the API, neither the status nor the events of a pod can be read.
    fn waiting_pods(&self) -> Option<Finding> {
        let (fenced, statuses) = (self.context.fence.waiting(), self.statuses.read());
        let waiting = statuses.values().filter(|one| {
            !status::is_terminal(one.status.phase.as_deref())
                && !status::has_running_container(&one.status)
                && one.pod.metadata.deletion_timestamp.is_none()
        });
        let mut waiting = fenced.iter().chain(waiting.map(|one| &one.pod));
        let first = waiting.next()?;
        let (namespace, name, count) = (containers::namespace(first), containers::name(first), waiting.count() + 1);
        let what = format!("pod {namespace}/{name} waits for the API or keeps failing; pods that do not run: {count}");
        Some(Finding::new(what, "restore the connection to the servers, then run `kubectl describe pod`"))
    }

    async fn serve(&self) {
        let pods = || self.statuses.read().values().map(|one| OwnPod::new(one.pod.clone(), &one.status)).collect();
        loop {
            self.endpoints.send_replace(None);
            self.context.config.contact.lost().await;
            let Some(local) = self.network.local_endpoints() else { return };
            tokio::select! {
                () = Box::pin(local.keep(&pods, &self.endpoints)) => {}
                () = self.caught_up() => {}
            }
        }
    }

    /// Returns when the API is back and its endpoints can be trusted again.
    async fn caught_up(&self) {
        let (contact, since) = (&self.context.config.contact, Instant::now());
        loop {
            let _ = contact.changes().wait_for(|is_alone| !is_alone).await;
            let reported = async {
                // A backoff grows with the outage.
                sleep(2 * since.elapsed()).await;
                while self.statuses.read().values().any(|pod| !pod.is_reported) {
                    sleep(POLL_INTERVAL).await;
                }
                // For the controller of EndpointSlices.
                sleep(POLL_INTERVAL).await;
            };
            tokio::select! {
                _ = timeout(CATCH_UP_MAX, reported) => return,
                () = contact.lost() => {}
            }
        }
    }

    /// The cluster withdraws a node that shuts down from its Services, but the next boot may find no server to undo that.
    async fn freeze_at_shutdown(&self) {
        if self.context.shutdown_turn.subscribe().wait_for(Option::is_some).await.is_ok() {
            self.network.freeze();
            self.announcer.freeze().await;
        }
    }
}
