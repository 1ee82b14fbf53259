//! Stories that need cgroup v2, AppArmor or systemd. They change settings of the whole machine, so they run one at a time in
//! user-mode Linux: `tests/uml/run --systemd PROGRAM --ignored --test-threads=1 modern_linux::`.

mod apparmor;
mod delegation;
mod dev;
mod limits;
mod nested_cgroups;
mod quickstart;
mod recovery;
mod watchdog;

use std::path::Path;

/// Fails outside the guest, where a story would change the machine that runs it.
pub fn require_guest() {
    assert!(Path::new("/run/uml").is_dir(), "this story runs only in the guest of tests/uml/run");
}
