//! The subcommands and flags of `coracle images`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::cli::client::{Instance, Output};
use crate::configuration::flags::node_images::RegistryArgs;

/// `coracle images`.
#[derive(Debug, Args)]
pub struct ImagesArgs {
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// What to do with them.
    #[command(subcommand)]
    pub command: ImagesCommand,
}

/// What to do with images.
#[derive(Debug, Subcommand)]
pub enum ImagesCommand {
    /// Push an archive or a local image to the cluster, from which every node can run it
    Push(PushArgs),
    /// Run a registry on localhost that stores its images in one namespace of the cluster
    Serve(ServeArgs),
    /// List the images on this machine, or those pushed to the cluster
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Import OCI or Docker archives (tar, gzip or zstd)
    Import {
        /// Archives to import; - reads standard input, as in `docker save app | coracle images import -`
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Pull images from their registries for use by all pods on this machine
    Pull(PullArgs),
    /// Remove images by name or digest
    #[command(visible_alias = "remove")]
    Rm(RemoveArgs),
    /// Erase a pushed image for good from the disks of all servers and nodes
    Purge(PurgeArgs),
}

/// Which cluster, and which of its namespaces.
#[derive(Debug, Args)]
#[group(id = "target")]
pub struct TargetArgs {
    /// Namespace of the images in the cluster (default: that of the context)
    #[arg(long, short, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Kubeconfig of the cluster (default: KUBECONFIG, else this machine's server or your context)
    #[arg(long, value_name = "FILE", conflicts_with = "data_dir")]
    pub kubeconfig: Option<PathBuf>,
    /// Context of the kubeconfig (default: the current one)
    #[arg(long, value_name = "NAME")]
    pub context: Option<String>,
}

/// `coracle images push`.
#[derive(Debug, Args)]
pub struct PushArgs {
    /// OCI or Docker archive, OCI layout directory, - for standard input, or an image of Docker, Podman or Buildah
    #[arg(value_name = "FILE|-|NAME")]
    pub source: PathBuf,
    /// Name in the cluster (default: the image's name without its registry)
    #[arg(long, value_name = "REPO[:TAG]")]
    pub name: Option<String>,
    /// Restart the Deployments, StatefulSets and DaemonSets that run another digest of the tag
    #[arg(long)]
    pub restart: bool,
    /// Where to push.
    #[command(flatten)]
    pub target: TargetArgs,
}

/// `coracle images serve`.
#[derive(Debug, Args)]
pub struct ServeArgs {
    /// Port on 127.0.0.1 and ::1; 0 selects a free one
    #[arg(long, default_value_t = 5000, value_name = "PORT")]
    pub port: u16,
    /// Announce the registry to tools such as Tilt in the ConfigMap kube-public/local-registry-hosting
    #[arg(long)]
    pub configmap: bool,
    /// Where the registry leads.
    #[command(flatten)]
    pub target: TargetArgs,
}

/// `coracle images ls`.
#[derive(Debug, Args)]
#[command(mut_group("target", |group| group.requires("cluster")))]
pub struct ListArgs {
    /// Print full digests
    #[arg(long)]
    pub digests: bool,
    /// List the images that were pushed to the cluster
    #[arg(long)]
    pub cluster: bool,
    /// List the pushed images of all namespaces
    #[arg(long, short = 'A', requires = "cluster", conflicts_with = "namespace")]
    pub all_namespaces: bool,
    /// Output format of --cluster (default: table)
    #[arg(long, short, value_enum, requires = "cluster")]
    pub output: Option<Output>,
    /// Which cluster.
    #[command(flatten)]
    pub target: TargetArgs,
}

/// `coracle images pull`.
#[derive(Debug, Args)]
pub struct PullArgs {
    /// Images to pull, such as busybox:1.37 or registry.example.com/team/app@sha256:...
    #[arg(required = true, value_name = "IMAGE")]
    pub images: Vec<String>,
    /// User name for the registry; the password is read from standard input
    #[arg(long, short, value_name = "NAME")]
    pub username: Option<String>,
    /// Resolver configuration used to look up registries
    #[arg(long, env = "CORACLE_RESOLV_CONF", default_value = "/etc/resolv.conf", value_name = "FILE")]
    pub resolv_conf: PathBuf,
    /// The same as for the node.
    #[command(flatten)]
    pub registries: RegistryArgs,
}

/// `coracle images rm`.
#[derive(Debug, Args)]
#[command(mut_group("target", |group| group.requires("cluster").conflicts_with("prune")))]
pub struct RemoveArgs {
    /// Names or digests of the images to remove; with --cluster, REPO, REPO:TAG or REPO@DIGEST
    #[arg(required_unless_present = "prune", value_name = "IMAGE")]
    pub images: Vec<String>,
    /// Remove all images that no pod on this machine uses, except those from DATA/agent/images
    #[arg(long, conflicts_with_all = ["images", "cluster"])]
    pub prune: bool,
    /// Remove images that were pushed to the cluster
    #[arg(long)]
    pub cluster: bool,
    /// Which cluster.
    #[command(flatten)]
    pub target: TargetArgs,
}

/// `coracle images purge`.
#[derive(Debug, Args)]
pub struct PurgeArgs {
    /// REPO, REPO:TAG or REPO@DIGEST of a pushed image, which may already have been removed
    #[arg(value_name = "IMAGE")]
    pub image: String,
    /// Do not ask for confirmation; required without a terminal
    #[arg(long, short)]
    pub yes: bool,
    /// Which cluster.
    #[command(flatten)]
    pub target: TargetArgs,
}

impl ImagesCommand {
    /// Whether it works through the API, and so needs no data directory.
    pub fn uses_cluster(&self) -> bool {
        match self {
            ImagesCommand::Push(_) | ImagesCommand::Serve(_) | ImagesCommand::Purge(_) => true,
            ImagesCommand::Ls(args) => args.cluster,
            ImagesCommand::Rm(args) => args.cluster,
            ImagesCommand::Import { .. } | ImagesCommand::Pull(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::cli::args::Cli;

    fn parses(line: &str) -> bool {
        Cli::try_parse_from(["coracle", "images"].into_iter().chain(line.split(' '))).is_ok()
    }

    #[test]
    fn the_flags_of_the_cluster_are_refused_for_this_machine() {
        for line in ["ls -A", "ls -o json", "ls -n a", "ls --context a", "rm -n a web", "rm --kubeconfig a web"] {
            assert!(!parses(line), "{line}");
            assert!(parses(&format!("{line} --cluster")), "{line}");
        }
        for line in ["rm --cluster --prune", "rm --prune -n a", "rm --cluster", "ls --cluster -A -n a", "import -n a f"]
        {
            assert!(!parses(line), "{line}");
        }
    }
}
