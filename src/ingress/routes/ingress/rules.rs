//! Turns one Ingress into rules.
//!
//! An Ingress that cannot be served as written keeps its matches and responds with 503. Without them, its requests would reach a
//! shorter path of the same host, which often leads to the same backend without the protection.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::ordering::{Gather, Order};
use http::StatusCode;
use serde_json::Value;

use super::annotations::{Annotations, Findings, NGINX};
use super::middleware::Middlewares;
use super::paths::{self, Matching};
use super::settings::{BackendTrust, HttpsRedirect, Matcher, PendingAuth, Settings, scheme_redirect};
use super::spec::Ingress;
use super::{access, backend, nginx, steps, tls, traefik};
use crate::builder::{Builder, Listener, Precedence};
use crate::filter::{Filter, Refusal};
use crate::table::{Host, Match, Name, Origin, PathMatch, Route, Rule, Stream, Timeouts};
use crate::{HTTP_PORT, HTTPS_PORT};

/// Bytes of annotations, Middlewares and Secrets in the routes of one namespace. Each path holds a copy.
pub(super) const SETTINGS_SIZE_MAX: usize = 16 * 1024 * 1024;
/// cert-manager's solvers respond below it, before the host has a certificate.
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

const FIRST: Precedence = Precedence { length: i64::MAX, exact: true, method: true, headers: 0, query: 0 };
const LAST: Precedence = Precedence { length: i64::MIN, exact: false, method: false, headers: 0, query: 0 };
/// Ahead of every rule for `/`.
const APP_ROOT: Precedence = Precedence { length: i64::MAX, exact: false, method: false, headers: 0, query: 0 };

/// What the Ingresses of a namespace have in common.
#[derive(Default)]
pub(super) struct Shared<'a> {
    /// Hosts of TLS entries, for which ingress-nginx redirects the paths of all Ingresses.
    tls_hosts: BTreeSet<(&'a str, &'a Host)>,
    /// Hosts on which ingress-nginx reads the paths of all Ingresses as regular expressions.
    regex_hosts: BTreeSet<(&'a str, &'a Host)>,
    /// The first Ingress with each port, host, path and path type.
    first_users: BTreeMap<(u16, &'a Host, &'a str, &'a str), &'a Name>,
    sizes: BTreeMap<&'a str, usize>,
}

impl<'a> Shared<'a> {
    pub(super) fn new(ingresses: &'a [Ingress<'a>]) -> Self {
        let mut shared = Self::default();
        for ingress in ingresses {
            let scoped = |host| (ingress.namespace(), host);
            shared.tls_hosts.extend(ingress.tls.iter().flat_map(|entry| &entry.hosts).map(scoped));
            if ingress.tls.iter().any(|entry| entry.hosts.is_empty()) {
                shared.tls_hosts.extend(ingress.hosts.iter().map(scoped));
            }
            if ingress.class == "nginx" && nginx::uses_regex(ingress) {
                shared.regex_hosts.extend(ingress.hosts.iter().map(scoped));
            }
        }
        shared
    }

    fn has_tls(&self, namespace: &str, host: &Host) -> bool {
        host.covering().iter().take(2).any(|name| self.tls_hosts.contains(&(namespace, name)))
    }
}

/// A rule before it is known whether its Ingress is closed.
struct Draft<'a> {
    host: Host,
    matching: Matching,
    path: &'a str,
    /// `None` for the redirect of `app-root`.
    backend: Option<&'a Value>,
}

pub(super) fn add<'a>(
    builder: &mut Builder<'_>,
    shared: &mut Shared<'a>,
    middlewares: &Middlewares<'_>,
    ingress: &'a Ingress<'a>,
) {
    let mut findings = Findings::default();
    let mut hosts = ingress.hosts.clone();
    // ingress-nginx limits a default backend to the hosts of its Ingress.
    let catches_all = ingress.default_backend().is_some() && (ingress.class != "nginx" || hosts.is_empty());
    if (catches_all || hosts.is_empty()) && !hosts.contains(&Host::Any) {
        hosts.push(Host::Any);
    }
    hosts.retain(|host| {
        let checked = builder.owners.check(ingress.namespace(), host);
        checked.map_err(|message| findings.problems.push(("HostConflict", message))).is_ok()
    });
    for (host, port) in hosts.iter().flat_map(|host| [(host, HTTP_PORT), (host, HTTPS_PORT)]) {
        builder.open(&listener(ingress, port, host));
    }

    if nginx::is_canary(ingress) {
        let message =
            format!("annotation {NGINX}canary is not supported, so this Ingress gets no requests; use an HTTPRoute");
        findings.problems.push(("NotServed", message));
    } else {
        let compiler = Compiler { builder: &mut *builder, shared, ingress, hosts: &hosts, findings: &mut findings };
        if let Err(excess) = compiler.run(middlewares) {
            close_at_limit(builder, ingress, &hosts);
            findings.closed.insert(0, excess);
        }
    }

    let report = builder.report(&ingress.origin);
    for reason in findings.closed {
        report.add("RouteClosed", format!("requests get 503: {reason}"));
    }
    for (reason, message) in findings.problems {
        report.add(reason, message);
    }
}

