//! Collects the listeners and rules of Ingresses and Gateways, within the limits of each namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::regexp;

use crate::objects::Objects;
use crate::owners::Owners;
use crate::report::{Report, WantedCertificate};
use crate::resolve::{self, CertificateError};
use crate::sites::{DraftPort, DraftSite, Entry};
use crate::table::{Certificate, Host, Match, Name, Origin, PathMatch, Pattern, Rule, Stream, Table};
use crate::{Compiled, Options};

/// Rules of one namespace, counted once for each port and host name.
pub(crate) const RULES_MAX: usize = 10_000;
/// Different regular expressions of one namespace.
pub(crate) const PATTERNS_MAX: usize = 200;
/// Bytes of a regular expression's text.
const PATTERN_TEXT_MAX: usize = 1024;
/// Bytes of a compiled regular expression.
const PATTERN_SIZE_MAX: usize = 64 * 1024;
/// Ports on which one namespace listens.
const PORTS_MAX: usize = 64;

/// A host name on a port, on behalf of the namespace of an Ingress or Gateway.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Listener {
    pub namespace: String,
    pub port: u16,
    pub tls: bool,
    pub host: Host,
}

/// Why a listener was refused, with a message for users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// The port is in use with the other protocol.
    Protocol(String),
    /// The name belongs to another namespace.
    Host(String),
    /// The namespace has too many ports.
    Limit(String),
}

/// Orders the rules of one name: the greatest wins, and among equals the one that was added first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Precedence {
    /// Of the path.
    pub length: i64,
    pub exact: bool,
    pub method: bool,
    pub headers: usize,
    pub query: usize,
}

impl Precedence {
    /// The order that both Ingress and the Gateway API specify.
    pub(crate) fn of(matches: &Match) -> Self {
        let path = match &matches.path {
            PathMatch::Any => "",
            PathMatch::Exact(path) | PathMatch::Segments(path) | PathMatch::Characters(path) => path,
            PathMatch::Regex(pattern) => pattern.0.as_str(),
        };
        Self {
            length: i64::try_from(path.len()).unwrap_or(i64::MAX),
            exact: matches!(matches.path, PathMatch::Exact(_)),
            method: matches.method.is_some(),
            headers: matches.headers.len(),
            query: matches.query.len(),
        }
    }
}

#[derive(Default)]
struct Usage {
    rules: usize,
    ports: BTreeSet<u16>,
    patterns: BTreeMap<String, Result<Pattern, String>>,
}

/// A table and its reports in the making. Callers add objects by age, so that older ones win ties and limits.
pub(crate) struct Builder<'a> {
    pub objects: &'a Objects,
    pub options: &'a Options,
    pub owners: Owners,
    ports: BTreeMap<u16, DraftPort>,
    usage: BTreeMap<String, Usage>,
    parsed_certificates: BTreeMap<Name, Result<Arc<Certificate>, CertificateError>>,
    reports: BTreeMap<Origin, Report>,
    wanted_certificates: Vec<WantedCertificate>,
}

impl<'a> Builder<'a> {
    pub(crate) fn new(objects: &'a Objects, options: &'a Options, owners: Owners) -> Self {
        Self {
            objects,
            options,
            owners,
            ports: BTreeMap::new(),
            usage: BTreeMap::new(),
            parsed_certificates: BTreeMap::new(),
            reports: BTreeMap::new(),
            wanted_certificates: Vec::new(),
        }
    }

    /// Opens a Gateway's listener. It is isolated: its requests never reach the routes of less specific listeners.
    pub(crate) fn listen(&mut self, listener: &Listener) -> Result<(), Conflict> {
        self.owners.check(&listener.namespace, &listener.host).map_err(Conflict::Host)?;
        let Listener { namespace, port, tls, .. } = listener;
        if self.ports.get(port).is_some_and(|open| open.tls != *tls) {
            let protocol = if *tls { "without" } else { "with" };
            return Err(Conflict::Protocol(format!("port {port} is already served {protocol} TLS")));
        }
        let ports = &mut self.usage(namespace).ports;
        if !ports.contains(port) && ports.len() >= PORTS_MAX {
            return Err(Conflict::Limit(format!("a namespace can listen on at most {PORTS_MAX} ports")));
        }
        ports.insert(*port);
        self.site(listener).isolated = true;
        Ok(())
    }

    /// Records that clients reach an open port as `public`.
    pub(crate) fn publish(&mut self, port: u16, public: u16) {
        if let Some(port) = self.ports.get_mut(&port) {
            port.public = Some(public);
        }
    }

