//! Checks before a validation, since the CA counts each one that fails.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use coracle_common::dns::resolve::{ResolveError, Resolver};
use coracle_routes::challenges::{CHECK_HEADER, PATH, PORT};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::order::Failure;

const TIMEOUT: Duration = Duration::from_secs(2);
/// In bytes.
const MAX_RESPONSE: u64 = 4096;
/// Probes in progress. Each holds a socket, and takes all of [`TIMEOUT`] if a firewall drops its packets.
const MAX_PROBES: usize = 64;

/// A Ready node that serves port 80, or is about to.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Proxy {
    pub node: String,
    pub address: IpAddr,
    /// Whether the node has reported the port as open.
    pub is_listening: bool,
    /// Another program has port 80, and may forward or redirect the CA to port 443.
    pub is_behind_front: bool,
    /// From here, its address leads nowhere or to another machine.
    pub is_behind_nat: bool,
}

/// The state of a token on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Token {
    Served,
    Missing,
    /// The node listens, but a firewall or NAT keeps this server from it.
    Unreachable,
}

/// Fails for a host that does not exist. Its addresses are not compared with the nodes': they may be a router's or a load balancer's.
pub(super) async fn resolve(resolver: &Resolver, hosts: &[String]) -> Result<(), Failure> {
    let mut culprits = Vec::new();
    for host in hosts {
        // Behind an HTTP proxy this server may have no DNS for public names, so a failed query decides nothing.
        if let Err(ResolveError::Unknown(_)) = resolver.lookup(&format!("{host}.")).await {
            culprits.push(host.clone());
        }
    }
    let Some(host) = culprits.first() else { return Ok(()) };
    let cause = format!("{host} has no DNS record, so no certificate is ordered for it");
    Err(Failure { culprits, ..Failure::fault(cause, "create an A or AAAA record that leads to the nodes") })
}

/// The state of a token by node. `entry` is its value in the ConfigMap.
pub(super) async fn request_all(proxies: Vec<Proxy>, token: &str, entry: &str) -> Vec<(String, Token)> {
    let mut probes = Vec::new();
    for proxy in proxies {
        let (token, entry) = (token.to_owned(), entry.to_owned());
        probes.push(async move {
            let state = request(&proxy, &token, &entry).await;
            (proxy.node, state)
        });
    }
    run_bounded(probes).await
}

/// Runs at most [`MAX_PROBES`] at a time. The results are in the order of completion.
async fn run_bounded<T: Send + 'static>(probes: Vec<impl Future<Output = T> + Send + 'static>) -> Vec<T> {
    let (mut running, mut results) = (JoinSet::<T>::new(), Vec::new());
    for probe in probes {
        if running.len() == MAX_PROBES {
            results.extend(running.join_next().await.and_then(Result::ok));
        }
        running.spawn(probe);
    }
    results.extend(running.join_all().await);
    results
}

/// Requests a token as the CA will.
async fn request(proxy: &Proxy, token: &str, entry: &str) -> Token {
    let (host, body) = entry.split_once(' ').unwrap_or_default();
    if proxy.is_behind_front {
        return Token::Unreachable;
    }
    if !proxy.is_listening {
        return Token::Missing;
    }
    if proxy.is_behind_nat {
        return Token::Unreachable;
    }
    let connect = tokio::time::timeout(TIMEOUT, TcpStream::connect(SocketAddr::new(proxy.address, PORT)));
    let Ok(Ok(mut stream)) = connect.await else { return Token::Unreachable };
    let mut response = Vec::new();
    let exchange = async {
        let request =
            format!("GET {PATH}{token} HTTP/1.1\r\nHost: {host}\r\n{CHECK_HEADER}: 1\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        stream.take(MAX_RESPONSE).read_to_end(&mut response).await
    };
    let is_closed = tokio::time::timeout(TIMEOUT, exchange).await.is_ok();
    match response.ends_with(body.as_bytes()) {
        true => Token::Served,
        // A node that expects the PROXY protocol from this address closes without a response.
        false if is_closed && response.is_empty() => Token::Unreachable,
        false => Token::Missing,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn probes_overlap_up_to_the_bound() {
        let (active, all_started) = (Arc::new(AtomicUsize::new(0)), Arc::new(tokio::sync::Barrier::new(MAX_PROBES)));
        let probe = |_| {
            let (active, all_started) = (active.clone(), all_started.clone());
            async move {
                let count = active.fetch_add(1, Ordering::Relaxed) + 1;
                tokio::task::yield_now().await;
                all_started.wait().await;
                active.fetch_sub(1, Ordering::Relaxed);
                count
            }
        };
        let probes: Vec<_> = (0..3 * MAX_PROBES).map(probe).collect();
        let counts = tokio::time::timeout(Duration::from_secs(30), run_bounded(probes)).await.unwrap();
        assert_eq!((counts.len(), counts.iter().max()), (3 * MAX_PROBES, Some(&MAX_PROBES)));
    }
}
