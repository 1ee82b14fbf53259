//! The flags of a server and an agent. The keys of the configuration file and the variables follow from them.
//!
//! Headings are not only presentation: [`crate::configuration::k3s::components`] uses them to map the flags of upstream components.
//!
//! # Layout
//! | file | what it holds |
//! | --- | --- |
//! | [`server`] | flags of `coracle server` |
//! | [`access`] | flags of authentication and authorization |
//! | [`acme`] | flags of the certificates for routes |
//! | [`admission`] | flags of the admission plug-ins |
//! | [`agent`] | the checked settings of an agent |
//! | [`alert`] | flags of alerts and of the heartbeat |
//! | [`audit`] | flags of the audit log |
//! | `backup_to` | the destination of backups, and the settings that it stands for |
//! | [`cluster`] | flags of the cluster-wide settings |
//! | [`control_plane`] | flags of service account tokens and of the controllers |
//! | [`helm`] | flags of the Helm controller |
//! | [`kubeconfig`] | checks of the flags about the users' kubeconfig |
//! | [`node`] | flags that server and agent share |
//! | [`node_identity`] | flags about the names of a node |
//! | [`node_images`] | flags about the images of a node |
//! | [`node_ingress`] | flags of a node's ingress proxy |
//! | [`node_logs`] | flags about the logs of its containers |
//! | [`node_resources`] | flags about its reserves and its shutdown |
//! | [`registered_name`] | the name that a machine keeps when its host name changes |
//! | [`s3`] | flags of snapshots in S3 |
//! | [`settings`] | raw flags become checked [`coracle_server::Settings`], all faults reported together |
//! | [`standard_dirs`] | which instance has `/var/lib/kubelet` and `/var/log/pods` |
//! | [`log`] | flags of the log |
//! | [`volumes`] | flags of the backups of volumes |
//! | [`short_help`] | which flags `-h` shows |

pub mod access;
pub mod acme;
pub mod admission;
pub mod agent;
pub mod alert;
pub mod audit;
mod backup_to;
pub mod cluster;
pub mod control_plane;
pub mod helm;
pub mod kubeconfig;
pub mod log;
pub mod node;
pub mod node_identity;
pub mod node_images;
pub mod node_ingress;
pub mod node_logs;
pub mod node_resources;
pub mod registered_name;
pub mod s3;
pub mod server;
pub mod settings;
pub mod short_help;
pub mod standard_dirs;
pub mod volumes;

use clap::Parser;

/// The commands that have a configuration.
#[derive(Debug, Parser)]
#[command(name = "coracle", version = coracle_server::version(), propagate_version = true, args_override_self = true)]
pub enum Start {
    #[command(mut_args = short_help::abridge)]
    Server(Box<server::ServerArgs>),
    #[command(mut_args = short_help::abridge)]
    Agent(Box<node::NodeArgs>),
}
