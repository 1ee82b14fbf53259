//! The agent's side of a restart: takes the sockets from a stand-in, keeps a standby while pods run, and hands over at shutdown.
//!
//! The process whose listener has the name [`SOCKET`] is responsible for the sockets. A stand-in pauses when a successor serves, and
//! resumes if that one ends before it has put its own standby in that place.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Duration;

use coracle_common::findings::{Code, Finding, Findings};
use coracle_shim::protocol::DISMISS_STANDBY;
use futures::future::BoxFuture;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::link::{Link, Message};
use super::server::Shared;
use super::serving::{Serving, Socket};
use super::{Loaded, Settings};

/// In the run directory.
pub(super) const SOCKET: &str = "dns.sock";
/// The listener's name until its standby runs.
const NEXT_SOCKET: &str = "dns.new";
const FINDING: Code = Code::DnsStandbyFailed;
/// A stand-in that takes longer to offer its sockets is reported.
const OFFER_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a standby has died or could not be started. `coracle stop-pods` kills it together with the last shims.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long the last changes may take to reach the files that the stand-in reads.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(700);
/// How long this process goes on while its stand-in starts. Afterwards queries wait in the sockets.
const START_TIMEOUT: Duration = Duration::from_millis(1000);

/// How the responder gets a standby.
pub struct Standby {
    /// Whether any pod runs on the node.
    pub has_pods: watch::Receiver<bool>,
    /// Starts one with this socket as its standard input.
    pub launch: Box<dyn Fn(OwnedFd) -> BoxFuture<'static, io::Result<()>> + Send + Sync>,
}

/// The responder's task in an agent.
pub(super) struct Succession {
    pub settings: Settings,
    pub ports: Vec<u16>,
    pub shared: Arc<Shared>,
    pub loaded: watch::Receiver<Loaded>,
    /// Yields once, when the runtime has found its pods.
    pub standby: mpsc::Receiver<Standby>,
    /// Cancelled when the last known objects are on disk after shutdown.
    pub recorded: CancellationToken,
    pub findings: Findings,
    pub shutdown: CancellationToken,
}

impl Succession {
    pub(super) async fn run(mut self) {
        let shutdown = self.shutdown.clone();
        let Some((serving, mut previous)) = shutdown.run_until_cancelled(self.begin()).await else { return };
        let mut standby = loop {
            tokio::select! {
                () = shutdown.cancelled() => return,
                Some(standby) = self.standby.recv() => break standby,
                () = take_over(&mut previous, &serving) => previous = None,
            }
        };
        let (mut sockets, mut link, mut is_due) = (serving.sockets(), None::<Link>, true);
        loop {
            let has_pods = *standby.has_pods.borrow_and_update();
            if !has_pods {
                for name in [SOCKET, NEXT_SOCKET] {
                    let _ = std::fs::remove_file(self.settings.run_dir.join(name));
                }
                dismiss(link.take()).await;
                self.findings.set(FINDING, None);
            } else if is_due || (link.is_none() && shutdown.is_cancelled()) {
                let current = sockets.borrow_and_update().clone();
                let started = self.launch(&standby, &current).await;
                self.findings.set(FINDING, started.as_ref().err().map(no_standby));
                if let Ok(started) = started {
                    dismiss(link.replace(started)).await;
                }
            }
            if let Some(previous) = previous.as_ref().filter(|_| link.is_some() || !has_pods) {
                previous.close_sending();
            }
            if shutdown.is_cancelled() {
                break;
            }
            let is_missing = has_pods && link.is_none();
            is_due = tokio::select! {
                // A standby that died just before the shutdown has to be replaced.
                biased;
                () = closed(&mut link) => { link = None; false }
                () = shutdown.cancelled() => false,
                Ok(()) = standby.has_pods.changed() => link.is_none(),
                Ok(()) = sockets.changed() => true,
                () = tokio::time::sleep(RETRY_DELAY), if is_missing => true,
                () = take_over(&mut previous, &serving) => { previous = None; false }
            };
        }
        let Some(mut link) = link else { return };
        if tokio::time::timeout(FLUSH_TIMEOUT, self.recorded.cancelled()).await.is_err() {
            tracing::warn!("the disk is slow: until the next start the cluster DNS may lack the last changes");
        }
        if link.send(&Message::Start, &[]).await.is_ok() {
            let _ = tokio::time::timeout(START_TIMEOUT, link.wait_for_serving()).await;
            link.hand_over(&serving).await;
        }
    }

