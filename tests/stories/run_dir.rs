//! Detects a run directory, or its tmpfs, that outlives its instance.

use std::path::Path;
use std::process::Command;

use coracle_common::instance::Instance;

use crate::harness::binary;

/// Uninstalls what is left of an instance. If its run directory remains, removes it and returns a description of the leak.
#[must_use]
pub fn uninstall(data_dir: &Path) -> Option<String> {
    let instance = Instance::of(data_dir);
    let output = Command::new(binary()).args(["uninstall", "--yes", "--data-dir"]).arg(data_dir).output();
    let run_dir = instance.run_dir();
    run_dir.exists().then(|| {
        let errors = coracle_runtime::purge(&run_dir, &instance.scoped_name());
        format!("{} leaked {}; uninstall: {output:?}; cleanup: {errors:?}", data_dir.display(), run_dir.display())
    })
}

/// Fails the test unless it is already failing: a second panic in a destructor would abort all tests.
pub fn assert_no_leaks(leaks: &[String]) {
    assert!(leaks.is_empty() || std::thread::panicking(), "{}", leaks.join("\n"));
}
