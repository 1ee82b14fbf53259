//! Keeps one tunnel to every known server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::error_chain::explain;
use coracle_common::link::serve;
use coracle_kubelet::server::NodeService;
use coracle_tasks::Task;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::servers::Servers;
use crate::servers::dial::Protocol;

/// Delays between attempts at one server.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// A tunnel that stood this long was good: the next attempt comes soon.
const BACKOFF_RESET_PERIOD: Duration = Duration::from_secs(30);

/// Servers whose tunnel broke and does not stand again yet.
pub type Lost = watch::Sender<BTreeSet<SocketAddr>>;

/// Serves `service` to every server of the list, and follows the list, until shutdown; reports in `lost` who went away.
pub async fn run(servers: Servers, service: NodeService, lost: Lost, shutdown: CancellationToken) {
    let tasks = TaskTracker::new();
    let mut changes = servers.list.changes();
    let mut links: BTreeMap<String, DropGuard> = BTreeMap::new();
    loop {
        let mut wanted = servers.list.current();
        let own = servers.own.as_ref().map(ToString::to_string);
        wanted.retain(|address| Some(address) != own.as_ref());
        links.retain(|address, _| wanted.contains(address));
        for address in wanted {
            links.entry(address.clone()).or_insert_with(|| {
                let stop = shutdown.child_token();
                let task = Task::Tunnels.until(&stop).about(&address);
                let arguments = (servers.clone(), address, service.clone(), lost.clone());
                tasks.spawn(task.run(arguments, |(servers, address, service, lost)| {
                    let mark = Mark { server: address.parse().ok(), lost };
                    keep(servers, address, service, mark)
                }));
                stop.drop_guard()
            });
        }
        tokio::select! {
            () = changes.next() => {}
            () = shutdown.cancelled() => break,
        }
    }
    tasks.close();
    tasks.wait().await;
}

/// The tunnel to one server, for ever.
async fn keep(servers: Servers, address: String, service: NodeService, mark: Mark) {
    let mut retry = Backoff::new(RETRY.0, RETRY.1);
    let mut identity = servers.dialer.identity().changed();
    loop {
        identity.borrow_and_update();
        let begin = Instant::now();
        match servers.dialer.dial(&address, Protocol::Link).await {
            Ok((stream, progress)) => {
                tracing::debug!(server = address, "tunnel established");
                mark.set(false);
                servers.connected.notify_one();
                tokio::select! {
                    result = serve::serve(stream, progress, service.clone()) => {
                        mark.set(true);
                        if let Err(error) = result {
                            tracing::debug!(error = explain(&error), server = address, "tunnel closed");
                        }
                    }
                    // The old certificate would outlive its end.
                    _ = identity.changed() => {
                        retry.reset();
                        continue;
                    }
                }
            }
            Err(error) => tracing::debug!(error = explain(&error), server = address, "failed to establish the tunnel"),
        }
        if begin.elapsed() >= BACKOFF_RESET_PERIOD {
            retry.reset();
        }
        tokio::select! {
            () = tokio::time::sleep(retry.delay()) => {}
            // What failed may have been the certificate.
            _ = identity.changed() => retry.reset(),
        }
    }
}

/// One server's place among the lost ones; it is given up when nobody keeps a tunnel to it any more.
struct Mark {
    /// None for a server that is configured by name: the endpoints of the API have addresses.
    server: Option<SocketAddr>,
    lost: Lost,
}

impl Mark {
    fn set(&self, is_lost: bool) {
        let Some(server) = self.server else { return };
        self.lost.send_if_modified(|lost| if is_lost { lost.insert(server) } else { lost.remove(&server) });
    }
}

impl Drop for Mark {
    fn drop(&mut self) {
        self.set(false);
    }
}
