//! The steps between a match and a backend.

use std::ops::RangeInclusive;
use std::time::Duration;

use coracle_apimachinery::intern::Interned;
use http::{HeaderName, HeaderValue, StatusCode};
use ipnet::IpNet;

use crate::incremental::unit;
use crate::table::{Backend, Name, Pattern, Timeouts};

/// One step. It changes the request, responds itself, or changes the response on its way back.
#[derive(Clone, Debug, PartialEq)]
pub enum Filter {
    Dialect(Dialect),
    Respond(StatusCode),
    /// Responds with 200 and this body as plain text.
    Text(String),
    /// Other clients get 403.
    AllowSources(Vec<IpNet>),
    DenySources(Vec<IpNet>),
    /// As [`Self::AllowSources`], for another address or with another status.
    AllowBy {
        source: Source,
        ranges: Vec<IpNet>,
        status: StatusCode,
    },
    /// Other hosts get 500. The first of `headers` that a request has replaces `Host`.
    AllowHosts {
        hosts: Vec<String>,
        headers: Vec<HeaderName>,
    },
    /// A path with one of these, in upper case, gets 400.
    DenyEscapes(Vec<&'static str>),
    /// Reads a body without a length before the backend gets it, with one.
    Buffer,
    /// In bytes; a larger response becomes 500, or is broken off if it cannot be buffered.
    ResponseLimit(u64),
    Compress(Box<Compression>),
    ErrorPages(Box<ErrorPages>),
    /// Gets the requests that end with one of `statuses`, or without any those for a backend without endpoints.
    Fallback {
        backend: Box<Backend>,
        statuses: Vec<RangeInclusive<u16>>,
    },
    /// Requests for which this text with nginx's variables is the same prefer the same endpoint.
    HashBy(String),
    /// What the next filter, a limit, takes for the client.
    CountBy(Source),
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
    LiteralCors(Box<LiteralCors>),
    Redirect(Redirect),
    /// Skips requests whose `X-Forwarded-Proto` and port are those of the redirect.
    RedirectScheme(Redirect),
    /// Sets `X-Forwarded-Tls-Client-Cert`.
    PassCertificates,
    /// Redirects if the whole URL matches; `$1` in `location` is a group.
    RedirectRegex {
        url: Pattern,
        location: String,
        status: StatusCode,
    },
    /// An empty one stands for the endpoint's address.
    RewriteHost(HeaderValue),
    RewritePath(PathChange),
    RequestHeaders(HeaderChanges),
    /// Marks a route with a header or a URL that can be [withheld](crate::withheld). It changes no request.
    SecretHeaders {
        secret: Box<Name>,
        is_withheld: bool,
    },
    ResponseHeaders(HeaderChanges),
    /// Only for requests with HTTPS, or with one of the headers in `signs`.
    HttpsResponseHeaders {
        changes: HeaderChanges,
        signs: Vec<(HeaderName, HeaderValue)>,
    },
    /// Sends a copy of `numerator` in `denominator` requests, and discards the responses.
    Mirror {
        backend: Box<Backend>,
        numerator: u32,
        denominator: u32,
        /// A request with a larger body is not copied.
        body_max: usize,
    },
}

impl Filter {
    /// Whether it keeps some requests out.
    pub fn is_guard(&self) -> bool {
        matches!(self, Self::Respond(_) | Self::AllowSources(_) | Self::DenySources(_) | Self::AllowBy { .. })
            || matches!(
                self,
                Self::AllowHosts { .. } | Self::DenyEscapes(_) | Self::BasicAuth(_) | Self::ExternalAuth(_)
            )
    }
}

/// Filters in order. Equal ones share their memory, whichever paths, hosts and routes they belong to.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Filters(Vec<Interned<Filter>>);

impl Filters {
    /// No filters.
    pub const NONE: &Self = &Self(Vec::new());

    /// The filters in order.
    pub fn iter(&self) -> impl Iterator<Item = &Filter> {
        self.0.iter().map(|filter| &**filter)
    }

    /// The same, for a caller that keeps them.
    pub fn shared(&self) -> &[Interned<Filter>] {
        &self.0
    }

    /// Copies of the filters.
    pub fn to_vec(&self) -> Vec<Filter> {
        self.iter().cloned().collect()
    }

    pub(crate) fn push(&mut self, filter: Filter) {
        // A filter counts for its route whether or not another one has it too, so admission does not depend on the order of work.
        self.0.push(unit::cache(|| Interned::by_key(format!("{filter:?}"), filter)));
    }

    pub(crate) fn push_front(&mut self, filter: Filter) {
        self.push(filter);
        self.0.rotate_right(1);
    }

