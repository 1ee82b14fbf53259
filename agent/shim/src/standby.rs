//! `coracle-standby CGROUP.PROCS...`: keeps the sockets of the cluster DNS open, and becomes the stand-in for the agent's responder
//! when the agent stops or dies.
//!
//! Standard input is a socket to the agent, on which one line with descriptors is waiting. Standard output is the agent's program,
//! open for reading. That program gets the same standard input, and the line with its descriptors on standard output.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use coracle_shim::protocol::{DISMISS_STANDBY, DNS_STAND_IN, DNS_STANDBY};
use coracle_shim::wire::{Receiver, send_with_fds};
use coracle_shim::{privileges, program};
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};
use nix::unistd::{ForkResult, dup2_stdout, fexecve, fork, setsid};

use crate::pod;

/// The process that the agent started exits with success once the standby is in its cgroup and holds the descriptors.
pub fn main(cgroup_procs: &[PathBuf]) {
    if let Err(error) = run(cgroup_procs) {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

fn run(cgroup_procs: &[PathBuf]) -> io::Result<()> {
    pod::join_cgroups(cgroup_procs).and_then(|()| privileges::hide()).map_err(io::Error::other)?;
    pod::set_oom_score_adj(-998);
    std::env::set_current_dir("/")?;
    setsid()?;
    let (line, descriptors) = receive()?;
    let null = File::options().write(true).open("/dev/null")?;
    // An orphan, because an agent that replaces its program would not reap a child of the previous one.
    // SAFETY: the process has one thread.
    if let ForkResult::Parent { .. } = unsafe { fork() }? {
        return Ok(());
    }
    nix::unistd::dup2_stderr(null)?;
    crate::name_process(DNS_STANDBY, DNS_STANDBY);
    if is_dismissed() {
        return Ok(());
    }
    let program = copy_of_program().or_else(|_| open_program())?;
    let (sender, receiver) = UnixStream::pair()?;
    send_with_fds(sender.as_raw_fd(), &line, &descriptors)?;
    dup2_stdout(receiver)?;
    let Err(errno) = fexecve(&program, &[std::ffi::CString::new(DNS_STAND_IN)?], &[c""; 0]);
    Err(errno.into())
}

fn receive() -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
    let mut receiver = Receiver::default();
    while receiver.receive(libc::STDIN_FILENO)? {
        if let Some(mut line) = receiver.line() {
            line.push(b'\n');
            return Ok((line, receiver.take_all_fds()));
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

/// Blocks until the agent sends anything or is gone.
fn is_dismissed() -> bool {
    let mut first = [0];
    loop {
        match recv(libc::STDIN_FILENO, &mut first, MsgFlags::MSG_PEEK) {
            Err(Errno::EINTR) => {}
            received => return received == Ok(1) && first == [DISMISS_STANDBY],
        }
    }
}

/// With a file offset of its own.
fn open_program() -> io::Result<File> {
    File::open("/proc/self/fd/1")
}

/// A running program cannot be overwritten (`ETXTBSY`), and administrators stop the service to do just that.
fn copy_of_program() -> io::Result<File> {
    let mut copy = program::memory_file(c"coracle-dns")?;
    io::copy(&mut open_program()?, &mut copy)?;
    Ok(copy)
}
