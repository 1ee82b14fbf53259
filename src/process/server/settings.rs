//! Everything the command line decided for a server, checked.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::Context;
use coracle_apimachinery::load_balancer::AddressPool;
use coracle_apiserver::audit;
use coracle_auth::pki::PkiError;
use coracle_auth::pki::files::{self, KubeconfigUser};
use coracle_common::overlay::OverlayBackend;
use coracle_kubelet::node::address::{NodeAddresses, ServerAddress};
use coracle_node::NodeSettings;
use ipnet::IpNet;

/// Everything the command line decided, checked.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Folder of all state.
    pub data_dir: PathBuf,
    /// Address to listen on.
    pub bind_address: IpAddr,
    /// Port of the API.
    pub port: u16,
    /// Where pods reach the API; the node's address unless given.
    pub advertise_address: Option<IpAddr>,
    /// Addresses of the API that move between the servers; at most one of each family, IPv4 first. Cluster-wide.
    pub api_address: Vec<IpAddr>,
    /// More names for the serving certificate.
    pub tls_san: Vec<String>,
    /// Requests worked on at once.
    pub seats: u32,
    /// A server of the cluster to join, `host:port`.
    pub server: Option<String>,
    /// The token to join with, as given; on the first server of a cluster the secret for its token.
    pub token: Option<String>,
    /// The secret for the token that lets agents in, on the first server of a cluster.
    pub agent_token: Option<String>,
    /// Whether a cluster that this server founds encrypts Secrets at rest.
    pub secrets_encryption: bool,
    /// What encrypts the file of the cluster key; none leaves the file as it is.
    pub kms_endpoint: Option<super::encryption::kms::KmsEndpoint>,
    /// The cluster-wide settings that this server's own configuration names. The fields below hold those in effect.
    pub named: super::cluster_settings::named::Named,
    /// Prefix lengths of the pod ranges of new nodes.
    pub node_mask_sizes: coracle_controllers::NodeMaskSizes,
    /// Addresses of pods, at most one range per family, the primary family first.
    pub cluster_cidr: Vec<IpNet>,
    /// Addresses of Services, likewise.
    pub service_cidr: Vec<IpNet>,
    /// How pods of different nodes reach each other.
    pub backend: OverlayBackend,
    /// Ports of NodePort Services.
    pub node_ports: RangeInclusive<u16>,
    /// Services of type LoadBalancer get addresses of nodes, unless there is a pool.
    pub service_lb: bool,
    /// Addresses for Services of type LoadBalancer.
    pub load_balancer_pool: AddressPool,
    /// Addresses of the cluster DNS, in the families of `service_cidr`.
    pub cluster_dns: Vec<IpAddr>,
    /// DNS domain of the cluster.
    pub cluster_domain: String,
    /// Where the administrator's kubeconfig goes.
    pub kubeconfig: PathBuf,
    /// Its mode.
    pub kubeconfig_mode: u32,
    /// The group that owns it.
    pub kubeconfig_group: Option<u32>,
    /// The name of its cluster, user and context.
    pub kubeconfig_name: String,
    /// How long events are kept.
    pub event_ttl: std::time::Duration,
    /// When a silent node is NotReady.
    pub node_monitor: coracle_controllers::NodeMonitor,
    /// `--failover-after` in seconds; 0 for `never`. Cluster-wide.
    pub failover_after: Option<u32>,
    /// How many ended pods are kept.
    pub terminated_pods_kept: usize,
    /// The node of this machine; its name is the server's, too.
    pub node: NodeSettings,
    /// Run a node.
    pub agent: bool,
    /// Only vote and keep the log.
    pub is_witness: bool,
    /// Snapshots of the store.
    pub snapshots: coracle_backup::snapshots::Settings,
    /// Who may call besides the holders of the cluster's own credentials, and who decides what they may do.
    pub access: super::access::AccessSettings,
    /// Which admission plug-ins run, and their configuration.
    pub admission: std::sync::Arc<coracle_admission::plugins::Plugins>,
    /// What is recorded of the requests to the API.
    pub audit: Option<audit::Settings>,
    /// Run the provisioner of the storage class `local-path`, and make the class.
    pub local_storage: bool,
    /// Give a new cluster k3s's RuntimeClasses.
    pub runtime_classes: bool,
    /// The Deployment `metrics-server` stands for the built-in metrics API.
    pub metrics_deployment: bool,
    /// The files and folders of the manifests directory that `--disable` names.
    pub disabled_manifests: Vec<String>,
    /// Serve Ingresses and Gateways. Cluster-wide.
    pub ingress: bool,
    /// The CA that issues missing certificates of routes while this server leads.
    pub acme: Option<coracle_ingress_controller::AcmeSettings>,
    /// Where lasting problems are posted.
    pub alerts: Option<std::sync::Arc<coracle_alerts::Receiver>>,
    /// The monitor that is told that the cluster works.
    pub heartbeat: Option<std::sync::Arc<coracle_alerts::heartbeat::Heartbeat>>,
    /// The Helm controller, unless it is disabled.
    pub helm: Option<coracle_helm::Settings>,
    /// Backups of volumes.
    pub volumes: coracle_volume_operations::settings::Settings,
    /// Make this one server a cluster again, then end.
    pub cluster_reset: bool,
    /// A snapshot to begin from when resetting.
    pub restore_path: Option<PathBuf>,
    /// What `/flagz` shows; without secrets.
    pub shown_flags: std::collections::BTreeMap<String, String>,
}

