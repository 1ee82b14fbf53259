//! Connects [`coracle_apimachinery::quarantine`] to this process: its folders, its findings and its abort.

use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::atomic::{AtomicI32, Ordering};

use coracle_apimachinery::quarantine::{self, ABORTED, Work};
use coracle_common::findings::{Code, Finding, Findings, Reference};
use coracle_common::instance::Instance;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

/// The state, in the data folder.
pub const FOLDER: &str = "quarantine";
const REMEDY: &str = "change or delete that object; a key that names no object is retried after a restart";

/// The descriptor of the marks file, which is never closed.
static MARKS: AtomicI32 = AtomicI32::new(-1);

/// Records a clean stop when it is dropped.
pub struct Guard(());

impl Drop for Guard {
    fn drop(&mut self) {
        quarantine::close();
    }
}

/// Begins to mark work for the instance in `data_dir`, whose lock the caller holds.
#[must_use]
pub fn open(data_dir: &Path, findings: &Findings) -> Guard {
    let instance = Instance::of(data_dir);
    // A server without a node may run as any user.
    let run_dir = instance.prepare_run_dir().ok().map(|()| instance.run_dir());
    open_in(data_dir, run_dir.as_deref(), findings)
}

fn open_in(data_dir: &Path, run_dir: Option<&Path>, findings: &Findings) -> Guard {
    let findings = findings.clone();
    let report = move |cause: quarantine::Cause, key: &str, found: Option<(Work<'_>, String)>| {
        let finding = |(work, what)| Finding { object: object(work).map(Box::new), ..Finding::new(what, REMEDY) };
        let code = match cause {
            quarantine::Cause::Crash => Code::SetAside,
            quarantine::Cause::Overrun => Code::OverBudget,
        };
        findings.set_for(code, key, found.map(finding));
    };
    let folder = data_dir.join(FOLDER);
    let opened = coracle_common::files::private_folder(&folder)
        .and_then(|()| quarantine::open(&folder, run_dir, Box::new(report)));
    if let Err(error) = opened.and_then(|marks| marks.map_or(Ok(()), record_abort_in)) {
        tracing::warn!(%error, "objects that crash the process may not be set aside");
    }
    Guard(())
}

/// `None` for a component whose keys name objects of several kinds, or none.
fn object(Work { component, key }: Work<'_>) -> Option<Reference> {
    let (api_version, kind) = match component {
        "kubelet" | "scheduler" => ("v1", "Pod"),
        "service-proxy" | "dns-services" => ("v1", "Service"),
        "network-policy" => ("v1", "Namespace"),
        "dns-endpointslices" => ("discovery.k8s.io/v1", "EndpointSlice"),
        "deployment" => ("apps/v1", "Deployment"),
        "replicaset-controller" => ("apps/v1", "ReplicaSet"),
        "statefulset" => ("apps/v1", "StatefulSet"),
        "daemonset" => ("apps/v1", "DaemonSet"),
        "job" => ("batch/v1", "Job"),
        "cronjob" => ("batch/v1", "CronJob"),
        _ => return None,
    };
    let (namespace, name) = key.split_once('/').unwrap_or(("", key));
    Some(Reference::new(api_version, kind, namespace, name))
}

/// A failed allocation and a stack overflow both end in `SIGABRT`.
fn record_abort_in(marks: &'static std::fs::File) -> std::io::Result<()> {
    MARKS.store(marks.as_raw_fd(), Ordering::Relaxed);
    let flags = SaFlags::SA_RESETHAND | SaFlags::SA_ONSTACK;
    // SAFETY: the handler only calls functions that are async-signal-safe.
    unsafe { sigaction(Signal::SIGABRT, &SigAction::new(SigHandler::Handler(on_abort), flags, SigSet::empty())) }?;
    Ok(())
}

