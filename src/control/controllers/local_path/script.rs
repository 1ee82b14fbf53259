//! The scripts of `local-path-config`. Nodes do the work of the stock ones themselves, and run no others.

use std::collections::BTreeMap;

/// The lines around the commands, with the option parser of early releases.
const FRAME: &str = "|set -e|set -eu|set -ex|set -eux|set -euo pipefail|while getopts m:s:p: opt|do|case $opt in|p)|s)|m)|\
    absolutePath=$OPTARG|sizeInBytes=$OPTARG|volMode=$OPTARG|;;|esac|done";

pub(super) struct Script {
    key: &'static str,
    /// The stock script has one of these.
    commands: &'static [&'static str],
    optional: &'static [&'static str],
}

pub(super) const SETUP: Script = Script {
    key: "setup",
    commands: &["mkdir -m 0777 -p $VOL_DIR", "mkdir -m 777 -p $VOL_DIR", "mkdir -p -m 0777 $VOL_DIR"],
    optional: &["chmod 700 $VOL_DIR/..", "chmod 701 $VOL_DIR/..", "chmod 777 $VOL_DIR"],
};
pub(super) const TEARDOWN: Script =
    Script { key: "teardown", commands: &["rm -rf $VOL_DIR", "rm -fr $VOL_DIR", "rm -rf -- $VOL_DIR"], optional: &[] };

impl Script {
    /// Whether the data of the ConfigMap has anything else. Whole lines are compared, because any addition may be meant to keep data.
    pub fn is_custom(&self, data: &BTreeMap<String, String>) -> bool {
        let config = data.get("config.json").map_or("", String::as_str);
        let config: serde_json::Value = coracle_apimachinery::json::from_slice(config.as_bytes()).unwrap_or_default();
        config[format!("{}Command", self.key)].as_str().is_some_and(|command| !command.is_empty())
            || data.get(self.key).is_some_and(|script| !self.is_stock(script))
    }

    fn is_stock(&self, script: &str) -> bool {
        let script = script.replace(['"', '{', '}'], "").replace("$absolutePath", "$VOL_DIR");
        let mut lines = script.lines().map(str::trim).filter(|line| !line.starts_with('#'));
        let only_prints =
            |line: &str| line.starts_with("echo ") && !line.contains([';', '&', '|', '>', '(', '`', '\\']);
        lines.clone().any(|line| self.commands.contains(&line))
            && lines.all(|line| {
                self.commands.contains(&line)
                    || self.optional.contains(&line)
                    || FRAME.split('|').any(|known| known == line)
                    || only_prints(line)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_that_may_keep_data_is_not_the_stock_one() {
        assert!(SETUP.is_stock("set -eu\n\nmkdir -m 0777 -p \"${VOL_DIR}\"\nchmod 700 \"${VOL_DIR}/..\""));
        assert!(!SETUP.is_stock("mkdir -m 0700 -p $VOL_DIR"));
        for (key, text, is_custom) in [
            ("teardown", "#!/bin/sh\necho removing\nrm -rf \"$VOL_DIR\"", false),
            (
                "teardown",
                "while getopts \"m:s:p:\" opt\ndo\n  absolutePath=$OPTARG\ndone\nrm -rf ${absolutePath}",
                false,
            ),
            ("teardown", "cp -a $VOL_DIR /old\nrm -rf $VOL_DIR", true),
            ("teardown", "echo saving && cp -a $VOL_DIR /old\nrm -rf $VOL_DIR", true),
            ("teardown", "rm -rf $VOL_DIR/cache", true),
            ("teardown", "# rm -rf $VOL_DIR", true),
            ("config.json", r#"{"teardownCommand": "/archive"}"#, true),
            ("config.json", r#"{"setupCommand": "/make"}"#, false),
        ] {
            assert_eq!(TEARDOWN.is_custom(&[(key.to_owned(), text.to_owned())].into()), is_custom, "{text}");
        }
    }
}
