//! The bearer token of a request.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, HeaderValue, header};

/// Bearer token of a browser's WebSocket, which cannot set headers.
pub(crate) const WEBSOCKET_TOKEN: &str = "base64url.bearer.authorization.k8s.io.";

/// The request has a credential that is not a bearer token.
#[derive(Debug, thiserror::Error)]
#[error("the credential is not a bearer token")]
pub struct Malformed;

/// The token of `Authorization: Bearer` or of the WebSocket sub-protocol. A header that is there but is no bearer token (Basic,
/// say) is a wrong credential, not a missing one.
pub fn bearer_token(headers: &HeaderMap) -> Result<Option<String>, Malformed> {
    if let Some(value) = headers.get(header::AUTHORIZATION) {
        let text = value.to_str().map_err(|_| Malformed)?;
        let (scheme, token) = text.trim().split_once(' ').ok_or(Malformed)?;
        let token = token.trim();
        if !scheme.eq_ignore_ascii_case("bearer") || token.is_empty() {
            return Err(Malformed);
        }
        return Ok(Some(token.to_owned()));
    }
    let is_upgrade = headers.get(header::UPGRADE).is_some_and(|u| u.as_bytes().eq_ignore_ascii_case(b"websocket"));
    if !is_upgrade {
        return Ok(None);
    }
    let protocols = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
    for protocol in protocols.flat_map(|value| value.split(',')) {
        if let Some(encoded) = protocol.trim().strip_prefix(WEBSOCKET_TOKEN) {
            let bytes = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| Malformed)?;
            return String::from_utf8(bytes).map(Some).map_err(|_| Malformed);
        }
    }
    Ok(None)
}

/// Takes the credential out of a request, so that nobody finds it whom the request goes on to.
pub fn remove_credential(headers: &mut HeaderMap) {
    headers.remove(header::AUTHORIZATION);
    let offered = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
    let offered: Vec<&str> = offered.flat_map(|value| value.split(',')).map(str::trim).collect();
    let others = offered.iter().filter(|protocol| !protocol.starts_with(WEBSOCKET_TOKEN));
    let others = others.copied().collect::<Vec<&str>>();
    if others.len() == offered.len() {
        return;
    }
    let others = HeaderValue::from_str(&others.join(", ")).ok().filter(|others| !others.is_empty());
    headers.remove(header::SEC_WEBSOCKET_PROTOCOL);
    headers.extend(others.map(|others| (header::SEC_WEBSOCKET_PROTOCOL, others)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_credential_goes_on_with_a_request() {
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, "Bearer x".parse().unwrap());
        headers.append(header::SEC_WEBSOCKET_PROTOCOL, "v5.channel.k8s.io".parse().unwrap());
        headers.append(header::SEC_WEBSOCKET_PROTOCOL, format!("{WEBSOCKET_TOKEN}eA, chat").parse().unwrap());
        remove_credential(&mut headers);
        assert_eq!(
            (headers.len(), &headers[header::SEC_WEBSOCKET_PROTOCOL]),
            (1, &"v5.channel.k8s.io, chat".parse().unwrap())
        );
    }
}
