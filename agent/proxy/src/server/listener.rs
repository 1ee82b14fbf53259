//! Accepts the connections of one port, and drains them.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use coracle_tasks::Task;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::opening::Arrival;
use super::workers::Worker;
use super::{connection, keep_alive};
use crate::gauge::Level;
use crate::metrics::Event;
use crate::options::{Options, contains};
use crate::proxy::Shared;
use crate::work::Overload;

/// After running out of descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A port that is served. Dropping it stops accepting and lets the connections finish their requests.
pub struct Serving {
    listener: Arc<Listener>,
    acceptor: Option<JoinHandle<()>>,
}

/// What the connections of one socket share.
pub(crate) struct Listener {
    pub shared: Arc<Shared>,
    pub port: u16,
    /// Connections end after their requests.
    pub draining: CancellationToken,
    /// Connections end now.
    pub closing: CancellationToken,
    connections: TaskTracker,
}

impl Serving {
    pub(crate) fn start(shared: Arc<Shared>, port: u16, socket: std::net::TcpListener) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        // Accepted sockets inherit it.
        keep_alive(&socket)?;
        let worker = shared.workers.choose()?;
        let _runtime = worker.runtime.enter();
        let socket = TcpListener::from_std(socket)?;
        let (draining, closing) = (CancellationToken::new(), CancellationToken::new());
        let listener = Arc::new(Listener { shared, port, draining, closing, connections: TaskTracker::new() });
        let task = Task::IngressProxy
            .owned()
            .about("listener")
            .run_with((listener.clone(), socket, worker.clone()), |(listener, socket, worker)| {
                Box::pin(accept(listener.clone(), socket, worker.clone()))
            });
        let acceptor = worker.runtime.spawn(task);
        Ok(Self { listener, acceptor: Some(acceptor) })
    }

    /// Closes this copy of the socket. Another process that has one goes on accepting.
    pub async fn stop_accepting(&mut self) {
        if let Some(acceptor) = self.acceptor.take() {
            acceptor.abort();
            let _ = acceptor.await;
        }
    }

    /// Stops accepting, ends each connection after its requests, and closes those that remain after `timeout`.
    pub async fn drain(mut self, timeout: Duration) {
        self.stop_accepting().await;
        self.listener.draining.cancel();
        self.listener.connections.close();
        if tokio::time::timeout(timeout, self.listener.connections.wait()).await.is_err() {
            self.listener.closing.cancel();
        }
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        if let Some(acceptor) = &self.acceptor {
            acceptor.abort();
        }
        self.listener.draining.cancel();
    }
}

