//! One APIService, and the way to its server.

use super::documents::Documents;
use coracle_apimachinery::clock;
use coracle_apimachinery::conditions::is_true_json;
use coracle_auth::front_proxy::FrontProxy;
use coracle_tasks::fair::Lane;
use coracle_webhook::tls::{self, OwnCertificate, Trust};
use coracle_webhook::{Connections, ServiceReference, Target};
use parking_lot::Mutex;
use rustls_pki_types::ServerName;
use serde::Deserialize;
use serde_json::Value;
use std::sync::Arc;

/// Requests that one server works on at once, watches and the like not counted. One user gets half of them.
const UNDER_WAY_MAX: usize = 400;

/// An APIService as requests need it.
pub struct ApiService {
    pub group: String,
    pub version: String,
    /// The larger, the earlier in discovery.
    pub group_priority: i64,
    /// The same among the versions of a group.
    pub version_priority: i64,
    /// Who answers; none when this server does.
    pub remote: Option<Remote>,
}

/// A server that somebody else wrote.
pub struct Remote {
    /// What the availability controller found last.
    pub is_available: bool,
    pub server: Arc<Server>,
}

/// Where the requests for a group and version go. Stays as it is while other things of its APIService change.
pub struct Server {
    route: Route,
    connections: Mutex<Option<(Arc<OwnCertificate>, Arc<Connections>)>>,
    pub under_way: Lane,
    pub documents: Documents,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase", default)]
pub struct Route {
    pub group: String,
    pub version: String,
    pub service: ServiceReference,
    ca_bundle: Option<String>,
    #[serde(rename = "insecureSkipTLSVerify")]
    skips_verification: bool,
}

impl ApiService {
    /// Reads a stored object. `known` is the server that it had before.
    pub fn read(stored: &[u8], known: Option<&Arc<Server>>) -> ApiService {
        let object: Value = serde_json::from_slice(stored).unwrap_or_default();
        let spec = &object["spec"];
        let text = |key: &str| spec[key].as_str().unwrap_or_default().to_owned();
        // Validation has seen to it that what is there can be read.
        let route = spec["service"].is_object().then(|| Route::deserialize(spec).unwrap_or_default());
        let remote = route.map(|route| Remote {
            is_available: is_true_json(&object, "Available"),
            server: match known.filter(|known| known.route == route) {
                Some(known) => known.clone(),
                None => Arc::new(Server::new(route)),
            },
        });
        ApiService {
            group: text("group"),
            version: text("version"),
            group_priority: spec["groupPriorityMinimum"].as_i64().unwrap_or(0),
            version_priority: spec["versionPriority"].as_i64().unwrap_or(0),
            remote,
        }
    }

    /// `group/version`.
    pub fn api_version(&self) -> String {
        format!("{}/{}", self.group, self.version)
    }
}

impl Server {
    pub fn new(route: Route) -> Server {
        Server {
            route,
            connections: Mutex::default(),
            under_way: Lane::new(UNDER_WAY_MAX),
            documents: Documents::default(),
        }
    }

    pub fn route(&self) -> &Route {
        &self.route
    }

    /// `NAME.NAMESPACE.svc`, which is what its certificate must be for.
    pub fn host(&self) -> String {
        format!("{}.{}.svc", self.route.service.name, self.route.service.namespace)
    }

    /// The connections to it, by which it knows that we are the API server.
    ///
    /// # Errors
    /// The authority that must vouch for it cannot be read.
    pub fn connections(&self, proxy: &FrontProxy) -> Result<Arc<Connections>, String> {
        let own = proxy.certificate(clock::now()).map_err(|error| error.to_string())?;
        let mut connections = self.connections.lock();
        if let Some((_, known)) = connections.as_ref().filter(|(shown, _)| Arc::ptr_eq(shown, &own)) {
            return Ok(known.clone());
        }
        let trust = match self.route.skips_verification {
            true => Trust::Anybody,
            false => Trust::Authorities(self.route.ca_bundle.as_deref()),
        };
        let made = Arc::new(self.connect_with(trust, &own)?);
        *connections = Some((own, made.clone()));
        Ok(made)
    }

    /// New connections to it; `trust` says how it must prove who it is.
    ///
    /// # Errors
    /// As [`Server::connections`].
    pub fn connect_with(&self, trust: Trust<'_>, own: &OwnCertificate) -> Result<Connections, String> {
        let name = ServerName::try_from(self.host()).map_err(|error| error.to_string())?;
        let ServiceReference { namespace, name: service, .. } = self.route.service.clone();
        let target = Target::Service { namespace, name: service, port: self.route.service.port() };
        Ok(Connections::new(target, name, tls::config(trust, Some(own))?))
    }
}
