//! Headers that belong to one connection, and those that describe the client to the backend.

use std::net::{IpAddr, SocketAddr};

use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, TE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue};
use ipnet::IpNet;

use crate::options::contains;

pub(crate) const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub(crate) const X_FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
pub(crate) const X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
pub(crate) const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(crate) const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
/// How often a request has passed a proxy of ours. `Via` would make nginx backends stop compressing.
pub(crate) const HOPS: HeaderName = HeaderName::from_static("coracle-hops");
pub(crate) const HOP_COUNTS: [&str; 8] = ["1", "2", "3", "4", "5", "6", "7", "8"];

/// The host of an authority, without a final dot, and its port. `None` if it is malformed.
pub(crate) fn split_authority(authority: &str) -> Option<(&str, Option<u16>)> {
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, port),
        _ => (authority, ""),
    };
    let is_valid = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => host.len() <= 254 && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)),
    };
    if !is_valid || !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some((host.trim_end_matches('.'), if port.is_empty() { None } else { Some(port.parse().ok()?) }))
}

/// The members of a comma-separated header.
pub(crate) fn list<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl DoubleEndedIterator<Item = &'a [u8]> + use<'a> {
    let members = headers.get_all(name).into_iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    members.map(<[u8]>::trim_ascii)
}

/// All values of a header as one, followed by `last`.
pub(crate) fn join(
    headers: &HeaderMap,
    name: &HeaderName,
    separator: &str,
    last: Option<&HeaderValue>,
) -> Option<HeaderValue> {
    let values: Vec<&[u8]> = headers.get_all(name).iter().chain(last).map(HeaderValue::as_bytes).collect();
    HeaderValue::from_bytes(&values.join(separator.as_bytes())).ok()
}

pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let rest = headers.get(CONTENT_TYPE).and_then(|value| value.as_bytes().strip_prefix(b"application/grpc"));
    matches!(rest, Some([] | [b'+' | b';', ..]))
}

/// The protocol that an HTTP/1.1 request wants. Never HTTP/2, whose requests would bypass routing and filters.
pub(crate) fn upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocol = headers.get(UPGRADE)?;
    let starts_with =
        |name: &[u8], start: &[u8]| name.get(..start.len()).is_some_and(|part| part.eq_ignore_ascii_case(start));
    let is_http = list(headers, &UPGRADE).any(|name| starts_with(name, b"h2") || starts_with(name, b"http"));
    (!is_http && list(headers, &CONNECTION).any(|name| name.eq_ignore_ascii_case(b"upgrade"))).then(|| protocol.clone())
}

/// The value of [`HOPS`] for the next request; `None` in a loop.
pub(crate) fn next_hop(headers: &HeaderMap) -> Option<HeaderValue> {
    let passed = headers.get(HOPS).and_then(|value| HOP_COUNTS.iter().position(|count| value == count));
    HOP_COUNTS.get(passed.map_or(0, |index| index + 1)).map(|count| HeaderValue::from_static(count))
}

fn is_hop_by_hop(name: &str) -> bool {
    matches!(
        name,
        "connection" | "keep-alive" | "proxy-connection" | "proxy-authenticate" | "proxy-authorization" | "te"
    ) || matches!(name, "transfer-encoding" | "upgrade" | "http2-settings")
}

fn is_forwarding(name: &str) -> bool {
    name.starts_with("x-forwarded-") || matches!(name, "forwarded" | "x-real-ip" | "x-scheme")
}

