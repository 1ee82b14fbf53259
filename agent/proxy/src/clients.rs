//! On whose behalf a request is made.
//!
//! A route can lead back to a proxy, which then sees a node as the client. So such a request names its earlier clients in a header
//! that no filter can change, and source ranges must admit all of them. A forged entry can only get its own request refused.

use std::net::IpAddr;

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::headers;

pub(crate) const HEADER: HeaderName = HeaderName::from_static("coracle-clients");

/// Stands for clients that a route hides from its backend. No source range admits it.
const HIDDEN: &str = "0.0.0.0";

#[derive(Clone)]
pub(crate) struct Clients {
    pub last: IpAddr,
    /// The latest first.
    pub earlier: Vec<IpAddr>,
}

/// Removes the header, and returns its entries: at most one for each pass.
pub(crate) fn take_earlier(request: &mut HeaderMap) -> Vec<IpAddr> {
    let entries = headers::list(request, &HEADER).take(headers::HOP_COUNTS.len());
    let earlier = entries.filter_map(|entry| std::str::from_utf8(entry).ok()?.parse().ok()).collect();
    request.remove(HEADER);
    earlier
}

impl Clients {
    pub(crate) fn all(&self, is_admitted: impl Fn(IpAddr) -> bool) -> bool {
        is_admitted(self.last) && self.earlier.iter().all(|client| !client.is_unspecified() && is_admitted(*client))
    }

    /// A backend that is not known to be a proxy learns the clients only if the `request` names the last one anyway.
    pub(crate) fn header(&self, request: &HeaderMap, is_proxy: bool) -> Option<HeaderValue> {
        let last = self.last.to_string();
        let is_named = |name| headers::list(request, &name).any(|entry| entry == last.as_bytes());
        if !(is_proxy || is_named(headers::X_REAL_IP) || is_named(headers::X_FORWARDED_FOR)) {
            return Some(HeaderValue::from_static(HIDDEN));
        }
        let entries: Vec<String> = std::iter::once(&self.last).chain(&self.earlier).map(IpAddr::to_string).collect();
        HeaderValue::try_from(entries.join(", ")).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_a_route_hides_stays_hidden_and_passes_no_source_range() {
        let clients = Clients { last: IpAddr::from([192, 0, 2, 1]), earlier: Vec::new() };
        for (forwarded, is_proxy, expected) in
            [("192.0.2.1", false, "192.0.2.1"), ("", true, "192.0.2.1"), ("", false, HIDDEN)]
        {
            let request = HeaderMap::from_iter([(headers::X_FORWARDED_FOR, HeaderValue::from_static(forwarded))]);
            let header = clients.header(&request, is_proxy).unwrap();
            assert_eq!(header, expected);
            let earlier = take_earlier(&mut HeaderMap::from_iter([(HEADER, header)]));
            assert_eq!(Clients { earlier, last: clients.last }.all(|_| true), expected != HIDDEN);
        }
    }
}
