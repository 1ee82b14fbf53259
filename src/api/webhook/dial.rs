//! From what a server is called to a connection. The server finds endpoints of Services in its store: it needs neither the cluster's
//! DNS nor a service proxy of its own.

use super::endpoints::{self, Endpoints, Pod, is_reachable};
use coracle_common::dns::resolve::Resolver;
use coracle_http::Io;
use coracle_http::connect::Connector;
use coracle_http::proxy::Proxies;
use coracle_storage::objects::Objects;
use futures::future::BoxFuture;
use rand::seq::SliceRandom;
use rustls::ClientConfig;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::net::TcpStream;

/// How long one address has to accept a connection before the next is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Addresses of a target that are tried.
const ATTEMPTS: usize = 3;

/// A connection and the address that took it; none behind a proxy.
pub type Dialed = (Io, Option<SocketAddr>);

/// Where a connection leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    Service { namespace: String, name: String, port: u16 },
    Host { host: String, port: u16 },
}

/// The way to pods for a server that is not in their network itself: through their nodes.
pub trait PodNetwork: Send + Sync {
    /// Whether this machine is in the pods' network.
    fn is_here(&self) -> bool;

    /// Where this machine reaches an address of a pod. The two differ for a `hostNetwork` pod behind NAT.
    fn resolve(&self, _pod: &Pod, ip: IpAddr) -> IpAddr {
        ip
    }

    /// Connects to a port of a pod.
    fn connect<'a>(&'a self, pod: &'a Pod, port: u16) -> BoxFuture<'a, Result<Io, String>>;
}

/// Makes connections. Cheap to clone.
#[derive(Clone)]
pub struct Dialer {
    objects: Objects,
    resolver: Resolver,
    pods: Arc<OnceLock<Arc<dyn PodNetwork>>>,
    proxies: Arc<OnceLock<Arc<Proxies>>>,
}

impl Dialer {
    /// Finds Services in `objects` and other names with `resolver`.
    pub fn new(objects: Objects, resolver: Resolver) -> Dialer {
        Dialer { objects, resolver, pods: Arc::default(), proxies: Arc::default() }
    }

    /// Says how pods are reached; only the first call counts. Before that they are reached directly.
    pub fn set_pod_network(&self, pods: Arc<dyn PodNetwork>) {
        // A second one would mean two starts of the same server.
        let _ = self.pods.set(pods);
    }

    /// Sets the proxies for hosts; only the first call counts. Services never use one.
    pub fn set_proxies(&self, proxies: Arc<Proxies>) {
        let _ = self.proxies.set(proxies);
    }

    /// As [`Dialer::dial`], but through the proxy for HTTPS if one applies. `tls` is for a proxy that needs it.
    pub(crate) async fn dial_https(
        &self,
        target: &Target,
        first: Option<SocketAddr>,
        tls: &Arc<ClientConfig>,
    ) -> Result<Dialed, String> {
        if let (Target::Host { host, port }, Some(proxies)) = (target, self.proxies.get()) {
            let address = host_and_port(host, *port);
            let url = format!("https://{address}").parse().map_err(|error| format!("dial tcp {address}: {error}"))?;
            if let Some(proxy) = proxies.find(&url).map_err(|error| error.to_string())? {
                let connector = Connector::new(Arc::new(self.resolver.clone()), proxies.clone(), tls.clone());
                let tunnel = connector.tunnel(proxy, &address).await;
                return tunnel.map(|stream| (stream, None)).map_err(|error| format!("proxyconnect {proxy}: {error}"));
            }
        }
        self.dial(target, first).await
    }

    /// Where Services are looked up.
    pub fn objects(&self) -> &Objects {
        &self.objects
    }

    async fn lookup(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, String> {
        let shown = host_and_port(host, port);
        self.resolver.resolve(&shown).await.map_err(|error| format!("dial tcp: lookup {host}: {error}"))
    }

    /// Connects to one of the addresses of a target. Of the endpoints of a Service, `first` is tried first.
    ///
    /// # Errors
    /// There is none, or none of them takes the connection.
    pub async fn dial(&self, target: &Target, first: Option<SocketAddr>) -> Result<Dialed, String> {
        let addresses: Vec<(SocketAddr, Option<Pod>)> = match target {
            Target::Service { namespace, name, port } => {
                match endpoints::of_service(&self.objects, namespace, name, *port).map_err(|why| why.to_string())? {
                    Endpoints::Addresses(mut ready) => {
                        ready.shuffle(&mut rand::rng());
                        if let Some(at) = ready.iter().position(|ready| Some(ready.address) == first) {
                            ready.swap(0, at);
                        }
                        ready.into_iter().map(|ready| (ready.address, ready.pod)).collect()
                    }
                    // The name is anybody's to write, as endpoints are.
                    Endpoints::Name(host) => {
                        let found = self.lookup(&host, *port).await?;
                        plain(found.into_iter().filter(|address| is_reachable(&address.ip())).collect())
                    }
                }
            }
            Target::Host { host, port } => plain(self.lookup(host, *port).await?),
        };
        let mut last = "no addresses".to_owned();
        for (address, pod) in addresses.into_iter().take(ATTEMPTS) {
            let connection = reach(self.pods.get().map(Arc::as_ref), address, pod.as_ref());
            match tokio::time::timeout(CONNECT_TIMEOUT, connection).await {
                Ok(Ok(stream)) => return Ok((stream, Some(address))),
                Ok(Err(why)) => last = format!("dial tcp {address}: {why}"),
                Err(_) => last = format!("dial tcp {address}: i/o timeout"),
            }
        }
        Err(last)
    }
}

/// Connects to an address that may be a pod's.
///
/// # Errors
/// Nobody takes the connection.
pub async fn reach(network: Option<&dyn PodNetwork>, address: SocketAddr, pod: Option<&Pod>) -> Result<Io, String> {
    match (network, pod) {
        (Some(pods), Some(pod)) if pods.is_here() => {
            connect(SocketAddr::new(pods.resolve(pod, address.ip()), address.port())).await
        }
        (Some(pods), Some(pod)) => pods.connect(pod, address.port()).await,
        _ => connect(address).await,
    }
}

fn host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn plain(addresses: Vec<SocketAddr>) -> Vec<(SocketAddr, Option<Pod>)> {
    addresses.into_iter().map(|address| (address, None)).collect()
}

async fn connect(address: SocketAddr) -> Result<Io, String> {
    // `connection refused` instead of `Connection refused (os error 111)`.
    let text = |error: std::io::Error| {
        format!("connect: {}", error.to_string().split(" (os error").next().unwrap_or_default().to_lowercase())
    };
    let stream = TcpStream::connect(address).await.map_err(text)?;
    // Calls are one small write and one small answer.
    let _ = stream.set_nodelay(true);
    Ok(Box::new(stream))
}
