//! Keeps one tunnel to every known server.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::error_chain::explain;
use coracle_common::link::{METERED_AGENT_PING, serve};
use coracle_kubelet::node::metering::Metering;
use coracle_network::proxy::{ServerRoute, ServerRoutes};
use coracle_tasks::Task;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::servers::Servers;
use crate::servers::dial::Protocol;
use crate::servers::relay::LinkService;

/// Delays between attempts at one server.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
const METERED_RETRY_MAX: Duration = Duration::from_secs(120);
/// A tunnel that stood this long was good: the next attempt comes soon.
const BACKOFF_RESET_PERIOD: Duration = Duration::from_secs(30);

/// The servers whose tunnel has failed, or leads to another address than their own.
pub type Routes = watch::Sender<ServerRoutes>;

/// Serves `service` to every server of the list, and follows the list, until shutdown; keeps `routes` current.
pub async fn run(servers: Servers, service: LinkService, routes: Routes, shutdown: CancellationToken) {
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
                let service = service.for_server(&address);
                let arguments = (servers.clone(), address, service, routes.clone());
                tasks.spawn(task.run(arguments, |(servers, address, service, routes)| {
                    let mark = Mark { server: address.parse().ok(), routes };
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
async fn keep(servers: Servers, address: String, service: LinkService, mark: Mark) {
    let metering = servers.dialer.metering.as_ref();
    let protocol = if metering.is_some() { Protocol::MeteredLink } else { Protocol::Link };
    let mut retry = Backoff::new(RETRY.0, if metering.is_some() { METERED_RETRY_MAX } else { RETRY.1 });
    let mut identity = servers.dialer.identity().changed();
    loop {
        identity.borrow_and_update();
        let begin = Instant::now();
        let mut reconnects = Metering::reconnects(metering);
        match servers.dialer.dial(&address, protocol).await {
            Ok((stream, progress)) => {
                tracing::debug!(server = address, "tunnel established");
                if metering.is_some() {
                    progress.keep_alive(METERED_AGENT_PING);
                }
                // A reconnect during the handshake says nothing against this tunnel.
                reconnects = Metering::reconnects(metering);
                mark.set(servers.dialer.reached_at(&address).map(ServerRoute::Forwarded));
                servers.connected.notify_one();
                tokio::select! {
                    result = serve::serve(stream, progress, service.clone()) => {
                        mark.set(Some(ServerRoute::Lost));
                        if let Err(error) = result {
                            tracing::debug!(error = explain(&error), server = address, "tunnel closed");
                        }
                    }
                    // The public address may have changed, which the pings would show only after minutes.
                    () = reconnects.next() => {
                        retry.reset();
                        continue;
                    }
                    // The old certificate would outlive its end.
                    _ = identity.changed() => {
                        retry.reset();
                        continue;
                    }
                }
            }
            Err(error) => {
                mark.set(Some(ServerRoute::Lost));
                tracing::debug!(error = explain(&error), server = address, "failed to establish the tunnel");
            }
        }
        if begin.elapsed() >= BACKOFF_RESET_PERIOD {
            retry.reset();
        }
        tokio::select! {
            () = tokio::time::sleep(retry.delay()) => {}
            () = reconnects.next() => retry.reset(),
            // What failed may have been the certificate.
            _ = identity.changed() => retry.reset(),
        }
    }
}

/// One server's entry among the routes; it is given up when nobody keeps a tunnel to it any more.
struct Mark {
    /// None for a server that is configured by name: the endpoints of the API have addresses.
    server: Option<SocketAddr>,
    routes: Routes,
}

impl Mark {
    fn set(&self, route: Option<ServerRoute>) {
        let Some(server) = self.server else { return };
        self.routes.send_if_modified(|routes| match route {
            Some(route) => routes.insert(server, route) != Some(route),
            None => routes.remove(&server).is_some(),
        });
    }
}

impl Drop for Mark {
    fn drop(&mut self) {
        self.set(None);
    }
}
