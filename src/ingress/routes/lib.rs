//! Compiles Ingresses and Gateway API objects into a routing table and a report on each. It performs no I/O, so the proxies and the
//! leader reach the same result from the same objects.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `objects` | the input |
//! | `names` | parsing, printing and comparing host and object names |
//! | [`owners`] | which namespace may use which host name |
//! | `ingress` | Ingresses, their annotations and Traefik's Middleware |
//! | [`gateway`] | the Gateway API |
//! | `resolve` | references to Services and Secrets |
//! | `builder` | collects listeners and rules within the limits of each namespace |
//! | `sites` | orders the rules and isolates the host names of different namespaces |
//! | [`challenges`], [`self_signed`] | the leader's additions to the finished table |
//! | [`table`], [`filter`] | the output for the proxy |
//! | `report` | the output for the leader |
#![forbid(unsafe_code)]

mod builder;
pub mod challenges;
pub mod filter;
pub mod gateway;
mod ingress;
mod names;
mod objects;
pub mod owners;
mod report;
mod resolve;
pub mod self_signed;
mod sites;
pub mod table;

use std::collections::{BTreeMap, BTreeSet};

pub use ingress::class::{
    ADDRESSES_ANNOTATION, ALIAS_CLASSES, CLASS, CONTROLLER, DEFAULT_CLASS_ANNOTATION, served_ingresses,
};
pub use objects::{Kind, Objects};
pub use report::{Problem, Report, WantedCertificate};

use builder::Builder;
use table::{Name, Origin, Table};

/// The port on which Ingresses are served without TLS.
pub const HTTP_PORT: u16 = 80;
/// The port on which Ingresses are served with TLS.
pub const HTTPS_PORT: u16 = 443;

/// The cluster's settings that affect routing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Host names below `svc.<cluster_domain>` are resolved to Services.
    pub cluster_domain: String,
}

impl Default for Options {
    fn default() -> Self {
        Self { cluster_domain: "cluster.local".to_owned() }
    }
}

/// The result of [`compile`].
#[derive(Clone, Debug, Default)]
pub struct Compiled {
    pub table: Table,
    /// Has an entry for every Ingress of our classes, and none for those of other controllers.
    pub reports: BTreeMap<Origin, Report>,
    pub certificates: Vec<WantedCertificate>,
    /// What the leader stores under [`owners::KEY`] in [`owners::config_map`].
    pub host_owners: String,
}

/// Compiles all routes of our classes.
pub fn compile(objects: &Objects, options: &Options) -> Compiled {
    let mut claims = ingress::claims(objects);
    claims.extend(gateway::claims(objects));
    let mut builder = Builder::new(objects, options, owners::Owners::decide(objects, claims));
    // Ingresses go first, so that no Gateway changes the protocol of their ports.
    ingress::add(&mut builder);
    gateway::add(&mut builder);
    let mut compiled = builder.finish();
    challenges::add(objects, &mut compiled.table, HTTP_PORT);
    self_signed::add(objects, &mut compiled.table);
    compiled
}

/// The Secrets, ConfigMaps and Services that [`compile`] reads. The result depends on no Secret or ConfigMap.
pub fn references(objects: &Objects) -> BTreeSet<(Kind, Name)> {
    let mut references = BTreeSet::from([
        (Kind::ConfigMap, owners::config_map()),
        (Kind::ConfigMap, challenges::config_map()),
        (Kind::Secret, self_signed::secret()),
    ]);
    ingress::references(objects, &mut references);
    gateway::references(objects, &mut references);
    let services = references.iter().filter(|(kind, _)| *kind == Kind::Service);
    let external_names =
        services.filter_map(|(_, name)| objects.get(Kind::Service, name)?["spec"]["externalName"].as_str());
    let aliased: Vec<_> = external_names.filter_map(resolve::service_of_host).collect();
    references.extend(aliased.into_iter().map(|(name, _)| (Kind::Service, name)));
    references
}

/// Whether any Ingress or Gateway of our classes exists. It reads only those kinds and their classes.
pub fn has_routes(objects: &Objects) -> bool {
    !served_ingresses(objects).is_empty() || gateway::has_routes(objects)
}
