//! Network namespaces.

use std::fmt::{self, Display};
use std::fs::File;
use std::ops::Deref;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::JoinHandle;

use nix::sched::{CloneFlags, setns};

use super::ip;

/// A new network namespace whose `lo` is up. It dereferences to its name, for `ip -n`.
pub struct Namespace(String);

/// The way into a network namespace that exists.
pub struct Network(String);

impl Namespace {
    pub fn new() -> Namespace {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        let name = format!("cst{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        ip(&format!("netns add {name}"));
        let namespace = Namespace(name);
        ip(&format!("-n {namespace} link set lo up"));
        namespace
    }

    /// Configures `eth0`.
    pub fn bring_up(&self, address: impl Display) {
        ip(&format!("-n {self} link set eth0 up"));
        ip(&format!("-n {self} addr add {address}/24 dev eth0"));
    }

    pub fn network(&self) -> Network {
        Network::named(self)
    }
}

impl Deref for Namespace {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Display for Namespace {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str(self)
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = Command::new("ip").args(["netns", "del", &self.0]).status();
    }
}

impl Network {
    pub fn named(name: &str) -> Network {
        Network(format!("/run/netns/{name}"))
    }

    /// The network of a process, such as the container of a pod.
    pub fn of(pid: u32) -> Network {
        Network(format!("/proc/{pid}/ns/net"))
    }

    pub fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.0)).arg("--").arg(program.as_ref());
        command
    }

    /// Starts a thread in this network.
    pub fn spawn<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        std::thread::spawn(self.enter_before(work))
    }

    /// Waits for such a thread. The sockets that it opens stay in this network.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let work = self.enter_before(work);
        std::thread::scope(|scope| scope.spawn(work).join().unwrap())
    }

    fn enter_before<T, F: FnOnce() -> T>(&self, work: F) -> impl FnOnce() -> T + use<T, F> {
        let namespace = File::open(&self.0).unwrap();
        move || {
            setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        }
    }
}
