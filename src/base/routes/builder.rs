//! Collects the listeners and rules of one object, and what they cost its namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::{budget, regexp};
use http::StatusCode;

use crate::closing::{self, Form};
use crate::gateway::links::{Links, OwnLinks};
use crate::incremental::inputs::{Index, Input, Token};
use crate::incremental::ledger::{Charge, Limit};
use crate::incremental::unit;
use crate::names::Domain;
use crate::objects::{Id, Kind, Objects};
use crate::owners::Owners;
use crate::report::{Report, WantedCertificate};
use crate::resolve::{self, CertificateError};
use crate::sites::{Part, Place};
use crate::table::{Certificate, Host, Match, Name, PathMatch, Pattern, Route, Rule, Stream};
use crate::{HTTPS_PORT, Options, is_ingress_port, limits, translations};

/// Bytes of a regular expression's text.
const PATTERN_TEXT_MAX: usize = 1024;
/// Bytes of a compiled regular expression.
const PATTERN_SIZE_MAX: usize = 64 * 1024;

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
    /// The namespace exceeds a limit.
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
        Self {
            length: i64::try_from(matches.path.text().len()).unwrap_or(i64::MAX),
            exact: matches!(matches.path, PathMatch::Exact(_)),
            method: matches.method.is_some(),
            headers: matches.headers.len(),
            query: matches.query.len(),
        }
    }
}

/// What an object can read besides [`Objects`].
#[derive(Default)]
pub(crate) struct Context {
    pub options: Options,
    pub owners: Owners,
    pub facts: Index,
    pub links: Links,
}

/// The regular expressions that some fragment holds.
#[derive(Default)]
pub(crate) struct Patterns {
    known: BTreeMap<Token, Weak<Pattern>>,
    prune_at: usize,
}

impl Patterns {
    fn get(&mut self, text: &str) -> Result<Arc<Pattern>, regexp::Error> {
        let token = Input::Pattern(text).token();
        if let Some(known) = self.known.get(&token).and_then(Weak::upgrade) {
            return Ok(known);
        }
        let pattern = Arc::new(Pattern(regexp::compile_within(text, PATTERN_SIZE_MAX)?));
        if self.known.len() > self.prune_at {
            self.known.retain(|_, pattern| pattern.strong_count() > 0);
            self.prune_at = 2 * self.known.len();
        }
        self.known.insert(token, Arc::downgrade(&pattern));
        Ok(pattern)
    }
}

/// What one object compiles to.
#[derive(Default)]
pub(crate) struct Fragment {
    pub parts: Vec<(Place, Part)>,
    pub report: Option<Report>,
    pub certificates: Vec<WantedCertificate>,
    pub facts: Vec<Token>,
    pub tls: crate::tls::offers::Offered,
    pub links: OwnLinks,
    patterns: Vec<Arc<Pattern>>,
}

impl Fragment {
    /// For an object that fits in no form.
    pub(crate) fn omitted(id: &Id, is_route: bool, reason: &str) -> Self {
        let mut report = Report::default();
        report.add("LimitExceeded", format!("it is not served: {reason}"));
        let facts = is_route.then(|| Input::Omitted(id.namespace()).token()).into_iter().collect();
        Self { report: Some(report), facts, ..Self::default() }
    }

    /// Refuses all requests, because some may be meant for a route that is `omitted`.
    pub(crate) fn close(&mut self, id: &Id, omitted: &Id) {
        let route = Arc::new(Route::closed(&id.origin, StatusCode::SERVICE_UNAVAILABLE));
        for (_, part) in &mut self.parts {
            part.rules.iter_mut().for_each(|(_, rule)| rule.route = route.clone());
            part.streams.iter_mut().for_each(|stream| stream.backends.clear());
        }
        let (kind, name) = (omitted.origin.kind.names().1, &omitted.origin.name);
        let message = format!("requests get 503: the paths of {kind} {name} cannot be blocked; see its events");
        self.report.get_or_insert_default().add("RouteClosed", message);
    }
}

/// A [`Fragment`] in the making.
pub(crate) struct Builder<'a> {
    pub objects: &'a Objects,
    pub options: &'a Options,
    pub owners: &'a Owners,
    pub facts: &'a Index,
    pub links: &'a Links,
    pub id: &'a Id,
    pub form: Form,
    /// Why the form is not [`Form::Served`].
    pub closure: Option<&'a str>,
    pub fragment: Fragment,
    /// Hosts of other namespaces, of which the object gets nothing but the path of an outpost.
    pub outposts: BTreeSet<Host>,
    cache: &'a mut Patterns,
    /// By place and the namespace of the listener.
    parts: BTreeMap<(Place, String), Part>,
    patterns: BTreeMap<Token, Result<Pattern, String>>,
    amounts: BTreeMap<&'static Limit, usize>,
    /// The first limit that the object exceeds by itself.
    excess: Option<String>,
}

