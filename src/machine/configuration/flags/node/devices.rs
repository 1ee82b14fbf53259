//! Flags about the devices of a node.

use std::path::PathBuf;

use clap::Args;
use coracle_kubelet::devices::DeviceOptions;

use crate::configuration::flags::settings::Faults;

/// Which devices pods may have.
#[derive(Debug, Args)]
pub struct NodeDeviceArgs {
    /// Offer the matching device nodes to pods as the resource coracle.io/NAME, such as zigbee=/dev/serial/by-id/usb-*;
    /// may be repeated
    #[arg(long, env = "CORACLE_DEVICE", value_delimiter = ',', value_name = "NAME=PATTERN", help_heading = "Node")]
    pub device: Vec<String>,
    /// Directory of CDI specifications; may be repeated, and later ones take precedence (default: /etc/cdi, /var/run/cdi)
    #[arg(long, env = "CORACLE_CDI_SPEC_DIR", value_delimiter = ',', value_name = "DIR", help_heading = "Node")]
    pub cdi_spec_dir: Vec<PathBuf>,
}

impl NodeDeviceArgs {
    /// The settings; what is wrong is noted.
    pub(super) fn check(&self, faults: &mut Faults) -> DeviceOptions {
        let values = self.device.iter().filter(|text| !text.is_empty());
        let host = values.filter_map(|text| faults.check("device", text, text.parse())).collect();
        for folder in self.cdi_spec_dir.iter().filter(|folder| !folder.is_absolute()) {
            faults.0.push(format!("--cdi-spec-dir {folder:?}: expected an absolute path"));
        }
        match &self.cdi_spec_dir[..] {
            [] => DeviceOptions { host, ..DeviceOptions::default() },
            folders => DeviceOptions { host, cdi_spec_dirs: folders.to_vec() },
        }
    }
}
