//! One server of the host's resolv.conf, queried by hickory-resolver.
//!
//! Each server has a resolver of its own: the library's pool neither continues after REFUSED or SERVFAIL, as glibc does, nor
//! knows the interface of a link-local server.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::time::{Duration, Instant};

use hickory_proto::rr::Name;
use hickory_resolver::config::{LookupIpStrategy, NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::{RuntimeProvider, TokioRuntimeProvider};
use hickory_resolver::net::{DnsError, NetError};
use parking_lot::Mutex;

use crate::dns::resolv_conf::ResolvConf;

/// Responses that are cached, and for how long at most.
const CACHE_ENTRIES: u64 = 64;
const MAX_TTL: Duration = Duration::from_secs(30);
const MAX_NEGATIVE_TTL: Duration = Duration::from_secs(5);
/// A server is tried last while its oldest query without a response has an age in this range.
const SILENT: std::ops::Range<Duration> = Duration::from_secs(1)..Duration::from_secs(60);

/// Why a server gave no result.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// It responded with an error.
    #[error("the name server {0} responded with {1}")]
    Rejected(IpAddr, &'static str),
    /// It did not respond.
    #[error("the name server {0} is unreachable: {1}")]
    Unreachable(IpAddr, String),
}

/// A server.
#[derive(Debug)]
pub struct NameServer {
    ip: IpAddr,
    resolver: hickory_resolver::Resolver<Scoped>,
    /// Set before a query, so that it also counts when the caller gives up first.
    waiting_since: Mutex<Option<Instant>>,
}

impl NameServer {
    pub fn new(address: SocketAddr, conf: &ResolvConf) -> Result<Self, Failure> {
        let ip = address.ip();
        let mut server = if conf.tcp { NameServerConfig::tcp(ip) } else { NameServerConfig::udp_and_tcp(ip) };
        server.connections.iter_mut().for_each(|connection| connection.port = address.port());
        let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
        let provider = Scoped { tokio: TokioRuntimeProvider::new(), server: address };
        let mut builder = hickory_resolver::Resolver::builder_with_config(config, provider);
        let options = builder.options_mut();
        options.timeout = conf.timeout;
        // The number of retries: the caller repeats over all servers.
        options.attempts = 0;
        options.edns0 = false;
        options.ip_strategy = if conf.no_aaaa { LookupIpStrategy::Ipv4Only } else { LookupIpStrategy::Ipv4AndIpv6 };
        options.use_hosts_file = ResolveHosts::Never;
        // A port that the library draws could be a node port.
        options.os_port_selection = true;
        options.cache_size = CACHE_ENTRIES;
        (options.positive_max_ttl, options.negative_max_ttl) = (Some(MAX_TTL), Some(MAX_NEGATIVE_TTL));
        let resolver = builder.build().map_err(|error| Failure::Unreachable(ip, error.to_string()))?;
        Ok(Self { ip, resolver, waiting_since: Mutex::new(None) })
    }

    pub fn is_silent(&self) -> bool {
        self.waiting_since.lock().is_some_and(|since| SILENT.contains(&since.elapsed()))
    }

    /// The addresses of an absolute name; none when the server denies it.
    pub async fn lookup(&self, name: &Name) -> Result<Vec<IpAddr>, Failure> {
        {
            let mut since = self.waiting_since.lock();
            *since = since.filter(|since| since.elapsed() < SILENT.end).or_else(|| Some(Instant::now()));
        }
        let result = match self.resolver.lookup_ip(name.clone()).await {
            Ok(found) => Ok(found.iter().collect()),
            Err(error) if error.is_no_records_found() => Ok(Vec::new()),
            Err(NetError::Dns(DnsError::ResponseCode(code))) => {
                Err(Failure::Rejected(self.ip, crate::dns::wire::code_label(code)))
            }
            Err(error) => return Err(Failure::Unreachable(self.ip, error.to_string())),
        };
        *self.waiting_since.lock() = None;
        result
    }
}

/// Sockets that are connected to the server's whole address. That sets the interface of a link-local one, and reports a closed
/// port at once.
#[derive(Clone)]
struct Scoped {
    tokio: TokioRuntimeProvider,
    server: SocketAddr,
}

type Opening<T> = Pin<Box<dyn Send + Future<Output = io::Result<T>>>>;

impl RuntimeProvider for Scoped {
    type Handle = <TokioRuntimeProvider as RuntimeProvider>::Handle;
    type Timer = <TokioRuntimeProvider as RuntimeProvider>::Timer;
    type Udp = tokio::net::UdpSocket;
    type Tcp = <TokioRuntimeProvider as RuntimeProvider>::Tcp;

    fn create_handle(&self) -> Self::Handle {
        self.tokio.create_handle()
    }

    fn connect_tcp(&self, _: SocketAddr, local: Option<SocketAddr>, timeout: Option<Duration>) -> Opening<Self::Tcp> {
        self.tokio.connect_tcp(self.server, local, timeout)
    }

    fn bind_udp(&self, local: SocketAddr, _: SocketAddr) -> Opening<Self::Udp> {
        let server = self.server;
        Box::pin(async move {
            let socket = tokio::net::UdpSocket::bind(local).await?;
            socket.connect(server).await?;
            Ok(socket)
        })
    }
}
