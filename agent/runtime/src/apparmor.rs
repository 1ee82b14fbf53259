//! AppArmor: whether the node enforces it, the default profile, and which profile a container gets.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use coracle_shim::protocol::CapabilitySets;

use super::record::ExecTemplate;
use super::{AppArmorProfile, RuntimeError, RuntimeResult};

/// The kernel's interface, in a file system that systemd mounts.
const INTERFACE: &str = "/sys/kernel/security/apparmor";

/// Name of the profile for containers that ask for none. All instances on a machine share it.
pub const DEFAULT_PROFILE: &str = "coracle-default";

/// [`DEFAULT_PROFILE`] as the kernel reads it, compiled from `apparmor/default.profile`.
const DEFAULT_POLICY: &[u8] = include_bytes!("apparmor/default.bin");

/// `CAP_MAC_OVERRIDE` as a mask.
const MAC_OVERRIDE: u64 = 1 << 32;

/// Ubuntu sets this to 1; see [`capabilities_until_exec`].
const RESTRICT_UNCONFINED: &str = "/proc/sys/kernel/apparmor_restrict_unprivileged_unconfined";

/// What the node can enforce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppArmor {
    /// The kernel has it not, or it is switched off.
    Disabled,
    /// Profiles of the node work; the default one could not be loaded.
    WithoutDefault,
    Enabled,
}

impl AppArmor {
    /// Finds out, and loads the default profile in place of one of an earlier version.
    pub fn start() -> Self {
        if !is_enabled() {
            return Self::Disabled;
        }
        match load_default() {
            Ok(()) => Self::Enabled,
            Err(error) => {
                tracing::warn!(
                    %error,
                    profile = DEFAULT_PROFILE,
                    "the kernel does not accept AppArmor profiles from this process: containers run without a profile unless they specify one"
                );
                Self::WithoutDefault
            }
        }
    }

    /// The profile of a container; `None`: it runs unconfined. `wanted` is `None` when the pod says nothing.
    ///
    /// # Errors
    /// The pod asks for what cannot be enforced here.
    pub fn profile(self, wanted: Option<&AppArmorProfile>, privileged: bool) -> RuntimeResult<Option<String>> {
        let refuse = |message: String| Err(RuntimeError::Create(message));
        match (wanted, self) {
            (Some(AppArmorProfile::Unconfined), _) | (None, Self::Disabled | Self::WithoutDefault) => Ok(None),
            (Some(_), Self::Disabled) => refuse("apparmor is not supported".to_owned()),
            (None | Some(AppArmorProfile::RuntimeDefault), _) if privileged => Ok(None),
            (Some(AppArmorProfile::RuntimeDefault), Self::WithoutDefault) => {
                refuse(format!("apparmor profile {DEFAULT_PROFILE} could not be loaded"))
            }
            (None | Some(AppArmorProfile::RuntimeDefault), Self::Enabled) => Ok(Some(DEFAULT_PROFILE.to_owned())),
            (Some(AppArmorProfile::Localhost(name)), _) => match is_loaded(name) {
                Ok(true) => Ok(Some(name.clone())),
                Ok(false) => refuse(format!("apparmor profile not found {name}")),
                Err(error) => refuse(format!("read the loaded apparmor profiles: {error}")),
            },
        }
    }
}

/// Loads the default profile again if a process is about to start under it and the kernel no longer has it.
/// `aa-remove-unknown` unloads every profile that has no file in `/etc/apparmor.d`.
///
/// # Errors
/// The kernel's error.
pub(crate) fn restore_default(process: &ExecTemplate) -> io::Result<()> {
    static HAS_FAILED: AtomicBool = AtomicBool::new(false);
    if process.apparmor.as_deref() != Some(DEFAULT_PROFILE) || is_loaded(DEFAULT_PROFILE)? {
        return Ok(());
    }
    let loaded = load_default();
    // Every probe repeats a load that fails, so only the first failure in a row is logged.
    let has_failed_before = HAS_FAILED.swap(loaded.is_err(), Ordering::Relaxed);
    match &loaded {
        Ok(()) => tracing::warn!(
            profile = DEFAULT_PROFILE,
            "loaded the AppArmor profile again because it was removed: containers that ran under it are unconfined until they restart"
        ),
        Err(_) if has_failed_before => {}
        Err(error) => tracing::warn!(
            %error,
            profile = DEFAULT_PROFILE,
            "failed to load the AppArmor profile that was removed: containers that ran under it are unconfined, and new ones cannot start"
        ),
    }
    loaded
}

