//! Commands in a running container: join its cgroups and namespaces, become its user, execute.
//!
//! Two forks: the first child enters the namespaces, the second one is in the process-id namespace and, by
//! `CLONE_PARENT`, a child of the shim.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use coracle_shim::privileges;
use coracle_shim::program::{self, Program};
use coracle_shim::protocol::Exec;
use coracle_shim::wire::send_with_fds;
use nix::sched::{CloneFlags, setns};
use nix::sys::stat::fstat;
use nix::sys::wait::waitpid;
use nix::unistd::{ForkResult, Pid, Uid, fchown, fork, setsid};

use crate::{pod, userns};

/// Starts a command in the container whose first process is `init`; its pid once it executes.
pub fn run(request: &Exec, init: Pid, fds: Vec<OwnedFd>) -> Result<Pid, String> {
    if request.args.is_empty() {
        return Err("no command".to_owned());
    }
    if fds.len() != if request.tty { 1 } else { 3 } {
        return Err("wrong number of descriptors".to_owned());
    }
    let namespaces = open_namespaces(init)?;
    let (mut status, child_status) = io::pipe().map_err(|error| format!("pipe: {error}"))?;
    let (mut pid_reader, pid_writer) = io::pipe().map_err(|error| format!("pipe: {error}"))?;
    // SAFETY: the shim has one thread.
    let first = match unsafe { fork() }.map_err(|errno| format!("fork: {}", errno.desc()))? {
        ForkResult::Child => {
            drop((status, pid_reader));
            let message = enter(request, namespaces, fds, &child_status, pid_writer);
            let _ = (&child_status).write_all(message.as_bytes());
            // SAFETY: ends the child without running the parent's destructors.
            unsafe { libc::_exit(i32::from(!message.is_empty())) }
        }
        ForkResult::Parent { child } => child,
    };
    drop((child_status, pid_writer, namespaces, fds));
    let mut pid = [0u8; 4];
    let forked = pid_reader.read_exact(&mut pid).is_ok();
    let mut message = String::new();
    let _ = status.read_to_string(&mut message);
    let _ = waitpid(first, None);
    if !message.is_empty() {
        if forked {
            let _ = waitpid(Pid::from_raw(i32::from_ne_bytes(pid)), None);
        }
        return Err(message);
    }
    if forked { Ok(Pid::from_raw(i32::from_ne_bytes(pid))) } else { Err("the command could not be forked".to_owned()) }
}

/// The container's namespaces that differ from ours: the user namespace first, the mount namespace last.
fn open_namespaces(init: Pid) -> Result<Vec<(&'static str, OwnedFd)>, String> {
    let mut found = Vec::new();
    for name in ["user", "cgroup", "ipc", "uts", "net", "pid", "mnt"] {
        let (theirs, ours) = (format!("/proc/{init}/ns/{name}"), format!("/proc/self/ns/{name}"));
        let id = match fs::read_link(&theirs) {
            Ok(id) => id,
            Err(error) if error.kind() == io::ErrorKind::NotFound && name == "cgroup" => continue,
            Err(error) => return Err(format!("the container's init process has exited: {error}")),
        };
        if fs::read_link(ours).is_ok_and(|own| own == id) {
            continue;
        }
        found.push((name, File::open(theirs).map_err(|error| format!("open {name} namespace: {error}"))?.into()));
    }
    Ok(found)
}