    /// Opens the site of an Ingress, whose host name the caller has checked.
    pub(crate) fn open(&mut self, listener: &Listener) {
        self.site(listener);
    }

    /// Adds a certificate to an open listener. Those of the name's owner precede others.
    pub(crate) fn add_certificate(&mut self, listener: &Listener, certificate: Arc<Certificate>) {
        let certificates = &mut self.site(listener).certificates;
        if !certificates.iter().any(|(_, known)| known.secret == certificate.secret) {
            certificates.push((listener.namespace.clone(), certificate));
        }
    }

    /// Whether a route in `namespace` may use `host` through `listener`. The error is a message for users.
    pub(crate) fn check_host(&self, listener: &Listener, namespace: &str, host: &Host) -> Result<(), String> {
        self.owners.check(&listener.namespace, host).or_else(|_| self.owners.check(namespace, host))
    }

    /// Counts rules or streams against their namespace's limit before they are added. The error is a message for users.
    pub(crate) fn reserve(&mut self, namespace: &str, rules: usize) -> Result<(), String> {
        let usage = self.usage(namespace);
        let total = usage.rules.saturating_add(rules);
        if total > RULES_MAX {
            return Err(format!("a namespace can have at most {RULES_MAX} rules, counted for each port and host name"));
        }
        usage.rules = total;
        Ok(())
    }

    /// Adds a rule for `host` to an open listener, after [`Self::check_host`] and [`Self::reserve`].
    pub(crate) fn add_rule(&mut self, listener: &Listener, host: &Host, precedence: Precedence, rule: Rule) {
        let entry = Entry { namespace: listener.namespace.clone(), precedence, rule };
        self.site(listener).rules.entry(host.clone()).or_default().push(entry);
    }

    /// Adds a stream to an open listener, after [`Self::check_host`] and [`Self::reserve`]. The first one for a name wins.
    pub(crate) fn add_stream(&mut self, listener: &Listener, stream: Stream) {
        self.site(listener).streams.entry(stream.host.clone()).or_insert((listener.namespace.clone(), stream));
    }

    /// Compiles an expression in RE2 syntax, to which the caller has added its anchors. The error is a message for users.
    pub(crate) fn pattern(&mut self, namespace: &str, text: &str) -> Result<Pattern, String> {
        if text.len() > PATTERN_TEXT_MAX {
            return Err(format!("a regular expression can have at most {PATTERN_TEXT_MAX} bytes"));
        }
        let patterns = &mut self.usage(namespace).patterns;
        if patterns.len() >= PATTERNS_MAX && !patterns.contains_key(text) {
            return Err(format!("a namespace can have at most {PATTERNS_MAX} regular expressions"));
        }
        let compile = || regexp::compile_within(text, PATTERN_SIZE_MAX).map(Pattern);
        patterns.entry(text.to_owned()).or_insert_with(compile).clone()
    }

    /// The certificate in a Secret, which is parsed once however often it is named.
    pub(crate) fn certificate(&mut self, secret: &Name) -> Result<Arc<Certificate>, CertificateError> {
        let objects = self.objects;
        let parse = || resolve::certificate(objects, secret).map(Arc::new);
        self.parsed_certificates.entry(secret.clone()).or_insert_with(parse).clone()
    }

    pub(crate) fn want_certificate(&mut self, wanted: WantedCertificate) {
        self.wanted_certificates.push(wanted);
    }

    /// The report of an object, which is created on first use.
    pub(crate) fn report(&mut self, origin: &Origin) -> &mut Report {
        self.reports.entry(origin.clone()).or_default()
    }

    pub(crate) fn problem(&mut self, origin: &Origin, reason: &'static str, message: String) {
        self.report(origin).add(reason, message);
    }

    pub(crate) fn finish(mut self) -> Compiled {
        let ports = self.ports.into_iter().map(|(port, draft)| (port, draft.finish(&self.owners, &mut self.reports)));
        Compiled {
            table: Table { ports: ports.collect() },
            reports: self.reports,
            certificates: self.wanted_certificates,
            host_owners: self.owners.into_record(),
        }
    }

    fn usage(&mut self, namespace: &str) -> &mut Usage {
        self.usage.entry(namespace.to_owned()).or_default()
    }

    fn site(&mut self, listener: &Listener) -> &mut DraftSite {
        let port = self.ports.entry(listener.port).or_insert_with(|| DraftPort::new(listener.tls));
        let site = port.sites.entry(listener.host.clone()).or_default();
        if !site.namespaces.contains(&listener.namespace) {
            site.namespaces.insert(listener.namespace.clone());
        }
        site
    }
}
