//! Compiles Ingresses and Gateway API objects into a routing table and a report on each. It performs no I/O, so the proxies and the
//! leader reach the same result from the same objects.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `objects`, `decode` | the input, and reading custom resources into structs |
//! | `packed` | the form in which the input stays in memory |
//! | [`cluster`] | the settings of the whole cluster, and entry points |
//! | `names` | parsing, printing and comparing host and object names |
//! | `incremental`, `limits` | recorded reads, budgets, and the limits of each namespace |
//! | `translations` | the table of the kinds that are compiled |
//! | `outlines`, `references` | the first step: what each object claims and names |
//! | `excerpts` | what stays in memory of the Secrets and ConfigMaps that are named |
//! | [`withheld`] | what a node gets of the Secrets that it may not hold |
//! | [`owners`] | which namespace may use which host name |
//! | `compiler` | the second step: [`Compiler`] keeps the result for each object |
//! | `ingress` | Ingresses, their annotations and Traefik's Middleware |
//! | `traefik_kinds` | finding objects of Traefik's kinds |
//! | [`gateway`] | the Gateway API |
//! | [`tls`] | TLS options, stores, resolvers and default certificates |
//! | `resolve` | references to Services and Secrets |
//! | `builder` | collects the listeners and rules of one object |
//! | `closing` | what remains of a route beyond a limit |
//! | `sites` | the third step: orders the rules and isolates the host names of different namespaces |
//! | [`challenges`], [`self_signed`] | the leader's additions to the table |
//! | [`table`], [`filter`], [`condition`] | the output for the proxy |
//! | `message`, `report` | the output for the leader |
#![forbid(unsafe_code)]

mod builder;
pub mod challenges;
mod closing;
pub mod cluster;
mod compiler;
pub mod condition;
mod decode;
mod excerpts;
pub mod filter;
pub mod gateway;
mod incremental;
mod ingress;
mod limits;
mod message;
mod names;
mod objects;
mod outlines;
pub mod owners;
mod packed;
mod references;
mod report;
mod resolve;
pub mod self_signed;
mod sites;
pub mod table;
pub mod tls;
mod traefik_kinds;
mod translations;
pub mod withheld;

pub use compiler::{Changes, Compiler};
pub use excerpts::{Excerpts, Omission, Outcome};
pub use incremental::ledger::{Admission, Charge, Ledger, Limit};
pub use ingress::class::{ADDRESSES_ANNOTATION, ALIAS_CLASSES, CLASS, CONTROLLER, DEFAULT_CLASS_ANNOTATION};
pub use ingress::middleware::{SHARE_ANNOTATION, holds_credential};
pub use objects::{Difference, Id, Identity, Kind, Objects};
pub use packed::Packed;
pub use references::References;
pub use report::{Problem, Report, WantedCertificate};

use std::collections::{BTreeMap, BTreeSet};

use table::{Name, Origin, Table};

/// The port on which Ingresses are served without TLS.
pub const HTTP_PORT: u16 = 80;
/// The port on which Ingresses are served with TLS.
pub const HTTPS_PORT: u16 = 443;

/// Whether the compiler isolates the host names of a port. On the others the proxy does: see [`table::Site::tenants`].
fn is_ingress_port(port: u16) -> bool {
    port == HTTP_PORT || port == HTTPS_PORT
}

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

/// Compiles all routes of our classes at once. To follow changes, keep a [`Compiler`].
pub fn compile(objects: &Objects, options: &Options) -> Compiled {
    let (mut compiler, mut compiled, all) = (Compiler::new(options.clone()), Compiled::default(), objects.origins());
    compiler.update(&mut objects.clone(), &all, &mut |change| compiled.table.apply(change));
    for origin in all {
        compiled.certificates.extend_from_slice(compiler.certificates(&origin));
        compiled.reports.extend(compiler.report(&origin).map(|report| (origin, report)));
    }
    Compiled { host_owners: compiler.host_owners(), ..compiled }
}

/// The Secrets, ConfigMaps and Services that [`compile`] reads. To follow changes, keep [`References`].
pub fn references(objects: &Objects) -> BTreeSet<(Kind, Name)> {
    References::of(objects).all().into_iter().map(|origin| (origin.kind, origin.name)).collect()
}
