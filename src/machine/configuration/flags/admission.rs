//! Flags of admission, with the names and meaning of upstream's API server.

use std::path::PathBuf;

use clap::Args;
use coracle_admission::plugins::Plugins;
use coracle_strategy::admission::manifests;

use super::settings::Faults;

/// Which plug-ins run, and how.
#[derive(Debug, Args)]
#[command(next_help_heading = "Admission")]
pub struct AdmissionArgs {
    /// Admission plug-ins to enable in addition to the defaults: AlwaysPullImages, DenyServiceExternalIPs,
    /// EventRateLimit
    #[arg(long, env = "CORACLE_ENABLE_ADMISSION_PLUGINS", value_delimiter = ',', value_name = "NAME")]
    enable_admission_plugins: Vec<String>,
    /// Default admission plug-ins to disable
    #[arg(long, env = "CORACLE_DISABLE_ADMISSION_PLUGINS", value_delimiter = ',', value_name = "NAME")]
    disable_admission_plugins: Vec<String>,
    /// AdmissionConfiguration file with PodSecurity defaults and exemptions, EventRateLimit limits, and directories of
    /// static webhooks and policies
    #[arg(long, env = "CORACLE_ADMISSION_CONTROL_CONFIG_FILE", value_name = "FILE")]
    admission_control_config_file: Option<PathBuf>,
    /// How long a pod stays on a node that is not ready, unless it has a toleration of its own (default: 300)
    #[arg(long, value_name = "SECONDS")]
    default_not_ready_toleration_seconds: Option<u32>,
    /// How long a pod stays on a node that is unreachable, unless it has a toleration of its own (default: 300)
    #[arg(long, value_name = "SECONDS")]
    default_unreachable_toleration_seconds: Option<u32>,
}

impl AdmissionArgs {
    pub(super) fn check(&self, faults: &mut Faults) -> Plugins {
        let mut plugins = Plugins::default();
        plugins.toleration_seconds =
            [self.default_not_ready_toleration_seconds, self.default_unreachable_toleration_seconds];
        for (flag, names, on) in [
            ("enable-admission-plugins", &self.enable_admission_plugins, true),
            ("disable-admission-plugins", &self.disable_admission_plugins, false),
        ] {
            for name in names.iter().filter(|name| !name.is_empty()) {
                faults.check(flag, name, plugins.switch(name.trim(), on));
            }
        }
        let file = self.admission_control_config_file.as_deref();
        let shown = file.map(|file| file.to_string_lossy()).unwrap_or_default();
        faults.check("admission-control-config-file", &shown, plugins.configure(file, manifests::validate));
        plugins
    }
}
