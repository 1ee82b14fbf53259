//! A pod's namespaces: made by short-lived children, kept alive by bind mounts of their `/proc` entries.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::path::Path;

use coracle_shim::protocol::PodSpec;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, fork, sethostname};

use crate::{init, userns};

/// Lets every user of a pod's own network namespace listen on ports below 1024 and ping, as containerd 2 and k3s do.
const NETWORK_DEFAULTS: [(&str, &str); 2] =
    [("net.ipv4.ip_unprivileged_port_start", "0"), ("net.ipv4.ping_group_range", "0 2147483647")];

/// Makes and pins the namespaces that `spec` asks for.
pub fn make_namespaces(spec: &PodSpec) -> Result<(), String> {
    if spec.namespaces.is_empty() && spec.sysctls.is_empty() {
        return Ok(());
    }
    fs::create_dir_all(spec.dir.join("ns")).map_err(|error| format!("create the namespaces' directory: {error}"))?;
    userns::make(spec)?;
    let make = || {
        let mut flags = CloneFlags::empty();
        for name in &spec.namespaces {
            flags |= flag(name).ok_or_else(|| format!("unknown namespace {name:?}"))?;
        }
        userns::enter(spec)?;
        unshare(flags).map_err(|errno| format!("unshare {}: {}", spec.namespaces.join(","), errno.desc()))?;
        if flags.contains(CloneFlags::CLONE_NEWUTS) && !spec.hostname.is_empty() {
            sethostname(&spec.hostname).map_err(|errno| format!("set hostname: {}", errno.desc()))?;
        }
        if flags.contains(CloneFlags::CLONE_NEWNET) {
            loopback_up().map_err(|error| format!("set loopback up: {error}"))?;
            for (name, value) in NETWORK_DEFAULTS {
                // A user namespace refuses a range of groups that it does not map. The pod runs without that default.
                let _ = set_sysctl(name, value);
            }
        }
        for (name, value) in &spec.sysctls {
            set_sysctl(name, value).map_err(|error| format!("set sysctl {name}={value}: {error}"))?;
        }
        Ok(())
    };
    in_child(make, |child| {
        let mut names = spec.namespaces.iter();
        names.try_for_each(|name| pin(&format!("/proc/{child}/ns/{name}"), &spec.dir.join("ns").join(name)))
    })
}

/// Starts the init of the pod's shared process-id namespace and pins the namespace. The init only reaps.
pub fn make_pid_namespace(spec: &PodSpec) -> Result<Pid, String> {
    let pin_path = spec.dir.join("ns/pid");
    fs::create_dir_all(spec.dir.join("ns")).map_err(|error| format!("create the namespaces' directory: {error}"))?;
    let id_file = spec.dir.join("ns/.pid");
    let make = || {
        join_cgroups(&spec.init_cgroup_procs)?;
        // Opened first: the pod's user namespace has no way to the pod's folder.
        let mut id = File::create(&id_file).map_err(|error| format!("create {}: {error}", id_file.display()))?;
        let open = |name| File::open(spec.dir.join("ns").join(name));
        let namespaces: io::Result<Vec<File>> = spec.namespaces.iter().map(open).collect();
        let namespaces = namespaces.map_err(|error| format!("open the pod's namespaces: {error}"))?;
        userns::enter(spec)?;
        unshare(CloneFlags::CLONE_NEWPID).map_err(|errno| format!("unshare pid: {}", errno.desc()))?;
        let (mut reader, writer) = io::pipe().map_err(|error| format!("pipe: {error}"))?;
        // SAFETY: this process has one thread.
        match unsafe { fork() } {
            Ok(ForkResult::Child) => init::run(namespaces, writer),
            Ok(ForkResult::Parent { child }) => {
                drop(writer);
                // Ends when the init has closed everything; until then nobody can join its namespace.
                let mut message = String::new();
                let _ = reader.read_to_string(&mut message);
                if !message.is_empty() {
                    return Err(message);
                }
                id.write_all(child.to_string().as_bytes()).map_err(|error| format!("write pid: {error}"))
            }
            Err(errno) => Err(format!("fork: {}", errno.desc())),
        }
    };
    in_child(make, |_| Ok(()))?;
    let id = fs::read_to_string(&id_file).map_err(|error| format!("read pid: {error}"))?;
    let _ = fs::remove_file(&id_file);
    let id = id.parse().map(Pid::from_raw).map_err(|_| "no pid".to_owned())?;
    pin(&format!("/proc/{id}/ns/pid"), &pin_path)?;
    Ok(id)
}