/// In the first child, which the container does not see: joins everything, takes the container's rights and only then
/// makes the second child, which it does see. An empty answer is success.
///
/// So a process of the container finds nothing there that it doesn't have itself, even if it may trace: the root is the
/// container's, no descriptor but the command's own is open, and no capability is left that the container lacks. The one
/// exception is `CAP_MAC_OVERRIDE`, which a kernel that stacks AppArmor labels requires until the command executes.
fn enter(
    request: &Exec,
    namespaces: Vec<(&'static str, OwnedFd)>,
    fds: Vec<OwnedFd>,
    status: &io::PipeWriter,
    pid_writer: io::PipeWriter,
) -> String {
    if let Some(wanted) = request.oom_score_adj {
        pod::set_oom_score_adj(wanted);
    }
    // The filter and the cgroups lie on the node; both must be reached before the mount namespace is entered.
    let filter = match request.seccomp.as_ref().map(fs::read).transpose() {
        Ok(filter) => filter,
        Err(error) => return format!("read seccomp filter: {error}"),
    };
    if let Err(message) = pod::join_cgroups(&request.cgroup_procs) {
        return message;
    }
    if let Err(message) = privileges::confine_next_program(request.apparmor.as_deref(), request.selinux.as_deref()) {
        return message;
    }
    if let Some(owner) = request.stream_owner {
        fds.iter().for_each(|fd| own_pipe(fd, owner));
    }
    let ours = [status.as_raw_fd(), pid_writer.as_raw_fd()];
    let theirs = namespaces.iter().map(|(_, namespace)| namespace).chain(&fds);
    let needed: Vec<i32> = theirs.map(AsRawFd::as_raw_fd).chain(ours).collect();
    privileges::close_others(&needed);
    for (name, namespace) in namespaces {
        if let Err(errno) = setns(&namespace, CloneFlags::empty()) {
            return format!("enter {name} namespace: {}", errno.desc());
        }
        // First of all, so that the others can be entered.
        if name == "user"
            && let Err(message) = userns::become_root()
        {
            return message;
        }
    }
    if let Err(message) = prepare(request, filter.as_deref(), fds) {
        return message;
    }
    // SAFETY: a fork that makes the child a sibling; this process has one thread and both sides have own memory.
    let pid =
        unsafe { libc::syscall(libc::SYS_clone, libc::CLONE_PARENT | libc::SIGCHLD, 0usize, 0usize, 0usize, 0usize) };
    match pid {
        0 => {
            drop(pid_writer);
            become_command(request, filter.as_deref())
        }
        pid if pid > 0 => {
            let _ = (&pid_writer).write_all(&(pid as i32).to_ne_bytes());
            String::new()
        }
        _ => format!("fork: {}", io::Error::last_os_error()),
    }
}

/// Gives a pipe to a user; anything else, such as the node's `/dev/null`, is not the command's alone.
fn own_pipe(fd: &OwnedFd, owner: u32) {
    let is_pipe = fstat(fd).is_ok_and(|meta| meta.st_mode & libc::S_IFMT == libc::S_IFIFO);
    if is_pipe {
        let _ = fchown(fd, Some(Uid::from_raw(owner)), None);
    }
}

/// Streams, limits and rights of the command.
fn prepare(request: &Exec, filter: Option<&[u8]>, fds: Vec<OwnedFd>) -> Result<(), String> {
    if request.tty {
        let (master, terminal) = open_terminal(request.uid).map_err(|error| format!("open a terminal: {error}"))?;
        send_with_fds(fds[0].as_raw_fd(), b"\n", &[master]).map_err(|error| format!("send the terminal: {error}"))?;
        standard_streams([&terminal, &terminal, &terminal]).map_err(|error| format!("connect terminal: {error}"))?;
    } else {
        standard_streams([&fds[0], &fds[1], &fds[2]]).map_err(|error| format!("connect streams: {error}"))?;
        reopen_null(&fds).map_err(|error| format!("open the container's /dev/null: {error}"))?;
    }
    // Before the working directory is entered, which could name one.
    drop(fds);
    for limit in &request.rlimits {
        let value = libc::rlimit { rlim_cur: limit.soft, rlim_max: limit.hard };
        // SAFETY: the value outlives the call.
        checked(unsafe { libc::setrlimit(limit.resource as _, &value) })
            .map_err(|error| format!("set rlimit {}: {error}", limit.resource))?;
    }
    program::reset_umask();
    program::leave_session_keyring();
    program::enter_directory(&request.cwd, || {
        if let (Some(filter), false) = (filter, request.no_new_privileges) {
            // Needs CAP_SYS_ADMIN, so it comes before the capabilities go.
            privileges::load_filter(filter)?;
        }
        privileges::take(request.uid, request.gid, &request.groups, &request.capabilities)
    })
}

/// In the second child: returns only with an error.
fn become_command(request: &Exec, filter: Option<&[u8]>) -> String {
    let lead = || -> Result<Program, String> {
        let program = Program::find(&request.args, &request.env)?;
        setsid().map_err(|errno| format!("setsid: {}", errno.desc()))?;
        if request.tty {
            // SAFETY: plain numbers; standard input is the terminal.
            checked(unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) })
                .map_err(|error| format!("set the controlling terminal: {error}"))?;
        }
        if request.no_new_privileges {
            privileges::forbid_new()?;
            // As late as can be: what it forbids may be needed until here.
            filter.map_or(Ok(()), privileges::load_filter)?;
        }
        Ok(program)
    };
    match lead() {
        Ok(program) => program.execute(),
        Err(message) => message,
    }
}

/// A terminal of the container's own devpts.
fn open_terminal(uid: u32) -> io::Result<(OwnedFd, OwnedFd)> {
    let master = File::options().read(true).write(true).open("/dev/ptmx")?;
    let unlock: libc::c_int = 0;
    // SAFETY: both requests take what is given here; TIOCGPTPEER answers a new descriptor.
    let terminal = unsafe {
        checked(libc::ioctl(master.as_raw_fd(), libc::TIOCSPTLCK, &unlock))?;
        let fd = libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC);
        checked(fd)?;
        OwnedFd::from_raw_fd(fd)
    };
    // SAFETY: plain numbers.
    checked(unsafe { libc::fchown(terminal.as_raw_fd(), uid, u32::MAX) })?;
    Ok((master.into(), terminal))
}

/// Replaces the node's `/dev/null` by the container's: through the descriptor of a device its owner and mode can be
/// changed.
fn reopen_null(streams: &[OwnedFd]) -> io::Result<()> {
    let is_null = |fd: &OwnedFd| {
        let stat = nix::sys::stat::fstat(fd)?;
        let device = stat.st_mode & libc::S_IFMT == libc::S_IFCHR;
        Ok::<_, nix::Error>(device && stat.st_rdev == libc::makedev(1, 3))
    };
    let mut own = None;
    for (number, stream) in streams.iter().enumerate() {
        if !is_null(stream)? {
            continue;
        }
        let null = match own.take() {
            Some(null) => null,
            None => File::options().read(true).write(true).open("/dev/null")?.into(),
        };
        if !is_null(&null)? {
            return Err(io::Error::other("it is not the null device"));
        }
        // SAFETY: dup2 onto a standard number, which no Rust value owns.
        checked(unsafe { libc::dup2(null.as_raw_fd(), number as i32) })?;
        own = Some(null);
    }
    Ok(())
}

/// Puts the three descriptors on 0, 1 and 2.
pub fn standard_streams(streams: [&OwnedFd; 3]) -> io::Result<()> {
    for (number, stream) in streams.into_iter().enumerate() {
        // SAFETY: dup2 onto the standard numbers, which no Rust value owns.
        checked(unsafe { libc::dup2(stream.as_raw_fd(), number as i32) })?;
    }
    Ok(())
}

fn checked(result: i32) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
