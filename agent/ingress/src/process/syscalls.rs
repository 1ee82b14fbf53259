//! The system calls of the proxy. It can start threads but no process, and connect but not listen.

use serde_json::{Value, json};

/// Names that an architecture lacks are skipped.
const UNCONDITIONAL: &str = "\
    read readv pread64 write writev lseek _llseek close dup dup2 dup3 fcntl fcntl64 ftruncate ftruncate64 \
    open openat fstat fstat64 newfstatat fstatat64 statx getdents64 readlink readlinkat \
    accept accept4 bind connect shutdown getsockname getpeername getsockopt setsockopt \
    send sendto sendmsg recv recvfrom recvmsg \
    epoll_create1 epoll_ctl epoll_wait epoll_pwait epoll_pwait2 eventfd2 poll ppoll ppoll_time64 \
    brk munmap mremap madvise futex futex_time64 membarrier rseq set_robust_list set_tls \
    sched_yield sched_getaffinity getcpu getrandom getpid gettid \
    clock_gettime clock_gettime64 gettimeofday time nanosleep clock_nanosleep clock_nanosleep_time64 \
    rt_sigaction rt_sigprocmask rt_sigreturn sigreturn sigaltstack tgkill restart_syscall \
    getrlimit ugetrlimit prlimit64 exit exit_group";
/// The bits of a socket's type that are not flags.
const SOCKET_TYPE: i32 = 0xf;

/// An OCI seccomp profile.
pub(super) fn profile() -> Value {
    let masked = |index: u8, mask: i32, value: i32| json!({"index": index, "op": "SCMP_CMP_MASKED_EQ", "value": mask, "valueTwo": value});
    let equal = |index: u8, value: i32| json!({"index": index, "op": "SCMP_CMP_EQ", "value": value});
    let allow = |names: &str, arguments: &[Value]| json!({"names": Vec::from_iter(names.split_whitespace()), "action": "SCMP_ACT_ALLOW", "args": arguments});
    let namespaces = libc::CLONE_NEWNS
        | libc::CLONE_NEWCGROUP
        | libc::CLONE_NEWUTS
        | libc::CLONE_NEWIPC
        | libc::CLONE_NEWUSER
        | libc::CLONE_NEWPID
        | libc::CLONE_NEWNET;
    let mut rules = vec![
        allow(UNCONDITIONAL, &[]),
        allow("mmap mmap2 mprotect", &[masked(2, libc::PROT_EXEC, 0)]),
        allow("clone", &[masked(0, libc::CLONE_THREAD | namespaces, libc::CLONE_THREAD)]),
        // A filter cannot read its flags, and with this error the C library uses `clone`.
        json!({"names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": libc::ENOSYS}),
        allow("prctl", &[equal(0, libc::PR_SET_NAME)]),
        allow("ioctl", &[json!({"index": 1, "op": "SCMP_CMP_EQ", "value": libc::FIONBIO})]),
        // For signals. Unlike other Unix sockets, these cannot reach an abstract address of the host.
        allow("socketpair", &[equal(0, libc::AF_UNIX), masked(1, SOCKET_TYPE, libc::SOCK_STREAM)]),
    ];
    for family in [libc::AF_INET, libc::AF_INET6] {
        for (kind, protocol) in [(libc::SOCK_STREAM, libc::IPPROTO_TCP), (libc::SOCK_DGRAM, libc::IPPROTO_UDP)] {
            let socket =
                |protocol| allow("socket", &[equal(0, family), masked(1, SOCKET_TYPE, kind), equal(2, protocol)]);
            rules.extend([0, protocol].map(socket));
        }
    }
    json!({"defaultAction": "SCMP_ACT_ERRNO", "syscalls": rules})
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind::PermissionDenied;
    use std::net::{TcpListener, UdpSocket};
    use std::os::unix::net::UnixDatagram;

    use coracle_shim::privileges;
    use nix::sched::{CloneFlags, unshare};

    /// A filter applies to the thread that loads it, and so does the empty network namespace.
    #[test]
    fn a_filtered_thread_starts_threads_and_opens_sockets_but_neither_listens_nor_runs_programs() {
        let filter = coracle_runtime::seccomp::compile(&super::profile()).unwrap();
        let filtered = std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            privileges::forbid_new().unwrap();
            privileges::load_filter(&filter).unwrap();
            std::thread::spawn(|| drop(UdpSocket::bind("0.0.0.0:0").unwrap())).join().unwrap();
            [
                TcpListener::bind("0.0.0.0:0").err(),
                UnixDatagram::unbound().err(),
                UnixDatagram::pair().err(),
                std::process::Command::new("/bin/true").status().err(),
                unshare(CloneFlags::CLONE_NEWUTS).err().map(Into::into),
            ]
        });
        assert_eq!(filtered.join().unwrap().map(|error| error.map(|error| error.kind())), [Some(PermissionDenied); 5]);
    }
}