/// The profile of a command in the container whose first process has the folder `first` in `/proc`.
///
/// A container that has lost the default profile is unconfined, and a confined command could not signal its processes. In any
/// doubt the command is confined.
pub(crate) fn profile_for_command(process: &ExecTemplate, first: Option<&Path>) -> Option<String> {
    let has_lost_it = process.apparmor.as_deref() == Some(DEFAULT_PROFILE) && first.is_some_and(is_unconfined);
    if has_lost_it { None } else { process.apparmor.clone() }
}

/// A first process that has yet to execute its program is unconfined too, but has a pending label. That is read first, because
/// the kernel clears it only after the new label applies.
fn is_unconfined(process: &Path) -> bool {
    let is_pending = fs::read(process.join("attr/exec")).is_ok_and(|label| !label.is_empty());
    !is_pending && fs::read_to_string(process.join("attr/current")).is_ok_and(|label| label.trim_end() == "unconfined")
}

/// The capabilities that a process of the container holds until it executes its program. The caller must see the node's `/proc`.
///
/// With `kernel.apparmor_restrict_unprivileged_unconfined`, a process that executes without `CAP_MAC_OVERRIDE` gets the
/// label `PROFILE//&unconfined`, which rules with `peer=PROFILE` do not match. execve(2) grants only what the bounding,
/// inheritable and ambient sets hold, so the program can get the capability only if its pod has added it. In that case
/// `no_new_privs` no longer withholds it from a file that has it.
pub(crate) fn capabilities_until_exec(process: &ExecTemplate) -> CapabilitySets {
    let mut sets = process.capabilities;
    if process.apparmor.is_some() && fs::read(RESTRICT_UNCONFINED).is_ok_and(|value| value.starts_with(b"1")) {
        sets.effective |= MAC_OVERRIDE;
        sets.permitted |= MAC_OVERRIDE;
    }
    sets
}

/// Unloads the default profile, unless a process still runs under it: that one would become unconfined.
///
/// # Errors
/// The kernel's error.
pub fn unload_default() -> io::Result<()> {
    if !is_loaded(DEFAULT_PROFILE).unwrap_or(false) {
        return Ok(());
    }
    let is_confined = |process: fs::DirEntry| {
        fs::read_to_string(process.path().join("attr/current")).is_ok_and(|label| includes(&label, DEFAULT_PROFILE))
    };
    if fs::read_dir("/proc")?.flatten().any(is_confined) {
        return Ok(());
    }
    fs::File::options().write(true).open(Path::new(INTERFACE).join(".remove"))?.write_all(DEFAULT_PROFILE.as_bytes())
}

/// Whether the kernel enforces profiles, by the signs that upstream's kubelet goes by.
pub fn is_enabled() -> bool {
    let is_on = |text: Vec<u8>| text.starts_with(b"Y");
    Path::new(INTERFACE).exists() && fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(is_on)
}

fn load_default() -> io::Result<()> {
    // One write is one profile.
    fs::File::options().write(true).open(Path::new(INTERFACE).join(".replace"))?.write_all(DEFAULT_POLICY)
}

fn is_loaded(name: &str) -> io::Result<bool> {
    Ok(lists(&fs::read_to_string(Path::new(INTERFACE).join("profiles"))?, name))
}

