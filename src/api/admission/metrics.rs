//! What admission counts, under upstream's names.

use std::time::Duration;

use coracle_apimachinery::clock;
use coracle_apimachinery::metrics::{Counter, Gauge, Histogram, Text};

use super::manifests::Directory;

const MUTATION_LABELS: &[&str] = &["policy", "policy_binding", "error_type"];

static MUTATIONS: Counter = Counter::new(
    "apiserver_mutating_admission_policy_check_total",
    "Mutations of admission policies that were evaluated.",
    MUTATION_LABELS,
);

static MUTATION_DURATION: Histogram = Histogram::new(
    "apiserver_mutating_admission_policy_check_duration_seconds",
    "Time to evaluate and apply one mutation of an admission policy.",
    MUTATION_LABELS,
    &[0.000_000_5, 0.001, 0.01, 0.1, 1.0],
);

static RELOADS: Counter = Counter::new(
    "apiserver_manifest_admission_config_controller_automatic_reloads_total",
    "Loads of a directory of static admission manifests.",
    &["status", "plugin"],
);

static LAST_RELOAD: Gauge = Gauge::new(
    "apiserver_manifest_admission_config_controller_automatic_reload_last_timestamp_seconds",
    "Time of the last load of a directory of static admission manifests.",
    &["status", "plugin"],
);

pub(crate) fn observe_mutation(policy: &str, binding: &str, error_type: &str, took: Duration) {
    MUTATIONS.add(&[policy, binding, error_type]);
    MUTATION_DURATION.observe(&[policy, binding, error_type], took);
}

pub(crate) fn observe_reload(plugin: &str, has_succeeded: bool) {
    let labels = [if has_succeeded { "success" } else { "failure" }, plugin];
    RELOADS.add(&labels);
    LAST_RELOAD.set(&labels, clock::timestamp().as_second());
}

/// Writes all of it.
pub fn write(text: &mut Text, directories: &[Directory]) {
    MUTATIONS.write(text);
    MUTATION_DURATION.write(text);
    if directories.is_empty() {
        return;
    }
    RELOADS.write(text);
    LAST_RELOAD.write(text);
    let name = "apiserver_manifest_admission_config_controller_last_config_info";
    text.metric(name, "gauge", "The hash of the static admission manifests that are in force.");
    for directory in directories {
        text.sample(name, &[("plugin", directory.plugin().name()), ("hash", &directory.hash())], 1);
    }
}
