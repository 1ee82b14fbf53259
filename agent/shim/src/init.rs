//! Process 1 of a pod's shared process-id namespace: adopts orphans and holds nothing of the node.
//!
//! Containers of the pod see it, and one with `SYS_PTRACE` controls it. So it lives in an empty root and in the pod's
//! own namespaces, as an unprivileged user without capabilities and descriptors, behind a filter that lets it reap.

use std::fs::File;
use std::io::{self, Write};

use coracle_shim::privileges;
use coracle_shim::protocol::CapabilitySets;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{SigHandler, SigSet, Signal, signal};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{chdir, pivot_root, setsid};

/// User and group, those of upstream's pause image.
const USER: u32 = 65_535;

/// Calls that reaping and ending need.
const CALLS: &[libc::c_long] = &[
    libc::SYS_ppoll,
    libc::SYS_wait4,
    libc::SYS_rt_sigreturn,
    // Handlers without `SA_SIGINFO` return through this one.
    #[cfg(target_arch = "arm")]
    libc::SYS_sigreturn,
    libc::SYS_restart_syscall,
    libc::SYS_exit_group,
    libc::SYS_close_range,
];

/// Becomes the init in the pod's `namespaces`. `ready` closes when it is one, or carries the reason why not.
pub fn run(namespaces: Vec<File>, mut ready: io::PipeWriter) -> ! {
    let code = match enclose(namespaces) {
        Ok(()) => {
            // SAFETY: closing descriptors that Rust owns is fine, none is used again.
            unsafe { libc::close_range(0, u32::MAX, 0) };
            loop {
                // SAFETY: waits for signals alone.
                unsafe { libc::ppoll(std::ptr::null_mut(), 0, std::ptr::null(), std::ptr::null()) };
            }
        }
        Err(message) => {
            let _ = ready.write_all(message.as_bytes());
            1
        }
    };
    // SAFETY: ends the child without running the parent's destructors.
    unsafe { libc::_exit(code) }
}

fn enclose(namespaces: Vec<File>) -> Result<(), String> {
    let step = |what: &str, result: nix::Result<()>| result.map_err(|errno| format!("init: {what}: {}", errno.desc()));
    step("setsid", setsid().map(drop))?;
    crate::name_process("pause", "/pause");
    for namespace in namespaces {
        step("enter namespace", setns(namespace, CloneFlags::empty()))?;
    }
    step("unshare mounts", unshare(CloneFlags::CLONE_NEWNS))?;
    let none = None::<&str>;
    step("detach mounts", mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none))?;
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    // Any folder will do.
    let root = "/proc";
    step("mount an empty root", mount(Some("none"), root, Some("tmpfs"), flags, Some("size=4k,nr_inodes=2,mode=555")))?;
    step("enter the empty root", chdir(root))?;
    // The old root is stacked on the new one and taken away: pivot_root(2), "pivot_root(".", ".")".
    step("pivot_root", pivot_root(".", "."))?;
    step("unmount the old root", umount2(".", MntFlags::MNT_DETACH))?;
    step("enter the root", chdir("/"))?;
    handle_signals();
    privileges::take(USER, USER, &[], &CapabilitySets::default())?;
    privileges::forbid_new()?;
    privileges::load_program(&mut filter())
}

fn handle_signals() {
    extern "C" fn reap(_: i32) {
        while matches!(waitpid(None, Some(WaitPidFlag::WNOHANG)), Ok(status) if status != WaitStatus::StillAlive) {}
    }
    extern "C" fn end(_: i32) {
        // SAFETY: _exit is async-signal-safe.
        unsafe { libc::_exit(0) }
    }
    // SAFETY: the handlers only call async-signal-safe functions.
    unsafe {
        let _ = signal(Signal::SIGCHLD, SigHandler::Handler(reap));
        let _ = signal(Signal::SIGTERM, SigHandler::Handler(end));
        let _ = signal(Signal::SIGINT, SigHandler::Handler(end));
    }
    let _ = SigSet::empty().thread_set_mask();
}

/// Allows [`CALLS`] of this architecture; the others fail with EPERM.
fn filter() -> Vec<libc::sock_filter> {
    /// `AUDIT_ARCH_*` of linux/audit.h.
    #[cfg(target_arch = "x86_64")]
    const ARCHITECTURE: u32 = 0xc000_003e;
    #[cfg(target_arch = "aarch64")]
    const ARCHITECTURE: u32 = 0xc000_00b7;
    #[cfg(target_arch = "arm")]
    const ARCHITECTURE: u32 = 0x4000_0028;
    const LOAD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    const EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    const RETURN: u32 = libc::BPF_RET | libc::BPF_K;
    let step = |code: u32, k: u32, jt: u8, jf: u8| libc::sock_filter { code: code as u16, jt, jf, k };
    // struct seccomp_data: the number at 0, the architecture at 4.
    let mut program = vec![
        step(LOAD, 4, 0, 0),
        step(EQUAL, ARCHITECTURE, 1, 0),
        step(RETURN, libc::SECCOMP_RET_KILL_PROCESS, 0, 0),
        step(LOAD, 0, 0, 0),
    ];
    for (index, call) in CALLS.iter().enumerate() {
        // Over the remaining comparisons and the refusal.
        program.push(step(EQUAL, *call as u32, (CALLS.len() - index) as u8, 0));
    }
    program.push(step(RETURN, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32, 0, 0));
    program.push(step(RETURN, libc::SECCOMP_RET_ALLOW, 0, 0));
    program
}
