//! `coracle-shim <pod folder>`: parent of one pod's processes.
//!
//! It makes the pod's namespaces, says `ready` (or why not) on its standard output, and goes on in the background in
//! its own session until it is instructed to shut down.
//!
//! Under the name [`KUBELET_PROCESS`] it only waits, under [`DNS_STANDBY`] it is the [`standby`] of the cluster DNS, and under
//! [`PAUSE_GUARD`] the [`pause_guard`]. Under any other name it is the program of the built-in image ([`hello`]): most of each is the same C library.

mod container;
mod exec;
mod hello;
mod init;
mod log;
mod pause_guard;
mod pod;
mod server;
mod standby;
mod userns;

use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use coracle_shim::privileges;
use coracle_shim::protocol::{DNS_STANDBY, KUBELET_PROCESS, PAUSE_GUARD, POD_FILE, PodSpec};
use nix::unistd::{ForkResult, fork, setsid};

/// The agent starts it under this name.
const NAME: &str = "coracle-shim";

fn main() {
    let mut arguments = std::env::args_os();
    let called = arguments.next().unwrap_or_default();
    match Path::new(&called).file_name().and_then(|name| name.to_str()) {
        Some(NAME) => {}
        Some(KUBELET_PROCESS) => return idle(),
        Some(DNS_STANDBY) => return standby::main(&arguments.map(PathBuf::from).collect::<Vec<_>>()),
        Some(PAUSE_GUARD) => return pause_guard::main(&arguments.map(PathBuf::from).collect::<Vec<_>>()).unwrap_or(()),
        _ => return hello::main(),
    }
    let Some(folder) = arguments.next().map(PathBuf::from) else {
        eprintln!(
            "coracle-shim: internal program, started by the Coracle agent with a pod's directory as its argument"
        );
        std::process::exit(2);
    };
    // SAFETY: the process has one thread.
    match unsafe { fork() } {
        // The agent waits for what the child says; orphaned at once, the child belongs to nobody but itself.
        Ok(ForkResult::Parent { .. }) => {}
        Ok(ForkResult::Child) => run(folder),
        Err(errno) => report_error(&format!("fork: {}", errno.desc())),
    }
}

/// Stays in the process list until its input ends.
fn idle() {
    if privileges::hide().is_ok() {
        set_short_name("coracle-kubelet");
        let _ = std::io::stdin().read(&mut [0]);
    }
}

fn run(folder: PathBuf) {
    match start(folder) {
        Ok(server) => {
            // The agent has given up or ended, so nothing would ever shut this shim down.
            if say(&format!("ready {}\n", std::process::id())).is_err() {
                server.kill_init();
                return;
            }
            release_streams();
            server.run();
        }
        Err(message) => report_error(&message),
    }
}

fn start(folder: PathBuf) -> Result<server::Server, String> {
    setsid().map_err(|errno| format!("setsid: {}", errno.desc()))?;
    // Holds for every child until it executes a program.
    privileges::hide()?;
    name_process(NAME, NAME);
    // SAFETY: prctl with plain numbers.
    if unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) } < 0 {
        return Err(format!("become a subreaper: {}", std::io::Error::last_os_error()));
    }
    std::env::set_current_dir(&folder).map_err(|error| format!("enter {}: {error}", folder.display()))?;
    let text = fs::read(POD_FILE).map_err(|error| format!("read {POD_FILE}: {error}"))?;
    let spec: PodSpec = serde_json::from_slice(&text).map_err(|error| format!("read {POD_FILE}: {error}"))?;
    pod::join_cgroups(&spec.cgroup_procs)?;
    pod::set_oom_score_adj(-998);
    pod::make_namespaces(&spec)?;
    let init = if spec.shared_pid { Some(pod::make_pid_namespace(&spec)?) } else { None };
    server::Server::new(init).map_err(|error| format!("listen: {error}"))
}

fn say(text: &str) -> std::io::Result<()> {
    let mut out = std::io::stdout();
    out.write_all(text.as_bytes())?;
    out.flush()
}

fn report_error(message: &str) {
    let _ = say(&format!("error {message}\n"));
}

/// The agent's pipes must not stay open here.
fn release_streams() {
    if let Ok(null) = fs::OpenOptions::new().read(true).write(true).open("/dev/null") {
        let null = null.into();
        let _ = exec::standard_streams([&null, &null, &null]);
    }
}

fn set_short_name(short: &str) {
    let mut name = [0u8; 16];
    for (slot, byte) in name.iter_mut().take(15).zip(short.bytes()) {
        *slot = byte;
    }
    // SAFETY: the name is terminated and outlives the call.
    unsafe { libc::prctl(libc::PR_SET_NAME, name.as_ptr(), 0, 0, 0) };
}

/// Sets what `ps` shows: the short name and the argument vector, which is overwritten in place.
pub fn name_process(short: &str, arguments: &str) {
    set_short_name(short);
    let Ok(stat) = fs::read_to_string("/proc/self/stat") else { return };
    // Fields 48 and 49 of stat(5); counting starts behind the parenthesised name, which is field 2.
    let Some((_, rest)) = stat.rsplit_once(')') else { return };
    let mut fields = rest.split_whitespace().skip(45).map(|field| field.parse::<usize>().unwrap_or(0));
    let (Some(start), Some(end)) = (fields.next(), fields.next()) else { return };
    if start == 0 || end <= start + arguments.len() {
        return;
    }
    // SAFETY: the kernel says that the writable argument area of this process is here; std keeps no reference to it
    // beyond `args_os`, which copies and is not called again.
    unsafe {
        std::ptr::write_bytes(start as *mut u8, 0, end - start);
        std::ptr::copy_nonoverlapping(arguments.as_ptr(), start as *mut u8, arguments.len());
    }
}
