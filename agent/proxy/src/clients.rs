//! On whose behalf a request is made.
//!
//! A route can lead back to a proxy, which then sees a node as the client. So such a request names its earlier clients in a header
//! that no filter can change, and source ranges must admit all of them. A forged entry can only get its own request refused.

use std::net::IpAddr;

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::headers;

pub(crate) const HEADER: HeaderName = HeaderName::from_static("coracle-clients");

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
        is_admitted(self.last) && self.earlier.iter().copied().all(is_admitted)
    }

    pub(crate) fn header(&self) -> Option<HeaderValue> {
        let entries: Vec<String> = std::iter::once(&self.last).chain(&self.earlier).map(IpAddr::to_string).collect();
        HeaderValue::try_from(entries.join(", ")).ok()
    }
}
