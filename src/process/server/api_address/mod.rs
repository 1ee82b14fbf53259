//! `--api-address`: addresses of the API that follow a healthy server.
//!
//! The leader assigns each address, to itself if it can announce it, and renews the holder's lease from memory. A leader without a
//! majority stops renewing, so the address ends with the majority, and nothing is written to the store.
//!
//! # Layout
//!
//! | file | content |
//! | --- | --- |
//! | (here) | the addresses of this server, and the task that follows leadership |
//! | `assignment` | the leader's choice of a holder |
//! | [`peer`] | renewals and inspections between servers |
//! | [`status`] | the part of `coracle status` |

mod assignment;
pub mod peer;
pub mod status;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use coracle_common::instance::Instance;
use coracle_network::announce::floating::{FloatingAddress, Report};
use futures::future::join_all;
use tokio_util::sync::CancellationToken;

use crate::Settings;
use crate::cluster::Cluster;
use crate::startup::Readiness;

/// The URL for clients on other machines: that of the API address, else that of this server.
pub fn url(settings: &Settings, cluster: &Cluster) -> String {
    match settings.api_address.first() {
        Some(ip) => format!("https://{}", SocketAddr::new(*ip, settings.port)),
        None => format!("https://{}", cluster.address),
    }
}

/// The API addresses on this server; empty without the setting. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ApiAddresses(Arc<[(IpAddr, FloatingAddress)]>);

impl ApiAddresses {
    /// Prepares the addresses; none is announced yet.
    pub fn start(settings: &Settings) -> ApiAddresses {
        let start = |ip: &IpAddr| {
            let instance_id = Instance::of(&settings.data_dir).id().to_owned();
            (*ip, FloatingAddress::start(instance_id, *ip, settings.listen()))
        };
        ApiAddresses(settings.api_address.iter().filter(|_| !settings.is_witness).map(start).collect())
    }

    /// Assigns the addresses whenever this server leads, from its readiness until `shutdown`.
    pub async fn run(self, cluster: Cluster, readiness: Readiness, shutdown: CancellationToken) {
        if self.0.is_empty() {
            return;
        }
        shutdown.run_until_cancelled(self.follow_leadership(&cluster, &readiness)).await;
        self.release().await;
    }

    async fn follow_leadership(&self, cluster: &Cluster, readiness: &Readiness) {
        let (mut waiting, mut leadership) = (readiness.waiting.subscribe(), cluster.node.leadership());
        // `readiness` is the sender, so the channel stays open.
        let _ = waiting.wait_for(Option::is_none).await.map(drop);
        if crate::recovery::drill::is_drill(cluster) {
            return;
        }
        while leadership.wait_for(|leads| *leads).await.is_ok() {
            let assign = join_all(self.0.iter().map(|(ip, local)| assign(cluster, *ip, local)));
            tokio::select! {
                _ = assign => {}
                () = async { drop(leadership.wait_for(|leads| !*leads).await) } => {}
            }
            self.release().await;
        }
    }

    async fn release(&self) {
        join_all(self.0.iter().map(|(_, local)| local.release())).await;
    }

    fn get(&self, ip: IpAddr) -> Option<&FloatingAddress> {
        self.0.iter().find(|(own, _)| *own == ip).map(|(_, local)| local)
    }
}

async fn assign(cluster: &Cluster, ip: IpAddr, local: &FloatingAddress) {
    let own = cluster.node.id();
    let candidates = || {
        let others = cluster.node.members().into_iter().filter(|member| member.id != own && !member.learner);
        std::iter::once(own).chain(others.filter(|member| member.reachable).map(|member| member.id)).collect()
    };
    assignment::run(candidates, |id| renew(cluster, id, ip, local)).await;
}

async fn renew(cluster: &Cluster, id: u64, ip: IpAddr, local: &FloatingAddress) -> Option<Report> {
    if id == cluster.node.id() {
        return Some(local.renew().await);
    }
    let member = cluster.node.members().into_iter().find(|member| member.id == id)?;
    peer::renew(cluster, &member, ip).await
}
