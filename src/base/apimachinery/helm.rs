//! Names of the Helm controller that admission and the namespace controller also need.

use std::borrow::Cow;
use std::time::Duration;

use crate::client::Resource;

/// The namespace of all Jobs that run helm. Their service account is a cluster administrator.
pub const JOB_NAMESPACE: &str = "coracle-helm";
/// How long the deletion of a namespace waits for its charts to be uninstalled.
pub const UNINSTALL_GRACE: Duration = Duration::from_secs(120);

/// k3s's HelmChart.
pub static CHARTS: Resource = resource("helmcharts", "HelmChart");
/// k3s's HelmChartConfig.
pub static CONFIGS: Resource = resource("helmchartconfigs", "HelmChartConfig");

const fn resource(plural: &'static str, kind: &'static str) -> Resource {
    let (group, version) = (Cow::Borrowed("helm.cattle.io"), Cow::Borrowed("v1"));
    Resource { group, version, plural: Cow::Borrowed(plural), kind: Cow::Borrowed(kind), namespaced: true }
}
