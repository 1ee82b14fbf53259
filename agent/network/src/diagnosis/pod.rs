//! The network namespaces that stand in for pods, and the threads that enter them.

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::path::PathBuf;

use nix::sched::{CloneFlags, setns, unshare};

use super::Setup;
use crate::attach::{self, PodLink};
use crate::netlink::Socket;
use crate::{NetworkError, names};

/// A network namespace with a pod's link, which goes when this is dropped.
pub(super) struct ProbePod {
    namespace: File,
    pub link: PodLink,
}

impl ProbePod {
    pub(super) fn attach(setup: &Setup, uid: &str, ips: Vec<IpAddr>) -> Result<Self, NetworkError> {
        let namespace = on_thread(|| {
            let made = unshare(CloneFlags::CLONE_NEWNET).map_err(io::Error::from);
            let step = "create a network namespace".to_owned();
            made.and_then(|()| File::open("/proc/thread-self/ns/net"))
                .map_err(|source| NetworkError::Kernel { step, source })
        })?;
        let (name, alias) = (names::link(&setup.instance_id, uid), names::link_alias(&setup.instance_id, uid));
        let (node_mac, pod_mac) = names::macs(&setup.instance_id, uid);
        let pod = Self {
            namespace,
            link: PodLink { name, alias, node_mac, pod_mac, ips, mtu: setup.mtu, ..PodLink::default() },
        };
        let path = PathBuf::from(format!("/proc/self/fd/{}", pod.namespace.as_raw_fd()));
        on_thread(|| attach::join(&pod.link, &path))?;
        Ok(pod)
    }

    pub(super) fn run<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> Result<T, NetworkError> {
        let failed = |source| NetworkError::Kernel { step: "use the sockets of a probe".into(), source };
        on_thread(|| enter(&self.namespace).and_then(|()| work()).map_err(failed))
    }
}

impl Drop for ProbePod {
    fn drop(&mut self) {
        // The end of the namespace removes the link too, but only some time later.
        let _ = Socket::route().map(|mut socket| attach::remove(&mut socket, &self.link.name));
    }
}

/// Identifies the network namespace of the calling thread.
pub(super) fn own_namespace() -> Option<PathBuf> {
    std::fs::read_link("/proc/thread-self/ns/net").ok()
}

pub(super) fn enter(namespace: &File) -> io::Result<()> {
    Ok(setns(namespace, CloneFlags::CLONE_NEWNET)?)
}

pub(super) fn ended() -> io::Error {
    io::Error::other("the thread ended early")
}

/// Runs work that may change its thread's namespace, and waits for it.
pub(super) fn on_thread<T: Send>(work: impl FnOnce() -> Result<T, NetworkError> + Send) -> Result<T, NetworkError> {
    let failed = |source| NetworkError::Kernel { step: "start a thread".into(), source };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("network-probe".into()).spawn_scoped(scope, work);
        thread.map_err(failed)?.join().map_err(|_| failed(ended()))?
    })
}
