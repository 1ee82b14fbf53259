//! Keeps the way back to k3s open, also for a user who stops the worker, removes the binary or starts k3s by hand.

use std::time::Duration;

use anyhow::{Context, ensure};
use coracle_apimachinery::error_chain::explain;
use tokio::time::Instant;

use super::Worker;
use super::host::Action;
use super::waiting::{pause, with_retries};
use crate::switch::machines::{self, Serving};
use crate::switch::rendezvous::Distribution::K3s;
use crate::switch::service::WORKER;
use crate::switch::step::Step;

/// How long k3s may take to exit after its containerd has.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
pub const RESTORE_ADVICE: &str = "restore it as \"The copy of the datastore\" in docs/migrate.md describes";

impl Worker {
    /// An agent may not read Namespaces.
    pub async fn record_cluster(&mut self) -> anyhow::Result<()> {
        if self.journal.is_server() {
            let client = self.first();
            let uid = with_retries(|| machines::cluster_uid(&client)).await.context("identify the cluster")?;
            self.journal.progress.cluster_uid = Some(uid);
        }
        Ok(())
    }

    /// k3s creates a new cluster on an empty datastore. The revert then stays open, so that it can continue after a restore.
    pub async fn require_same_cluster(&self) -> anyhow::Result<()> {
        let Some(expected) = &self.journal.progress.cluster_uid else { return Ok(()) };
        let found = machines::cluster_uid(&self.k3s_client()).await.context("identify k3s's cluster")?;
        ensure!(
            found == *expected,
            "k3s has started as another cluster, without your objects: kube-system has the uid {found}, not {expected}\n\
             Its datastore was lost or replaced. Keep every copy of it, and {RESTORE_ADVICE}."
        );
        Ok(())
    }

    /// Precedes the freeze. That step is never repeated, so the copy cannot contain the freeze.
    pub async fn secure_way_back(&self) -> anyhow::Result<()> {
        self.perform(Action::CopyDatastore).await?;
        if let Err(error) = self.perform(Action::StartStandby).await {
            self.warn(&[format!("k3s stays read-only if {WORKER} is stopped: {}", explain(error.as_ref()))]);
        }
        Ok(())
    }

    /// The last check before Coracle starts, after which the freeze no longer ends by itself.
    pub async fn confirm_switch(&self) -> anyhow::Result<()> {
        self.perform(Action::RequireBinary).await?;
        let runs_k3s = self.host.is_k3s_started(&self.journal) || self.serves_k3s().await;
        ensure!(!runs_k3s, "k3s was started by hand, and must not run beside Coracle");
        // Its containers outlive it, and would share their volumes with Coracle's.
        self.perform(Action::StopStrayContainers).await?;
        // A k3s outside its unit exits with its containerd.
        self.perform(Action::EndLogging).await
    }

    /// Stops a k3s that was started by hand. It holds the API port, and a revert changes the mounts and the network below it.
    pub async fn stop_stray_k3s(&self) -> anyhow::Result<()> {
        if self.journal.reached <= Step::StopK3s {
            return Ok(());
        }
        if self.host.is_k3s_started(&self.journal) {
            self.detail("stopping k3s, which was started by hand");
            self.perform(Action::AddGate(K3s)).await?;
            self.perform(Action::Stop(K3s)).await?;
        }
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while self.serves_k3s().await {
            ensure!(Instant::now() < deadline, "k3s runs outside {}: end that process", self.unit_name(K3s));
            // k3s exits with its containerd.
            self.perform(Action::EndLogging).await?;
            pause().await;
        }
        Ok(())
    }

    async fn serves_k3s(&self) -> bool {
        self.journal.is_server() && machines::probe(&self.k3s_client()).await == Serving::Api(K3s)
    }
}