    /// Starts to serve as soon as this process knows no less than the stand-in, if there is one.
    async fn begin(&mut self) -> (Serving, Option<Link>) {
        let (mut previous, inherited) = self.inherit().await.unzip();
        let _ = self.loaded.wait_for(|loaded| loaded.recalled).await;
        if let Some(link) = &mut previous {
            tokio::select! {
                _ = self.loaded.wait_for(|loaded| loaded.listed) => {}
                () = link.closed() => {}
            }
        }
        let (serving, inherited) = (Serving::new(self.shared.clone()), inherited.unwrap_or_default());
        for ip in &self.settings.addresses {
            for (port, tcp) in self.ports.iter().flat_map(|port| [(*port, false), (*port, true)]).collect::<Vec<_>>() {
                let address = SocketAddr::new(*ip, port);
                match inherited.iter().find(|socket| socket.is(address, tcp)) {
                    Some(socket) => serving.add(socket.clone()),
                    None => serving.bind(address, tcp).await,
                }
            }
        }
        if let Some(link) = &previous
            && link.send(&Message::Serving, &[]).await.is_ok()
        {
            tracing::info!("took over the cluster DNS from its stand-in");
        }
        (serving, previous)
    }

    /// Waits without a limit: while a process has the listener it has the addresses, too.
    async fn inherit(&self) -> Option<(Link, Vec<Socket>)> {
        let mut link = Link::new(UnixStream::connect(self.settings.run_dir.join(SOCKET)).await.ok()?);
        let offer = match tokio::time::timeout(OFFER_TIMEOUT, link.receive()).await {
            Ok(offer) => offer,
            Err(_) => {
                let what = "the process coracle-dns holds the sockets of the cluster DNS and does not respond";
                self.findings.set(FINDING, Some(Finding::new(what, "kill that process")));
                link.receive().await
            }
        };
        self.findings.set(FINDING, None);
        let (Message::Sockets, descriptors) = offer? else { return None };
        Some((link, descriptors.into_iter().filter_map(|fd| Socket::inherit(fd).ok()).collect()))
    }

    async fn launch(&self, standby: &Standby, sockets: &[Socket]) -> io::Result<Link> {
        let path = self.settings.run_dir.join(SOCKET);
        let temporary = self.settings.run_dir.join(NEXT_SOCKET);
        let _ = std::fs::remove_file(&temporary);
        let mut descriptors = vec![OwnedFd::from(UnixListener::bind(&temporary)?)];
        for socket in sockets {
            descriptors.push(socket.duplicate()?);
        }
        let listener_inode = std::fs::metadata(&temporary)?.ino();
        let (here, there) = std::os::unix::net::UnixStream::pair()?;
        let link = Link::from_fd(here.into())?;
        link.send(&Message::Standby { settings: self.settings.clone(), listener_inode }, &descriptors).await?;
        (standby.launch)(there.into()).await?;
        std::fs::rename(&temporary, &path)?;
        Ok(link)
    }
}

fn no_standby(error: &io::Error) -> Finding {
    let what = format!("pods will have no DNS while Coracle restarts, because its standby cannot start: {error}");
    Finding::new(what, "fix the cause; the start is retried")
}

async fn dismiss(link: Option<Link>) {
    if let Some(link) = link {
        let _ = link.send_bytes(&[DISMISS_STANDBY], &[]).await;
    }
}

/// Never returns without a link.
async fn closed(link: &mut Option<Link>) {
    match link {
        Some(link) => link.closed().await,
        None => std::future::pending().await,
    }
}

/// Returns when the other end is gone, and never without a link.
pub(super) async fn take_over(link: &mut Option<Link>, serving: &Serving) {
    match link {
        Some(link) => link.take_over(serving).await,
        None => std::future::pending().await,
    }
}
