//! Connects upgrades to this server's peers, binaries and snapshots.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use coracle_apimachinery::status::Status;
use coracle_apiserver::nodes::links::NodeLinks;
use coracle_backup::{retention, snapshots};
use coracle_common::endpoint::Channel;
use coracle_common::upgrade::protocol::State;
use coracle_common::upgrade::release::Binary;
use coracle_node::upgrade::Upgrader;
use coracle_raft::MemberState;
use coracle_upgrade::host::Host;
use coracle_upgrade::machines::Machines;
use futures::future::BoxFuture;

use crate::Settings;
use crate::cluster::Cluster;
use crate::startup::Readiness;

/// What the names of the snapshots begin with, and how many a server keeps.
const SNAPSHOTS: (&str, usize) = ("before-coracle-upgrade", 3);

struct UpgradeHost {
    cluster: Cluster,
    snapshot_dir: PathBuf,
    own: Upgrader,
}

impl Host for UpgradeHost {
    fn to_peer<'a>(&'a self, member: &'a MemberState) -> Channel<'a> {
        self.cluster.peers.to(member.id, &member.address)
    }

    fn request_own(&self, body: Bytes) -> BoxFuture<'_, anyhow::Result<State>> {
        Box::pin(self.own.handle(body))
    }

    fn has_binary(&self, binary: &Binary) -> bool {
        self.own.binaries().has(binary)
    }

    fn read_binary(&self, binary: &Binary, offset: u64, length: u64) -> anyhow::Result<Vec<u8>> {
        self.own.binaries().read(binary, offset, length)
    }

    fn retain_binaries(&self, digests: Vec<String>) {
        self.own.retain(digests);
    }

    fn is_removed(&self, id: u64) -> Result<bool, Status> {
        self.cluster.is_removed(id)
    }

    fn save_snapshot(&self) -> BoxFuture<'_, anyhow::Result<PathBuf>> {
        Box::pin(async move {
            let server = self.cluster.for_backup();
            let snapshot = snapshots::save(&server, &self.snapshot_dir, SNAPSHOTS.0).await?;
            let (policy, newest) = (retention::Policy::automatic(&server, SNAPSHOTS.1), Some(snapshot.path.clone()));
            if let Err(error) = retention::prune(&server, &self.snapshot_dir, SNAPSHOTS.0, policy, newest).await {
                tracing::warn!(error = format!("{error:#}"), "failed to remove the snapshots of earlier upgrades");
            }
            Ok(snapshot.path)
        })
    }
}

/// The machines of the cluster, as this server reaches them. Its own trials learn of the agents from them.
pub(crate) fn machines(cluster: &Cluster, settings: &Settings, links: NodeLinks, own: Upgrader) -> Machines {
    let snapshot_dir = settings.snapshots.dir.clone();
    let host = Arc::new(UpgradeHost { cluster: cluster.clone(), snapshot_dir, own: own.clone() });
    let machines = Machines { name: cluster.name.clone(), node: cluster.node.clone(), host, links };
    // A witness accepts no tunnels, so its trial has no agent to wait for.
    let served = (!settings.is_witness).then(|| machines.clone());
    own.set_agents(Box::new(move || served.as_ref().map_or(Ok(Vec::new()), Machines::agents)));
    machines
}

/// The task of upgrades, which begins when the API is ready.
pub(crate) async fn run(machines: Machines, readiness: Readiness) {
    // `readiness` holds the sender, so the channel stays open.
    let _ = readiness.waiting.subscribe().wait_for(Option::is_none).await;
    coracle_upgrade::leader::run(machines).await;
}
