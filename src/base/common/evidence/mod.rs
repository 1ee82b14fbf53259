//! What nodes and servers have observed about applications, for the rules of the diagnosis.
//!
//! Evidence stays in the memory of its machine until a diagnosis requests it. Every field has a default, because releases differ,
//! and times are ages in seconds, because clocks differ. Missing evidence is a sign of neither health nor a fault.
//!
//! A new kind is a file with a type that implements [`Entry`], and a line in the list of kinds below.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `table` | bounded counters, from which a machine makes its entries |
//! | [`responses`] | what the backends of routes have responded |
//! | [`volume`] | volumes that are nearly full or missing, and their sizes |
//! | [`container`] | throttling, killed processes, and what was peculiar at a container's start |
//! | [`connection`] | calls between pods, and connections that policies dropped or that led nowhere |
//! | [`refusal`] | requests of service accounts that the API refused |
//! | [`port`] | the test of a pod's port |
//! | `collected` | the entries of all machines, by namespace |
//! | `encoding` | JSON of a bounded size |

mod collected;
pub mod connection;
pub mod container;
mod encoding;
pub mod port;
pub mod refusal;
pub mod responses;
mod table;
pub mod volume;

use std::sync::Arc;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

pub use collected::Collected;
pub use encoding::{CLUSTER_BYTES, MACHINE_BYTES};
pub use table::{Limits, Table};

/// The path of all evidence. A node selects a namespace by `?namespace=NAME`, and the API, which authorizes by the path, by `/NAME`.
pub const PATH: &str = "/coracle/evidence";

/// A part of a node that has evidence. It may leave out the namespaces other than the given one.
pub type Source = Arc<dyn Fn(Option<String>) -> BoxFuture<'static, Evidence> + Send + Sync>;

/// Who can have observed an entry. A server discards an entry that another machine reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observer<'a> {
    /// The node of the pod with this name, in the entry's namespace.
    NodeOf(&'a str),
    AnyNode,
    Server,
}

/// A machine whose evidence could not be collected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Missing {
    pub machine: String,
    pub cause: String,
}

/// One observation.
pub trait Entry {
    /// Entries of this kind that are kept of a namespace.
    const NAMESPACE_MAX: usize = 512;

    /// The namespace whose users may see the entry.
    fn namespace(&self) -> &str;

    fn observer(&self) -> Observer<'_>;

    /// Adds the counts of another machine's entry of the same namespace if it has the same subject, and returns whether it had.
    /// A kind of which many machines report the same subject needs this to stay within the limit of a namespace.
    fn absorb(&mut self, _other: &Self) -> bool {
        false
    }
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $field:ident: $entry:ty,)*) => {
        /// One list for each kind of evidence.
        #[derive(Clone, Debug, Default, Serialize, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub struct Evidence {
            $(
                $(#[$doc])*
                #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "encoding::bounded")]
                pub $field: Vec<$entry>,
            )*
            /// Only the API reports these. What a machine sends here is discarded.
            #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "encoding::bounded")]
            pub missing: Vec<Missing>,
        }

        impl Evidence {
            pub const EMPTY: Evidence = Evidence { $($field: Vec::new(),)* missing: Vec::new() };

            /// Appends the entries of `other`.
            pub fn merge(&mut self, other: Evidence) {
                $(self.$field.extend(other.$field);)*
            }

            /// Keeps the entries whose namespace and observer are accepted.
            pub fn retain(&mut self, accepts: &mut dyn FnMut(&str, Observer<'_>) -> bool) {
                $(self.$field.retain(|entry| accepts(entry.namespace(), entry.observer()));)*
            }

            fn longest_list(&self) -> usize {
                [$(self.$field.len()),*].into_iter().max().unwrap_or(0)
            }

            fn shorten(&mut self, share: usize) {
                $(encoding::shorten(&mut self.$field, share);)*
            }

            fn distribute(self, collected: &mut Collected) {
                $(for entry in self.$field {
                    collected.insert(entry, |evidence| &mut evidence.$field);
                })*
            }
        }
    };
}

kinds! {
    responses: responses::Responses,
    refusals: refusal::Refusal,
    /// Connections of pods that have reached a Service or a pod.
    calls: connection::Connection,
    /// Connections of pods that were dropped or led nowhere.
    failed_connections: connection::Connection,
    /// Connections from outside a namespace that its policies have dropped.
    dropped_clients: connection::Connection,
    volumes: volume::FullVolume,
    /// The volumes that their nodes have found. One that is in neither of these two lists is unknown.
    volume_sizes: volume::NodeVolume,
    missing_volumes: volume::NodeVolume,
    throttling: container::OfContainer<container::Throttling>,
    kills: container::OfContainer<container::Kills>,
    starts: container::OfContainer<container::Start>,
}

impl Evidence {
    /// Keeps the entries of one namespace, or all.
    pub fn restrict(&mut self, namespace: Option<&str>) {
        if let Some(wanted) = namespace {
            self.retain(&mut |namespace, _| namespace == wanted);
        }
    }
}