struct Compiler<'r, 'b, 'a> {
    builder: &'r mut Builder<'b>,
    shared: &'r mut Shared<'a>,
    ingress: &'a Ingress<'a>,
    /// Those that the namespace may use.
    hosts: &'r [Host],
    findings: &'r mut Findings,
}

impl<'a> Compiler<'_, '_, 'a> {
    /// The error is the limit that the Ingress exceeds. Nothing was added then.
    fn run(mut self, middlewares: &Middlewares<'_>) -> Result<(), String> {
        let ingress = self.ingress;
        ingress.excess.clone().map_or(Ok(()), Err)?;
        let settings = self.settings(middlewares);
        let ports = [(HTTP_PORT, settings.skip_http), (HTTPS_PORT, settings.skip_https)];
        let ports: Vec<u16> = ports.into_iter().filter(|(_, skipped)| !skipped).map(|(port, _)| port).collect();
        let drafts = self.drafts(&settings, &ports);
        self.reserve(&settings, drafts.len(), ports.len())?;

        let origin = Arc::new(ingress.origin.clone());
        let routes: Vec<_> = drafts.iter().map(|draft| Arc::new(self.route(&origin, &settings, draft))).collect();
        let streams =
            if settings.passthrough { self.streams(&origin, &settings, &drafts, &routes) } else { Vec::new() };
        let closed = (!self.findings.closed.is_empty()).then(|| closed_route(&origin));
        if closed.is_some() || !settings.passthrough {
            tls::add(self.builder, ingress, self.hosts, self.findings);
        }
        for (draft, route) in drafts.iter().zip(&routes) {
            for port in ports.iter().filter(|port| closed.is_some() || !settings.passthrough || **port == HTTP_PORT) {
                let rule =
                    Rule { matches: draft.matching.matches.clone(), route: closed.as_ref().unwrap_or(route).clone() };
                self.builder.add_rule(
                    &listener(ingress, *port, &draft.host),
                    &draft.host,
                    draft.matching.precedence,
                    rule,
                );
            }
        }
        for stream in streams.into_iter().filter(|_| closed.is_none()) {
            self.builder.add_stream(&listener(ingress, HTTPS_PORT, &stream.host), stream);
        }
        if self.findings.closes_hosts {
            for host in self.hosts {
                if self.owns(host) {
                    close(self.builder, ingress, host, PathMatch::Any);
                }
            }
        }
        Ok(())
    }

    fn settings(&mut self, middlewares: &Middlewares<'_>) -> Settings {
        let mut settings = Settings::default();
        let mut annotations = Annotations::of(self.ingress.object);
        nginx::read(self.builder, self.ingress, &mut annotations, &mut settings, self.findings);
        traefik::read(&mut annotations, &mut settings, self.findings);
        for middleware in self.findings.required(middlewares.of(self.ingress)).unwrap_or_default() {
            steps::add(self.builder, self.ingress.namespace(), middleware, &mut settings, self.findings);
        }
        settings.skip_http |= crate::objects::annotation(self.ingress.object, "kubernetes.io/ingress.allow-http")
            == Some("false")
            && settings.https_redirect == HttpsRedirect::Never;
        settings.size += annotations.size;
        annotations.finish(self.findings);
        settings
    }

