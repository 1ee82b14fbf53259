//! What all stories share. Everything that is made is removed by drop.
//!
//! # Layout
//! - `wait`: the wait loop
//! - `namespace`: network namespaces, and commands and threads in them
//! - [`client`]: a client of the API that needs no process
//! - `machine`: a namespace with a `coracle` process, its log and kubectl
//! - `server`: one such machine with a link to the outside; [`crate::cluster::hosts`] connects several

pub mod client;
mod machine;
mod namespace;
mod server;
mod wait;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::Instant;

pub use machine::{Machine, Role};
pub use namespace::{Namespace, Network};
pub use server::{Host, Server};
pub use wait::{eventually, report_if_slow, shows};

/// The binary under test: `CORACLE_BIN`, else the one cargo built beside this test.
pub fn binary() -> PathBuf {
    std::env::var_os("CORACLE_BIN").map_or_else(|| env!("CARGO_BIN_EXE_coracle").into(), PathBuf::from)
}

/// Runs a command that must succeed.
pub fn run(command: &mut Command) -> Output {
    let output = command.stdin(Stdio::null()).output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{command:?} failed: {}{}", text(&output.stdout), text(&output.stderr));
    output
}

/// The standard output of a command, or its standard error if it failed.
pub fn output(command: &mut Command) -> Result<String, String> {
    let begin = Instant::now();
    let output = command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    report_if_slow(begin, &format_args!("{:?}", Vec::from_iter(command.get_args())));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// All that a command prints, whether it fails or not.
pub fn printed(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// A page, with a command that is `curl` in some network.
pub fn fetch(mut curl: Command, url: &str) -> Result<String, String> {
    output(curl.args(["-sS", "-f", "--connect-timeout", "10", "--max-time", "30", url]))
}

/// The different pages of 60 requests, each on a connection of its own. The pages must have one line.
pub fn distinct_pages(mut curl: Command, url: &str) -> BTreeSet<String> {
    curl.args(["--fail-early", "--header", "Connection: close"]);
    fetch(curl, &format!("{url}?[1-60]")).unwrap().lines().map(str::to_owned).collect()
}

/// Stories in other processes may build the same program. Only the first one writes the file.
pub fn build_go_program(folder: &str, program: &str) {
    let lock = std::fs::File::create(format!("{program}.lock")).unwrap();
    lock.lock().unwrap();
    let build = ["build", "-C", folder, "-trimpath", "-buildvcs=false", "-ldflags=-s -w", "-o", program];
    run(Command::new("go").args(build).env("CGO_ENABLED", "0"));
}

/// Runs `ip`.
pub fn ip(args: &str) {
    run(Command::new("ip").args(args.split_whitespace()));
}

/// The first process of a pod's container, seen from the machine.
pub fn container_of(uid: &str) -> Result<u32, String> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").unwrap().flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok()) else { continue };
        // What ends meanwhile is not found, which is right.
        if std::fs::read_to_string(entry.path().join("cgroup")).is_ok_and(|cgroups| cgroups.contains(uid)) {
            found.push(pid);
        }
    }
    found.into_iter().min().ok_or_else(|| "no process".to_owned())
}

/// What a process says of itself: a field of `/proc/PID/status`.
pub fn status_of(pid: u32, field: &str) -> String {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    line.unwrap_or_else(|| panic!("no {field} in {status}")).trim().to_owned()
}

/// kill -9.
pub fn kill9(pid: u32) {
    run(Command::new("kill").arg("-9").arg(pid.to_string()));
}

/// A process that is killed at the end of the test.
pub struct Background(pub Child);

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