impl<'a> Builder<'a> {
    pub(crate) fn new(
        objects: &'a Objects,
        context: &'a Context,
        cache: &'a mut Patterns,
        id: &'a Id,
        form: Form,
        closure: Option<&'a str>,
    ) -> Self {
        let Context { options, owners, facts, links } = context;
        let (fragment, parts, patterns, amounts) = Default::default();
        Self {
            objects,
            options,
            owners,
            facts,
            links,
            id,
            form,
            closure,
            fragment,
            cache,
            parts,
            patterns,
            amounts,
            excess: None,
            outposts: BTreeSet::new(),
        }
    }

    /// Compiles the object. The error is a limit, as a message for users.
    pub(crate) fn build(mut self) -> Result<(Fragment, Vec<Charge>), String> {
        if let Some(translation) = translations::of(self.id.origin.kind) {
            (translation.add)(&mut self);
        }
        let Self { mut fragment, parts, patterns, amounts, excess, owners, outposts, .. } = self;
        excess.map_or(Ok(()), Err)?;
        fragment.certificates.shrink_to_fit();
        fragment.facts.shrink_to_fit();
        fragment.tls.settings.shrink_to_fit();
        fragment.parts = parts.into_iter().map(|((place, _), part)| (place, part)).collect();
        let mut sites = Vec::new();
        for (((port, site), _), part) in &mut fragment.parts {
            if outposts.contains(&site.0) {
                (part.certificates, part.streams) = Default::default();
                part.rules.retain(|(_, rule)| crate::ingress::outpost::covers(&rule.matches.path));
            }
            let through = (!is_ingress_port(*port)).then(|| Arc::<str>::from(part.namespace.as_str()));
            part.rules.iter_mut().for_each(|(_, rule)| rule.through.clone_from(&through));
            part.streams.iter_mut().for_each(|stream| stream.through.clone_from(&through));
            if !part.isolated && !part.certificates.is_empty() && owners.exactly(site).is_none() {
                sites.push(Charge::Shared(&limits::TLS_HOSTS, Input::Owner(&site.0).token()));
            }
            part.rules.order_by(|a, b| b.0.cmp(&a.0));
            part.rules.shrink_to_fit();
        }
        let valid = patterns.iter().filter(|(_, pattern)| pattern.is_ok());
        let shared = valid.map(|(token, _)| Charge::Shared(&limits::PATTERNS, *token)).chain(sites);
        Ok((fragment, amounts.into_iter().map(|(limit, amount)| Charge::Amount(limit, amount)).chain(shared).collect()))
    }

    /// Opens a Gateway's listener. It is isolated: its requests never reach the routes of less specific listeners. `public` is the
    /// port that clients connect to, if it is another one.
    pub(crate) fn listen(&mut self, listener: &Listener, public: Option<u16>) -> Result<(), Conflict> {
        let Some(reason) = self.closure else { return self.isolate(listener, public) };
        // A closed Gateway keeps its names from wildcards.
        if listener.host != Host::Any && public.is_none() {
            self.block(listener);
        }
        Err(Conflict::Limit(reason.to_owned()))
    }

    /// Isolates a listener that is not served, unless its port is not open or its name is another namespace's.
    pub(crate) fn block(&mut self, listener: &Listener) -> bool {
        let has_ingresses = is_ingress_port(listener.port) && self.facts.first(Input::IsIngress).is_some();
        let tls = self.owners.has_tls(listener.port).or(has_ingresses.then_some(listener.port == HTTPS_PORT));
        let is_own = self.owners.of(&listener.host).is_none_or(|owner| owner.permits(&listener.namespace));
        let is_blocked = is_own && tls == Some(listener.tls);
        if is_blocked {
            self.part(listener, None).isolated = true;
        }
        is_blocked
    }

    fn isolate(&mut self, listener: &Listener, public: Option<u16>) -> Result<(), Conflict> {
        self.owners.check(&listener.namespace, &listener.host).map_err(Conflict::Host)?;
        if self.owners.has_tls(listener.port) != Some(listener.tls) {
            let protocol = if listener.tls { "without" } else { "with" };
            return Err(Conflict::Protocol(format!("port {} is already served {protocol} TLS", listener.port)));
        }
        let part = self.part(listener, None);
        (part.isolated, part.transport.public) = (true, public);
        Ok(())
    }

    /// Opens the site of an Ingress, whose host name the caller has checked.
    pub(crate) fn open(&mut self, listener: &Listener) {
        self.part(listener, None);
    }

    pub(crate) fn add_certificate(&mut self, listener: &Listener, certificate: Arc<Certificate>) {
        let previous = self.certificates(&certificate.secret).and_then(|[_, previous]| previous.as_ref().ok().cloned());
        self.part(listener, None).certificates.extend([certificate].into_iter().chain(previous));
    }

