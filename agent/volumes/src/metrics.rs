//! Metrics of volumes, under upstream's names.

use coracle_apimachinery::metrics::{Histogram, SECONDS};

/// Attempts to set up a volume.
pub static STORAGE: Histogram = Histogram::new(
    "storage_operation_duration_seconds",
    "Duration of volume operations.",
    &["operation_name", "status", "volume_plugin"],
    SECONDS,
);
