//! Whether a machine follows k3s where earlier releases did not, which an upgrade must not change.
//!
//! The settings are read before the cluster is reachable, so this is a file of the machine and no annotation of `kube-system`.

use std::path::Path;

use coracle_volumes::k3s_paths::MARKER;

/// Whether the machine has the marker, or has never run. A restored server is a member, but has not.
pub fn apply(data_dir: &Path) -> bool {
    let traces = ["server/admin.kubeconfig", "agent/pods", crate::cli::certificate::AGENT_CERTIFICATE];
    data_dir.join(MARKER).exists() || !traces.iter().any(|name| data_dir.join(name).exists())
}

/// Whether install.sh has linked Coracle's directories to those of k3s.
pub fn replaces_k3s() -> bool {
    let is_linked = |link: &str| std::fs::read_link(link).is_ok_and(|target| target == Path::new("rancher/k3s"));
    is_linked("/etc/coracle") && is_linked(crate::cli::args::DATA_DIR)
}

/// Keeps the decision of a first start.
pub fn record(data_dir: &Path) {
    let path = data_dir.join(MARKER);
    if apply(data_dir)
        && !path.exists()
        && let Err(error) = coracle_common::files::write_durably(&path, &[], 0o600)
    {
        tracing::warn!(%error, path = %path.display(), "failed to record the defaults of a new machine");
    }
}