    fn drafts(&mut self, settings: &Settings, ports: &[u16]) -> Vec<Draft<'a>> {
        let (ingress, namespace) = (self.ingress, self.ingress.namespace());
        let usable: BTreeSet<&Host> = self.hosts.iter().gather();
        let mut drafts = Vec::new();
        for path in ingress.paths.iter().filter(|path| usable.contains(&path.host)) {
            let is_regex_host = ingress.class == "nginx" && self.shared.regex_hosts.contains(&(namespace, &path.host));
            let matcher = if is_regex_host { Matcher::NginxRegex } else { settings.matcher };
            let matching = paths::compile(self.builder, ingress, path, matcher, settings, self.findings);
            drafts.push(Draft { host: path.host.clone(), matching, path: path.path, backend: Some(path.backend) });
            for port in ports.iter().filter(|_| settings.priority.is_none()) {
                let key = (*port, &path.host, path.path, path.path_type);
                match self.shared.first_users.entry(key) {
                    Entry::Vacant(free) => _ = free.insert(&ingress.origin.name),
                    Entry::Occupied(first) => {
                        let (host, first) = (&path.host, first.get());
                        let message =
                            format!("path \"{:.100}\" of host {host} is already served by Ingress {first}", path.path);
                        self.findings.problems.push(("PathConflict", message));
                    }
                }
            }
        }
        let whole = |host: &Host, path, precedence, backend| {
            let matching = Matching { matches: Match { path, ..Match::default() }, precedence, rewrite: None };
            Draft { host: host.clone(), matching, path: "/", backend }
        };
        for host in self.hosts {
            drafts.extend(ingress.default_backend().map(|backend| whole(host, PathMatch::Any, LAST, Some(backend))));
            if settings.app_root.is_some() {
                drafts.push(whole(host, PathMatch::Exact("/".to_owned()), APP_ROOT, None));
            }
        }
        drafts
    }

    fn reserve(&mut self, settings: &Settings, routes: usize, ports: usize) -> Result<(), String> {
        let namespace = self.ingress.namespace();
        let used = self.shared.sizes.entry(namespace).or_default();
        let total = used.saturating_add(settings.size.saturating_mul(routes));
        if total > SETTINGS_SIZE_MAX {
            return Err(format!(
                "the annotations, Middlewares and users of a namespace can take at most {} MiB, counted for each path",
                SETTINGS_SIZE_MAX >> 20
            ));
        }
        // A TLS host without a rule still makes a site.
        let hosts: BTreeSet<&Host> = self.hosts.iter().gather();
        let tls_hosts = self.ingress.tls.iter().flat_map(|entry| &entry.hosts).filter(|host| !hosts.contains(host));
        self.builder.reserve(namespace, routes * ports + tls_hosts.count())?;
        *used = total;
        Ok(())
    }

    fn route(&mut self, origin: &Arc<Origin>, settings: &Settings, draft: &Draft<'_>) -> Route {
        let redirects = match settings.https_redirect {
            HttpsRedirect::Never => false,
            _ if draft.path.starts_with(CHALLENGE_PATH) => false,
            HttpsRedirect::WithTls => self.shared.has_tls(self.ingress.namespace(), &draft.host),
            HttpsRedirect::Always => true,
        };
        let mut route = Route {
            origin: origin.clone(),
            filters: redirects
                .then(|| scheme_redirect("https", None, StatusCode::PERMANENT_REDIRECT))
                .into_iter()
                .collect(),
            backends: Vec::new(),
            timeouts: settings.timeouts,
            retry: settings.retry.clone(),
            affinity: None,
        };
        let Some(backend) = draft.backend else {
            route.filters.extend(settings.app_root.clone());
            return route;
        };
        route.filters.extend(settings.filters.iter().cloned());
        if let Some(pending) = &settings.external_auth {
            let auth = self.external_auth(pending, &draft.host);
            route.filters.extend(self.findings.required(auth));
        }
        route.filters.extend(settings.late_filters.iter().cloned().chain(draft.matching.rewrite.clone()));
        match backend::resolve(self.builder, self.ingress, settings, backend, self.findings) {
            Ok(resolved) => {
                let cookie = settings.cookie.as_ref().or(resolved.cookie.as_ref());
                route.affinity =
                    cookie.map(|cookie| cookie.affinity(paths::literal_start(draft.path).trim_end_matches('/')));
                route.backends.push(resolved.backend);
            }
            Err(message) => {
                self.findings.problems.push(("BackendNotFound", message));
                route.filters.push(Filter::Respond(StatusCode::SERVICE_UNAVAILABLE));
            }
        }
        route
    }

    fn external_auth(&self, pending: &PendingAuth, host: &Host) -> Result<Filter, String> {
        // With a wildcard, `$host` would let the client choose the server that admits it.
        let url = match host {
            Host::Exact(name) => ["://$host", "://$http_host", "://$best_http_host"]
                .iter()
                .fold(pending.url.clone(), |url, variable| url.replace(variable, &format!("://{name}"))),
            _ => pending.url.clone(),
        };
        let auth = access::external_auth(self.builder, self.ingress.namespace(), &url, &BackendTrust::default());
        let mut auth = auth.map_err(|error| format!("annotation {NGINX}auth-url {error}"))?;
        auth.method = Some(pending.method.clone());
        auth.response_headers.clone_from(&pending.response_headers);
        auth.refusal = Refusal::Status { sign_in: pending.sign_in.clone() };
        Ok(Filter::ExternalAuth(Box::new(auth)))
    }

    /// One stream for each host, to the backend of its shortest path.
    fn streams(
        &mut self,
        origin: &Arc<Origin>,
        settings: &Settings,
        drafts: &[Draft<'_>],
        routes: &[Arc<Route>],
    ) -> Vec<Stream> {
        let restricts = |filter: &Filter| {
            matches!(
                filter,
                Filter::AllowSources(_) | Filter::DenySources(_) | Filter::BasicAuth(_) | Filter::ExternalAuth(_)
            )
        };
        let others = settings.filters.iter().skip(usize::from(!settings.allowed_sources.is_empty()));
        if settings.external_auth.is_some() || others.chain(&settings.late_filters).any(restricts) {
            self.findings
                .closed
                .push(format!("with {NGINX}ssl-passthrough, only allowlist-source-range can restrict access"));
        }
        let mut candidates: Vec<_> = drafts.iter().zip(routes).filter(|(draft, _)| draft.backend.is_some()).collect();
        candidates.order_by_key(|(draft, _)| (&draft.host, draft.path.len()));
        candidates.dedup_by_key(|(draft, _)| draft.host.clone());
        let mut streams = Vec::new();
        for (draft, route) in candidates {
            let host = draft.host.clone();
            if !self.owns(&host) {
                self.findings
                    .closed
                    .push(format!("{NGINX}ssl-passthrough needs a host of this namespace, and {host} is not one"));
            }
            let mut backends = route.backends.clone();
            backends.iter_mut().for_each(|backend| backend.tls = None);
            let source_ranges = settings.allowed_sources.clone();
            streams.push(Stream { host, origin: origin.clone(), terminate: false, source_ranges, backends });
        }
        streams
    }

    fn owns(&self, host: &Host) -> bool {
        self.builder.owners.of(host).is_some_and(|owner| owner.namespace == self.ingress.namespace())
    }
}

