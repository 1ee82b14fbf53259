//! Flags of the Helm controller.

use std::path::Path;

use clap::{ArgAction, Args};

/// As in k3s, whichever server leads uses its own values.
#[derive(Debug, Args)]
#[command(next_help_heading = "Helm charts")]
pub struct HelmArgs {
    /// Do not install HelmChart objects; set it on every server
    #[arg(long, env = "CORACLE_DISABLE_HELM_CONTROLLER", value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set)]
    disable_helm_controller: bool,
    /// Image with helm for HelmCharts that have no jobImage; set it on every server (default: the image of this release)
    #[arg(long, env = "CORACLE_HELM_JOB_IMAGE", value_name = "IMAGE")]
    helm_job_image: Option<String>,
}

impl HelmArgs {
    /// `None` when the controller is disabled. An image that cannot be pulled is reported by the charts that need it.
    pub(super) fn settings(&self, data_dir: &Path) -> Option<coracle_helm::Settings> {
        let image = self.helm_job_image.as_deref().map(str::trim).filter(|image| !image.is_empty());
        (!self.disable_helm_controller).then(|| coracle_helm::Settings {
            job_image: image.map(str::to_owned),
            static_dir: data_dir.join("server/static"),
            ..coracle_helm::Settings::default()
        })
    }
}
