//! Metrics of volumes, under upstream's names.

use std::collections::BTreeMap;

use coracle_apimachinery::metrics::{Histogram, SECONDS, Text};
use parking_lot::Mutex;

/// Attempts to set up a volume.
pub static STORAGE: Histogram = Histogram::new(
    "storage_operation_duration_seconds",
    "Duration of volume operations.",
    &["operation_name", "status", "volume_plugin"],
    SECONDS,
);

/// `podCertificate` sources by signer and state. Pods choose the signers, so a series ends with its last source.
static CERTIFICATES: Mutex<BTreeMap<(String, String), usize>> = Mutex::new(BTreeMap::new());

/// Counts one source until it is dropped.
pub(crate) struct CertificateCount((String, String));

impl CertificateCount {
    pub fn new(signer: &str, state: &str) -> Self {
        let labels = (signer.to_owned(), state.to_owned());
        *CERTIFICATES.lock().entry(labels.clone()).or_default() += 1;
        Self(labels)
    }
}

impl Drop for CertificateCount {
    fn drop(&mut self) {
        let mut counts = CERTIFICATES.lock();
        match counts.get_mut(&self.0) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = counts.remove(&self.0),
        }
    }
}

/// Writes the states of pod certificates, if there are any.
pub fn write_certificates(text: &mut Text) {
    const NAME: &str = "kubelet_podcertificate_states";
    let counts = CERTIFICATES.lock();
    if !counts.is_empty() {
        text.metric(NAME, "gauge", "podCertificate sources of projected volumes.");
    }
    for ((signer, state), count) in counts.iter() {
        text.sample(NAME, &[("signer_name", signer.as_str()), ("state", state.as_str())], count);
    }
}
