//! Flags about the images of a node. Names as k3s and the kubelet have them.

use std::path::PathBuf;

use clap::{ArgAction, Args};
use coracle_image_format::Reference;
use coracle_images::ImageOptions;
use coracle_images::collect::Thresholds;
use coracle_images::registry::RegistryOptions;
use coracle_kubelet::lifecycle::backoff::go_duration;

use super::settings::Faults;

/// Where images come from.
#[derive(Debug, Clone, Args)]
pub struct RegistryArgs {
    /// File with registry mirrors, credentials and TLS settings, in the format of k3s; reloaded when it changes
    #[arg(
        long,
        env = "CORACLE_PRIVATE_REGISTRY",
        default_value = "/etc/coracle/registries.yaml",
        value_name = "FILE",
        help_heading = "Node"
    )]
    pub private_registry: PathBuf,
    /// Do not fall back to the default endpoint of a registry that has mirrors
    #[arg(long, env = "CORACLE_DISABLE_DEFAULT_REGISTRY_ENDPOINT", value_name = "BOOL", hide_possible_values = true, value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set, help_heading = "Node")]
    pub disable_default_registry_endpoint: bool,
    /// Configuration file of the image credential provider plug-ins
    #[arg(
        long,
        env = "CORACLE_IMAGE_CREDENTIAL_PROVIDER_CONFIG",
        default_value = "/var/lib/coracle/credentialprovider/config.yaml",
        value_name = "FILE",
        help_heading = "Node"
    )]
    pub image_credential_provider_config: PathBuf,
    /// Directory containing the image credential provider plug-ins
    #[arg(
        long,
        env = "CORACLE_IMAGE_CREDENTIAL_PROVIDER_BIN_DIR",
        default_value = "/var/lib/coracle/credentialprovider/bin",
        value_name = "DIR",
        help_heading = "Node"
    )]
    pub image_credential_provider_bin_dir: PathBuf,
}

impl RegistryArgs {
    /// As the agent takes them.
    pub fn options(&self) -> RegistryOptions {
        RegistryOptions {
            config_file: self.private_registry.clone(),
            default_endpoint: !self.disable_default_registry_endpoint,
            credential_provider_config: self.image_credential_provider_config.clone(),
            credential_provider_bin_dir: self.image_credential_provider_bin_dir.clone(),
        }
    }
}

/// Where the images of a node come from, and when they go.
#[derive(Debug, Clone, Args)]
pub struct NodeImageArgs {
    /// Where they come from.
    #[command(flatten)]
    pub registries: RegistryArgs,
    /// Disk usage in percent at which removal of unused images starts
    #[arg(
        long,
        env = "CORACLE_IMAGE_GC_HIGH_THRESHOLD",
        default_value_t = 85,
        value_name = "PERCENT",
        help_heading = "Node"
    )]
    pub image_gc_high_threshold: u8,
    /// Disk usage in percent at which removal of unused images stops
    #[arg(
        long,
        env = "CORACLE_IMAGE_GC_LOW_THRESHOLD",
        default_value_t = 80,
        value_name = "PERCENT",
        help_heading = "Node"
    )]
    pub image_gc_low_threshold: u8,
    /// Minimum time to keep an unused image
    #[arg(long, default_value = "2m", value_parser = coracle_auth::component_config::duration, value_name = "TIME", help_heading = "Node")]
    pub minimum_image_ttl_duration: std::time::Duration,
    /// Remove images that have not been used for this long, even if the disk is not full; 0s never does
    #[arg(long, default_value = "0s", value_parser = coracle_auth::component_config::duration, value_name = "TIME", help_heading = "Node")]
    pub image_maximum_gc_age: std::time::Duration,
    /// Registry under which images imported from DATA/agent/images are also tagged
    #[arg(long, value_name = "HOST", help_heading = "Node")]
    pub system_default_registry: Option<String>,
    /// Additional registry under which images imported from DATA/agent/images are tagged; may be repeated
    #[arg(long, value_delimiter = ',', value_name = "HOST", help_heading = "Node")]
    pub airgap_extra_registry: Vec<String>,
}

impl NodeImageArgs {
    /// Checked options; what is wrong is noted.
    pub(super) fn check(&self, faults: &mut Faults) -> ImageOptions {
        let (high, low) = (self.image_gc_high_threshold, self.image_gc_low_threshold);
        if high > 100 || low >= high {
            let text = "expected at most 100, with the low threshold below the high threshold";
            faults.0.push(format!("--image-gc-high-threshold {high} --image-gc-low-threshold {low}: {text}"));
        }
        let minimum_age = self.minimum_image_ttl_duration;
        let maximum_age = Some(self.image_maximum_gc_age).filter(|age| !age.is_zero());
        if let Some(age) = maximum_age.filter(|age| *age <= minimum_age) {
            faults.0.push(format!(
                "--image-maximum-gc-age {:?}: expected 0s, or more than the {} of minimum-image-ttl-duration",
                go_duration(age),
                go_duration(minimum_age)
            ));
        }
        let default = self.system_default_registry.iter().map(|host| ("system-default-registry", host));
        let hosts = default.chain(self.airgap_extra_registry.iter().map(|host| ("airgap-extra-registry", host)));
        let extra_registries = hosts.filter_map(|(flag, host)| faults.check(flag, host, registry(host))).collect();
        ImageOptions {
            extra_registries,
            registries: self.registries.options(),
            collection: Thresholds { high, low, minimum_age, maximum_age },
        }
    }
}

/// What can stand before the path of an image.
fn registry(text: &str) -> Result<String, &'static str> {
    let host = text.trim_end_matches('/');
    let name = format!("{host}/a/b");
    let is_host = Reference::parse(&name).is_ok_and(|reference| reference.name == name);
    is_host.then(|| host.to_owned()).ok_or("expected a host such as \"registry.example.com:5000\"")
}
