//! A server that is process 1 of a PID namespace, as in a system container.

use std::process::Stdio;

use coracle_common::instance::Instance;

use super::publisher::Publisher;
use super::{assert_has, installed, outcome};
use crate::assert_eventually;
use crate::harness::{Background, Host};

#[test]
#[ignore = "tests/run upgrade"]
fn process_1_outlives_a_build_that_crashes() {
    let (publisher, host) = (Publisher::new(), Host::new());
    let (program, dir) = (publisher.install("n1"), publisher.dir.path());
    let mut server = host.command("unshare");
    server.args(["--pid", "--fork", "--kill-child", "--mount-proc"]).arg(&program);
    server
        .args(["server", "--disable-agent", "--config=/dev/null", "--node-name=n1", "--data-dir"])
        .arg(dir.join("data"));
    let mut server =
        Background(server.arg("--write-kubeconfig").arg(dir.join("kubeconfig")).stdin(Stdio::null()).spawn().unwrap());
    let upgrade = |args: &[&str]| {
        outcome(
            host.command(&program)
                .args(["upgrade", "--config=/dev/null", "--data-dir"])
                .arg(dir.join("data"))
                .args(args),
        )
    };
    let crashing = publisher.broken("0.3.0", "exit 1");
    assert_eventually!(120, "the server is ready", upgrade(&[&crashing, "--dry-run"]));
    assert_has(&upgrade(&[&crashing]).unwrap_err(), "version 0.3.0 exited");
    upgrade(&[&publisher.release("0.2.0")]).unwrap();
    assert_eq!((installed(&program), server.0.try_wait().unwrap()), ("0.2.0".to_owned(), None));
    let run_dir = Instance::of(&dir.join("data")).run_dir();
    drop(server);
    // It is empty here only if its content was in a mount of the namespace.
    let _ = std::fs::remove_dir_all(run_dir);
}
