//! Requests that go on to a server which somebody else wrote (pods, Services, aggregated API servers), and its answers.

use super::audit;
use super::subresource::connect::splice;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use std::net::IpAddr;

/// What is about one connection alone (RFC 9110, 7.6.1), besides what `Connection` names.
static OF_A_CONNECTION: [HeaderName; 9] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    HeaderName::from_static("proxy-connection"),
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// What would let the pages of other sites read answers; that is the API server's to allow.
static OF_OTHER_SITES: [HeaderName; 4] = [
    header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
    header::ACCESS_CONTROL_ALLOW_HEADERS,
    header::ACCESS_CONTROL_ALLOW_METHODS,
    header::ACCESS_CONTROL_ALLOW_ORIGIN,
];

static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

fn remove_of_connection(headers: &mut HeaderMap) {
    let named = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let named = named.flat_map(|value| value.split(',')).filter_map(|name| name.trim().parse::<HeaderName>().ok());
    for name in named.collect::<Vec<_>>().iter().chain(&OF_A_CONNECTION) {
        headers.remove(name);
    }
}

/// Whether a request asks for another protocol.
pub fn is_upgrade(headers: &HeaderMap) -> bool {
    let mut connection = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    headers.contains_key(header::UPGRADE) && connection.any(|value| value.to_ascii_lowercase().contains("upgrade"))
}

/// Takes out of a request what is about the client's connection, and its credential. `client` is the address that it came from.
pub fn clean(headers: &mut HeaderMap, client: Option<IpAddr>) {
    let protocol = headers.get(header::UPGRADE).cloned().filter(|_| is_upgrade(headers));
    remove_of_connection(headers);
    headers.remove(header::AUTHORIZATION);
    if let Some(protocol) = protocol {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, protocol);
    }
    if let Some(client) = client {
        let before = headers.get(&FORWARDED_FOR).and_then(|value| value.to_str().ok());
        let chain =
            before.map_or_else(String::new, |before| format!("{before}, ")) + &client.to_canonical().to_string();
        if let Ok(chain) = HeaderValue::from_str(&chain) {
            headers.insert(&FORWARDED_FOR, chain);
        }
    }
}

/// An answer as the client gets it. `client` is the client's connection if it asked for another protocol: once the server has
/// switched, the bytes of both are copied.
///
/// # Errors
/// 502 when the server switches protocols unasked.
pub fn answer(
    mut response: Response<hyper::body::Incoming>,
    client: Option<OnUpgrade>,
) -> Result<Response<Body>, Status> {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let Some(client) = client else {
            return Err(Status::new(
                StatusCode::BAD_GATEWAY,
                "",
                "the backend switched protocols without an upgrade request",
            ));
        };
        let other = hyper::upgrade::on(&mut response);
        coracle_tasks::spawn(audit::lasting(splice(client, other)));
    } else {
        remove_of_connection(response.headers_mut());
    }
    for name in &OF_OTHER_SITES {
        response.headers_mut().remove(name);
    }
    Ok(response.map(Body::new))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_about_the_clients_connection_stays_behind() {
        let headers = |pairs: &[(&'static str, &'static str)]| {
            let pairs =
                pairs.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
            pairs.collect::<HeaderMap>()
        };
        let mut plain = headers(&[
            ("connection", "close, x-secret"),
            ("x-secret", "1"),
            ("authorization", "Bearer t"),
            ("upgrade", "websocket"),
            ("accept", "*/*"),
            ("x-forwarded-for", "1.2.3.4"),
        ]);
        clean(&mut plain, Some("10.0.0.9".parse().unwrap()));
        assert_eq!(plain, headers(&[("accept", "*/*"), ("x-forwarded-for", "1.2.3.4, 10.0.0.9")]));
        let mut upgrade = headers(&[("connection", "keep-alive, upgrade"), ("upgrade", "websocket"), ("te", "x")]);
        assert!(is_upgrade(&upgrade));
        clean(&mut upgrade, None);
        assert_eq!(upgrade, headers(&[("connection", "Upgrade"), ("upgrade", "websocket")]));
    }
}
