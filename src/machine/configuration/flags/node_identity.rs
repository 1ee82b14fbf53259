//! Flags about the names of a node.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{ArgAction, Args};
use coracle_auth::pki::files;
use coracle_node::lock::DataDirLock;

use super::settings::{Faults, domain_name};

/// Names that all copies of a disk image would share, one on each line. They get an ID as with `--with-node-id`.
pub(crate) const SHARED_NAMES: &str = "server/shared-names";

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
    /// Whether a node that joins under `name` appends an id to it.
    pub(crate) fn wants_id(&self, name: &str, data_dir: &Path) -> bool {
        self.with_node_id || shared_names(data_dir).iter().any(|shared| shared.eq_ignore_ascii_case(name))
    }

    /// The node's name with its id, if it has one.
    pub(super) fn name(&self, name: String, data_dir: &Path) -> String {
        match self.wants_id(&name, data_dir).then(|| read_id(data_dir)).flatten() {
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

fn shared_names(data_dir: &Path) -> Vec<String> {
    std::fs::read_to_string(data_dir.join(SHARED_NAMES)).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Adds the name of this folder's node to [`SHARED_NAMES`]; without a node, the names that its server may have.
pub(crate) fn mark_shared(data_dir: &Path, node: Option<&str>) -> anyhow::Result<()> {
    let mut own: Vec<String> = node.map(str::to_owned).into_iter().collect();
    if own.is_empty() {
        own.extend(coracle_server::cluster::remembered::read(data_dir).into_iter().map(|member| member.name));
        own.push(super::node::host_name()?);
    }
    let (mut names, suffix) =
        (shared_names(data_dir), read_id(data_dir).map(|id| format!("-{id}")).unwrap_or_default());
    names.extend(own.iter().map(|name| name.strip_suffix(&suffix).unwrap_or(name).to_owned()));
    names.sort();
    names.dedup();
    Ok(files::write_durably(&data_dir.join(SHARED_NAMES), names.join("\n").as_bytes(), 0o600)?)
}

fn id_file(data_dir: &Path) -> PathBuf {
    data_dir.join("server/node-id")
}

/// The id of the node of this folder.
pub(crate) fn read_id(data_dir: &Path) -> Option<String> {
    coracle_schema::text::read_trimmed(&id_file(data_dir)).ok().filter(|id| !id.is_empty())
}

/// Gives the node of this folder an id, unless it has one.
pub(crate) fn create_id(data_dir: &Path) -> anyhow::Result<()> {
    let _lock = DataDirLock::take(data_dir)?;
    if read_id(data_dir).is_none() {
        let id = format!("{:08x}\n", rand::random::<u32>());
        files::write_durably(&id_file(data_dir), id.as_bytes(), 0o600).context("--with-node-id: save the ID")?;
        coracle_apimachinery::mirror::update(&id_file(data_dir));
    }
    Ok(())
}
