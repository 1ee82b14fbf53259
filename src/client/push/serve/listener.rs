//! The registry's port on both loopback addresses, and its connections.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::{Body, BoxError};
use coracle_http::listener::Connections;
use coracle_http::places::{ConnectionLimits, ConnectionSlot, Rank};
use coracle_http::server::{self, Service};
use futures::FutureExt;
use nix::errno::Errno;
use tokio::net::{TcpListener, TcpStream};

use super::guard::Connection;
use super::{Registry, peer};

/// Admitted users are members, so that the connections of other users cannot displace theirs.
const CONNECTIONS: ConnectionLimits = ConnectionLimits { handshakes: 128, callers: 16, members: 256 };
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// How many free IPv4 ports are tried for one that is also free in IPv6.
const FREE_PORT_ATTEMPTS: usize = 16;

/// Why the port cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("another program listens on {0}; choose another --port, or --port 0 for any free one")]
    InUse(SocketAddr),
    #[error("cannot listen on {address}; choose another --port")]
    Failed { address: SocketAddr, source: io::Error },
}

/// A port of `localhost`. Clients resolve that name to either address, so neither may be left to another user.
pub struct Listener {
    port: u16,
    sockets: Vec<TcpListener>,
}

impl Listener {
    /// Port 0 stands for any free one.
    ///
    /// # Errors
    /// The port is in use at one of the addresses, or is reserved for root.
    pub async fn bind(port: u16) -> Result<Listener, ListenError> {
        let mut attempts = 1;
        loop {
            match Listener::bind_both(port).await {
                Err(ListenError::InUse(_)) if port == 0 && attempts < FREE_PORT_ATTEMPTS => attempts += 1,
                outcome => return outcome,
            }
        }
    }

    async fn bind_both(port: u16) -> Result<Listener, ListenError> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let first = TcpListener::bind(address).await.map_err(|error| ListenError::at(address, error))?;
        let port = first.local_addr().map_err(|error| ListenError::at(address, error))?.port();
        let mut sockets = vec![first];
        let address = SocketAddr::from((Ipv6Addr::LOCALHOST, port));
        match TcpListener::bind(address).await {
            Ok(second) => sockets.push(second),
            Err(error) if lacks_ipv6(&error) => {}
            Err(error) => return Err(ListenError::at(address, error)),
        }
        Ok(Listener { port, sockets })
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Serves until the future is dropped.
    pub async fn serve(self, registry: Registry) {
        let registry = Arc::new(registry);
        // A connection that fails concerns only its client, which reports that itself.
        let serve = |stream, peer, slot| serve_connection(registry.clone(), stream, peer, slot).map(drop).boxed();
        let accept = async |socket| Connections::new(CONNECTIONS).accept(socket, &serve).await;
        futures::future::join_all(self.sockets.iter().map(accept)).await;
    }
}

impl ListenError {
    fn at(address: SocketAddr, source: io::Error) -> ListenError {
        match source.kind() {
            ErrorKind::AddrInUse => ListenError::InUse(address),
            _ => ListenError::Failed { address, source },
        }
    }
}

fn lacks_ipv6(error: &io::Error) -> bool {
    matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::EADDRNOTAVAIL | Errno::EAFNOSUPPORT))
}

/// A client that tries TLS first gets a plain 400 at once, from which it concludes that the registry speaks HTTP.
async fn serve_connection(
    registry: Arc<Registry>,
    stream: TcpStream,
    client: SocketAddr,
    slot: Arc<ConnectionSlot>,
) -> Result<(), BoxError> {
    stream.set_nodelay(true)?;
    let local = stream.local_addr()?;
    let owner = coracle_tasks::spawn_blocking(move || peer::owner(client, local)).await?;
    let is_admitted = owner.is_some_and(|uid| uid == 0 || registry.users.contains(&uid));
    slot.promote(if is_admitted { Rank::Member } else { Rank::Stranger });
    let connection = Connection { local: local.ip(), is_admitted };
    let service = Service::new(move |request| registry.clone().respond(request.map(Body::new), connection));
    let mut options = server::http1_options(Some(HEAD_TIMEOUT));
    Ok(server::http1(options.keep_alive(is_admitted), Box::new(stream), service).await?)
}
