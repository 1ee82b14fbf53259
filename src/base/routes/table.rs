//! What the proxy serves. Every conflict and reference is resolved here already, so the proxy has no rules of Kubernetes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::intern::Interned;
use ipnet::IpNet;

use crate::cluster::telemetry::RouteLabel;
use crate::condition::Condition;
use crate::filter::{Filter, Filters};
use crate::owners::Owner;
use crate::tls::{Setting, Slot};

/// The listeners by TCP port.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Table {
    pub ports: BTreeMap<u16, Port>,
    /// The most specific entry that matches a name has its owner.
    pub owners: BTreeMap<Host, Arc<Owner>>,
    pub tls: BTreeMap<Slot, Setting>,
}

/// A difference between two tables. A table is consistent only after all changes of one update.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// `None` removes the port with its sites.
    Port { port: u16, transport: Option<Transport> },
    /// Replaces or removes a site.
    Site { port: u16, host: Host, site: Option<Site> },
    /// Replaces the rules and the streams of one name in a site.
    Name { port: u16, site: Host, host: VirtualHost, streams: Vec<Stream> },
    /// Replaces or removes a setting of handshakes.
    Tls { slot: Slot, setting: Option<Setting> },
    /// Replaces or removes the owner of a name.
    Owner { host: Host, owner: Option<Arc<Owner>> },
}

/// A [`Port`] without its sites.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transport {
    pub tls: bool,
    pub public: Option<u16>,
}

impl Table {
    /// Keeps all lists sorted by host.
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Port { port, transport: None } => drop(self.ports.remove(&port)),
            Change::Port { port, transport: Some(Transport { tls, public }) } => {
                let port = self.ports.entry(port).or_default();
                (port.tls, port.public) = (tls, public);
            }
            Change::Site { port, host, site } => {
                let Some(port) = self.ports.get_mut(&port) else { return };
                replace(&mut port.sites, |it| &it.host, &host, site);
            }
            Change::Tls { slot, setting: None } => drop(self.tls.remove(&slot)),
            Change::Tls { slot, setting: Some(setting) } => drop(self.tls.insert(slot, setting)),
            Change::Owner { host, owner: None } => drop(self.owners.remove(&host)),
            Change::Owner { host, owner: Some(owner) } => drop(self.owners.insert(host, owner)),
            Change::Name { port, site, host, streams } => {
                let found = self.ports.get_mut(&port).and_then(|port| port.sites.iter_mut().find(|it| it.host == site));
                let (Some(site), name) = (found, host.host.clone()) else { return };
                replace(&mut site.streams, |it| &it.host, &name, streams);
                replace(&mut site.hosts, |it| &it.host, &name, Some(host).filter(|host| !host.rules.is_empty()));
            }
        }
    }
}

fn replace<T>(list: &mut Vec<T>, key: fn(&T) -> &Host, host: &Host, items: impl IntoIterator<Item = T>) {
    let range = list.partition_point(|it| key(it) < host)..list.partition_point(|it| key(it) <= host);
    list.splice(range, items);
}

/// One TCP port. Ingresses and all Gateways that name it share it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Port {
    /// Whether connections begin with a TLS handshake.
    pub tls: bool,
    /// The port that clients connect to, if a Gateway's own address forwards it to this one.
    pub public: Option<u16>,
    /// A connection or request belongs to the site with the most specific matching name, and to no other unless it has tenants.
    pub sites: Vec<Site>,
}

/// A host name in lower case, without a port or a final dot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Host {
    Exact(String),
    /// `*.example.com` of an Ingress, stored as `.example.com`: exactly one more label.
    OneLabel(String),
    /// `*.example.com` of the Gateway API, stored as `.example.com`: one or more labels.
    Suffix(String),
    Any,
}

/// A listener of a Gateway, a host of Ingresses, or several of them with the same name.
#[derive(Clone, Debug, PartialEq)]
pub struct Site {
    pub host: Host,
    /// On a TLS port. The first one that the client supports is used. Without any, that of a less specific site applies.
    pub certificates: Vec<Arc<Certificate>>,
    pub hosts: Vec<VirtualHost>,
    /// TLS connections that are forwarded as bytes, by server name. A match here precedes `hosts`.
    pub streams: Vec<Stream>,
    /// The namespaces with a listener here. Empty on the ports of Ingresses, where each owned name gets a site with only what its
    /// owner admits. On all ports that would cost ports times names, so elsewhere the proxy skips what [`Table::owners`] do not
    /// admit, and continues with the less specific site unless a tenant is permitted.
    pub tenants: Vec<Tenant>,
}

/// The listeners of one namespace in a [`Site`].
#[derive(Clone, Debug, PartialEq)]
pub struct Tenant {
    pub namespace: String,
    pub certificates: Vec<Arc<Certificate>>,
}

/// The rules of one name. A request that matches none of them continues with the site's next less specific name.
#[derive(Clone, Debug, PartialEq)]
pub struct VirtualHost {
    pub host: Host,
    /// In order of precedence: the first match wins.
    pub rules: Vec<Rule>,
}

