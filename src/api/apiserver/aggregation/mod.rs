//! Aggregated API servers: groups and versions that a server answers for which somebody else wrote (APIServices that name a Service).
//!
//! Each server reads the APIServices in its own store ([`Index`]); they stand in the registry beside the rows of kinds. A request for
//! such a group and version is authenticated, authorized, recorded and takes its turn like any other, and then goes on to that server.
//! The server is believed nothing: what it answers has bounds in size and time, and it learns who the client is, never its
//! credential.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`api_service`] | one APIService, and the way to its server |
//! | [`forward`] | requests on their way there, answers on their way back |
//! | `probe` | whether a server is reachable |
//! | [`documents`] | what those servers say of themselves, for discovery and OpenAPI |

pub mod api_service;
pub mod documents;
pub mod forward;
mod probe;

#[cfg(test)]
mod tests;

use api_service::ApiService;
use coracle_apimachinery::status::Status;
use coracle_auth::front_proxy::FrontProxy;
use coracle_auth::pki::LiveKeys;
use coracle_storage::live::Fold;
use coracle_store::KeyValue;
use coracle_webhook::Dialer;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

/// The API group of APIServices.
pub const GROUP: &str = "apiregistration.k8s.io";
/// Where they are stored.
pub const PREFIX: &str = "/registry/apiregistration.k8s.io/apiservices/";
/// The user who asks aggregated servers what they serve.
const USER: &str = "system:kube-aggregator";

/// All APIServices in the store.
#[derive(Default)]
pub struct Index {
    services: BTreeMap<String, Arc<ApiService>>,
    /// Counts the changes.
    pub generation: u64,
}

impl Index {
    pub fn services(&self) -> Vec<Arc<ApiService>> {
        self.services.values().cloned().collect()
    }
}

impl Fold for Index {
    fn successor(&self) -> Index {
        Index { generation: self.generation + 1, ..Index::default() }
    }

    fn put(&mut self, key: &str, stored: &KeyValue) {
        let before = self.services.get(key).and_then(|service| service.remote.as_ref());
        let service = ApiService::read(&stored.value, before.map(|remote| &remote.server));
        self.services.insert(key.to_owned(), Arc::new(service));
        self.generation += 1;
    }

    fn delete(&mut self, key: &str) {
        self.generation += u64::from(self.services.remove(key).is_some());
    }
}

/// The way to aggregated servers.
pub struct Aggregator {
    dialer: Dialer,
    front_proxy: OnceLock<FrontProxy>,
}

impl Aggregator {
    pub fn new(dialer: Dialer) -> Aggregator {
        Aggregator { dialer, front_proxy: OnceLock::new() }
    }

    /// Says with which keys this server vouches for clients; only the first call counts.
    pub fn set_keys(&self, keys: LiveKeys) {
        // A second one would mean two starts of the same server.
        let _ = self.front_proxy.set(FrontProxy::new(keys));
    }

    pub fn front_proxy(&self) -> Result<&FrontProxy, Status> {
        self.front_proxy.get().ok_or_else(|| Status::unavailable("the server is starting"))
    }
}