pub(crate) fn remove_where(headers: &mut HeaderMap, unwanted: impl Fn(&str) -> bool) {
    for name in headers.keys().filter(|name| unwanted(name.as_str())).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// Removes a header with the spellings that CGI and its heirs take for the same.
pub(crate) fn remove_with_aliases(headers: &mut HeaderMap, name: &HeaderName) {
    coracle_tasks::budget::checkpoint();
    let fold = |byte: u8| if byte.is_ascii_alphanumeric() { byte } else { b'-' };
    remove_where(headers, |other| {
        other.len() == name.as_str().len() && other.bytes().map(fold).eq(name.as_str().bytes().map(fold))
    });
}

fn remove_named_by_connection(headers: &mut HeaderMap) {
    let named = list(headers, &CONNECTION).filter(|name| !name.eq_ignore_ascii_case(b"keep-alive"));
    for name in named.filter_map(|name| HeaderName::from_bytes(name).ok()).collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// Removes what must not reach a backend.
pub(crate) fn clean_request(headers: &mut HeaderMap, is_trusted: bool) {
    let accepts_trailers = list(headers, &TE).any(|coding| coding.eq_ignore_ascii_case(b"trailers"));
    remove_named_by_connection(headers);
    remove_where(headers, |name| {
        let is_alias =
            name.starts_with('x') && name.contains(['_', '.']) && is_forwarding(&name.replace(['_', '.'], "-"));
        // CGI turns `Proxy` into HTTP_PROXY. hyper responds to `Expect` when the body is first read.
        is_hop_by_hop(name) || matches!(name, "proxy" | "expect") || is_alias || (!is_trusted && is_forwarding(name))
    });
    if accepts_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
}

/// Removes what must not reach a client.
pub(crate) fn clean_response(headers: &mut HeaderMap) {
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    // The lengths of a body are equal, but HTTP/2 clients reset a stream that has more than one.
    let repeated = list(headers, &CONTENT_LENGTH).nth(1).map(HeaderValue::from_bytes);
    if let Some(Ok(length)) = repeated {
        headers.insert(CONTENT_LENGTH, length);
    }
    remove_named_by_connection(headers);
    remove_where(headers, is_hop_by_hop);
}

/// The client behind the trusted proxy `peer`: the last address in `X-Forwarded-For` that is not another one.
pub(crate) fn forwarded_client(headers: &HeaderMap, peer: IpAddr, trusted: &[IpNet]) -> IpAddr {
    let mut client = peer;
    for member in list(headers, &X_FORWARDED_FOR).rev() {
        let text = std::str::from_utf8(member).unwrap_or_default();
        let address = text.parse::<IpAddr>().or_else(|_| text.parse::<SocketAddr>().map(|socket| socket.ip()));
        match address {
            Ok(address) if contains(trusted, client) => client = address.to_canonical(),
            _ => break,
        }
    }
    client
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_length_is_forwarded_once() {
        for values in [&["2"][..], &["2", "2"], &["2, 2"]] {
            let mut headers: HeaderMap = values.iter().map(|value| (CONTENT_LENGTH, value.parse().unwrap())).collect();
            clean_response(&mut headers);
            assert_eq!(headers.get_all(CONTENT_LENGTH).iter().collect::<Vec<_>>(), ["2"]);
        }
    }

    #[test]
    fn authorities_are_split_or_refused() {
        assert_eq!(split_authority("Shop.example.:8080"), Some(("Shop.example", Some(8080))));
        assert_eq!(split_authority("[2001:db8::1]"), Some(("[2001:db8::1]", None)));
        assert_eq!(split_authority("[2001:db8::1]:1"), Some(("[2001:db8::1]", Some(1))));
        for authority in ["a@b", "a/b", "a b", "a:b", "a:+1", "a:65536", "a:1:2", "[a]", "a,b", &"a".repeat(255)] {
            assert_eq!(split_authority(authority), None, "{authority}");
        }
    }

    #[test]
    fn the_client_is_the_last_address_that_is_not_trusted() {
        let trusted = ["10.0.0.0/8".parse().unwrap()];
        for (chain, client) in [
            ("192.0.2.9, 192.0.2.1:80, 10.0.0.2", "192.0.2.1"),
            ("10.0.0.3", "10.0.0.3"),
            ("192.0.2.9, unknown", "10.0.0.1"),
        ] {
            let headers = HeaderMap::from_iter([(X_FORWARDED_FOR, HeaderValue::from_static(chain))]);
            assert_eq!(forwarded_client(&headers, "10.0.0.1".parse().unwrap(), &trusted).to_string(), client);
        }
    }
}