/// A TLS connection that is not read as HTTP.
#[derive(Clone, Debug, PartialEq)]
pub struct Stream {
    pub host: Host,
    pub origin: Arc<Origin>,
    /// Whether the proxy ends TLS with the site's certificate. Otherwise the backend does.
    pub terminate: bool,
    /// Empty allows all clients.
    pub source_ranges: Vec<IpNet>,
    pub backends: Vec<Backend>,
    /// As [`Rule::through`]. Of the streams for one name, the first that is admitted wins.
    pub through: Option<Arc<str>>,
    pub tcp: Tcp,
}

/// What only the streams of an IngressRouteTCP have.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tcp {
    pub condition: Option<Arc<Condition>>,
    pub priority: i64,
    /// Whether it takes connections without TLS instead. On a port without TLS it takes them before their first byte.
    pub is_plain: bool,
    /// Open connections of one client.
    pub connections: Option<u32>,
    /// The version of the PROXY protocol towards backends, or 0.
    pub proxy_protocol: u8,
}

impl Stream {
    /// One that disconnects every client.
    pub(crate) fn closed(host: &Host, origin: &Arc<Origin>) -> Self {
        let (host, origin) = (host.clone(), origin.clone());
        Self {
            host,
            origin,
            terminate: false,
            source_ranges: Vec::new(),
            backends: Vec::new(),
            through: None,
            tcp: Tcp::default(),
        }
    }
}

/// Text in PEM. Equal texts share their memory, also with the [objects](crate::Packed) that they come from.
pub type Pem = Interned<[u8]>;

/// Shares a text. As with [`Filters`], it counts for its route whether or not another one has it too.
pub(crate) fn pem(text: Vec<u8>) -> Pem {
    crate::incremental::unit::cache(|| Pem::new(text))
}

/// A certificate chain and its key, in PEM. They were checked to belong together.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    pub secret: Name,
    pub chain: Pem,
    /// Empty if the Secret is [withheld](crate::withheld).
    pub key: Pem,
}

impl std::fmt::Debug for Certificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Certificate").field("secret", &self.secret).finish_non_exhaustive()
    }
}

/// The name of an object. The namespace is empty for kinds that have none.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name {
    pub namespace: String,
    pub name: String,
}

/// The object that a rule comes from, for the access log and metrics.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Origin {
    pub kind: crate::Kind,
    pub name: Name,
}

/// One match and what happens to its requests.
#[derive(Clone, Debug, PartialEq)]
pub struct Rule {
    pub matches: Match,
    pub route: Arc<Route>,
    /// The namespace of its Gateway, in a site with [tenants](Site::tenants).
    pub through: Option<Arc<str>>,
}

/// All conditions must hold.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Match {
    pub path: PathMatch,
    pub method: Option<http::Method>,
    pub headers: Vec<(http::HeaderName, ValueMatch)>,
    pub query: Vec<(String, ValueMatch)>,
    pub condition: Option<Arc<Condition>>,
    pub priority: Option<Priority>,
    /// Keeps the requests that no rule of its name matches from less specific names, as a `server` of nginx does.
    pub ends_search: bool,
}

/// Traefik's order of rules, in which that of a less specific name can come first.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Priority {
    pub value: i64,
    /// Between two rules that are not written for Traefik, the more specific name wins.
    pub is_traefik: bool,
}

impl Priority {
    /// Whether it takes the requests of a rule for a more specific name.
    pub fn overtakes(self, other: Self) -> bool {
        self.value > other.value && (self.is_traefik || other.is_traefik)
    }
}

impl Match {
    /// The bytes that a copy holds beyond the struct.
    pub(crate) fn size(&self) -> usize {
        let size = |value: &ValueMatch| match value {
            ValueMatch::Exact(text) => size_of::<(String, ValueMatch)>() + text.len(),
            ValueMatch::Regex(_) => size_of::<(String, ValueMatch)>(),
        };
        let query = self.query.iter().map(|(name, value)| name.len() + size(value));
        let method = self.method.as_ref().map_or(0, |method| method.as_str().len());
        self.path.text().len() + method + self.headers.iter().map(|(_, value)| size(value)).chain(query).sum::<usize>()
    }
}

/// A condition on the normalized path.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum PathMatch {
    #[default]
    Any,
    Exact(String),
    /// Whole segments, stored without a final slash: `/a` matches `/a`, `/a/` and `/a/b`, but not `/ab`.
    Segments(String),
    /// Characters: `/a` also matches `/ab`.
    Characters(String),
    /// ASCII characters in any letter case, stored in lower case. A closed route has it instead of a regular expression.
    AnyCase(String),
    Regex(Pattern),
}

impl PathMatch {
    pub(crate) fn text(&self) -> &str {
        match self {
            Self::Any => "",
            Self::Exact(text) | Self::Segments(text) | Self::Characters(text) | Self::AnyCase(text) => text,
            Self::Regex(pattern) => pattern.0.as_str(),
        }
    }
}

