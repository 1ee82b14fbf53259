//! Streams into containers: commands, attached clients, forwarded ports.

use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use coracle_shim::protocol::{Exec, Exit, Request};
use coracle_shim::wire::Receiver;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, oneshot};

use super::apparmor;
use super::embedded::{Embedded, no_sandbox, step};
use super::record::{self, ContainerRecord};
use super::shim::Shim;
use super::{
    AttachRequest, BoxRead, BoxWrite, ExecRequest, ExecSyncResponse, NamespaceMode, RuntimeError, RuntimeResult,
    StreamSession, TerminalSize,
};

/// More output of a command than this is thrown away (`exec_sync`): probes and hooks show less, and every container may have some.
const MAX_OUTPUT: usize = 64 << 10;

/// After a command's end its output is waited for so long: something it left behind may hold the streams open.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A command that runs; dropping it kills it.
struct Running {
    shim: Arc<Shim>,
    exec: String,
    exit: Option<oneshot::Receiver<Exit>>,
}

impl Running {
    async fn wait(&mut self) -> RuntimeResult<i32> {
        let Some(receiver) = self.exit.as_mut() else { return Err(gone()) };
        let exit = receiver.await;
        self.exit = None;
        exit.map(|exit| exit.code).map_err(|_| gone())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.exit.is_some() {
            let (shim, exec) = (Arc::clone(&self.shim), self.exec.clone());
            shim.forget_exit(&exec);
            if let Ok(runtime) = tokio::runtime::Handle::try_current() {
                runtime.spawn(coracle_tasks::boxed(async move {
                    let _ = shim.call(Request::KillExec { exec, signal: libc::SIGKILL }, Vec::new()).await;
                }));
            }
        }
    }
}

fn gone() -> RuntimeError {
    RuntimeError::Shim(io::ErrorKind::ConnectionReset.into())
}

/// The version 2 cgroup in the text of `/proc/PID/cgroup`, if it lies below `container`.
fn nested_cgroup<'a>(membership: &'a str, container: &str) -> Option<&'a str> {
    let path = membership.lines().find_map(|line| line.strip_prefix("0::"))?;
    // The mounted hierarchy may begin below the root of this process's cgroup namespace.
    path.find(&format!("{container}/")).map(|start| &path[start..])
}

