//! Passes the objects that a migration would store through the code that will meet them afterwards. The cluster is only read.
//!
//! | file | what it checks |
//! | --- | --- |
//! | `validation` | the API's validation and limits |
//! | `routes` | Ingresses, Gateways and Traefik's kinds |
//! | `workloads` | pods, volumes, charts and upgrade Plans |
//! | `ranges` | that the settings match the addresses in use |
//! | `webhooks` | admission webhooks that are down |
//! | `policies` | which network policies to review |
//! | [`untested`] | set-ups with which no migration was tested |
//! | `nodes` | memory, and the time in which only some machines have moved |

mod nodes;
mod policies;
mod ranges;
mod routes;
#[cfg(test)]
mod tests;
pub mod untested;
mod validation;
mod webhooks;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use coracle_apimachinery::json::{items, text, text_at};
use coracle_store::StoreError;
use serde_json::Value;

use crate::convert::{Converted, Reader, controller, describe};
use crate::network::{Ingress, K3sNetwork};
use crate::report::{Item, Report, Verdict};
use crate::source::{MINORS, Source, SourceError};

/// Why the check could not be completed.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("keep definitions in memory")]
    Store(#[from] StoreError),
}

/// What the result depends on besides the objects.
#[derive(Debug, Clone, Default)]
pub struct Options {
    pub routes: coracle_routes::Options,
    /// Components, by k3s's names.
    pub disabled: BTreeSet<String>,
    /// The data directories of k3s on all machines.
    pub data_dirs: BTreeSet<PathBuf>,
    /// The nodes whose settings reserve memory.
    pub nodes_with_reserves: BTreeSet<String>,
    pub allowed_drivers: Vec<String>,
    /// From the files of this machine, if it is a server.
    pub network: Option<K3sNetwork>,
    pub cluster_dns: Option<String>,
}

/// Checks every object of a cluster.
///
/// # Errors
/// The cluster cannot be read.
pub async fn objects(source: &Source, options: &Options, report: &mut Report) -> Result<(), CheckError> {
    if !MINORS.contains(&source.minor()) {
        let text = format!("only Kubernetes 1.{} to 1.{} can be migrated", MINORS.start(), MINORS.end());
        let is_older = source.minor() < *MINORS.start();
        let remedy =
            if is_older { "upgrade k3s, one minor version at a time" } else { "use a later release of Coracle" };
        report.blocks("version", source.version(), text, remedy);
    } else {
        untested::version(source.minor(), report);
    }
    let ranges = source.get("/apis/networking.k8s.io/v1/servicecidrs/kubernetes").await?.unwrap_or_default();
    let ranges = items(&ranges["spec"]["cidrs"]).filter_map(|range| range.as_str()?.parse().ok());
    let mut validator = validation::Validator::new(ranges.collect())?;
    let (mut routes, mut nodes) = (routes::Routes::default(), nodes::Nodes::default());
    let mut webhooks = webhooks::Webhooks::default();
    let (mut reader, mut counts) =
        (Box::pin(Reader::new(source, &options.disabled)).await?, BTreeMap::<String, usize>::new());
    let mut storage = crate::storage::State::default();
    while let Some(Converted { resource, object, .. }) = Box::pin(reader.next()).await? {
        if validator.check(&object, report)? {
            *counts.entry(resource.plural.to_string()).or_default() += 1;
        }
        workloads::check(&object, options, report);
        ranges::check(&object, options, report);
        untested::node(&object, report);
        policies::check(&object, report);
        webhooks.add(&object);
        nodes.add(&object);
        routes.add(&object);
        storage.add(&resource, &object);
    }
    let total: usize = counts.values().sum();
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let kinds: Vec<String> = counts.iter().map(|(plural, count)| format!("{plural} {count}")).collect();
    report.unchanged("objects", format!("{total} valid objects"), kinds.join(", "));
    reader.report(report);
    crate::storage::report(&storage, report);
    validator.finish(report)?;
    webhooks.finish(report);
    nodes.finish(options, report);
    if !options.disabled.contains("traefik") {
        Box::pin(routes.fetch(source)).await?;
        routes.finish(options, report);
        if report.items().iter().any(|item| item.code == "route" && item.verdict == Verdict::Blocks) {
            let text = "the built-in proxy cannot serve all routes as they are";
            let remedy = "correct them, or keep Traefik: on the server where you begin, create the empty file traefik.yaml.skip \
                in k3s's server/manifests, and repeat the check there";
            report.blocks("traefik-needed", "Traefik", text, remedy);
        }
    }
    Ok(())
}

/// What serves Traefik's ports on the nodes' addresses, by the findings of [`objects`].
pub fn ingress(report: &Report) -> Ingress {
    let is_route = |item: &Item| {
        let kind = item.subject.split(' ').next().unwrap_or_default();
        item.code == "route" && item.text != routes::FOREIGN && (kind == "Ingress" || kind.contains("Route"))
    };
    match [report.items().iter().any(|item| item.code == "traefik-service"), report.items().iter().any(is_route)] {
        [false, _] => Ingress::Traefik,
        [true, true] => Ingress::Proxy,
        [true, false] => Ingress::Undecided,
    }
}

/// The API group and the kind.
fn kind_of(object: &Value) -> (&str, &str) {
    (text(object, "apiVersion").rsplit_once('/').map_or("", |(group, _)| group), text(object, "kind"))
}

/// The namespace and the name.
fn name_of(object: &Value) -> (&str, &str) {
    (text_at(object, "/metadata/namespace"), text_at(object, "/metadata/name"))
}

fn has_ended(pod: &Value) -> bool {
    matches!(text_at(pod, "/status/phase"), "Succeeded" | "Failed")
}
