//! A request for a backend, from which each attempt makes its own message.

use std::sync::Arc;

use bytes::Bytes;
use coracle_routes::filter::Dialect;
use http::header::{CONTENT_LENGTH, COOKIE, HOST, TRANSFER_ENCODING};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Method, Request, Uri};
use http_body::Body;

use super::Visitor;
use super::pool::Key;
use crate::clients::{self, Clients};
use crate::headers;
use crate::upload::{RequestBody, Upload};

/// Bytes of a body that a backend's kernel accepts even while the backend does not read.
const RECEIVE_WINDOW: u64 = 16 << 10;

#[derive(Clone)]
pub(crate) struct Outgoing {
    pub method: Method,
    pub target: PathAndQuery,
    pub headers: HeaderMap,
    pub payload: Payload,
    /// Apart from `headers`, so that no filter can hide a loop.
    pub hops: HeaderValue,
    pub clients: Clients,
    /// It is `None` for a request that takes no part in the client's logins, such as a mirror's copy.
    pub visitor: Option<Visitor>,
    pub is_upgrade: bool,
    pub dialect: Option<Dialect>,
    /// hyper's record of how header names are spelled, for the dialect of nginx.
    pub spelling: http::Extensions,
}

#[derive(Clone)]
pub(crate) enum Payload {
    None,
    Whole(Bytes),
    Upload(Arc<Upload>),
}

impl Payload {
    pub(crate) fn upload(&self) -> Option<&Arc<Upload>> {
        match self {
            Self::Upload(upload) => Some(upload),
            _ => None,
        }
    }

    /// Whether sending it may have to wait for the backend to read.
    pub(super) fn is_large(&self) -> bool {
        match self {
            Self::None => false,
            Self::Whole(bytes) => bytes.len() as u64 > RECEIVE_WINDOW,
            Self::Upload(upload) => upload.length().is_none_or(|length| length > RECEIVE_WINDOW),
        }
    }

    pub(super) fn rewind(&self) -> Option<RequestBody> {
        match self {
            Self::None => Some(RequestBody::default()),
            Self::Whole(bytes) => Some(bytes.clone().into()),
            Self::Upload(upload) => upload.rewind(),
        }
    }
}

impl Outgoing {
    pub(super) fn is_idempotent(&self) -> bool {
        self.method.is_idempotent() || self.headers.contains_key("idempotency-key")
    }

    /// The message for a connection with `key`. `clients` is the header for an endpoint that can be a proxy of this cluster.
    pub(super) fn prepare(
        &self,
        body: RequestBody,
        key: Key,
        clients: Option<HeaderValue>,
    ) -> Option<Request<RequestBody>> {
        let mut headers = self.headers.clone();
        if let Some(host) = headers.get_mut(HOST).filter(|host| host.is_empty()) {
            *host = HeaderValue::try_from(key.address.to_string()).ok()?;
        }
        headers.insert(headers::HOPS, self.hops.clone());
        if let Some(clients) = clients {
            headers.insert(clients::HEADER, clients);
        }
        self.frame(&mut headers, body.size_hint().exact(), key);
        let mut uri = http::uri::Parts::default();
        uri.path_and_query = Some(self.target.clone());
        if key.is_http2 {
            uri.scheme = Some(if key.tls == 0 { Scheme::HTTP } else { Scheme::HTTPS });
            uri.authority = Some(Authority::try_from(headers.remove(HOST)?.as_bytes()).ok()?);
        } else if headers.get_all(COOKIE).iter().nth(1).is_some() {
            // HTTP/2 clients split it (RFC 9113, 8.2.3).
            let cookies = headers::join(&headers, &COOKIE, "; ", None)?;
            headers.insert(COOKIE, cookies);
        }
        let mut request = Request::new(body);
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = Uri::from_parts(uri).ok()?;
        *request.headers_mut() = headers;
        if key.keeps_case {
            request.extensions_mut().clone_from(&self.spelling);
        }
        Some(request)
    }

    /// The framing headers follow from the body's `length` alone, whatever filters have set.
    fn frame(&self, headers: &mut HeaderMap, length: Option<u64>, key: Key) {
        headers.remove(TRANSFER_ENCODING);
        let expects_body = matches!(self.method, Method::POST | Method::PUT | Method::PATCH);
        match length {
            Some(0) if !expects_body && !headers.contains_key(CONTENT_LENGTH) => {}
            Some(length) => _ = headers.insert(CONTENT_LENGTH, HeaderValue::from(length)),
            None => {
                headers.remove(CONTENT_LENGTH);
                if !key.is_http2 {
                    headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
                }
            }
        }
    }
}
