//! The environment of the programs that Coracle runs.
//!
//! This process keeps tokens, passphrases and storage keys in its own environment, because it executes itself again on a restart.
//! `src/testing/architecture_tests.rs` fails for a `Command` that is created elsewhere.

use std::ffi::OsStr;
use std::process::Command;

/// The keys for snapshots in S3, and the channel to this process's service manager.
const OWN: &str = "AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN NOTIFY_SOCKET";
/// Settings, including those in an environment file that was taken over from k3s. A name that ends in `_` is a prefix.
const SETTINGS: &str = "CORACLE_ K3S_";
/// With these, a program that runs `coracle` or `k3s` finds the same instance.
const LOCATIONS: &str = "CORACLE_CONFIG_FILE CORACLE_DATA_DIR K3S_CONFIG_FILE K3S_DATA_DIR";

/// A command that inherits none of the credentials that Coracle reads.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    filtered(program.as_ref(), is_inherited)
}

/// For kubectl and credential plug-ins, which find their own credentials in the environment: it lacks only Coracle's settings.
pub fn command_with_credentials(program: impl AsRef<OsStr>) -> Command {
    filtered(program.as_ref(), |name, _| is_inherited_with_credentials(name))
}

fn is_inherited(name: &str, value: &str) -> bool {
    let has_proxy_password = name.to_ascii_uppercase().ends_with("_PROXY") && value.contains('@');
    is_inherited_with_credentials(name) && !is_listed(OWN, name) && !has_proxy_password
}

fn is_inherited_with_credentials(name: &str) -> bool {
    !is_listed(SETTINGS, name) || is_listed(LOCATIONS, name)
}

fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|entry| entry == name || entry.ends_with('_') && name.starts_with(entry))
}

fn filtered(program: &OsStr, is_kept: fn(&str, &str) -> bool) -> Command {
    let mut command = Command::new(program);
    // With `env_clear` the standard library would fork this process instead of using posix_spawn.
    for (name, value) in std::env::vars_os() {
        if !is_kept(&name.to_string_lossy(), &value.to_string_lossy()) {
            command.env_remove(name);
        }
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_program_inherits_a_token_and_only_credential_plugins_inherit_other_credentials() {
        for (name, expected) in [
            ("CORACLE_TOKEN", (false, false)),
            ("CORACLE_SNAPSHOT_PASSPHRASE", (false, false)),
            ("K3S_TOKEN", (false, false)),
            ("AWS_SECRET_ACCESS_KEY", (false, true)),
            ("HTTPS_PROXY", (false, true)),
            ("CONTAINERD_HTTPS_PROXY", (false, true)),
            ("CILIUM_SOCK", (true, true)),
            ("AWS_REGION", (true, true)),
            ("K3S_DATA_DIR", (true, true)),
            ("LC_ALL", (true, true)),
        ] {
            assert_eq!(
                (is_inherited(name, "http://user:password@proxy"), is_inherited_with_credentials(name)),
                expected,
                "{name}"
            );
        }
        assert!(is_inherited("https_proxy", "http://proxy:3128"));
        let output = String::from_utf8(command("env").arg("-0").output().unwrap().stdout).unwrap();
        let names: Vec<&str> = output.split('\0').filter_map(|entry| Some(entry.split_once('=')?.0)).collect();
        assert!(names.contains(&"PATH") && names.iter().all(|name| is_inherited(name, "")), "{names:?}");
    }
}