impl Embedded {
    /// Starts a command. The future has its exit code; dropping it kills the command.
    async fn execute_command(
        &self,
        id: &str,
        command: &[String],
        tty: bool,
        fds: Vec<OwnedFd>,
        is_timed: bool,
    ) -> RuntimeResult<BoxFuture<'static, RuntimeResult<i32>>> {
        let (record, shim) = self.shim_of(id)?;
        let restored = apparmor::restore_default(&record.exec).map_err(step("load the default AppArmor profile"));
        let request = self.exec_request(&record, command, tty);
        let oci_runtime = self.oci_runtime(&record.sandbox);
        // A command that runs without the profile, as its container does, must not fail for the lack of it. An OCI runtime
        // always applies the profile of the bundle.
        if request.apparmor.is_some() || oci_runtime.is_some() {
            restored?;
        }
        if let Some(runtime) = oci_runtime {
            return Box::pin(self.oci_exec(runtime, &record, &request, fds, is_timed)).await;
        }
        let exec = request.exec.clone();
        // The shim does nothing else until the command executes: in a container that stands still that would be never.
        let entrance = self.entrance(&record.sandbox)?;
        let _open = entrance.read().await;
        let mut running = Running { exit: Some(shim.expect_exit(&exec)), shim, exec };
        let answer = running.shim.call(Request::Exec(Box::new(request)), fds).await;
        if let Err(error) = answer {
            running.exit = None;
            running.shim.forget_exit(&running.exec);
            return Err(error.into());
        }
        Ok(Box::pin(async move { running.wait().await }))
    }

    fn exec_request(&self, record: &ContainerRecord, command: &[String], tty: bool) -> Exec {
        let template = &record.exec;
        let mut env = template.env.clone();
        if tty && !env.iter().any(|variable| variable.starts_with("TERM=")) {
            env.push("TERM=xterm".to_owned());
        }
        let pid = self.inner.state.lock().containers.get(&record.id).and_then(|container| container.pid);
        let first = pid.map(|pid| std::path::PathBuf::from(format!("/proc/{pid}")));
        Exec {
            exec: record::new_id(),
            container: record.id.clone(),
            args: command.to_vec(),
            env,
            cwd: template.cwd.clone(),
            uid: record.user.uid,
            gid: record.user.gid,
            groups: record.user.groups.clone(),
            tty,
            capabilities: apparmor::capabilities_until_exec(template),
            no_new_privileges: template.no_new_privileges,
            rlimits: template.rlimits.clone(),
            seccomp: template.seccomp.then(|| self.container_dir(record).join("seccomp.bpf")),
            oom_score_adj: record.config.linux.resources.oom_score_adj.and_then(|value| i32::try_from(value).ok()),
            cgroup_procs: self.inner.cgroups.procs(&self.cgroup_for_commands(record, first.as_deref())),
            stream_owner: Some(self.host_uid(record).unwrap_or(record.user.uid)),
            apparmor: apparmor::profile_for_command(template, first.as_deref()),
            selinux: template.selinux.clone(),
        }
    }

    /// The cgroup of the container's first process, as long as that lies within the container's.
    ///
    /// systemd, BuildKit and the like move to a child and enable controllers in the container's cgroup. In version 2 that
    /// cgroup then takes no process, and a command that is already in it makes the enabling fail.
    fn cgroup_for_commands(&self, record: &ContainerRecord, first: Option<&std::path::Path>) -> String {
        let membership = match first {
            Some(process) if self.inner.cgroups.is_v2() => std::fs::read_to_string(process.join("cgroup")).ok(),
            _ => None,
        };
        membership.as_deref().and_then(|text| nested_cgroup(text, &record.cgroup)).unwrap_or(&record.cgroup).to_owned()
    }

    pub(crate) async fn run_command(
        &self,
        id: &str,
        command: &[String],
        timeout: Option<Duration>,
    ) -> RuntimeResult<ExecSyncResponse> {
        let (mut stdout, stdout_fd) = output_pipe()?;
        let (mut stderr, stderr_fd) = output_pipe()?;
        let fds = vec![null()?, stdout_fd, stderr_fd];
        let mut running = self.execute_command(id, command, false, fds, timeout.is_some()).await?;
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let work = async {
            let mut output =
                Box::pin(async { tokio::join!(collect(&mut stdout, &mut out), collect(&mut stderr, &mut err)) });
            let code = tokio::select! {
                code = &mut running => {
                    let _ = tokio::time::timeout(DRAIN_TIMEOUT, output).await;
                    code
                }
                // Closed streams do not mean the end of the command.
                _ = &mut output => running.await,
            };
            code
        };
        let timeout = timeout.filter(|timeout| !timeout.is_zero());
        let code = match timeout {
            Some(timeout) => tokio::time::timeout(timeout, work)
                .await
                .map_err(|_| RuntimeError::Timeout { command: command.join(" ") })?,
            None => work.await,
        }?;
        // A process that a hook leaves behind would get SIGPIPE at its next write. The reader ends with the container at the
        // latest. Probes, which have a timeout, repeat and would accumulate readers.
        if timeout.is_none() {
            for mut stream in [stdout, stderr] {
                coracle_tasks::spawn(async move { tokio::io::copy(&mut stream, &mut tokio::io::sink()).await });
            }
        }
        Ok(ExecSyncResponse { stdout: out, stderr: err, exit_code: code })
    }

    pub(crate) async fn start_command(&self, request: &ExecRequest) -> RuntimeResult<StreamSession> {
        if request.tty {
            return self.start_terminal(request).await;
        }
        let (mut stdin, mut stdout, mut stderr): (Option<BoxWrite>, Option<BoxRead>, Option<BoxRead>) =
            (None, None, None);
        let stdin_fd = if request.stdin {
            let (writer, fd) = input_pipe()?;
            stdin = Some(Box::pin(writer));
            fd
        } else {
            null()?
        };
        let mut fds = vec![stdin_fd];
        for (wanted, slot) in [(request.stdout, &mut stdout), (request.stderr, &mut stderr)] {
            if wanted {
                let (reader, fd) = output_pipe()?;
                *slot = Some(Box::pin(reader));
                fds.push(fd);
            } else {
                fds.push(null()?);
            }
        }
        let exit = self.execute_command(&request.container_id, &request.command, false, fds, false).await?;
        let (resize, _) = mpsc::channel(1);
        Ok(StreamSession { stdin, stdout, stderr, resize, exit })
    }

    async fn start_terminal(&self, request: &ExecRequest) -> RuntimeResult<StreamSession> {
        let (ours, theirs) = UnixStream::pair().map_err(step("create a socket pair"))?;
        let running =
            self.execute_command(&request.container_id, &request.command, true, vec![theirs.into()], false).await?;
        let mut receiver = Receiver::default();
        // The master was sent before the command executed, so it is there.
        receiver.receive(ours.as_raw_fd()).map_err(step("receive the terminal"))?;
        let master = receiver.take_fds(1).and_then(|mut fds| fds.pop()).ok_or_else(gone)?;
        let (resize, sizes) = mpsc::channel(4);
        let (reader, writer) = terminal_streams(&master).map_err(step("open the terminal"))?;
        let exit = async move {
            let follow = follow_sizes(sizes, move |size| set_size(&master, size));
            tokio::select! {
                code = running => code,
                never = follow => match never {},
            }
        };
        Ok(StreamSession {
            stdin: request.stdin.then_some(writer),
            stdout: Some(reader),
            stderr: None,
            resize,
            exit: Box::pin(exit),
        })
    }

    pub(crate) async fn attach_streams(&self, request: &AttachRequest) -> RuntimeResult<StreamSession> {
        let id = request.container_id.clone();
        let (record, shim) = self.shim_of(&id)?;
        let (mut stdin, mut stdout, mut stderr): (Option<BoxWrite>, Option<BoxRead>, Option<BoxRead>) =
            (None, None, None);
        let mut fds = Vec::new();
        // Without a standard input of its own there is nothing to attach to.
        let wants_stdin = request.stdin && (record.config.stdin || record.config.tty);
        if wants_stdin {
            let (writer, fd) = input_pipe()?;
            stdin = Some(Box::pin(writer));
            fds.push(fd);
        }
        let wants_stderr = request.stderr && !record.config.tty;
        for (wanted, slot) in [(request.stdout, &mut stdout), (wants_stderr, &mut stderr)] {
            if wanted {
                let (reader, fd) = output_pipe()?;
                *slot = Some(Box::pin(reader));
                fds.push(fd);
            }
        }
        let call =
            Request::Attach { container: id.clone(), stdin: wants_stdin, stdout: request.stdout, stderr: wants_stderr };
        shim.call(call, fds).await?;
        let mut ended = {
            let state = self.inner.state.lock();
            state.containers.get(&id).map(|container| container.ended.subscribe()).ok_or_else(gone)?
        };
        let (resize, mut sizes) = mpsc::channel::<TerminalSize>(4);
        let this = self.clone();
        let exit = async move {
            let sizes = async {
                while let Some(size) = sizes.recv().await {
                    let call = Request::Resize { container: id.clone(), width: size.width, height: size.height };
                    let _ = shim.call(call, Vec::new()).await;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                _ = ended.wait_for(|ended| *ended) => {}
                () = sizes => {}
            }
            let record = this.record(&id)?;
            Ok(record.end.map_or(0, |end| end.exit.code))
        };
        Ok(StreamSession { stdin, stdout, stderr, resize, exit: Box::pin(exit) })
    }

    pub(crate) async fn connect_to_port(&self, sandbox: &str, port: u16) -> RuntimeResult<tokio::net::TcpStream> {
        let (host, gvisor_address) = {
            let state = self.inner.state.lock();
            let found = state.sandboxes.get(sandbox).ok_or_else(|| no_sandbox(sandbox))?;
            if !found.ready {
                return Err(RuntimeError::WrongState(format!("sandbox container {sandbox:?} is not running")));
            }
            let host = found.record.config.linux.namespace_options.network == NamespaceMode::Node;
            (host, found.record.gvisor().and(found.record.ips.first().copied()))
        };
        // gVisor has a loopback interface of its own, which cannot be reached from outside.
        if let Some(address) = gvisor_address {
            let connected =
                tokio::time::timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect((address, port))).await;
            let connected = connected.unwrap_or_else(|late| Err(late.into()));
            return connected.map_err(step(format!("failed to connect to port {port} of {address}")));
        }
        let namespace = self.sandbox_dir(sandbox).join("ns/net");
        let (sender, receiver) = oneshot::channel();
        // A worker of tokio must never change its namespace; a thread of its own may, and ends.
        let work = move || {
            let connect = || -> io::Result<std::net::TcpStream> {
                if !host {
                    let file = std::fs::File::open(namespace)?;
                    nix::sched::setns(file, nix::sched::CloneFlags::CLONE_NEWNET)?;
                }
                let timeout = CONNECT_TIMEOUT;
                std::net::TcpStream::connect_timeout(&([127, 0, 0, 1], port).into(), timeout).or_else(|first| {
                    let address = (std::net::Ipv6Addr::LOCALHOST, port).into();
                    std::net::TcpStream::connect_timeout(&address, timeout).map_err(|_| first)
                })
            };
            let _ = sender.send(connect());
        };
        std::thread::Builder::new()
            .name("port-forward".to_owned())
            .stack_size(128 * 1024)
            .spawn(work)
            .map_err(step("start a thread"))?;
        let stream = receiver.await.unwrap_or_else(|_| Err(io::ErrorKind::BrokenPipe.into()));
        let stream = stream.map_err(step(format!("failed to connect to localhost:{port} inside namespace")))?;
        stream.set_nonblocking(true).map_err(step("use the connection"))?;
        tokio::net::TcpStream::from_std(stream).map_err(step("use the connection"))
    }
}

