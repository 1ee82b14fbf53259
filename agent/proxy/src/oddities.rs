//! Requests that one of Traefik and nginx refuses and the other serves, so that the route's dialect decides.

use coracle_routes::filter::Dialect;
use http::header::EXPECT;
use http::request::Parts;
use http::{Method, StatusCode, Version};

use crate::path;

/// The status with which each refuses a request.
#[derive(Clone, Copy)]
pub(crate) struct Oddities {
    traefik: Option<StatusCode>,
    nginx: Option<StatusCode>,
}

impl Oddities {
    /// Needs the request as the client sent it.
    pub(crate) fn of(request: &Parts) -> Self {
        let expectation = request.headers.get(EXPECT).filter(|it| !it.is_empty() && request.version < Version::HTTP_2);
        let is_unknown = expectation.is_some_and(|value| !value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
        let is_method = request.method.as_str().bytes().all(|byte| matches!(byte, b'A'..=b'Z' | b'-' | b'_'));
        let nginx = if request.method == Method::TRACE {
            Some(StatusCode::METHOD_NOT_ALLOWED)
        } else {
            (!is_method || path::leaves_root(request.uri.path())).then_some(StatusCode::BAD_REQUEST)
        };
        Self { traefik: is_unknown.then_some(StatusCode::EXPECTATION_FAILED), nginx }
    }

    pub(crate) fn refusal(self, dialect: Dialect) -> Option<StatusCode> {
        if dialect == Dialect::Traefik { self.traefik } else { self.nginx }
    }
}
