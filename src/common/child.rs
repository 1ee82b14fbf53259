//! The environment of the programs that Coracle runs.
//!
//! This process keeps tokens, passphrases and storage keys in its own environment, because it executes itself again on a restart.
//! `src/architecture_tests.rs` fails for a `Command` that is created elsewhere.

use std::ffi::OsStr;
use std::process::Command;

/// What every program inherits. A name that ends in `_` is a prefix. Proxy settings are absent because they can hold a password.
const INHERITED: &str =
    "CNI_ DBUS_ HOME LANG LC_ LD_LIBRARY_PATH MODPROBE_OPTIONS PATH SSL_CERT_ SYSTEMD_ TMPDIR TZ XDG_ XTABLES_";
/// Settings, including those in an environment file that was taken over from k3s.
const SETTINGS: &str = "CORACLE_ K3S_";
/// With these, a program that runs `coracle` finds the same instance.
const LOCATIONS: &str = "CORACLE_CONFIG_FILE CORACLE_DATA_DIR";

/// A command that inherits only search paths, the locale and the like.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    filtered(program.as_ref(), is_inherited)
}

/// For kubectl and credential plug-ins, which find their own credentials in the environment: it lacks only Coracle's settings.
pub fn command_with_credentials(program: impl AsRef<OsStr>) -> Command {
    filtered(program.as_ref(), is_inherited_with_credentials)
}

fn is_inherited(name: &str) -> bool {
    is_listed(INHERITED, name)
}

fn is_inherited_with_credentials(name: &str) -> bool {
    !is_listed(SETTINGS, name) || is_listed(LOCATIONS, name)
}

fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|entry| entry == name || entry.ends_with('_') && name.starts_with(entry))
}

fn filtered(program: &OsStr, is_kept: fn(&str) -> bool) -> Command {
    let mut command = Command::new(program);
    // With `env_clear` the standard library would fork this process instead of using posix_spawn.
    for (name, _) in std::env::vars_os().filter(|(name, _)| !name.to_str().is_some_and(is_kept)) {
        command.env_remove(name);
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_program_inherits_a_token_and_only_credential_plugins_inherit_unknown_variables() {
        for (name, expected) in [
            ("CORACLE_TOKEN", (false, false)),
            ("CORACLE_SNAPSHOT_PASSPHRASE", (false, false)),
            ("K3S_TOKEN", (false, false)),
            ("AWS_SECRET_ACCESS_KEY", (false, true)),
            ("HTTPS_PROXY", (false, true)),
            ("HOME_PASSWORD", (false, true)),
            ("LC_ALL", (true, true)),
        ] {
            assert_eq!((is_inherited(name), is_inherited_with_credentials(name)), expected, "{name}");
        }
        let output = String::from_utf8(command("env").arg("-0").output().unwrap().stdout).unwrap();
        let names: Vec<&str> = output.split('\0').filter_map(|entry| Some(entry.split_once('=')?.0)).collect();
        assert!(names.contains(&"PATH") && names.iter().all(|name| is_inherited(name)), "{names:?}");
    }
}
