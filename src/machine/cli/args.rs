//! Every command. Names and meaning follow k3s where it has the same thing.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use super::groups::GroupByTask;
use crate::configuration::flags::node;
use crate::configuration::flags::server::ServerArgs;
use crate::configuration::flags::short_help::abridge;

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
    #[command(mut_args = abridge, after_help = super::help::FOOTER, after_long_help = super::help::LONG_FOOTER)]
    Server(Box<ServerArgs>),
    /// Run a node that joins an existing cluster
    #[command(mut_args = abridge, after_help = super::help::FOOTER, after_long_help = super::help::LONG_FOOTER)]
    Agent(Box<node::NodeArgs>),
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
    /// Back up the whole cluster now, or check the last backup
    Backup(super::backup::BackupArgs),
    /// Save, list, prune, delete and restore snapshots of the cluster's state, locally and in S3
    #[command(alias = "etcd-snapshot")]
    Snapshot(super::snapshot::SnapshotArgs),
    /// List, back up, restore and move volumes
    #[command(alias = "volumes")]
    Volume(super::volume::VolumeArgs),
    /// Bring a lost cluster back on this new machine, from its backups and their passphrase
    Recover(Box<super::recover::RecoverArgs>),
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
    CheckConfig(super::check_config::CheckConfigArgs),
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
