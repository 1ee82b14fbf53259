//! NetworkPolicy: policies, pods and namespaces in, one nftables table out. `docs/networking.md` describes the behaviour.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `follow` | the watches |
//! | `worker` | the thread that owns all state |
//! | `objects` | API objects in memory and on disk |
//! | [`model`], [`ranges`] | what is kept of policies and pods |
//! | `directory` | owners of addresses, members of sets (pure) |
//! | `base`, `plan` | the fixed chains; the chains of policies (pure) |
//! | `overruns` | the finding and the events for namespaces past their limit |
//! | `by_address` | isolation of the pods of CNI plug-ins (pure) |
//! | `proxies` | the ingress proxies as peers (pure) |
//! | `drops` | the connections that were dropped |
//! | `ruleset` | the table's content and its difference to the last one (pure) |
//! | `kernel` | transactions, tracked connections |
//!
//! | task | owns | lives |
//! | --- | --- | --- |
//! | task | the watches | until shutdown |
//! | thread `network-policy` | objects and netlink socket | until every sender is gone |
//! | thread `nftables-changes` | a listening socket | some seconds longer |

mod base;
mod by_address;
mod directory;
mod drops;
mod follow;
pub(crate) mod kernel;
pub mod model;
mod objects;
mod overruns;
mod plan;
mod proxies;
pub mod ranges;
pub(crate) mod ruleset;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod worker;

use std::io;
use std::time::Duration;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::error_chain::explain;
use coracle_tasks::Task;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::feed::Relist;
use super::ipam::Attachment;
use super::mailbox::Mailbox;
use super::netlink::NetlinkError;
use super::{NetworkConfig, NetworkError, names};
pub(super) use drops::Drops;
#[cfg(test)]
pub(super) use objects::Source;
pub(super) use worker::Input;

/// How long a sandbox may wait for its rules.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a diagnosis waits for the thread, which may be busy with a large table.
const DROPS_TIMEOUT: Duration = Duration::from_millis(500);

/// The handle of a node's policy enforcement.
pub(crate) struct Enforcer {
    pub(crate) worker: Mailbox<Input>,
    relist: Relist,
    /// The API, and the revision up to which the worker has been sent its policies.
    api: Option<(Client, watch::Receiver<u64>)>,
}

impl std::fmt::Debug for Enforcer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Enforcer").finish_non_exhaustive()
    }
}

impl Enforcer {
    /// Enforces what was last known, in the network namespace of the calling thread. Blocking.
    pub(crate) fn start(config: &NetworkConfig, attached: &[Attachment]) -> Result<Self, NetworkError> {
        let relist = Relist::new();
        let failed = |source| NetworkError::Kernel {
            step: "start enforcing network policies, which needs nftables (modprobe nf_tables)".into(),
            source,
        };
        Ok(Self { worker: worker::start(config, attached, relist.clone()).map_err(failed)?, relist, api: None })
    }

    /// Follows the API until shutdown.
    pub(crate) fn follow(self, client: Client, shutdown: CancellationToken) -> Self {
        let (progress, reached) = watch::channel(0);
        let api = Some((client.clone(), reached));
        let state = (client, self.worker.clone(), progress, self.relist.subscribe());
        coracle_tasks::spawn(Task::PolicyWatch.until(&shutdown).run(
            state,
            |(client, worker, progress, mut relist)| async move {
                loop {
                    tokio::select! {
                        Ok(()) = relist.changed() => {}
                        () = Box::pin(follow::follow(&client, &worker, &progress)) => {}
                    }
                }
            },
        ));
        Self { api, ..self }
    }

    /// Returns when the rules of a pod are in the kernel. Only then may it get its link.
    pub(crate) async fn admit(&self, attachment: &Attachment) -> Result<(), NetworkError> {
        let enforced = async {
            // Watches are not ordered among each other: the kubelet can see a pod before this node has seen an older policy.
            if let Some((client, reached)) = &self.api
                && let Some(newest) = follow::newest_policy(client, &attachment.namespace).await
            {
                reached.clone().wait_for(|reached| *reached >= newest).await.map(drop).ok()?;
            }
            let (reply, mut outcome) = mpsc::channel(1);
            self.worker.send(Input::Attach(Box::new(attachment.clone())));
            self.worker.send(Input::Barrier(reply));
            outcome.recv().await
        };
        let outcome = tokio::time::timeout(ADMIT_TIMEOUT, enforced).await.ok().flatten();
        outcome.unwrap_or_else(|| Err("this node has not received them yet".into())).map_err(NetworkError::Policy)
    }

    /// The connections that were dropped lately; none if they cannot be read in time. Blocking.
    pub(crate) fn drops(&self) -> Option<Drops> {
        let (reply, drops) = std::sync::mpsc::channel();
        self.worker.send(Input::Drops(reply));
        drops.recv_timeout(DROPS_TIMEOUT).ok()
    }

    /// Removes the rules of a pod whose link is gone.
    pub(crate) fn release(&self, uid: &str) {
        self.worker.send(Input::Detach(uid.to_owned()));
    }
}

/// Tries what policies need of the kernel beyond what Services need. Leaves a table in the calling thread's network namespace.
pub(crate) fn probe() -> Result<(), NetlinkError> {
    kernel::Kernel::open(names::policy_table("probe"))?
        .apply(ruleset::Ruleset { chains: [base::source_check()].into(), ..Default::default() })
}

/// Deletes the table of an instance in the network namespace of the calling thread.
pub(crate) fn delete_table(instance_id: &str) -> Result<(), NetworkError> {
    Ok(kernel::Kernel::open(names::policy_table(instance_id)).map_err(NetlinkError::from)?.delete()?)
}

/// Removes what an earlier start with enforcement has left. Blocking.
pub(crate) fn disable(config: &NetworkConfig) -> Result<(), NetworkError> {
    tracing::warn!(
        "network-policy is disabled: this node does not enforce NetworkPolicies; nodes without the setting do"
    );
    let path = objects::folder(config);
    match std::fs::remove_dir_all(&path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(NetworkError::Storage { step: "remove", path, source })
        }
        _ => {
            super::routing::quarantine(std::iter::empty())?;
            // The setting is the remedy for a kernel that refuses this table.
            if let Err(error) = delete_table(&config.instance_id) {
                tracing::warn!(error = explain(&error), "failed to delete the table of network policies");
            }
            Ok(())
        }
    }
}