fn listener(ingress: &Ingress<'_>, port: u16, host: &Host) -> Listener {
    Listener { namespace: ingress.namespace().to_owned(), port, tls: port == HTTPS_PORT, host: host.clone() }
}

fn closed_route(origin: &Arc<Origin>) -> Arc<Route> {
    Arc::new(Route {
        origin: origin.clone(),
        filters: vec![Filter::Respond(StatusCode::SERVICE_UNAVAILABLE)],
        backends: Vec::new(),
        timeouts: Timeouts::default(),
        retry: None,
        affinity: None,
    })
}

/// Closes `path` ahead of the host's other rules. Rules without a host are shared by all namespaces, so there it keeps its place.
fn close(builder: &mut Builder<'_>, ingress: &Ingress<'_>, host: &Host, path: PathMatch) {
    let matches = Match { path, ..Match::default() };
    let precedence = if *host == Host::Any { Precedence::of(&matches) } else { FIRST };
    let rule = Rule { matches, route: closed_route(&Arc::new(ingress.origin.clone())) };
    for port in [HTTP_PORT, HTTPS_PORT] {
        builder.add_rule(&listener(ingress, port, host), host, precedence, rule.clone());
    }
}

/// Closes an Ingress at the cost of one rule for each host: the common start of its paths.
fn close_at_limit(builder: &mut Builder<'_>, ingress: &Ingress<'_>, hosts: &[Host]) {
    let mut starts = BTreeMap::<&Host, &str>::new();
    for path in &ingress.paths {
        let start = paths::literal_start(path.path).trim_end_matches('/');
        let common = starts.entry(&path.host).or_insert(start);
        let same = common.chars().zip(start.chars()).take_while(|(a, b)| a == b);
        *common = &start[..same.map(|(c, _)| c.len_utf8()).sum()];
    }
    for host in hosts {
        if let Some(start) = starts.get(host) {
            close(builder, ingress, host, PathMatch::Characters(paths::decode(start)));
        }
    }
}
