//! What a process may do from now on: user, groups, capabilities, system calls, security modules. Each step only takes away.

use std::fs::File;
use std::io::{self, Write};

use crate::protocol::CapabilitySets;
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};

/// Becomes this user with these capabilities and no others.
pub fn take(uid: u32, gid: u32, groups: &[u32], capabilities: &CapabilitySets) -> Result<(), String> {
    let step = |what: &str, result: nix::Result<()>| result.map_err(|errno| format!("{what}: {}", errno.desc()));
    drop_bounding(capabilities.bounding)?;
    // SAFETY: prctl with plain numbers.
    checked(unsafe { libc::prctl(libc::PR_SET_KEEPCAPS, 1, 0, 0, 0) }).map_err(|error| format!("keepcaps: {error}"))?;
    let groups: Vec<Gid> = groups.iter().copied().map(Gid::from_raw).collect();
    step("setgroups", setgroups(&groups))?;
    let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(gid));
    step("setgid", setresgid(gid, gid, gid))?;
    step("setuid", setresuid(uid, uid, uid))?;
    // SAFETY: prctl with plain numbers.
    checked(unsafe { libc::prctl(libc::PR_SET_KEEPCAPS, 0, 0, 0, 0) }).map_err(|error| format!("keepcaps: {error}"))?;
    set_capabilities(capabilities)?;
    // Another user may have made the process visible again, see `fs.suid_dumpable` in proc(5).
    hide()
}

/// The next program that this process executes, or one that it forks, runs under this AppArmor profile and SELinux context.
///
/// For a process that still sees the node's `/proc`: a container may have put something else in its place.
pub fn confine_next_program(apparmor: Option<&str>, selinux: Option<&str>) -> Result<(), String> {
    /// Shared by all security modules; kernels before 5.1 have no other.
    const SHARED: &str = "/proc/thread-self/attr/exec";
    let write = |path: &str, text: &str| File::options().write(true).open(path)?.write_all(text.as_bytes());
    if let Some(profile) = apparmor {
        let command = format!("exec {profile}");
        let result = match write("/proc/thread-self/attr/apparmor/exec", &command) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => write(SHARED, &command),
            result => result,
        };
        result.map_err(|error| format!("apply apparmor profile {profile}: {error}"))?;
    }
    if let Some(context) = selinux {
        write(SHARED, context).map_err(|error| format!("apply SELinux context {context}: {error}"))?;
    }
    Ok(())
}

/// Whatever is executed later gives no more rights.
pub fn forbid_new() -> Result<(), String> {
    // SAFETY: prctl with plain numbers.
    checked(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) })
        .map_err(|error| format!("no_new_privs: {error}"))
}

/// Neither traced nor inspected through `/proc` by who lacks `SYS_PTRACE`: children inherit it, executing ends it.
pub fn hide() -> Result<(), String> {
    // SAFETY: prctl with plain numbers.
    checked(unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0) }).map_err(|error| format!("dumpable: {error}"))
}

/// Closes every descriptor above the standard streams except `keep`. Whoever owns one of the others must not use it
/// again.
pub fn close_others(keep: &[i32]) {
    let mut keep: Vec<u32> = keep.iter().filter_map(|fd| u32::try_from(*fd).ok()).collect();
    keep.sort_unstable();
    let mut next = 3;
    for fd in keep.into_iter().chain([u32::MAX]) {
        if fd > next {
            // SAFETY: plain numbers; the caller gives these descriptors up.
            unsafe { libc::close_range(next, fd - 1, 0) };
        }
        next = next.max(fd.saturating_add(1));
    }
}

fn drop_bounding(keep: u64) -> Result<(), String> {
    for capability in 0..64u32 {
        // SAFETY: prctl with plain numbers.
        let known = unsafe { libc::prctl(libc::PR_CAPBSET_READ, capability, 0, 0, 0) };
        if known < 0 {
            break;
        }
        if known == 1 && keep & (1 << capability) == 0 {
            // SAFETY: as above.
            checked(unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0) })
                .map_err(|error| format!("drop capability {capability}: {error}"))?;
        }
    }
    Ok(())
}

/// What the host itself does not have cannot be given.
fn set_capabilities(sets: &CapabilitySets) -> Result<(), String> {
    #[repr(C)]
    struct Header {
        version: u32,
        pid: i32,
    }
    #[repr(C)]
    #[derive(Clone, Copy, Default)]
    struct Data {
        effective: u32,
        permitted: u32,
        inheritable: u32,
    }
    const VERSION_3: u32 = 0x2008_0522;
    let header = Header { version: VERSION_3, pid: 0 };
    let mut have = [Data::default(); 2];
    // SAFETY: capget(2) fills two Data for version 3.
    checked(unsafe { libc::syscall(libc::SYS_capget, &header, have.as_mut_ptr()) as i32 })
        .map_err(|error| format!("capget: {error}"))?;
    let permitted = sets.permitted & (u64::from(have[0].permitted) | u64::from(have[1].permitted) << 32);
    let half = |shift: u32| Data {
        effective: ((sets.effective & permitted) >> shift) as u32,
        permitted: (permitted >> shift) as u32,
        inheritable: ((sets.inheritable & permitted) >> shift) as u32,
    };
    let data = [half(0), half(32)];
    // SAFETY: capset(2) reads two Data for version 3.
    checked(unsafe { libc::syscall(libc::SYS_capset, &header, data.as_ptr()) as i32 })
        .map_err(|error| format!("capset: {error}"))?;
    // SAFETY: prctl with plain numbers.
    unsafe { libc::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0) };
    for capability in (0..64u32).filter(|bit| sets.ambient & permitted & (1 << bit) != 0) {
        // SAFETY: as above.
        unsafe { libc::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_RAISE, capability, 0, 0) };
    }
    Ok(())
}

/// Loads a compiled seccomp filter.
pub fn load_filter(bytes: &[u8]) -> Result<(), String> {
    const INSTRUCTION: usize = size_of::<libc::sock_filter>();
    let (instructions, []) = bytes.as_chunks::<INSTRUCTION>() else {
        return Err("the seccomp filter is corrupt".to_owned());
    };
    let mut program: Vec<libc::sock_filter> = instructions
        .iter()
        .map(|c| libc::sock_filter {
            code: u16::from_ne_bytes([c[0], c[1]]),
            jt: c[2],
            jf: c[3],
            k: u32::from_ne_bytes([c[4], c[5], c[6], c[7]]),
        })
        .collect();
    load_program(&mut program)
}

/// Without no_new_privs this needs `SYS_ADMIN`.
pub fn load_program(program: &mut [libc::sock_filter]) -> Result<(), String> {
    let Some(len) = u16::try_from(program.len()).ok().filter(|len| *len > 0) else {
        return Err("the seccomp filter is corrupt".to_owned());
    };
    let filter = libc::sock_fprog { len, filter: program.as_mut_ptr() };
    // SAFETY: the program outlives the call.
    checked(unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0usize, &filter) as i32 })
        .map_err(|error| format!("load seccomp filter: {error}"))
}

fn checked(result: i32) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