/// Writes this process into each `cgroup.procs`.
pub fn join_cgroups(procs: &[std::path::PathBuf]) -> Result<(), String> {
    for path in procs {
        fs::write(path, "0").map_err(|error| format!("join cgroup {}: {error}", path.display()))?;
    }
    Ok(())
}

/// Sets `oom_score_adj` of this process. Without CAP_SYS_RESOURCE it cannot be lowered and stays as it is.
pub fn set_oom_score_adj(wanted: i32) {
    let _ = fs::write("/proc/self/oom_score_adj", wanted.to_string());
}

fn flag(name: &str) -> Option<CloneFlags> {
    Some(match name {
        "net" => CloneFlags::CLONE_NEWNET,
        "ipc" => CloneFlags::CLONE_NEWIPC,
        "uts" => CloneFlags::CLONE_NEWUTS,
        _ => return None,
    })
}

pub fn pin(source: &str, target: &Path) -> Result<(), String> {
    File::create(target).map_err(|error| format!("create {}: {error}", target.display()))?;
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)
        .map_err(|errno| format!("bind {source} to {}: {}", target.display(), errno.desc()))
}

fn set_sysctl(name: &str, value: &str) -> io::Result<()> {
    // Either separator may be used; with slashes, dots belong to the name (an interface such as eth0.1).
    let path = if name.contains('/') { name.to_owned() } else { name.replace('.', "/") };
    if path.split('/').any(|part| part == "..") {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    fs::OpenOptions::new().write(true).open(Path::new("/proc/sys").join(path))?.write_all(value.as_bytes())
}

fn loopback_up() -> io::Result<()> {
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").or_else(|_| std::net::UdpSocket::bind("0.0.0.0:0"))?;
    // SAFETY: a zeroed ifreq is valid; the name fits and is terminated.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (slot, byte) in request.ifr_name.iter_mut().zip(b"lo") {
        *slot = *byte as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_RUNNING) as libc::c_short;
    // SAFETY: the request outlives the call.
    if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS as _, &request) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Runs `work` in a forked child and hands its error back. When it has succeeded, the child lives until `after`, which
/// runs here, has seen it.
pub fn in_child(
    work: impl FnOnce() -> Result<(), String>,
    after: impl FnOnce(Pid) -> Result<(), String>,
) -> Result<(), String> {
    let (mut reader, mut writer) = io::pipe().map_err(|error| format!("pipe: {error}"))?;
    let (mut until, release) = io::pipe().map_err(|error| format!("pipe: {error}"))?;
    // SAFETY: the shim has one thread.
    match unsafe { fork() } {
        Ok(ForkResult::Child) => {
            drop((reader, release));
            let code = match work() {
                Ok(()) => {
                    drop(writer);
                    let _ = io::Read::read(&mut until, &mut [0]);
                    0
                }
                Err(message) => {
                    let _ = writer.write_all(message.as_bytes());
                    1
                }
            };
            // SAFETY: ends the child without running the parent's destructors.
            unsafe { libc::_exit(code) }
        }
        Ok(ForkResult::Parent { child }) => {
            drop((writer, until));
            let mut message = String::new();
            let _ = io::Read::read_to_string(&mut reader, &mut message);
            let seen = if message.is_empty() { after(child) } else { Err(message) };
            drop(release);
            match waitpid(child, None) {
                Ok(WaitStatus::Exited(_, 0)) => seen,
                Ok(_) if seen.is_err() => seen,
                Ok(status) => Err(format!("the child process exited with {status:?}")),
                Err(errno) => Err(format!("wait: {}", errno.desc())),
            }
        }
        Err(errno) => Err(format!("fork: {}", errno.desc())),
    }
}