    /// Counts rules or streams before they are added. After an error, which is a message for users, the fragment is discarded.
    pub(crate) fn reserve(&mut self, rules: usize) -> Result<(), String> {
        self.charge(self.form.rules(), rules)
    }

    /// As [`Self::reserve`], for bytes that are about to be copied.
    pub(crate) fn reserve_bytes(&mut self, bytes: usize) -> Result<(), String> {
        self.charge(&limits::SETTINGS, bytes)
    }

    /// Adds a rule for `host` to an open listener, after the check of the host and [`Self::reserve`].
    pub(crate) fn add_rule(&mut self, listener: &Listener, host: &Host, precedence: Precedence, rule: Rule) {
        let is_summary = self.form == Form::Summary;
        let rules = &mut self.part(listener, Some(host)).rules;
        rules.push((precedence, rule));
        if is_summary {
            *rules = closing::summarize(rules).into_iter().collect();
        }
    }

    /// As [`Self::add_rule`]. The first stream for a name that has no condition wins.
    pub(crate) fn add_stream(&mut self, listener: &Listener, stream: Stream) {
        let streams = &mut self.part(listener, Some(&stream.host)).streams;
        if streams.last().is_none_or(|last| last.tcp.condition.is_some()) {
            streams.reserve_exact(1);
            streams.push(stream);
        }
    }

    /// Compiles an expression in RE2 syntax, to which the caller has added its anchors. The error is a message for users.
    pub(crate) fn pattern(&mut self, text: &str) -> Result<Pattern, String> {
        self.closure.map_or(Ok(()), |reason| Err(reason.to_owned()))?;
        self.excess.clone().map_or(Ok(()), Err)?;
        if text.len() > PATTERN_TEXT_MAX {
            return Err(self.exceed(format!("a regular expression can have at most {PATTERN_TEXT_MAX} bytes")));
        }
        let token = Input::Pattern(text).token();
        if let Some(known) = self.patterns.get(&token) {
            return known.clone();
        }
        if self.patterns.len() >= limits::PATTERNS.value() {
            return Err(self.exceed(limits::PATTERNS.to_string()));
        }
        let result = match unit::cache(|| self.cache.get(text)) {
            Ok(pattern) => {
                self.fragment.patterns.push(pattern.clone());
                Ok(Pattern::clone(&pattern))
            }
            Err(error @ regexp::Error::Syntax { .. }) => Err(error.to_string()),
            Err(error) => Err(self.exceed(format!("regular expression \"{text:.100}\": {error}"))),
        };
        self.patterns.insert(token, result.clone());
        result
    }

    /// The certificate in a Secret, which is parsed once for each version.
    pub(crate) fn certificate(&self, name: &Name) -> Result<Arc<Certificate>, CertificateError> {
        self.certificates(name)
            .map_or_else(|| Err(CertificateError::Missing(name.clone())), |[current, _]| current.clone())
    }

    fn certificates(&self, name: &Name) -> Option<&[Result<Arc<Certificate>, CertificateError>; 2]> {
        self.objects.derived(Kind::Secret, name, |secret| {
            [crate::tls::CURRENT, crate::tls::PREVIOUS]
                .map(|members| resolve::certificate(name, secret, members).map(Arc::new))
        })
    }

    pub(crate) fn want_certificate(&mut self, wanted: WantedCertificate) {
        self.fragment.certificates.push(wanted);
    }

    /// The report of the object, which is created on first use.
    pub(crate) fn report(&mut self) -> &mut Report {
        self.fragment.report.get_or_insert_default()
    }

    fn charge(&mut self, limit: &'static Limit, amount: usize) -> Result<(), String> {
        let total = self.amounts.entry(limit).or_default();
        *total = total.saturating_add(amount);
        if *total > limit.value() { Err(self.exceed(limit.to_string())) } else { Ok(()) }
    }

    fn exceed(&mut self, limit: String) -> String {
        self.excess.get_or_insert(limit).clone()
    }

    fn part(&mut self, listener: &Listener, name: Option<&Host>) -> &mut Part {
        budget::checkpoint();
        let place = ((listener.port, Domain(listener.host.clone())), name.cloned().map(Domain));
        let is_private = listener.port >= crate::cluster::PRIVATE_PORTS_START;
        let entry = is_private.then(|| self.objects.cluster().entry_point(listener.port)).flatten();
        let part = self.parts.entry((place, listener.namespace.clone())).or_default();
        part.namespace.clone_from(&listener.namespace);
        part.transport.tls = listener.tls;
        part.transport.public = entry.map(|entry| entry.public).or(part.transport.public);
        part
    }
}
