//! The default name of a machine that has joined. DHCP or cloud-init may change the host name, but pods and local volumes are bound
//! to the name of the Node.

use std::path::Path;

use coracle_agent::join::holder::Holder;
use coracle_common::join::holder::Provenance;
use coracle_raft::id_text::from_text;
use coracle_server::cluster::remembered;

use crate::configuration::AGENT_CERTIFICATE;
use crate::configuration::is_agent;

/// The name to use in place of `host_name`, including its ID. `None` for a possible copy, whose new host name is what keeps it from
/// replacing a stopped original.
pub(crate) fn read(data_dir: &Path, host_name: &str) -> Option<String> {
    if !crate::configuration::is_member(data_dir) {
        return None;
    }
    let (holder, members) = (Holder::open(data_dir), remembered::read(data_dir));
    let may_be_copy = if is_agent(data_dir) {
        holder.name(host_name) != host_name && holder.provenance() != Provenance::Displaced
    } else {
        // Without a node there is no record of the hardware, and nothing is bound to the name.
        members.len() > 1 && (holder.provenance() == Provenance::Moved || !data_dir.join("agent/pods").exists())
    };
    if may_be_copy && !holder.knows_host_name() {
        return None;
    }
    let of_member = || {
        let (id, _) = coracle_raft::identity(&coracle_server::settings::db(data_dir))?;
        members.into_iter().find(|member| from_text(&member.id) == Some(id)).map(|member| member.name)
    };
    holder.last_name().map(str::to_owned).or_else(of_member).or_else(|| of_certificate(data_dir))
}

fn of_certificate(data_dir: &Path) -> Option<String> {
    let bytes = std::fs::read(data_dir.join(AGENT_CERTIFICATE)).ok()?;
    let (_, pem) = x509_parser::pem::parse_x509_pem(&bytes).ok()?;
    let leaf = pem.parse_x509().ok()?;
    let user = leaf.subject().iter_common_name().next()?.as_str().ok()?;
    user.strip_prefix("system:node:").map(str::to_owned)
}
