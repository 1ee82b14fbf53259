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
//! | `hub` | [`Hub`]: one set of watches for all nodes of a server |
//! | `replica`, `mirror` | the copies of the agent and of the proxy |

mod content;
mod endpoints;
mod hub;
mod mirror;
mod placeholder;
mod replica;
#[cfg(test)]
mod tests;

use coracle_routes::Kind;
use coracle_routes::table::Name;

pub use hub::Hub;
pub(crate) use mirror::{Changes, Mirror};
pub use replica::secret_names;
pub(crate) use replica::{Replica, Uncommitted};

const RESET: &str = "reset\n";
const COMMIT: &str = "commit\n";
/// The resource of a Service's addresses, which are an object of lists by port name.
const ENDPOINTS: &str = "endpoints";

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

fn split_key(key: &str) -> Option<(&str, Name)> {
    let (resource, name) = key.split_once(' ')?;
    let (namespace, name) = name.split_once('/')?;
    Some((resource, Name::new(namespace, name)))
}