/// Reads to the end, keeping at most [`MAX_OUTPUT`].
async fn collect(stream: &mut pipe::Receiver, into: &mut Vec<u8>) {
    let mut chunk = vec![0; 16 * 1024];
    while let Ok(length) = stream.read(&mut chunk).await {
        if length == 0 {
            return;
        }
        let room = MAX_OUTPUT - into.len();
        into.extend_from_slice(&chunk[..length.min(room)]);
    }
}

fn output_pipe() -> RuntimeResult<(pipe::Receiver, OwnedFd)> {
    let (reader, writer) = io::pipe().map_err(step("create a pipe"))?;
    Ok((pipe::Receiver::from_owned_fd(reader.into()).map_err(step("create a pipe"))?, writer.into()))
}

fn input_pipe() -> RuntimeResult<(pipe::Sender, OwnedFd)> {
    let (reader, writer) = io::pipe().map_err(step("create a pipe"))?;
    Ok((pipe::Sender::from_owned_fd(writer.into()).map_err(step("create a pipe"))?, reader.into()))
}

fn null() -> RuntimeResult<OwnedFd> {
    let file = std::fs::File::options().read(true).write(true).open("/dev/null");
    Ok(file.map_err(step("open /dev/null"))?.into())
}

/// Reading and writing ends of a terminal's master.
fn terminal_streams(master: &OwnedFd) -> io::Result<(BoxRead, BoxWrite)> {
    // SAFETY: plain numbers on an open descriptor; the flag is shared by all duplicates, which is wanted.
    let result = unsafe {
        let flags = libc::fcntl(master.as_raw_fd(), libc::F_GETFL);
        libc::fcntl(master.as_raw_fd(), libc::F_SETFL, flags | libc::O_NONBLOCK)
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    let reader = pipe::Receiver::from_owned_fd_unchecked(duplicate(master)?)?;
    let writer = pipe::Sender::from_owned_fd_unchecked(duplicate(master)?)?;
    Ok((Box::pin(TerminalReader(reader)), Box::pin(writer)))
}

fn duplicate(fd: &OwnedFd) -> io::Result<OwnedFd> {
    // SAFETY: a new descriptor, owned by nobody else.
    let copy = unsafe { libc::fcntl(fd.as_fd().as_raw_fd(), libc::F_DUPFD_CLOEXEC, 3) };
    if copy < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: as above.
    Ok(unsafe { OwnedFd::from_raw_fd(copy) })
}

/// A terminal says its end by EIO.
struct TerminalReader(pipe::Receiver);

impl AsyncRead for TerminalReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.0).poll_read(context, buffer) {
            Poll::Ready(Err(error)) if error.raw_os_error() == Some(libc::EIO) => Poll::Ready(Ok(())),
            other => other,
        }
    }
}

/// Applies sizes as they come, for ever.
async fn follow_sizes(
    mut sizes: mpsc::Receiver<TerminalSize>,
    apply: impl Fn(TerminalSize),
) -> std::convert::Infallible {
    while let Some(size) = sizes.recv().await {
        apply(size);
    }
    std::future::pending().await
}

fn set_size(master: &OwnedFd, size: TerminalSize) {
    let size = libc::winsize { ws_row: size.height, ws_col: size.width, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the size outlives the call.
    unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCSWINSZ, &size) };
}
