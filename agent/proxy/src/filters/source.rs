//! Whose request it is, for source ranges and limits.

use std::hash::{DefaultHasher, Hasher};
use std::net::{IpAddr, Ipv4Addr};

use coracle_routes::filter::{Dialect, Source};
use ipnet::IpNet;

use crate::headers::{self, X_FORWARDED_FOR};
use crate::options::contains;
use crate::server::Connection;
use crate::upstream::Outgoing;

/// Clients choose their headers, so the values share this many counters and cannot displace those of other routes.
const COUNTERS: u64 = 4096;

pub(super) fn is_allowed(ranges: &[IpNet], source: &Source, request: &Outgoing, connection: &Connection) -> bool {
    let is_listed = |client: &IpAddr| !client.is_unspecified() && contains(ranges, *client);
    let address = match source {
        // The proxies that only Traefik's settings trust are clients here, as they are there.
        Source::Client
            if request.dialect != Some(Dialect::Nginx) && !contains(connection.trusted_proxies(), connection.peer) =>
        {
            connection.peer
        }
        _ => address(source, request),
    };
    is_listed(&address) && request.clients.earlier.iter().all(is_listed)
}

/// The unspecified address if the request has none. A header's value is mapped to an address that stands for its counter.
pub(super) fn address(source: &Source, request: &Outgoing) -> IpAddr {
    // The last member is the peer, which this proxy has added.
    let forwarded = || {
        let members = headers::list(&request.headers, &X_FORWARDED_FOR).rev().skip(1);
        members.map(|member| Some(std::str::from_utf8(member).ok()?.parse::<IpAddr>().ok()?.to_canonical()))
    };
    let found = match source {
        Source::Client => return request.clients.last,
        Source::Depth(depth) => forwarded().nth(depth.saturating_sub(1) as usize).flatten(),
        Source::Excluding(ranges) => forwarded()
            .find(|member| {
                coracle_tasks::budget::checkpoint();
                member.is_none_or(|member| !contains(ranges, member))
            })
            .flatten(),
        Source::Header(name) => request.headers.get(name).map(|value| {
            let mut hasher = DefaultHasher::new();
            hasher.write(value.as_bytes());
            Ipv4Addr::from_bits((1 + hasher.finish() % COUNTERS) as u32).into()
        }),
    };
    found.unwrap_or(Ipv4Addr::UNSPECIFIED.into())
}
