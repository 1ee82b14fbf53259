//! The rules. They run from nodes up to routes, so that each can leave an object to the fault of what it depends on.

mod attempts;
mod autoscalers;
mod backends;
mod claims;
mod collectors;
mod connections;
mod containers;
mod creation;
mod deletion;
mod digests;
mod extensions;
mod full_volumes;
mod images;
mod jobs;
mod limits;
pub(crate) mod logs;
mod missing_volumes;
mod nodes;
mod observed;
mod pods;
mod policies;
pub(crate) mod ports;
mod probes;
mod refusals;
mod repeated_errors;
mod replicated;
mod responses;
mod routes;
mod scheduling;
mod series;
mod services;
mod starts;
mod volumes;
mod workloads;

use crate::cluster::Cluster;
use crate::faults::Faults;

/// Seconds in which the other objects of one `kubectl apply` follow, and controllers react.
const SETTLED: i64 = 10;
/// Seconds that a start, or the installation of a controller, may take.
pub(crate) const OVERDUE: i64 = 60;
/// Seconds that slow but normal work may take, such as an image pull or the deletion of a namespace.
const STUCK: i64 = 300;
/// Seconds after which a failure that nothing will retry is only advice.
const FORGOTTEN: i64 = 24 * 3600;
/// Names that a text lists.
const LISTED: usize = 8;

pub(crate) fn apply<'a>(cluster: &Cluster<'a>) -> Faults<'a> {
    let mut faults = Faults::default();
    nodes::apply(cluster, &mut faults);
    missing_volumes::apply(cluster, &mut faults);
    claims::apply(cluster, &mut faults);
    pods::apply(cluster, &mut faults);
    creation::apply(cluster, &mut faults);
    jobs::apply(cluster, &mut faults);
    workloads::apply(cluster, &mut faults);
    services::apply(cluster, &mut faults);
    ports::apply(cluster, &mut faults);
    extensions::apply(cluster, &mut faults);
    routes::apply(cluster, &mut faults);
    policies::apply(cluster, &mut faults);
    responses::apply(cluster, &mut faults);
    series::apply(cluster, &mut faults);
    weigh_evidence(cluster, &mut faults);
    // What a workload's own evidence does not explain, that of its backends may.
    backends::apply(cluster, &mut faults);
    if faults.suspects_backends() {
        weigh_evidence(cluster, &mut faults);
    }
    repeated_errors::apply(cluster, &mut faults);
    autoscalers::apply(cluster, &mut faults);
    deletion::apply(cluster, &mut faults);
    collectors::apply(cluster, &mut faults);
    // Last, because nothing else fails because of it.
    digests::apply(cluster, &mut faults);
    faults
}

/// A failure keeps its first explanation, so the more certain evidence comes first.
fn weigh_evidence<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    full_volumes::apply(cluster, faults);
    starts::apply(cluster, faults);
    limits::apply(cluster, faults);
    connections::apply(cluster, faults);
    refusals::apply(cluster, faults);
}

/// The first few, or `none`.
fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let mut texts: Vec<String> = items.into_iter().take(LISTED + 1).map(|item| item.to_string()).collect();
    if let Some(last) = texts.get_mut(LISTED) {
        "...".clone_into(last);
    }
    if texts.is_empty() { "none".to_owned() } else { texts.join(", ") }
}

/// As a selector is written.
pub(crate) fn labels(labels: &coracle_apimachinery::selector::Labels) -> String {
    list(labels.iter().map(|(key, value)| format!("{key}={value}")))
}

/// `: MESSAGE`, or nothing.
fn detail(message: &str) -> String {
    if message.trim().is_empty() { String::new() } else { format!(": {}", message.trim()) }
}

/// In the largest unit of which there are two.
fn duration(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} minutes", seconds / 60),
        7200..172_800 => format!("{} hours", seconds / 3600),
        _ => format!("{} days", seconds / 86400),
    }
}
