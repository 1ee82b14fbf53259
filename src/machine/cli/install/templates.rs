//! The text of a service's files. The packages fill in the same templates (`.ci/releasing/packages.py`).
//!
//! Every release must be able to read these files, because its installer keeps the settings in them.

use std::path::Path;

use super::quoting::{quote, quote_for_systemd};
use crate::configuration::Role;

/// What the files of a service are made from.
pub struct Definition<'a> {
    pub name: &'a str,
    pub role: Role,
    pub binary: &'a Path,
    pub arguments: &'a [String],
    pub data_dir: &'a Path,
}

impl Definition<'_> {
    /// The unit that runs Coracle. It belongs in `directory`, beside the file with its variables.
    pub fn unit(&self, directory: &Path) -> String {
        let values = [
            ("ENVIRONMENT_FILE", format!("{}/{}.service.env", directory.display(), self.name)),
            ("ARGUMENTS", format!("{} {}", self.role.name(), quote_for_systemd(self.arguments))),
        ];
        fill(include_str!("templates/unit"), &[&self.values_of_units()[..], &values].concat())
    }

    /// Only a shutdown stops this unit, and units stop in the reverse of their order.
    pub fn pods_unit(&self) -> String {
        let values = [("STOP_ARGUMENTS", quote_for_systemd(&self.stop_arguments()))];
        fill(include_str!("templates/pods_unit"), &[&self.values_of_units()[..], &values].concat())
    }

    /// OpenRC evaluates the arguments and the path of the log again, so they are quoted twice.
    pub fn openrc(&self, log: &Path) -> String {
        let values = [
            ("BINARY", quote_path(self.binary)),
            ("ARGUMENTS", quote(&[format!("{} {}", self.role.name(), quote(self.arguments))])),
            ("LOG", quote(&[quote_path(log)])),
            ("STOP_ARGUMENTS", quote(&self.stop_arguments())),
            ("RESTART_MARKER", quote_path(&self.data_dir.join("restarting"))),
        ];
        fill(include_str!("templates/openrc"), &values)
    }

    fn values_of_units(&self) -> [(&'static str, String); 3] {
        [
            ("SERVICE", self.name.to_owned()),
            ("BINARY", self.binary.display().to_string()),
            ("DATA_DIR", quote_path(self.data_dir).replace('%', "%%")),
        ]
    }

    fn stop_arguments(&self) -> [String; 2] {
        ["--data-dir".to_owned(), self.data_dir.display().to_string()]
    }
}

pub fn logrotate(log: &Path) -> String {
    fill(include_str!("templates/logrotate"), &[("LOG", log.display().to_string())])
}

fn quote_path(path: &Path) -> String {
    quote(&[path.display().to_string()])
}

/// Replaces each `@NAME@` in one pass, because a value may contain such a text.
fn fill(template: &str, values: &[(&str, String)]) -> String {
    let parts = template.split('@');
    parts.map(|part| values.iter().find(|(name, _)| *name == part).map_or(part, |(_, value)| value.as_str())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_placeholder_is_filled_and_arguments_stay_text() {
        let service = Definition {
            name: "coracle-agent",
            role: Role::Agent,
            binary: "/opt/bin/coracle".as_ref(),
            arguments: &["--node-name=@binary@ $a".to_owned()],
            data_dir: "/data".as_ref(),
        };
        let (unit, pods_unit) = (service.unit("/units".as_ref()), service.pods_unit());
        assert!(unit.contains("\nExecStart=/opt/bin/coracle agent '--node-name=@binary@ $$a' \n"), "{unit}");
        assert!(unit.contains("\nEnvironmentFile=-/units/coracle-agent.service.env\n"), "{unit}");
        assert!(pods_unit.contains("\nExecStop=/opt/bin/coracle stop-pods '--data-dir' '/data' \n"), "{pods_unit}");
        let all = [unit, pods_unit, service.openrc("/log".as_ref()), logrotate("/log".as_ref())].concat();
        for placeholder in ["SERVICE", "BINARY", "DATA_DIR", "ENVIRONMENT_FILE", "ARGUMENTS", "LOG", "MARKER"] {
            assert!(!all.contains(placeholder), "{placeholder} is in: {all}");
        }
    }
}
