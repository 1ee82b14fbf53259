//! The steps between a match and a backend.

use std::time::Duration;

use http::{HeaderName, HeaderValue, StatusCode};
use ipnet::IpNet;

use crate::table::{Backend, Pattern};

/// One step. It changes the request, responds itself, or changes the response on its way back.
#[derive(Clone, Debug, PartialEq)]
pub enum Filter {
    Respond(StatusCode),
    /// Responds with 200 and this body as plain text.
    Text(String),
    /// Other clients get 403.
    AllowSources(Vec<IpNet>),
    DenySources(Vec<IpNet>),
    /// In bytes; a larger body gets 413.
    BodyLimit(u64),
    RateLimit(RateLimit),
    /// Requests in progress for the route's object, from one client or from all. Further ones get `status`.
    ConcurrencyLimit {
        requests: u32,
        per_client: bool,
        status: StatusCode,
    },
    /// If the next filter redirects with 301 or 302, other methods than GET get 308 or 307.
    PreserveMethod,
    BasicAuth(BasicAuth),
    ExternalAuth(Box<ExternalAuth>),
    Cors(Box<Cors>),
    Redirect(Redirect),
    /// Redirects if the whole URL matches; `$1` in `location` is a group.
    RedirectRegex {
        url: Pattern,
        location: String,
        status: StatusCode,
    },
    RewriteHost(HeaderValue),
    RewritePath(PathChange),
    RequestHeaders(HeaderChanges),
    ResponseHeaders(HeaderChanges),
    /// Sends a copy of `numerator` in `denominator` requests, and discards the responses.
    Mirror {
        backend: Box<Backend>,
        numerator: u32,
        denominator: u32,
    },
}

/// A limit for each client of the route's object.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RateLimit {
    /// Between two requests at the steady rate.
    pub interval: Duration,
    /// Requests that are admitted at once.
    pub burst: u32,
    pub status: StatusCode,
}

/// Changes of headers, applied in the order of the fields.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HeaderChanges {
    pub remove: Vec<HeaderName>,
    pub set: Vec<(HeaderName, HeaderValue)>,
    pub add: Vec<(HeaderName, HeaderValue)>,
}

/// A new path. The query is kept.
#[derive(Clone, Debug, PartialEq)]
pub enum PathChange {
    Full(String),
    /// Replaces whole leading segments, as the Gateway API's `ReplacePrefixMatch`.
    Prefix {
        from: String,
        to: String,
    },
    /// Removes the first prefix that matches, and reports it in `X-Forwarded-Prefix`.
    Strip(Vec<String>),
    Prepend(String),
    /// If `pattern` matches, `replacement` becomes the whole path, or replaces only the matches; `$1` is a group.
    Regex {
        pattern: Pattern,
        replacement: String,
        whole: bool,
    },
}

/// Parts that are `None` are those of the request. With a new scheme and no port, the port is the scheme's.
#[derive(Clone, Debug, PartialEq)]
pub struct Redirect {
    pub status: StatusCode,
    /// Skips requests that have the scheme already.
    pub only_other_scheme: bool,
    pub scheme: Option<String>,
    pub host: Option<String>,
    pub port: Option<u16>,
    pub path: Option<PathChange>,
}

/// Users with the password hashes of htpasswd.
#[derive(Clone, PartialEq)]
pub struct BasicAuth {
    pub realm: String,
    pub users: Vec<(String, String)>,
    pub remove_header: bool,
    /// Receives the user's name.
    pub user_header: Option<HeaderName>,
}

impl std::fmt::Debug for BasicAuth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BasicAuth").field("realm", &self.realm).finish_non_exhaustive()
    }
}

/// A server whose 2xx response admits a request.
#[derive(Clone, Debug, PartialEq)]
pub struct ExternalAuth {
    pub backend: Backend,
    pub host: HeaderValue,
    pub path_and_query: String,
    pub method: Option<http::Method>,
    /// The request's headers that it receives; empty means all.
    pub request_headers: Vec<HeaderName>,
    /// Copied from its response to the request. The client's own values are always removed.
    pub response_headers: Vec<HeaderName>,
    pub refusal: Refusal,
}

/// What the client receives when external authentication refuses.
#[derive(Clone, Debug, PartialEq)]
pub enum Refusal {
    /// The server's response, as with Traefik.
    Forward,
    /// As with ingress-nginx: 401 and 403 stay, others become 500. A 401 redirects to `sign_in`, with nginx's variables replaced.
    Status { sign_in: Option<String> },
}

/// Cross-origin resource sharing. `*` is a wildcard in origins, and alone in the other lists.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Cors {
    pub origins: Vec<String>,
    pub methods: Vec<String>,
    pub headers: Vec<String>,
    pub expose: Vec<String>,
    pub credentials: bool,
    pub max_age: Option<Duration>,
}