extern "C" fn on_abort(signal: libc::c_int) {
    let byte = [ABORTED];
    // SAFETY: `byte` outlives the call. The signal has its default action again, and ends the process when the handler returns.
    unsafe {
        libc::pwrite(MARKS.load(Ordering::Relaxed), byte.as_ptr().cast(), 1, 0);
        libc::raise(signal);
    }
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;
    use std::pin::pin;
    use std::process::Command;

    use coracle_apimachinery::quarantine::Verdict;
    use coracle_tasks::{Task, failures, injection};
    use futures::FutureExt;
    use nix::sys::resource::{Resource, setrlimit};

    use super::*;

    /// Set for the test program when it runs as the process that dies: `FAULT VERSION FOLDER`.
    const CHILD: &str = "CORACLE_QUARANTINE_CHILD";

    fn overflow(depth: u64) -> u64 {
        if black_box(depth) == u64::MAX { 0 } else { black_box([overflow(depth + 1); 64])[0] }
    }

    fn kill() {
        nix::sys::signal::raise(Signal::SIGKILL).unwrap();
    }

    /// Ends as the OOM killer ends it, but only once a trial has been measured.
    fn grow(marks: &Path) {
        let _memory = black_box(vec![1_u8; 80 << 20]);
        while std::fs::read(marks).unwrap()[512] == 2 {
            std::thread::yield_now();
        }
        if cfg!(debug_assertions) && std::fs::read(marks).unwrap()[512] == 3 {
            assert_eq!(failures::subscribe().borrow().len(), 1, "the monitor measures after a panic");
        }
        kill();
    }

    /// Works on `n/culprit` while `n/waiting` is in flight, and prints what is set aside.
    fn child(fault: &str, version: &str, folder: &Path) {
        setrlimit(Resource::RLIMIT_CORE, 0, 0).unwrap();
        let findings = Findings::default();
        if fault == "growth" {
            std::fs::create_dir_all(folder.join(injection::FOLDER)).unwrap();
            std::fs::write(folder.join(injection::FOLDER).join(Task::Quarantine.name()), "").unwrap();
            injection::follow(folder);
        }
        let _guard = open_in(folder, Some(&folder.join("run")), &findings);
        let [waiting, culprit] = ["n/waiting", "n/culprit"].map(|key| Work { component: "job", key });
        assert_eq!(waiting.check(String::new), Verdict::Admitted);
        let mut in_flight = pin!(waiting.drive(std::future::pending::<()>()));
        assert!((&mut in_flight).now_or_never().is_none());
        if culprit.check(|| version.to_owned()) == Verdict::Admitted {
            culprit.run(|| match fault {
                "overflow" => drop(overflow(0)),
                "allocation" => drop(black_box(Vec::<u8>::with_capacity(isize::MAX.cast_unsigned()))),
                "growth" => grow(&folder.join("run/in-progress")),
                "kill" => kill(),
                _ => {}
            });
        }
        findings.list().iter().for_each(|finding| {
            println!("finding: {} {}: {}", finding.code, finding.object.as_ref().unwrap(), finding.what)
        });
    }

    #[test]
    fn work_that_ends_the_process_twice_is_set_aside_until_it_changes() {
        if let Ok(order) = std::env::var(CHILD) {
            let words: Vec<&str> = order.splitn(3, ' ').collect();
            return child(words[0], words[1], Path::new(words[2]));
        }
        // The findings of a process that survived.
        let run = |fault: &str, version: &str, folder: &Path| {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.args(["--nocapture", "quarantine::tests::work_that_ends_the_process"]);
            let output = command.env(CHILD, format!("{fault} {version} {}", folder.display())).output().unwrap();
            assert!(matches!(output.status.code(), None | Some(0)), "{output:?}");
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            let findings = text.lines().filter_map(|line| Some(line.split_once("finding: ")?.1.to_owned()));
            output.status.success().then(|| findings.collect::<Vec<_>>())
        };
        let folder = || {
            let folder = tempfile::tempdir().unwrap();
            std::fs::create_dir(folder.path().join("run")).unwrap();
            folder
        };
        let what = "job has set n/culprit aside: the process died twice while working on it";
        let found = Some(vec![format!("set-aside job n/culprit: {what}")]);
        for (fault, deaths) in [("overflow", 2), ("allocation", 2), ("growth", 2), ("kill", 4)] {
            let folder = folder();
            for death in 1..=deaths {
                assert_eq!(run(fault, "1", folder.path()), None, "{fault}: death {death}");
            }
            for _clean_restart in 0..2 {
                assert_eq!(run(fault, "1", folder.path()), found, "{fault}");
            }
            assert_eq!(run("none", "2", folder.path()), Some(Vec::new()), "{fault}");
        }

        // A container that restarts loses its run folder, which costs one more death.
        let folder = folder();
        for _ in 0..3 {
            assert_eq!(run("allocation", "1", folder.path()), None);
            let _ = std::fs::remove_file(folder.path().join("run/in-progress"));
        }
        assert_eq!(run("allocation", "1", folder.path()), found);
    }
}
