//! What the steps need of the command line, which defines the settings and knows how Coracle is installed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use futures::future::LocalBoxFuture;

use crate::installation::Installation;
use crate::report::Report;
use crate::seed::Target;
use crate::source::Source;
use crate::switch::journal::Journal;

/// Configures Coracle on this machine, and removes it again.
pub trait Installer: Send + Sync {
    /// Writes Coracle's configuration from k3s's, and returns the variables for its service. It can be repeated.
    fn configure(&self, journal: &Journal) -> anyhow::Result<BTreeMap<String, String>>;

    /// The server that this configuration describes.
    fn seed_target(&self, k3s: &Installation) -> anyhow::Result<Target>;

    /// The report of `coracle migrate --check`.
    fn check<'a>(&self, source: &'a Source, journal: &'a Journal) -> LocalBoxFuture<'a, anyhow::Result<Report>>;

    /// Where the binary is installed.
    fn binary(&self) -> &Path;

    /// The names and texts of the units that `coracle install` would write; none if a package has them already.
    fn units(&self, journal: &Journal) -> Vec<(String, String)>;

    /// The kubeconfig that the server wrote for its user, unless another cluster has written there since.
    fn own_kubeconfig(&self, data_dir: &Path) -> Option<PathBuf>;

    /// Stops and removes the services of the installed binary.
    fn remove_services(&self, errors: &mut Vec<String>);

    /// Removes the pods of a stopped instance, with their network and logs.
    fn remove_pods(&self, data_dir: &Path, errors: &mut Vec<String>);
}
