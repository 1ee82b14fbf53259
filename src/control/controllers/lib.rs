//! The control loops. Each is one file, or one folder when it has a plan of its own; what runs them is
//! [`coracle_controller_runtime`].
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `deployment`, `replicaset` | Deployments; ReplicaSets and ReplicationControllers |
//! | `statefulset` + `retention`, `daemonset` | StatefulSets, DaemonSets |
//! | `job`, `cronjob`, `ttl` | Jobs, CronJobs, what remains of them |
//! | `workload` | what the controllers above share |
//! | `autoscaler` | HorizontalPodAutoscalers |
//! | `endpoints` | what is behind Services |
//! | `serviceaccount`, `namespace`, `quota`, `clusterrole` | what belongs to namespaces and policy |
//! | `definition` | CustomResourceDefinitions: names, and removal of their objects |
//! | `migration` | StorageVersionMigrations |
//! | `garbage`, `podgc` | owners and dependents, pods nobody finishes |
//! | `volume` + `binding`, `protection`, `claim_usage`, `ephemeral` | PersistentVolumes and claims |
//! | `volume_hold` | no volume is deleted while a migration from k3s can be reverted |
//! | `attachment` | VolumeAttachments of CSI volumes |
//! | `resource_claim`, `device_taint` | ResourceClaims of pods; pods that leave tainted devices |
//! | `local_path` | the provisioner of the storage class `local-path` |
//! | `servicecidr` | ranges of Service addresses |
//! | `exported` | finalizers and volumes that were exported from k3s |
//! | [`servicelb`] | addresses for Services of type LoadBalancer, and who announces them |
//! | `node`, `nodecidr`, `eviction`, `disruption` | nodes and what has to leave them |
//! | [`failover`] | pods that leave a dead machine early |
//! | `isolation` | passes that continue after an unreadable object or a refused write |
#![forbid(unsafe_code)]

mod attachment;
mod autoscaler;
mod binding;
mod claim_usage;
mod clusterrole;
mod cronjob;
mod daemonset;
mod definition;
mod deployment;
mod device_taint;
mod disruption;
mod endpoints;
mod ephemeral;
mod eviction;
mod exported;
pub mod failover;
mod garbage;
mod isolation;
mod job;
pub mod local_path;
mod migration;
mod namespace;
mod node;
mod nodecidr;
mod podgc;
mod protection;
mod quota;
mod replicaset;
mod resource_claim;
mod retention;
mod serviceaccount;
mod servicecidr;
pub mod servicelb;
mod statefulset;
#[cfg(test)]
mod testing;
mod ttl;
mod volume;
mod volume_hold;
mod workload;

use std::sync::Arc;

use coracle_controller_runtime::{Discovery, INFORMER_USER, Term};
use ipnet::IpNet;
use tokio::sync::watch;

pub use node::NodeMonitor;
pub use nodecidr::NodeMaskSizes;

/// The default of [`Settings::terminated_pods_kept`].
pub const TERMINATED_PODS_KEPT: u16 = 12_500;

/// What some controllers need to know of the cluster.
#[derive(Clone)]
pub struct Settings {
    /// Pod ranges of the cluster, from which nodes get theirs; empty: nodes get none.
    pub cluster_cidrs: Vec<IpNet>,
    /// How large those of nodes are.
    pub node_mask_sizes: NodeMaskSizes,
    /// Ranges of Services, of which no node gets a part.
    pub service_cidrs: Vec<IpNet>,
    /// When a silent node is NotReady.
    pub node_monitor: NodeMonitor,
    /// `--failover-after`, as [`failover::delay`] takes it.
    pub failover_after: Option<u32>,
    /// The server that runs them. Without one, the leader always counts as connected.
    pub server: Option<Arc<dyn failover::OwnServer>>,
    /// How many ended pods are kept.
    pub terminated_pods_kept: usize,
    /// The CA bundle that pods verify the API with, as it is now.
    pub root_ca_pem: watch::Receiver<Arc<str>>,
    /// Provision volumes of the storage class `local-path`.
    pub local_storage: bool,
    /// Where Services of type LoadBalancer get their addresses.
    pub load_balancers: servicelb::LoadBalancers,
}

/// Starts all controllers for a term of leadership. Followers call this too ([`coracle_controller_runtime::standby`]), so a `start`
/// only subscribes and hands its work to the term.
pub fn start(term: &Term, settings: &Settings) {
    let discovery = Discovery::new(term.api_as(INFORMER_USER));
    deployment::start(term);
    replicaset::start(term);
    endpoints::endpointslice::start(term);
    endpoints::endpoint::start(term);
    endpoints::mirroring::start(term);
    serviceaccount::start(term, &settings.root_ca_pem);
    namespace::start(term, &discovery);
    definition::start(term);
    migration::start(term, &discovery);
    quota::start(term, &discovery);
    garbage::start(term, &discovery);
    autoscaler::start(term, &discovery);
    let vantage = failover::Vantage::default();
    node::start(term, settings.node_monitor, vantage.clone());
    nodecidr::start(term, &settings.cluster_cidrs, &settings.service_cidrs, settings.node_mask_sizes);
    eviction::start(term);
    failover::start(term, settings, vantage);
    podgc::start(term, settings.terminated_pods_kept);
    job::start(term);
    statefulset::start(term);
    daemonset::start(term);
    cronjob::start(term);
    disruption::start(term);
    ttl::start(term);
    clusterrole::start(term);
    volume::start(term);
    if settings.local_storage {
        local_path::start(term);
    }
    attachment::start(term);
    protection::start(term);
    claim_usage::start(term);
    ephemeral::start(term);
    resource_claim::start(term);
    device_taint::start(term);
    servicecidr::start(term);
    exported::start(term, &settings.load_balancers);
    servicelb::start(term, &settings.load_balancers);
}
