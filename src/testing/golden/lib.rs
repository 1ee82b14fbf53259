//! Golden files: what must not drift is kept as text and reviewed as a diff. A development dependency only.
//! Tests that the machine cannot run report that with [`skip`].
//!
//! `CORACLE_GOLDEN=write` makes the tests write their files anew instead of comparing.
#![forbid(unsafe_code)]

use std::io::Write;
use std::path::Path;

/// Compares `text` with the file at `path`, relative to the folder of the package, in which cargo runs its tests.
///
/// # Panics
/// When they differ, with the first line that does; when the file cannot be written.
#[track_caller]
pub fn check(path: impl AsRef<Path>, text: &str) {
    let path = path.as_ref();
    if std::env::var_os("CORACLE_GOLDEN").is_some_and(|v| v == "write") {
        let written = path.parent().map_or(Ok(()), std::fs::create_dir_all).and_then(|()| std::fs::write(path, text));
        if let Err(error) = written {
            panic!("{}: {error}", path.display());
        }
        return;
    }
    let expected = std::fs::read_to_string(path).unwrap_or_default();
    if text == expected {
        return;
    }
    let (mut new, mut old) = (text.lines(), expected.lines());
    for line in 1.. {
        let (new, old) = (new.next(), old.next());
        if new != old || new.is_none() {
            let (new, old) = (new.unwrap_or("(end)"), old.unwrap_or("(end)"));
            panic!(
                "{}:{line} differs; CORACLE_GOLDEN=write regenerates it\n  file: {old}\n  now:  {new}",
                path.display()
            );
        }
    }
}

/// Reports that the current test cannot run on this machine, as the line `SKIPPED <test name>: <reason>`, which
/// `tests/run` counts. Call it on the test's own thread, whose name is the test's, and then return from the test.
///
/// # Panics
/// When the line cannot be written, because the test would otherwise pass unnoticed.
pub fn skip(reason: &str) {
    let thread = std::thread::current();
    // The leading newline ends the harness's unfinished line; a single write keeps parallel tests from interleaving.
    let line = format!("\nSKIPPED {}: {reason}\n", thread.name().unwrap_or("(unnamed test)"));
    // The harness captures `eprintln!`, but not writes to the handle.
    if let Err(error) = std::io::stderr().write_all(line.as_bytes()) {
        panic!("cannot report a skipped test: {error}");
    }
}
