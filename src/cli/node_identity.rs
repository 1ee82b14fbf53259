//! Flags about the names of a node.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{ArgAction, Args};
use coracle_auth::pki::files;
use coracle_node::lock::DataDirLock;

use super::settings::{Faults, domain_name};

/// How a node is known beside its name and addresses.
#[derive(Debug, Args)]
pub struct NodeIdentityArgs {
    /// Append a random ID, chosen at the first start, to the name of this node
    #[arg(long, env = "CORACLE_WITH_NODE_ID", value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, help_heading = "Node")]
    pub with_node_id: bool,
    /// DNS name of this node inside the cluster's network; may be repeated
    #[arg(long, env = "CORACLE_NODE_INTERNAL_DNS", value_delimiter = ',', value_name = "NAME", help_heading = "Node")]
    pub node_internal_dns: Vec<String>,
    /// DNS name of this node outside the cluster's network; may be repeated
    #[arg(long, env = "CORACLE_NODE_EXTERNAL_DNS", value_delimiter = ',', value_name = "NAME", help_heading = "Node")]
    pub node_external_dns: Vec<String>,
    /// Value of spec.providerID to register this node with (default: coracle://NAME, or what the cloud provider sets)
    #[arg(long, env = "CORACLE_PROVIDER_ID", value_name = "ID", help_heading = "Node")]
    pub provider_id: Option<String>,
    /// With `external`, the node waits for a cloud controller manager to initialize it. See docs/clouds.md
    #[arg(long, env = "CORACLE_CLOUD_PROVIDER", value_name = "external", help_heading = "Node")]
    pub cloud_provider: Option<String>,
}

impl NodeIdentityArgs {
    /// The node's name with its id, if it has one.
    pub(super) fn name(&self, name: String, data_dir: &Path) -> String {
        match self.with_node_id.then(|| read_id(data_dir)).flatten() {
            Some(id) => format!("{name}-{id}"),
            None => name,
        }
    }

    /// Whether `--cloud-provider` is `external`; any other name is noted.
    pub(super) fn has_cloud_provider(&self, faults: &mut Faults) -> bool {
        let Some(name) = self.cloud_provider.as_deref().filter(|name| !name.is_empty()) else { return false };
        let expected =
            "expected `external`; Kubernetes has no built-in providers, so install the cloud's controller manager";
        faults.check("cloud-provider", name, if name == "external" { Ok(()) } else { Err(expected) }).is_some()
    }

    /// The DNS names, each with its type of node address.
    pub(super) fn dns_names(&self, faults: &mut Faults) -> Vec<(&'static str, String)> {
        let mut names = Vec::new();
        for (flag, kind, given) in [
            ("node-internal-dns", "InternalDNS", &self.node_internal_dns),
            ("node-external-dns", "ExternalDNS", &self.node_external_dns),
        ] {
            for text in given {
                let name = text.trim_end_matches('.').to_lowercase();
                if faults.check(flag, text, domain_name(&name)).is_some() && !names.contains(&(kind, name.clone())) {
                    names.push((kind, name));
                }
            }
        }
        names
    }
}

fn id_file(data_dir: &Path) -> PathBuf {
    data_dir.join("server/node-id")
}

/// The id of the node of this folder.
pub(super) fn read_id(data_dir: &Path) -> Option<String> {
    coracle_schema::text::read_trimmed(&id_file(data_dir)).ok().filter(|id| !id.is_empty())
}

/// Gives the node of this folder an id, unless it has one.
pub(super) fn create_id(data_dir: &Path) -> anyhow::Result<()> {
    let _lock = DataDirLock::take(data_dir)?;
    if read_id(data_dir).is_none() {
        let id = format!("{:08x}\n", rand::random::<u32>());
        files::write_durably(&id_file(data_dir), id.as_bytes(), 0o600).context("--with-node-id: save the ID")?;
    }
    Ok(())
}
