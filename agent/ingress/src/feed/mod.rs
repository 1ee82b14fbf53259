//! The stream from a server to a proxy: a map from keys to JSON, and then its changes.
//!
//! | line | meaning |
//! | --- | --- |
//! | `reset` | the whole map follows |
//! | `+ <resource> <namespace>/<name> <json>` | an entry is added or replaced |
//! | `- <resource> <namespace>/<name>` | an entry is removed |
//! | `commit` | the map is consistent |
//!
//! The two ends may be different releases, so unknown lines and resources are skipped.
//!
//! | module | content |
//! | --- | --- |
//! | `content` | which objects and fields a proxy gets |
//! | `placeholder` | what it gets instead of an object beyond the limit of its namespace |
//! | `endpoints` | the addresses of each Service |
//! | `listed`, `nodes` | the Nodes, and their proxies |
//! | `uses`, `holders`, `grants` | which Secrets serve which backends, which nodes therefore hold them, and what the others get |
//! | `lines` | the map, and what each node reads of it |
//! | `hub` | [`Hub`]: one set of watches for all nodes of a server |
//! | `replica`, `mirror` | the copies of the agent and of the proxy |

mod content;
#[cfg(test)]
mod credential_tests;
mod endpoints;
mod grants;
#[cfg(test)]
mod holder_tests;
mod holders;
mod hub;
mod lines;
mod listed;
mod mirror;
mod nodes;
mod placeholder;
mod replica;
#[cfg(test)]
mod tests;
mod uses;

use coracle_routes::Kind;
use coracle_routes::table::Name;

pub use coracle_routes::Options;
pub use hub::{Authority, Hub};
pub use lines::Audience;
pub(crate) use mirror::{Changes, Mirror};
pub use replica::secret_names;
pub(crate) use replica::{Replica, Uncommitted};

const RESET: &str = "reset\n";
const COMMIT: &str = "commit\n";
/// The resource of a Service's addresses, which are an object of lists by port name.
const ENDPOINTS: &str = "endpoints";
/// The resource of a node's [`coracle_proxy::Peer`].
const PEERS: &str = "peers";
/// The resource of a Secret that the reader lacks, which is a list of nodes that hold it.
const HOLDERS: &str = "holders";

fn kinds() -> impl Iterator<Item = Kind> {
    Kind::ROUTING.into_iter().chain([Kind::Secret, Kind::ConfigMap, Kind::Settings])
}

fn resource(kind: Kind) -> String {
    let (group, _, plural) = kind.names();
    format!("{plural}.{group}")
}

fn key(resource: &str, name: &Name) -> String {
    format!("{resource} {}/{}", name.namespace, name.name)
}

/// The key and the JSON of a line that adds an entry.
fn split_line(line: &str) -> Option<(&str, &str)> {
    let entry = line.strip_prefix("+ ")?;
    let (end, _) = entry.match_indices(' ').nth(1)?;
    Some((&entry[..end], &entry[end + 1..]))
}

fn split_key(key: &str) -> Option<(&str, Name)> {
    let (resource, name) = key.split_once(' ')?;
    let (namespace, name) = name.split_once('/')?;
    Some((resource, Name::new(namespace, name)))
}
