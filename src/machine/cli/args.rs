//! Every command and flag. Names and meaning follow k3s where it has the same thing.

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;

use clap::{ArgAction, Args, Parser, Subcommand};

use super::groups::GroupByTask;

pub use coracle_node::DATA_DIR;

/// Where the configuration file is looked for.
pub const CONFIG: &str = "/etc/coracle/config.yaml";
/// Where the administrator's kubeconfig is written.
pub const KUBECONFIG: &str = "/etc/coracle/coracle.yaml";

/// Kubernetes you can carry: one static binary that is a whole cluster.
#[derive(Debug, Parser)]
#[command(name = "coracle", version = coracle_server::version(), propagate_version = true, arg_required_else_help = true, args_override_self = true)]
#[command(mut_subcommands = super::examples::add, group_by_task())]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a server: the API, the controllers, the scheduler and a node
    #[command(mut_args = super::help::abridge, after_help = super::help::FOOTER, after_long_help = super::help::LONG_FOOTER)]
    Server(Box<ServerArgs>),
    /// Run a node that joins an existing cluster
    #[command(mut_args = super::help::abridge, after_help = super::help::FOOTER, after_long_help = super::help::LONG_FOOTER)]
    Agent(Box<super::node::NodeArgs>),
    /// Push container images to the cluster; list, pull, import and remove those on this machine
    Images(super::images::args::ImagesArgs),
    /// Run kubectl against this machine's server or your context; kubectl is fetched if it is not installed
    Kubectl(KubectlArgs),
    /// Print a revocable kubeconfig or merge it into ~/.kube/config; list and revoke those
    Kubeconfig(super::credentials::KubeconfigArgs),
    /// Show the health of this machine and its cluster, with a fix for each problem
    Status(super::status::StatusArgs),
    /// List the pods that were deleted in the last day, and print their logs
    DeletedPods(super::deleted_pods::DeletedPodsArgs),
    /// Test the receivers of alerts and of the heartbeat
    Alert(super::alert::AlertCommandArgs),
    /// Write an archive for a bug report, without secrets; it also works while the server is down
    Report(super::report::ReportArgs),
    /// Serve a web interface of the cluster, and print a link to it
    Dashboard(super::dashboard::DashboardArgs),
    /// Create and remove throw-away clusters on this machine, without an installation
    Dev(super::dev::DevArgs),
    /// List and remove the servers of the cluster
    Member(super::member::MemberArgs),
    /// Add, remove or revoke machines
    Node(super::machines::NodeCommandArgs),
    /// Create, list, delete and rotate join tokens
    Token(super::token::TokenArgs),
    /// Save, list, prune, delete and restore snapshots of the cluster's state, locally and in S3
    #[command(alias = "etcd-snapshot")]
    Snapshot(super::snapshot::SnapshotArgs),
    /// List, back up, restore and move local-path volumes
    #[command(alias = "volumes")]
    Volume(super::volume::VolumeArgs),
    /// Upgrade every machine of the cluster to another release, or roll back
    Upgrade(super::upgrade::UpgradeArgs),
    /// Move a running k3s cluster to Coracle in place, or back
    Migrate(super::migrate::MigrateArgs),
    /// Check and renew certificates
    Certificate(super::certificate::CertificateArgs),
    /// Show, enable and rotate the encryption of Secrets at rest
    SecretsEncrypt(super::secrets_encrypt::SecretsEncryptArgs),
    /// Show or correct the last known time of this machine
    Clock(super::clock::ClockArgs),
    /// Check that this machine meets Coracle's requirements
    CheckConfig(super::client::Instance),
    /// Check readiness: exit with 0 if ready, 1 if not yet, 3 if a problem blocks the node
    Ready(super::client::Instance),
    /// Stop this node's pods gracefully until the next start of Coracle
    StopPods(super::stop_pods::StopPodsArgs),
    /// Validate the configuration of a server or an agent and print each setting with its source, without secrets
    ShowConfig(super::start::ShowConfigArgs),
    /// Remove the keys and cluster state, to prepare a disk image or to make a copy a machine of its own
    ResetIdentity(super::reset_identity::ResetIdentityArgs),
    /// Install this binary, and start it as a service
    Install(super::install::InstallArgs),
    /// Stop an instance and remove everything it created
    Uninstall(UninstallArgs),
    /// Print the versions of Coracle and of the Kubernetes API that it implements
    Version(super::version::VersionArgs),
    /// Print a shell completion script
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
}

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
    pub volumes: super::volume::flags::BackupArgs,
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

/// `coracle kubectl`.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct KubectlArgs {
    /// Arguments passed to kubectl
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGS")]
    pub args: Vec<OsString>,
}

/// `coracle uninstall`.
#[derive(Debug, Args)]
pub struct UninstallArgs {
    /// Remove only the instance in this directory. Without this flag, the instance is found through CORACLE_DATA_DIR,
    /// the configuration file or the service; removing the installed instance also removes the binary, the service and
    /// /etc/coracle
    #[arg(long, short, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Configuration file whose data-dir selects the instance (default: /etc/coracle/config.yaml)
    #[arg(long, short, env = "CORACLE_CONFIG_FILE", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Do not ask for confirmation; required without a terminal, except with --keep-data
    #[arg(long, short)]
    pub yes: bool,
    /// Keep the data directory and /etc/coracle, so that a later installation continues with the same cluster
    #[arg(long)]
    pub keep_data: bool,
}
