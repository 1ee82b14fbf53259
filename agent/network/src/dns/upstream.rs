//! Upstream servers: which of them a `forward` directive names, in which order they are tried, and their health.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use rand::seq::SliceRandom;

use super::corefile::{Directive, Problem, Zones};
use super::{PORT, exchange, metrics};

/// CoreDNS's limit for one `forward`.
const MAX_SERVERS: usize = 15;
/// Least time between two health checks of a server.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Where the names of a zone go.
#[derive(Debug)]
pub struct Forward {
    /// Keeps apart the cached responses of different directives, and of different versions of one.
    pub id: usize,
    /// The servers.
    pub servers: Servers,
    /// `force_tcp`.
    pub tcp: bool,
    zone: Name,
    except: Zones,
    policy: Policy,
}

/// See [`Forward`].
#[derive(Debug)]
pub enum Servers {
    /// Those of the host's resolv.conf.
    Host,
    /// This responder, which in a Corefile is also the loopback address.
    Own,
    /// These.
    Listed(Vec<Arc<Server>>),
}

#[derive(Debug)]
enum Policy {
    Sequential,
    Random,
    RoundRobin(AtomicUsize),
}

impl Forward {
    /// All names go to the host's servers, in the order in which the host itself tries them.
    pub fn to_host() -> Self {
        let (zone, except) = (Name::root(), Zones::default());
        Self { id: 0, servers: Servers::Host, tcp: false, zone, except, policy: Policy::Sequential }
    }

    /// Parses `forward ZONE SERVER...`, without its options.
    pub fn parse(directive: &Directive, own: &[IpAddr]) -> Result<Self, Problem> {
        static NEXT_ID: AtomicUsize = AtomicUsize::new(1);
        let arguments = directive.arguments();
        let Some((zone, targets)) = arguments.split_first().filter(|(_, it)| (1..=MAX_SERVERS).contains(&it.len()))
        else {
            return Err(directive.problem(format!("expected a zone and 1 to {MAX_SERVERS} servers")));
        };
        let forward =
            Self { id: NEXT_ID.fetch_add(1, Ordering::Relaxed), zone: directive.zone(zone)?, ..Self::to_host() };
        if targets == ["/etc/resolv.conf"] {
            return Ok(forward);
        }
        let mut servers = Vec::new();
        for target in targets {
            let bare = target.strip_prefix("dns://").unwrap_or(target);
            let address = bare.parse().or_else(|_| bare.parse().map(|ip: IpAddr| SocketAddr::new(ip, PORT)));
            let expected = "expected IP[:PORT] or /etc/resolv.conf alone; DNS over TLS is not supported";
            let address: SocketAddr = address.map_err(|_| directive.problem(format!("{target:.80}: {expected}")))?;
            if address.port() != PORT || !(address.ip().is_loopback() || own.contains(&address.ip())) {
                servers.push(Server::new(address));
            }
        }
        let servers = if servers.is_empty() { Servers::Own } else { Servers::Listed(servers) };
        Ok(Self { servers, policy: Policy::Random, ..forward })
    }

    /// Applies an option.
    pub fn set(&mut self, option: &Directive) -> Result<(), Problem> {
        match (option.name(), option.arguments().as_slice()) {
            ("except", zones @ [_, ..]) => self.except.0.extend(option.zones(zones)?.0),
            ("force_tcp", []) => self.tcp = true,
            // The default.
            ("prefer_udp", []) => {}
            ("policy", ["sequential"]) => self.policy = Policy::Sequential,
            ("policy", ["random"]) => self.policy = Policy::Random,
            ("policy", ["round_robin"]) => self.policy = Policy::RoundRobin(AtomicUsize::new(0)),
            _ => return Err(option.problem("expected except, force_tcp, prefer_udp or policy")),
        }
        Ok(())
    }

    /// Whether the name goes here.
    pub fn covers(&self, name: &Name) -> bool {
        self.zone.zone_of(name) && !self.except.contains(name)
    }

    /// Orders servers by the policy, with those that are down at the end.
    pub fn order(&self, servers: &mut [Arc<Server>]) {
        match &self.policy {
            Policy::Sequential => {}
            Policy::Random => servers.shuffle(&mut rand::rng()),
            Policy::RoundRobin(next) => {
                servers.rotate_left(next.fetch_add(1, Ordering::Relaxed) % servers.len().max(1))
            }
        }
        servers.sort_by_cached_key(|server| server.is_down());
    }
}

/// One upstream server.
#[derive(Debug)]
pub struct Server {
    /// Its address.
    pub address: SocketAddr,
    down: AtomicBool,
    checking: AtomicBool,
}

impl Server {
    /// A server that counts as healthy.
    pub fn new(address: SocketAddr) -> Arc<Self> {
        Arc::new(Self { address, down: AtomicBool::new(false), checking: AtomicBool::new(false) })
    }

    /// Whether the last exchange failed.
    pub fn is_down(&self) -> bool {
        self.down.load(Ordering::Relaxed)
    }

    /// Records the outcome of an exchange.
    pub fn set_down(&self, down: bool) {
        self.down.store(down, Ordering::Relaxed);
    }

    /// Starts a health check unless one runs. Only queries cause checks, so a dead server costs an idle node nothing.
    pub fn check(self: &Arc<Self>, tcp: bool) {
        if self.checking.swap(true, Ordering::AcqRel) {
            return;
        }
        let server = self.clone();
        coracle_tasks::spawn(async move {
            let mut query = Message::query();
            query.add_query(Query::query(Name::root(), RecordType::NS));
            query.metadata.recursion_desired = true;
            match exchange::exchange(server.address, query, tcp).await {
                Ok(_) => server.set_down(false),
                Err(_) => metrics::HEALTH_CHECK_FAILURES.add(&["forward", &server.address.to_string()]),
            }
            tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
            server.checking.store(false, Ordering::Release);
        });
    }
}
