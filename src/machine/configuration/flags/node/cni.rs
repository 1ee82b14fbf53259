//! Flags about CNI plug-ins.

use std::path::PathBuf;

use clap::Args;
use coracle_auth::component_config::duration;
use coracle_network::cni::Options;

use crate::configuration::flags::settings::Faults;

/// Where CNI plug-ins are found, and how long they may take.
#[derive(Debug, Clone, Default, Args)]
pub struct NodeCniArgs {
    /// Directory with the CNI configuration that takes over pods with --flannel-backend none; may be repeated, and with other
    /// backends the last one extends the built-in network (default:
    /// /etc/cni/net.d, /var/lib/rancher/k3s/agent/etc/cni/net.d)
    #[arg(long, env = "CORACLE_CNI_CONF_DIR", value_delimiter = ',', value_name = "DIR", help_heading = "Node")]
    pub cni_conf_dir: Vec<PathBuf>,
    /// Directory with CNI plug-ins; may be repeated (default: /opt/cni/bin, /var/lib/rancher/k3s/data/cni,
    /// /var/lib/rancher/k3s/data/current/bin, /usr/lib/cni, /usr/libexec/cni)
    #[arg(long, env = "CORACLE_CNI_BIN_DIR", value_delimiter = ',', value_name = "DIR", help_heading = "Node")]
    pub cni_bin_dir: Vec<PathBuf>,
    /// Time after which a call of a CNI plug-in is killed (default: 2m)
    #[arg(long, env = "CORACLE_CNI_TIMEOUT", value_name = "DURATION", help_heading = "Node")]
    pub cni_timeout: Option<String>,
}

impl NodeCniArgs {
    /// Records invalid values in `faults`.
    pub(super) fn check(&self, is_enabled: bool, faults: &mut Faults) -> Options {
        let mut folders = |flag: &str, given: &[PathBuf], default| {
            // `CNI_PATH` is a list with colons.
            for bad in given.iter().filter(|folder| !folder.is_absolute() || folder.to_string_lossy().contains(':')) {
                faults.0.push(format!("--{flag} {bad:?}: expected an absolute path without a colon"));
            }
            if given.is_empty() { default } else { given.to_vec() }
        };
        let default = Options::default();
        let conf_dirs = folders("cni-conf-dir", &self.cni_conf_dir, default.conf_dirs);
        let bin_dirs = folders("cni-bin-dir", &self.cni_bin_dir, default.bin_dirs);
        let timeout = self.cni_timeout.as_ref().and_then(|text| {
            let positive = duration(text).ok().filter(|timeout| !timeout.is_zero());
            faults.check("cni-timeout", text, positive.ok_or("expected a positive duration such as \"90s\""))
        });
        Options { is_enabled, conf_dirs, bin_dirs, timeout: timeout.unwrap_or(default.timeout) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn given_folders_replace_the_defaults_and_every_invalid_value_is_reported() {
        let args = NodeCniArgs {
            cni_conf_dir: Vec::new(),
            cni_bin_dir: vec!["bin".into(), "/a:/b".into()],
            cni_timeout: Some("0s".into()),
        };
        let mut faults = Faults(Vec::new());
        let options = args.check(true, &mut faults);
        assert_eq!((options.conf_dirs, options.bin_dirs), (Options::default().conf_dirs, args.cni_bin_dir));
        assert_eq!(faults.0.len(), 3, "{:?}", faults.0);
    }
}
