//! `coracle-dns`: serves the cluster DNS from the last known objects on disk while no agent does.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use coracle_common::files;
use coracle_shim::protocol::DNS_STAND_IN;
use nix::sys::inotify::AddWatchFlags;
use tokio::net::UnixListener;

use super::link::{Link, Message};
use super::server::Shared;
use super::serving::{Serving, Socket};
use super::succession::{SOCKET, take_over};
use super::{Settings, Source, Updater};
use crate::{ipam, recall, teardown};

/// Runs the stand-in and exits if this process was started as one, by the standby in the shim's program.
pub fn main_if_requested() {
    if std::env::args_os().next().is_none_or(|name| name != DNS_STAND_IN) {
        return;
    }
    // The kernel has named the process after a descriptor.
    let _ = std::fs::write("/proc/self/comm", DNS_STAND_IN);
    let serve = || {
        let (agent, parcel) = (io::stdin().as_fd().try_clone_to_owned()?, io::stdout().as_fd().try_clone_to_owned()?);
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(Box::pin(run(agent, parcel)))
    };
    std::process::exit(i32::from(serve().is_err()));
}

struct StandIn {
    settings: Settings,
    listener: UnixListener,
    listener_inode: u64,
    sockets: Vec<Socket>,
}

/// `parcel` yields the first message of `agent`, which the standby has kept.
pub(super) async fn run(agent: OwnedFd, parcel: OwnedFd) -> io::Result<()> {
    let first = Link::from_fd(parcel)?.receive().await;
    let Some((Message::Standby { settings, listener_inode }, descriptors)) = first else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    let mut descriptors = descriptors.into_iter();
    let listener = std::os::unix::net::UnixListener::from(descriptors.next().ok_or(io::ErrorKind::InvalidData)?);
    listener.set_nonblocking(true)?;
    let sockets = descriptors.map(Socket::inherit).collect::<io::Result<_>>()?;
    let stand_in = StandIn { settings, listener: UnixListener::from_std(listener)?, listener_inode, sockets };
    tokio::select! {
        outcome = stand_in.serve(Link::from_fd(agent)?) => outcome,
        () = stand_in.superseded() => Ok(()),
    }
}

impl StandIn {
    fn is_responsible(&self) -> bool {
        let listener = std::fs::metadata(self.settings.run_dir.join(SOCKET));
        listener.is_ok_and(|file| file.ino() == self.listener_inode)
            && teardown::inherits_dns_sockets(&self.settings.agent_dir)
    }

    /// Returns when an agent starts that will not request the sockets, or when the data directory is removed. A successor's
    /// listener does not count: it can appear before the unfinished queries were passed on.
    async fn superseded(&self) {
        let watch = files::watch(&self.settings.agent_dir, AddWatchFlags::IN_MOVED_TO | AddWatchFlags::IN_DELETE);
        while teardown::inherits_dns_sockets(&self.settings.agent_dir) {
            // Other programs may have used up the inotify instances.
            match &watch {
                Ok(watch) if files::changed(watch).await.is_ok() => {}
                _ => tokio::time::sleep(std::time::Duration::from_millis(250)).await,
            }
        }
    }

    async fn serve(&self, agent: Link) -> io::Result<()> {
        let mut previous = Some(agent);
        while self.is_responsible() {
            let serving = Serving::new(load(&self.settings));
            self.sockets.iter().for_each(|socket| serving.add(socket.clone()));
            if let Some(agent) = &previous {
                // It is gone if it was killed.
                let _ = agent.send(&Message::Serving, &[]).await;
            }
            let mut successor = std::pin::pin!(self.successor());
            let mut successor = loop {
                tokio::select! {
                    biased;
                    () = take_over(&mut previous, &serving) => previous = None,
                    successor = &mut successor => break successor?,
                }
            };
            successor.hand_over(&serving).await;
            drop(serving);
            successor.closed().await;
        }
        Ok(())
    }

    /// Offers the sockets to each agent that starts, until one serves.
    async fn successor(&self) -> io::Result<Link> {
        loop {
            let mut link = Link::new(self.listener.accept().await?.0);
            if !self.is_responsible() {
                return Err(io::ErrorKind::AddrNotAvailable.into());
            }
            let descriptors = self.sockets.iter().map(Socket::duplicate).collect::<io::Result<Vec<_>>>()?;
            if link.send(&Message::Sockets, &descriptors).await.is_ok() && link.wait_for_serving().await {
                return Ok(link);
            }
        }
    }
}

fn load(settings: &Settings) -> Arc<Shared> {
    let mut updater = Updater::new(settings, None);
    for source in Source::ALL {
        if let Some(objects) = recall::read(&settings.agent_dir.join(recall::FOLDER), &source.collection()) {
            recall::replay(objects).for_each(|event| updater.take(source, event));
        }
    }
    let detours = recall::detours(&settings.agent_dir);
    updater.shared.index.write().detours = detours.map(|detours| tokio::sync::watch::channel(detours).1);
    for pod in ipam::stored_attachments(&settings.agent_dir.join("ipam")) {
        updater.shared.clients.set(&pod.uid, Some(&pod));
    }
    updater.shared
}