/// Whether the label of a process, such as `one//&other (enforce)`, includes the profile.
fn includes(label: &str, profile: &str) -> bool {
    label.rsplit_once(" (").is_some_and(|(stack, _)| stack.split("//&").any(|name| name == profile))
}

/// Whether `list`, with lines such as `name (enforce)`, has this very name.
///
/// The kernel understands more than names, such as `unconfined` and stacks of several: those must not get through.
fn lists(list: &str, name: &str) -> bool {
    list.lines().filter_map(|line| line.rsplit_once(" (")).any(|(known, _)| known == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_loaded_profile_may_be_named() {
        let list = "coracle-default (enforce)\nmy profile (complain)\n";
        assert!(lists(list, "my profile"));
        for name in ["unconfined", "", "my", "coracle-default//&unconfined", "coracle-default (enforce)"] {
            assert!(!lists(list, name), "{name}");
        }
    }

    #[test]
    fn a_process_with_a_stacked_label_uses_each_of_its_profiles() {
        for label in ["coracle-default (enforce)\n", "coracle-default//&unconfined (mixed)\n"] {
            assert!(includes(label, DEFAULT_PROFILE), "{label}");
        }
        for label in ["unconfined\n", "coracle-default-2 (enforce)\n"] {
            assert!(!includes(label, DEFAULT_PROFILE), "{label}");
        }
    }

    #[test]
    fn a_container_that_asks_for_nothing_gets_what_the_node_has() {
        let default = || Ok(Some(DEFAULT_PROFILE.to_owned()));
        let on =
            |node: AppArmor, wanted, privileged| node.profile(wanted, privileged).map_err(|error| error.to_string());
        let (unconfined, explicit) = (AppArmorProfile::Unconfined, AppArmorProfile::RuntimeDefault);
        assert_eq!(on(AppArmor::Enabled, None, false), default());
        assert_eq!(on(AppArmor::Enabled, Some(&explicit), false), default());
        assert_eq!(on(AppArmor::Enabled, Some(&explicit), true), Ok(None));
        assert_eq!(on(AppArmor::Enabled, Some(&unconfined), false), Ok(None));
        assert_eq!(on(AppArmor::WithoutDefault, None, false), Ok(None));
        assert!(on(AppArmor::WithoutDefault, Some(&explicit), false).is_err());
        assert_eq!(on(AppArmor::Disabled, None, false), Ok(None));
        assert!(on(AppArmor::Disabled, Some(&explicit), false).is_err());
    }

    #[test]
    fn a_command_is_unconfined_only_if_its_container_has_lost_the_default_profile() {
        let first = tempfile::tempdir().unwrap();
        let under = |profile: &str| {
            let process = ExecTemplate { apparmor: Some(profile.to_owned()), ..ExecTemplate::default() };
            profile_for_command(&process, Some(first.path()))
        };
        assert_eq!(under(DEFAULT_PROFILE).as_deref(), Some(DEFAULT_PROFILE), "the label cannot be read");

        fs::create_dir(first.path().join("attr")).unwrap();
        for (profile, current, pending, is_confined) in [
            (DEFAULT_PROFILE, "unconfined\n", "", false),
            (DEFAULT_PROFILE, "unconfined\n", "coracle-default (enforce)\n", true),
            (DEFAULT_PROFILE, "coracle-default (enforce)\n", "", true),
            (DEFAULT_PROFILE, "coracle-default//&unconfined (mixed)\n", "", true),
            ("own", "unconfined\n", "", true),
        ] {
            fs::write(first.path().join("attr/current"), current).unwrap();
            fs::write(first.path().join("attr/exec"), pending).unwrap();
            assert_eq!(under(profile).as_deref(), is_confined.then_some(profile), "{current:?}, {pending:?}");
        }
    }

    #[test]
    fn the_compiled_profile_has_the_default_name() {
        let name = format!("{DEFAULT_PROFILE}\0");
        assert!(DEFAULT_POLICY.windows(name.len()).any(|window| window == name.as_bytes()));
    }
}
