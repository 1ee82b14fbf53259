//! Checks before a validation, since the CA counts each one that fails.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_common::dns::resolve::{ResolveError, Resolver};
use coracle_http::Io;
use coracle_http::client::{Http1Options, http1_once};
use coracle_routes::challenges::{CHECK_HEADER, PATH, PORT};
use http::Request;
use http::header::HOST;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::order::Failure;

const TIMEOUT: Duration = Duration::from_secs(2);
/// In bytes.
const MAX_RESPONSE: usize = 4096;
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
    let Ok(Ok(stream)) = connect.await else { return Token::Unreachable };
    tokio::time::timeout(TIMEOUT, exchange(Box::new(stream), token, entry)).await.unwrap_or(Token::Missing)
}

async fn exchange(io: Io, token: &str, entry: &str) -> Token {
    let (host, expected) = entry.split_once(' ').unwrap_or_default();
    let request = Request::get(format!("{PATH}{token}")).header(HOST, host).header(CHECK_HEADER, "1");
    let Ok(request) = request.body(Body::empty()) else { return Token::Missing };
    match http1_once(Http1Options::new(), io, request).await {
        Ok((response, _connection)) => match Body::new(response.into_body()).collect(MAX_RESPONSE).await {
            Ok(body) if body == expected => Token::Served,
            _ => Token::Missing,
        },
        Err(error) if error.is_parse() => Token::Missing,
        // A node that expects the PROXY protocol from this address closes without a response.
        Err(_) => Token::Unreachable,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn only_the_expected_body_counts_as_served() {
        for (response, expected) in [
            ("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nkey", Token::Served),
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nkey\r\n0\r\n\r\n", Token::Served),
            ("HTTP/1.1 404 Not Found\r\n\r\nno such key", Token::Missing),
            ("", Token::Unreachable),
        ] {
            let (near, mut far) = tokio::io::duplex(MAX_RESPONSE);
            let responding = async move {
                let mut request = String::new();
                while !request.ends_with("\r\n\r\n") {
                    request.push(far.read_u8().await.unwrap().into());
                }
                far.write_all(response.as_bytes()).await.unwrap();
                request
            };
            let (state, request) = tokio::join!(exchange(Box::new(near), "token", "shop.test key"), responding);
            assert_eq!(state, expected, "{response}");
            assert!(request.contains(CHECK_HEADER.as_str()), "{request}");
        }
    }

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