impl Settings {
    /// The folder of the consensus log.
    pub fn db(&self) -> PathBuf {
        db(&self.data_dir)
    }

    /// Whom this server's kubeconfigs log in.
    pub fn kubeconfig_user(&self) -> KubeconfigUser<'_> {
        KubeconfigUser { context: &self.kubeconfig_name, ..files::ADMIN }
    }

    /// Makes the missing folders of the users' kubeconfig, open to those who may read it.
    pub(crate) fn make_kubeconfig_folder(&self) -> std::io::Result<()> {
        let mode = if self.kubeconfig_mode & 0o044 == 0 { 0o700 } else { 0o755 };
        let folder = self.kubeconfig.parent().unwrap_or(Path::new(""));
        std::fs::DirBuilder::new().recursive(true).mode(mode).create(folder)
    }

    /// Gives the users' kubeconfig to its group. Each write replaces the file, so this follows each.
    pub(crate) fn share_kubeconfig(&self) -> Result<(), PkiError> {
        let differs = |group: &u32| std::fs::metadata(&self.kubeconfig).is_ok_and(|file| file.gid() != *group);
        let Some(group) = self.kubeconfig_group.filter(differs) else { return Ok(()) };
        std::os::unix::fs::chown(&self.kubeconfig, None, Some(group))
            .map_err(|source| PkiError::File { path: self.kubeconfig.clone(), source })
    }

    /// Where the listener listens.
    pub fn listen(&self) -> SocketAddr {
        SocketAddr::new(self.bind_address, self.port)
    }

    /// Where a port forward or a 1:1 NAT leads to the listener.
    pub fn external_addresses(&self) -> Vec<SocketAddr> {
        self.node.external_ips.iter().map(|ip| SocketAddr::new(*ip, self.port)).collect()
    }

    /// Begins to follow the address of this machine.
    pub fn follow_address(&self) -> ServerAddress {
        let known = || self.address_among_servers();
        let machine =
            NodeAddresses::follow(&self.node.ips, &self.cluster_cidr, &self.service_cidr, &self.data_dir, known);
        ServerAddress { advertised: self.advertise_address, bound: self.bind_address, machine, port: self.port }
    }

    /// The address of this machine in the remembered membership, if that has other servers.
    fn address_among_servers(&self) -> Option<IpAddr> {
        let members = crate::cluster::remembered::read(&self.data_dir);
        if members.len() < 2 || self.advertise_address.is_some() {
            return None;
        }
        let own = members.iter().find(|member| member.name == self.node.name)?;
        own.address.parse::<SocketAddr>().ok().map(|address| address.ip())
    }

    /// The URL that clients on this machine use: loopback unless the server listens on one address only.
    pub fn local_url(&self) -> String {
        let host = match self.bind_address {
            ip if ip.is_unspecified() => IpAddr::from([127, 0, 0, 1]),
            ip => ip,
        };
        format!("https://{}", SocketAddr::new(host, self.port))
    }
}

/// The folder of the consensus log of an instance.
pub fn db(data_dir: &Path) -> PathBuf {
    data_dir.join("server/db")
}

/// Where the command line finds the administrator's credential of an instance.
pub fn admin_kubeconfig(data_dir: &Path) -> PathBuf {
    data_dir.join("server/admin.kubeconfig")
}

/// A symbolic link to the kubeconfig that was written for the user, so that uninstalling finds it.
pub fn user_kubeconfig_link(data_dir: &Path) -> PathBuf {
    data_dir.join("server/user.kubeconfig")
}

/// Points [`user_kubeconfig_link`] at the kubeconfig of these settings.
pub(crate) fn remember_kubeconfig(settings: &Settings) -> anyhow::Result<()> {
    let link = user_kubeconfig_link(&settings.data_dir);
    let target = std::path::absolute(&settings.kubeconfig)?;
    if std::fs::read_link(&link).is_ok_and(|known| known == target) {
        return Ok(());
    }
    let _ = std::fs::remove_file(&link);
    std::os::unix::fs::symlink(&target, &link).with_context(|| format!("write {}", link.display()))
}
