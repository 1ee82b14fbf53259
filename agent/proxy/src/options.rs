//! The settings of a proxy.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use crate::gauge::ProcessMemory;

/// Receives each line of the access log (JSON, without a line end). It runs on the threads that serve, so it must not block.
pub type AccessLog = Arc<dyn Fn(&str) + Send + Sync>;

/// What stays the same while a proxy runs.
#[derive(Clone, Default)]
pub struct Options {
    pub access_log: Option<AccessLog>,
    /// Peers that may begin a connection with a PROXY protocol header.
    pub proxy_protocol_from: Vec<IpNet>,
    /// Clients whose `X-Forwarded-*`, `Forwarded` and `X-Real-IP` are kept.
    pub forwarded_headers_from: Vec<IpNet>,
    /// The DNS servers for external targets. Empty uses the host's resolver.
    pub name_servers: Vec<SocketAddr>,
    /// Completes names such as `web.shop` and `web.shop.svc` for `name_servers`.
    pub cluster_domain: String,
    pub limits: Limits,
    /// Without it, only `limits` bound the proxy's memory.
    pub memory: Option<Arc<dyn ProcessMemory>>,
}

/// What clients may occupy.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// On all ports together.
    pub connections: usize,
    /// From one IPv4 address or IPv6 /64, unless it is a trusted proxy.
    pub connections_per_client: usize,
    /// From accepting a connection to the end of its first request's headers.
    pub first_request: Duration,
    /// For a connection that neither completes the headers of a request nor takes a part of a response.
    pub idle: Duration,
    /// Replaces `idle` for a large response, which a player may pause, while less than half of the `connections` are open.
    pub download: Duration,
    /// Bytes for all bodies that are buffered or compressed.
    pub bodies: usize,
    /// Between two parts of a request's body. gRPC streams are exempt.
    pub request_body: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 16_384,
            connections_per_client: 4096,
            first_request: Duration::from_secs(30),
            // Load balancers in front commonly reuse a connection for 60 s.
            idle: Duration::from_secs(90),
            download: Duration::from_secs(12 * 3600),
            bodies: 64 << 20,
            request_body: Duration::from_secs(60),
        }
    }
}

/// The request line or status line with all headers, in bytes.
pub(crate) const MAX_HEAD: usize = 64 << 10;
/// What is buffered for one direction of a connection or stream, in bytes.
pub(crate) const MAX_BUFFER: usize = 128 << 10;
/// Concurrent streams on one HTTP/2 connection.
pub(crate) const MAX_STREAMS: u32 = 100;
/// The flow-control window of an HTTP/2 stream, in bytes.
pub(crate) const STREAM_WINDOW: u32 = 512 << 10;

pub(crate) fn contains(ranges: &[IpNet], address: IpAddr) -> bool {
    ranges.iter().any(|range| range.contains(&address))
}
