//! The addresses that servers have beside those in the membership, from their `--node-external-ip`.
//!
//! Earlier releases ignore these records. An outdated one is harmless, because whoever dials it verifies the server's ID.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use coracle_apimachinery::ordering::Gather;
use coracle_auth::pki::server_name;
use coracle_common::join::protocol::{ServerAlias, ServerAliases};
use coracle_raft::id_text::{from_text, to_text};
use coracle_raft::{MemberState, Node};
use coracle_storage::objects::Objects;
use coracle_store::{Op, Txn};

use crate::api_endpoints::{self, Absence};

const PREFIX: &str = "/coracle/external-addresses/";

/// The external addresses of the servers that have any, by ID.
pub fn external(node: &Node) -> BTreeMap<u64, Vec<SocketAddr>> {
    let rows = Objects::new(node.store().clone()).records(PREFIX).unwrap_or_default();
    let id = |key: &[u8]| std::str::from_utf8(key.strip_prefix(PREFIX.as_bytes())?).ok().and_then(from_text);
    let addresses = |value: &[u8]| serde_json::from_slice::<Vec<SocketAddr>>(value).ok();
    rows.iter().filter_map(|row| Some((id(&row.key)?, addresses(&row.value)?))).gather()
}

/// Records a member's external addresses if they have changed, and then also deletes those of former members.
///
/// # Errors
/// There is no leader.
pub async fn set_external(node: &Node, id: u64, addresses: &[SocketAddr]) -> anyhow::Result<()> {
    let mut stored = external(node);
    if stored.remove(&id).unwrap_or_default() == addresses {
        return Ok(());
    }
    let key = |id: u64| Bytes::from(format!("{PREFIX}{}", to_text(id)));
    let members = node.members();
    let former = stored.into_keys().filter(|other| members.iter().all(|member| member.id != *other));
    let mut then: Vec<Op> = former.map(|other| Op::Delete { key: key(other) }).collect();
    then.push(match addresses {
        [] => Op::Delete { key: key(id) },
        _ => Op::Put { key: key(id), value: serde_json::to_vec(addresses)?.into(), lease: 0 },
    });
    node.txn(Txn { then, ..Txn::default() }).await?;
    Ok(())
}

/// The aliases of the servers that agents use.
pub fn for_agents(node: &Node) -> ServerAliases {
    let absent = api_endpoints::absent(node);
    let mut external = external(node);
    let takes_agents = |member: &MemberState| !member.learner && absent.get(&member.id) != Some(&Absence::Witness);
    let mut aliases = ServerAliases::new();
    for member in node.members().into_iter().filter(takes_agents) {
        let external = external.remove(&member.id).unwrap_or_default();
        aliases.insert(member.address, ServerAlias { name: server_name::dns_name(member.id), external });
    }
    aliases
}