async fn accept(listener: Arc<Listener>, socket: &TcpListener, own: Arc<Worker>) {
    loop {
        match socket.accept().await {
            Ok((stream, peer)) => dispatch(&listener, &own, stream, peer.ip().to_canonical()),
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            // The owner of the socket has shut it down.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
            Err(error) => {
                listener.shared.metrics.warn("failed to accept a connection", None, &error);
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

fn dispatch(listener: &Arc<Listener>, own: &Arc<Worker>, stream: TcpStream, peer: IpAddr) {
    let shared = &listener.shared;
    let worker = shared.workers.choose().unwrap_or_else(|_| own.clone());
    let entrance = shared.entrance(listener.port).unwrap_or_default();
    if !entrance.admits(shared, peer) || shared.bypasses_service(listener.port, &stream, peer) {
        return;
    }
    let client = client_key(&shared.options, peer).filter(|_| !entrance.stands_for_many(peer));
    if !shared.admission.has_memory(shared.gauge.admit(), client) {
        shared.metrics.warn("refused a connection", None, &Overload::ProxyMemory);
        return shared.metrics.count(Event::ConnectionLimit);
    }
    if !shared.admission.enter(&shared.options, client) {
        return shared.metrics.count(Event::ConnectionLimit);
    }
    worker.connections.fetch_add(1, Relaxed);
    entrance.connections.fetch_add(1, Relaxed);
    let tracked = listener.connections.token();
    let (port, listener) = (listener.port, listener.clone());
    let slot = Slot { port, listener, worker: worker.clone(), entrance, client, _tracked: tracked };
    let _runtime = worker.runtime.enter();
    // A socket reports readiness to the runtime that registered it.
    let stream = if Arc::ptr_eq(&worker, own) { Ok(stream) } else { stream.into_std().and_then(TcpStream::from_std) };
    if let Ok(stream) = stream {
        worker.runtime.spawn(connection::serve(slot, stream, peer));
    }
}

/// What the limit for one client counts by. A trusted proxy stands for many clients.
fn client_key(options: &Options, peer: IpAddr) -> Option<IpAddr> {
    if contains(&options.proxy_protocol_from, peer) || contains(&options.forwarded_headers_from, peer) {
        return None;
    }
    Some(coracle_http::places::network(peer))
}

/// Counts open connections.
#[derive(Default)]
pub(crate) struct Admission(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    all: usize,
    by_client: HashMap<IpAddr, usize>,
}

impl Admission {
    pub(crate) fn open(&self) -> usize {
        self.0.lock().all
    }

    /// A shortage does not shut out the others if one client holds most connections.
    fn has_memory(&self, level: Level, client: Option<IpAddr>) -> bool {
        if level != Level::Short {
            return level == Level::Ample;
        }
        let counts = self.0.lock();
        counts.by_client.iter().any(|(other, count)| *count > counts.all / 2 && Some(*other) != client)
    }

    fn enter(&self, options: &Options, client: Option<IpAddr>) -> bool {
        let mut counts = self.0.lock();
        if counts.all >= options.limits.connections {
            return false;
        }
        if let Some(client) = client {
            let count = counts.by_client.entry(client).or_default();
            if *count >= options.limits.connections_per_client {
                return false;
            }
            *count += 1;
        }
        counts.all += 1;
        true
    }

    fn leave(&self, client: Option<IpAddr>) {
        let mut counts = self.0.lock();
        counts.all -= 1;
        if let Some(client) = client
            && let Some(count) = counts.by_client.remove(&client)
            && count > 1
        {
            counts.by_client.insert(client, count - 1);
        }
    }
}

/// The place of one connection in the limits and in a drain.
pub(crate) struct Slot {
    /// The key in the table.
    pub port: u16,
    pub entrance: Arc<crate::entrance::Entrance>,
    pub listener: Arc<Listener>,
    pub worker: Arc<Worker>,
    client: Option<IpAddr>,
    _tracked: TaskTrackerToken,
}

impl Slot {
    /// Moves the connection of another proxy to the port and the limit of its client. Returns whether that limit admits it.
    pub(super) fn reassign(&mut self, arrival: &Arrival) -> bool {
        let shared = &self.listener.shared;
        let client = (!arrival.is_trusted).then(|| coracle_http::places::network(arrival.client.ip()));
        if !shared.admission.has_memory(shared.gauge.level(), client)
            || !shared.admission.enter(&shared.options, client)
        {
            return false;
        }
        shared.admission.leave(std::mem::replace(&mut self.client, client));
        self.entrance.connections.fetch_sub(1, Relaxed);
        self.port = arrival.port;
        self.entrance = shared.entrance(arrival.port).unwrap_or_default();
        self.entrance.connections.fetch_add(1, Relaxed);
        true
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.worker.connections.fetch_sub(1, Relaxed);
        self.entrance.connections.fetch_sub(1, Relaxed);
        self.listener.shared.admission.leave(self.client);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_fills_the_memory_does_not_shut_out_the_others() {
        let (admission, options) = (Admission::default(), Options::default());
        let [greedy, second, third] = [1, 2, 3].map(|host| Some(IpAddr::from([192, 0, 2, host])));
        for client in [greedy, greedy, second] {
            assert!(admission.enter(&options, client));
        }
        let admitted = |level| [greedy, second, third].map(|client| admission.has_memory(level, client));
        assert_eq!(admitted(Level::Ample), [true; 3]);
        assert_eq!(admitted(Level::Short), [false, true, true]);
        assert_eq!(admitted(Level::Exhausted), [false; 3]);
        assert!(admission.enter(&options, third));
        assert_eq!(admitted(Level::Short), [false; 3]);
    }
}