/// A condition on a header or a query parameter.
#[derive(Clone, Debug, PartialEq)]
pub enum ValueMatch {
    Exact(String),
    Regex(Pattern),
}

/// A regular expression with its anchors, compiled within a size limit.
#[derive(Clone, Debug)]
pub struct Pattern(pub coracle_apimachinery::regexp::Regex);

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

/// The treatment of a request.
#[derive(Clone, Debug, PartialEq)]
pub struct Route {
    pub origin: Arc<Origin>,
    /// Applied in order. A route that must stay closed has only [`Filter::Respond`].
    pub filters: Filters,
    /// Without a backend of positive weight the response is 500.
    pub backends: Vec<Backend>,
    pub timeouts: Timeouts,
    pub retry: Option<Retry>,
    pub affinity: Option<Affinity>,
    pub label: Option<Arc<RouteLabel>>,
}

impl Route {
    /// A route that responds to every request itself.
    pub(crate) fn closed(origin: &Arc<Origin>, status: http::StatusCode) -> Self {
        let (origin, filters) = (origin.clone(), Filters::from_iter([Filter::Respond(status)]));
        Self {
            origin,
            filters,
            backends: Vec::new(),
            timeouts: Timeouts::default(),
            retry: None,
            affinity: None,
            label: None,
        }
    }
}

/// `None` is the proxy's default, and zero is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Timeouts {
    pub connect: Option<Duration>,
    /// Between two reads from the backend.
    pub read: Option<Duration>,
    /// Replaces `read` until the head of the response.
    pub head: Option<Duration>,
    /// Between two writes to the backend.
    pub send: Option<Duration>,
    /// One attempt.
    pub backend_request: Option<Duration>,
    /// All attempts.
    pub request: Option<Duration>,
}

/// Retries beyond those of requests that no backend received.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Retry {
    pub attempts: u32,
    pub codes: Vec<u16>,
    pub backoff: Duration,
}

/// A cookie that keeps a client on one endpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct Affinity {
    pub cookie: String,
    /// Appended to `Set-Cookie`, such as `; Path=/; HttpOnly`.
    pub attributes: String,
}

/// A share of a route's requests.
#[derive(Clone, Debug, PartialEq)]
pub struct Backend {
    pub weight: u32,
    /// Traefik's name for it, unless that is the [service of its route](RouteLabel::service).
    pub label: Option<Arc<str>>,
    /// `None` is a reference that is invalid or not permitted: its share gets 500 (gRPC: UNAVAILABLE), or is disconnected.
    pub target: Option<Target>,
    pub protocol: Protocol,
    pub reuse: Reuse,
    pub tls: Option<Arc<BackendTls>>,
    pub filters: Filters,
}

/// Where connections go.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Target {
    /// The endpoints of a Service's port, which EndpointSlices know by its name. They change without a new table.
    Service { service: Name, port_name: String },
    /// A name that the proxy resolves: an ExternalName Service, or a server of external authentication.
    External { host: String, port: u16 },
}

/// The protocol towards a backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Protocol {
    #[default]
    Http1,
    Http2,
}

/// Which requests share an HTTP/1.1 connection to a backend. Whatever it says, a login with NTLM or Negotiate binds a connection to
/// its client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reuse {
    /// The requests of all clients share connections.
    #[default]
    Shared,
    /// They share those that have been idle for at most this long.
    Within(Duration),
    /// Each request has a connection of its own.
    Never,
}

impl Reuse {
    /// Applies an option of Traefik's ServersTransport, in any letter case. Returns whether it has an effect.
    pub(crate) fn set(&mut self, option: &str, value: &str) -> bool {
        if option.eq_ignore_ascii_case("maxIdleConnsPerHost") && value.parse::<i64>().is_ok_and(i64::is_negative) {
            *self = Self::Never;
            return true;
        }
        if !option.eq_ignore_ascii_case("idleConnTimeout") {
            return false;
        }
        let Some(max_idle) = crate::cluster::seconds_or_duration(value).filter(|it| !it.is_zero()) else {
            return false;
        };
        if *self != Self::Never {
            *self = Self::Within(max_idle);
        }
        true
    }
}

/// TLS towards a backend.
#[derive(Clone, Debug, PartialEq)]
pub struct BackendTls {
    /// Empty stands for the endpoint's address, which is not sent.
    pub server_name: String,
    pub trust: Trust,
    /// If not empty, the certificate must have one of these DNS names or URIs instead of `server_name`.
    pub subject_alt_names: Vec<String>,
    pub client_certificate: Option<Arc<Certificate>>,
}

/// Who may have signed a backend's certificate.
#[derive(Clone, Debug, PartialEq)]
pub enum Trust {
    /// Only where the replaced controller does not verify either.
    Unverified,
    /// Anybody on a private path. Across the internet, the machine's CAs and these in PEM.
    UnlessPrivate(Pem),
    /// The machine's CAs.
    System,
    /// CA certificates in PEM.
    Roots(Pem),
}
