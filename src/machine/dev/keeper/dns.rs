//! The nodes' name server. It relays each query from the host's namespace, so a resolver on the host's loopback address works, and
//! so does a change of network or a VPN.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_common::dns::resolv_conf::{DEFAULT_FILE, ResolvConf};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use super::forwarder::RETRY_DELAY;

pub(super) const PORT: u16 = 53;
/// Further queries wait in the socket's buffer.
const MAX_QUERIES: usize = 256;
const MAX_DATAGRAM: usize = 65_535;
/// How long each of the host's servers may take.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The host's name servers at this moment.
pub(super) fn servers() -> Vec<SocketAddr> {
    ResolvConf::read(Path::new(DEFAULT_FILE)).servers
}

pub(super) async fn serve(socket: UdpSocket) {
    let socket = Arc::new(socket);
    let mut queries = JoinSet::new();
    let mut buffer = vec![0; MAX_DATAGRAM];
    loop {
        tokio::select! {
            Some(_) = queries.join_next() => {}
            received = socket.recv_from(&mut buffer), if queries.len() < MAX_QUERIES => match received {
                Ok((length, client)) => drop(queries.spawn(relay(socket.clone(), buffer[..length].to_vec(), client))),
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            },
        }
    }
}

async fn relay(socket: Arc<UdpSocket>, query: Vec<u8>, client: SocketAddr) {
    for server in servers() {
        if let Ok(Ok(response)) = tokio::time::timeout(TIMEOUT, exchange(server, &query)).await {
            let _ = socket.send_to(&response, client).await;
            return;
        }
    }
}

async fn exchange(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut response = Vec::with_capacity(MAX_DATAGRAM);
    socket.recv_buf(&mut response).await?;
    Ok(response)
}
