//! The interface of the data plane.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use coracle_common::evidence::responses::Responses;
use coracle_routes::table::{Change, Name, Target};
use coracle_tasks::fair::Lane;
use parking_lot::{Mutex, RwLock};

use crate::entrance::{Entrance, PrivatePorts};
use crate::filters::{Limiter, MAX_MIRRORS, Passwords};
use crate::gauge::Gauge;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::queue::Queue;
use crate::router::{Linked, Linker, Router};
use crate::server::passing::Peers;
use crate::server::{Admission, Passthroughs, Serving, TlsServer, Workers};
use crate::traefik::Telemetry;
use crate::upstream::{Connections, Registry, Resolver, is_permitted};

/// Serves a table on threads of its own, which start as ports and connections need them. Clones are the same proxy.
#[derive(Clone)]
pub struct Proxy(pub(crate) Arc<Shared>);

/// The state of all ports.
pub(crate) struct Shared {
    pub options: Options,
    router: RwLock<Arc<Router>>,
    pub entrances: RwLock<Vec<Arc<Entrance>>>,
    pub private_ports: RwLock<PrivatePorts>,
    linked: Mutex<Linked>,
    pub registry: Mutex<Registry>,
    pub connections: Connections,
    pub resolver: Resolver,
    pub workers: Workers,
    pub admission: Admission,
    pub tls: TlsServer,
    pub passthroughs: Passthroughs,
    pub peers: Peers,
    /// Whether a route has needed a Secret that this node lacks, so that requests must be routed once more.
    pub has_withheld_routes: AtomicBool,
    pub passwords: Passwords,
    /// For requests that take long to match or rewrite.
    pub matching: Queue,
    pub limiter: Limiter,
    pub gauge: Arc<Gauge>,
    pub memory: Mutex<crate::memory::Usage>,
    /// Whether a route has needed the spelling of header names, which costs each request an allocation.
    pub keeps_case: AtomicBool,
    pub mirrors: Lane,
    pub metrics: Metrics,
    pub telemetry: Telemetry,
}

impl Shared {
    pub(crate) fn router(&self) -> Arc<Router> {
        self.router.read().clone()
    }
}

impl Proxy {
    /// A proxy with an empty table.
    pub fn new(options: Options) -> Self {
        Self(Arc::new(Shared {
            router: RwLock::default(),
            entrances: RwLock::default(),
            private_ports: RwLock::default(),
            linked: Mutex::default(),
            registry: Mutex::default(),
            connections: Connections::default(),
            resolver: Resolver::new(&options),
            workers: Workers::default(),
            admission: Admission::default(),
            tls: TlsServer::default(),
            passthroughs: Passthroughs::default(),
            peers: Peers::default(),
            has_withheld_routes: AtomicBool::new(false),
            matching: Queue::default(),
            limiter: Limiter::default(),
            gauge: Arc::new(Gauge::new(options.memory.clone())),
            memory: Mutex::default(),
            keeps_case: AtomicBool::new(false),
            passwords: Passwords::default(),
            mirrors: Lane::new(MAX_MIRRORS),
            metrics: Metrics::default(),
            telemetry: Telemetry::default(),
            options,
        }))
    }

    /// The changes that `produce` passes to its argument apply together, to the next request of every connection. Requests in
    /// progress and tunnels keep their routes.
    pub fn change_table(&self, produce: impl FnOnce(&mut dyn FnMut(Change))) {
        let (mut linked, mut registry) = (self.0.linked.lock(), self.0.registry.lock());
        let mut linker = Linker { linked: &mut linked, registry: &mut registry, metrics: &self.0.metrics };
        let mut router = Router::clone(&self.0.router());
        produce(&mut |change| linker.apply(&mut router, change));
        self.0.keeps_case.store(linker.registry.keeps_case, Ordering::Relaxed);
        self.0.has_withheld_routes.store(linker.linked.has_withheld_routes, Ordering::Relaxed);
        let previous = std::mem::replace(&mut *self.0.router.write(), Arc::new(router));
        drop(previous);
        linker.prune();
        self.0.telemetry.count_reload();
    }

    /// May precede the table that names the target. An empty list forgets it. Loopback and link-local addresses are omitted.
    pub fn set_endpoints(&self, target: &Target, mut endpoints: Vec<SocketAddr>) {
        endpoints.retain(|endpoint| is_permitted(endpoint.ip()));
        self.0.resolver.nodes.observe(target, &endpoints);
        self.0.registry.lock().set_endpoints(target, endpoints);
    }

    /// Replaces the endpoints that are used only without others. Requests that wait for one move, where that is safe.
    pub fn set_unreachable(&self, addresses: BTreeSet<IpAddr>) {
        self.0.registry.lock().set_unreachable(addresses);
    }

    /// Breaks all connections to these endpoints.
    pub fn disconnect(&self, addresses: &BTreeSet<IpAddr>) {
        self.0.connections.sever(addresses);
    }

    /// Replaces the addresses of the Services that lead to proxies. No stream is forwarded to them.
    pub fn set_frontends(&self, addresses: BTreeSet<SocketAddr>) {
        *self.0.resolver.nodes.frontends.write() = addresses;
    }

    /// Accepts connections for the table's entry `port`.
    ///
    /// # Errors
    /// When the socket is unusable or no thread can be started.
    pub fn serve(&self, port: u16, listener: std::net::TcpListener) -> io::Result<Serving> {
        Serving::start(self.0.clone(), port, listener)
    }

    /// The Secrets of the certificates that clients get for a server name. For an empty one, they are those of any name without a
    /// site of its own.
    pub fn certificates(&self, port: u16, name: &str) -> Vec<Name> {
        let router = self.0.router();
        router.terms(port, name, router.handshake(port, name).1, None).secrets(name)
    }

    /// What the backends of the table have responded.
    pub fn responses(&self) -> Vec<Responses> {
        self.0.metrics.responses()
    }

    /// The metrics in the text format of Prometheus.
    pub fn metrics(&self) -> String {
        self.0.metrics.prune();
        self.0.metrics.text(self.0.admission.open())
    }
}