    pub(crate) fn append(&mut self, other: &Self) {
        self.0.extend_from_slice(&other.0);
    }
}

impl Extend<Filter> for Filters {
    fn extend<I: IntoIterator<Item = Filter>>(&mut self, filters: I) {
        filters.into_iter().for_each(|filter| self.push(filter));
    }
}

impl FromIterator<Filter> for Filters {
    fn from_iter<I: IntoIterator<Item = Filter>>(filters: I) -> Self {
        let mut all = Self::default();
        all.extend(filters);
        all
    }
}

impl From<Vec<Filter>> for Filters {
    fn from(filters: Vec<Filter>) -> Self {
        Self::from_iter(filters)
    }
}

impl<const N: usize> PartialEq<[Filter; N]> for Filters {
    fn eq(&self, other: &[Filter; N]) -> bool {
        self.iter().eq(other)
    }
}

/// The controller whose habits a route follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// Merges slashes, and speaks HTTP/2 for gRPC over TLS.
    Traefik,
    /// Keeps the spelling of header names, and adds `X-Request-ID`, `X-Scheme` and `X-Forwarded-Scheme`.
    Nginx,
}

/// What identifies a client.
#[derive(Clone, Debug, PartialEq)]
pub enum Source {
    Client,
    /// This member of a trusted proxy's `X-Forwarded-For`; the last is 1.
    Depth(u32),
    /// Its last member outside these ranges.
    Excluding(Vec<IpNet>),
    Header(HeaderName),
}

/// Which responses are compressed, and how.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Compression {
    /// The preferred one first.
    pub encodings: Vec<Encoding>,
    /// For requests without `Accept-Encoding`.
    pub default: Option<Encoding>,
    /// Media types; empty means all.
    pub included: Vec<String>,
    pub excluded: Vec<String>,
    /// In bytes, for responses with a length.
    pub min_size: u64,
}

/// A content coding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Gzip,
    Zstd,
}

impl Encoding {
    pub fn name(self) -> &'static str {
        if self == Self::Gzip { "gzip" } else { "zstd" }
    }
}

/// A backend whose pages replace the responses with some statuses.
#[derive(Clone, Debug, PartialEq)]
pub struct ErrorPages {
    pub statuses: Vec<RangeInclusive<u16>>,
    pub rewrites: Vec<(RangeInclusive<u16>, StatusCode)>,
    pub backend: Backend,
    pub timeouts: Timeouts,
    /// The page's target, with `{status}`, `{originalStatus}` and `{url}`.
    pub query: String,
    /// `None` means all.
    pub request_headers: Option<Vec<HeaderName>>,
    /// The headers that name the route. With them it follows ingress-nginx, where the page also determines the status.
    pub route_headers: Vec<(&'static str, String)>,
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
    /// The same for the match of an anchored expression.
    StripRegex(Pattern),
    Prepend(String),
    /// If `pattern` matches, `replacement` becomes the whole path, or replaces only the matches; `$1` is a group.
    /// The first redirects if it is a URL, and decodes `%2F` in groups, as nginx does. The second reads the escaped path, as Traefik does.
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
    pub secret: Box<Name>,
    /// Empty if the Secret is [withheld](crate::withheld).
    pub users: Vec<(String, String)>,
    pub remove_header: bool,
    /// Receives the user's name.
    pub user_header: Option<HeaderName>,
    /// Clients that need no password.
    pub exempt: Box<[IpNet]>,
}

impl std::fmt::Debug for BasicAuth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BasicAuth").field("realm", &self.realm).field("secret", &self.secret).finish_non_exhaustive()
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
    pub options: AuthOptions,
}

/// The optional parts of [`ExternalAuth`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AuthOptions {
    /// Clients that are admitted without the server.
    pub exempt: Box<[IpNet]>,
    /// Headers for the server, with nginx's variables. An empty one is removed.
    pub set: Vec<(HeaderName, String)>,
    /// Whether the server gets the `X-Forwarded-Host`, `-Method` and `-Uri` of earlier filters, and the first of trusted proxies.
    pub keeps_forwarded: bool,
    /// Sends the request's body, up to this many bytes; a larger one gets 401.
    pub body_limit: Option<u64>,
    /// Bytes that its response may declare.
    pub response_limit: Option<u64>,
    /// Further response headers, by their capitalized names.
    pub response_pattern: Option<Pattern>,
    /// The cookies of an admitting response that the client gets. This and the following apply to [`Refusal::Forward`].
    pub cookies: Vec<String>,
    /// Where a 401 redirects to.
    pub sign_in: Option<String>,
    /// Whether a path in `Location` refers to the server.
    pub resolves_location: bool,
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

/// CORS as Traefik has it: fixed headers, and the backend's own stay.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LiteralCors {
    pub origins: Vec<String>,
    pub patterns: Vec<Pattern>,
    pub preflight: HeaderChanges,
    pub other: HeaderChanges,
}
