//! The flags of `coracle server`. Names and meaning follow k3s where it has the same thing.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{ArgAction, Args};

use crate::configuration::KUBECONFIG;

/// Flags of `coracle server`; the keys of the configuration file are the same names.
#[derive(Debug, Args)]
pub struct ServerArgs {
    /// What an agent has, too.
    #[command(flatten)]
    pub node: super::node::NodeArgs,
    /// Secret of the agent join token; set it on the first server of a cluster
    #[arg(long, env = "CORACLE_AGENT_TOKEN", value_name = "SECRET", hide_env_values = true, help_heading = "Cluster")]
    pub agent_token: Option<String>,
    /// File containing the agent token
    #[arg(long, env = "CORACLE_AGENT_TOKEN_FILE", value_name = "FILE", help_heading = "Cluster")]
    pub agent_token_file: Option<PathBuf>,
    /// Encrypt Secrets at rest; applies to the first server of a new cluster
    #[arg(long, env = "CORACLE_SECRETS_ENCRYPTION", value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true", action = ArgAction::Set, help_heading = "Cluster")]
    pub secrets_encryption: bool,
    /// KMS v2 plug-in that encrypts this server's cluster.key, as unix:///PATH; `none` stores the key unencrypted again
    #[arg(long, env = "CORACLE_KMS_ENDPOINT", value_name = "ENDPOINT", help_heading = "Cluster")]
    pub kms_endpoint: Option<coracle_server::encryption::kms::KmsEndpoint>,
    /// Make this server the only member of its cluster, then exit; use it when the other servers are permanently lost
    #[arg(long, help_heading = "Cluster")]
    pub cluster_reset: bool,
    /// Snapshot to restore during --cluster-reset: a file, an s3:// URL, or with --snapshot-s3 a name
    #[arg(long, env = "CORACLE_CLUSTER_RESET_RESTORE_PATH", value_name = "FILE", help_heading = "Cluster")]
    pub cluster_reset_restore_path: Option<PathBuf>,
    /// Where to back up the cluster with its volumes, images and settings: the absolute path of a directory that every machine has, s3://BUCKET/FOLDER, or false
    #[arg(long, env = "CORACLE_BACKUP_TO", value_name = "WHERE", help_heading = "Snapshots")]
    pub backup_to: Option<String>,
    /// Cron schedule for snapshots of the cluster's state; an empty value disables them
    #[arg(
        long,
        alias = "etcd-snapshot-schedule-cron",
        env = "CORACLE_SNAPSHOT_SCHEDULE_CRON",
        default_value = "0 */12 * * *",
        value_name = "CRON",
        help_heading = "Snapshots"
    )]
    pub snapshot_schedule_cron: String,
    /// Number of scheduled snapshots to keep; 0 keeps all
    #[arg(
        long,
        alias = "etcd-snapshot-retention",
        env = "CORACLE_SNAPSHOT_RETENTION",
        default_value_t = 5,
        value_name = "N",
        help_heading = "Snapshots"
    )]
    pub snapshot_retention: usize,
    /// Name prefix of scheduled snapshots
    #[arg(long, alias = "etcd-snapshot-name", env = "CORACLE_SNAPSHOT_NAME", default_value = coracle_backup::snapshots::SCHEDULED, value_name = "NAME", help_heading = "Snapshots")]
    pub snapshot_name: String,
    /// Directory for snapshots (default: DATA/server/snapshots)
    #[arg(
        long,
        alias = "etcd-snapshot-dir",
        env = "CORACLE_SNAPSHOT_DIR",
        value_name = "DIR",
        help_heading = "Snapshots"
    )]
    pub snapshot_dir: Option<PathBuf>,
    /// Address that the API server listens on (default: all IPv4 and IPv6 addresses)
    #[arg(long, env = "CORACLE_BIND_ADDRESS", value_name = "IP", help_heading = "Listener")]
    pub bind_address: Option<IpAddr>,
    /// Port of the API server
    #[arg(
        long,
        env = "CORACLE_HTTPS_LISTEN_PORT",
        default_value_t = 6443,
        value_name = "PORT",
        help_heading = "Listener"
    )]
    pub https_listen_port: u16,
    /// Address at which pods and other machines reach this server (default: the node's address)
    #[arg(long, env = "CORACLE_ADVERTISE_ADDRESS", value_name = "IP", help_heading = "Listener")]
    pub advertise_address: Option<IpAddr>,
    /// Additional name or address for the server's certificate; may be repeated
    #[arg(long, env = "CORACLE_TLS_SAN", value_delimiter = ',', value_name = "NAME", help_heading = "Listener")]
    pub tls_san: Vec<String>,
    /// Concurrent requests; API Priority and Fairness divides the sum of this limit and
    /// --max-mutating-requests-inflight
    #[arg(
        long,
        env = "CORACLE_MAX_REQUESTS_INFLIGHT",
        default_value_t = 400,
        value_name = "N",
        help_heading = "Listener"
    )]
    pub max_requests_inflight: u32,
    /// Concurrent requests allowed in addition to --max-requests-inflight
    #[arg(
        long,
        env = "CORACLE_MAX_MUTATING_REQUESTS_INFLIGHT",
        default_value_t = 200,
        value_name = "N",
        help_heading = "Listener"
    )]
    pub max_mutating_requests_inflight: u32,
    /// Path of the administrator's kubeconfig
    #[arg(long, short = 'o', env = "CORACLE_KUBECONFIG_OUTPUT", default_value = KUBECONFIG, value_name = "FILE", help_heading = "Client")]
    pub write_kubeconfig: PathBuf,
    /// File mode of the kubeconfig, in octal
    #[arg(long, env = "CORACLE_KUBECONFIG_MODE", default_value = "0600", value_name = "MODE", help_heading = "Client")]
    pub write_kubeconfig_mode: String,
    /// Group that owns the kubeconfig, by name or number
    #[arg(long, env = "CORACLE_KUBECONFIG_GROUP", value_name = "GROUP", help_heading = "Client")]
    pub write_kubeconfig_group: Option<String>,
    /// Name of the cluster, the user and the context in the kubeconfig
    #[arg(
        long,
        env = "CORACLE_KUBECONFIG_NAME",
        default_value = "default",
        value_name = "NAME",
        help_heading = "Client"
    )]
    pub write_kubeconfig_name: String,
    /// How long to keep events
    #[arg(long, default_value = "1h", value_parser = super::control_plane::positive_duration, value_name = "TIME", help_heading = "Storage")]
    pub event_ttl: std::time::Duration,
    /// Do not run a node on this server
    #[arg(long, env = "CORACLE_DISABLE_AGENT", value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set)]
    pub disable_agent: bool,
    /// Only vote and keep the log, as the third server of two machines; run no pods and serve no clients
    #[arg(long, env = "CORACLE_WITNESS", value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set)]
    pub witness: bool,
    /// Flag of the upstream kube-apiserver; may be repeated. See docs/coming-from-k3s.md
    #[arg(long, value_name = "NAME=VALUE")]
    pub kube_apiserver_arg: Vec<String>,
    /// Flag of the upstream kube-controller-manager; may be repeated. See docs/coming-from-k3s.md
    #[arg(long, value_name = "NAME=VALUE", allow_hyphen_values = true)]
    pub kube_controller_manager_arg: Vec<String>,
    /// What the whole cluster shares. Groups come last: their heading in the help would hold for whatever follows.
    #[command(flatten)]
    pub cluster: super::cluster::ClusterArgs,
    /// Snapshots in S3.
    #[command(flatten)]
    pub s3: super::s3::S3Args<false>,
    /// Backups of volumes.
    #[command(flatten)]
    pub volumes: super::volumes::BackupArgs,
    /// Certificates for routes.
    #[command(flatten)]
    pub acme: super::acme::AcmeArgs,
    /// Where lasting problems are posted.
    #[command(flatten)]
    pub alerts: super::alert::AlertArgs,
    /// The Helm controller.
    #[command(flatten)]
    pub helm: super::helm::HelmArgs,
    /// What is recorded of the requests to the API.
    #[command(flatten)]
    pub audit: super::audit::AuditArgs,
    /// Authentication and authorization.
    #[command(flatten)]
    pub access: super::access::AccessArgs,
    /// Service account tokens.
    #[command(flatten)]
    pub tokens: super::control_plane::TokenArgs,
    /// The controllers.
    #[command(flatten)]
    pub controllers: super::control_plane::ControllerArgs,
    /// Admission plug-ins.
    #[command(flatten)]
    pub admission: super::admission::AdmissionArgs,
}
