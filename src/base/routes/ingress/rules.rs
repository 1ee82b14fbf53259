//! Turns one Ingress into rules.
//!
//! An Ingress that cannot be served as written keeps its matches and responds with 503. Without them, its requests would reach a
//! shorter path of the same host, which often leads to the same backend without the protection.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_apimachinery::ordering::{Gather, Order};
use http::StatusCode;
use k8s_openapi::api::networking::v1::IngressBackend;

use super::annotations::{Annotations, Findings, NGINX};
use super::middleware::Middlewares;
use super::paths::{self, Matching};
use super::settings::{BackendTrust, HttpsRedirect, Matcher, PendingAuth, Settings, scheme_redirect};
use super::spec::{Ingress, Path};
use super::{access, backend, client_certificates, entry, nginx, steps, tls, traefik};
use crate::builder::{Builder, Listener, Precedence};
use crate::closing::Form;
use crate::cluster::EntryPoint;
use crate::cluster::telemetry::{self, INGRESS, RouteLabel};
use crate::filter::{Dialect, Filter, Filters, Refusal};
use crate::incremental::inputs::Input;
use crate::is_ingress_port;
use crate::table::{Host, Match, Origin, PathMatch, Pem, Route, Rule, Stream, Trust};

/// cert-manager's solvers respond below it, before the host has a certificate.
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

const FIRST: Precedence = Precedence { length: i64::MAX, exact: true, method: true, headers: 0, query: 0 };
const LAST: Precedence = Precedence { length: i64::MIN, exact: false, method: false, headers: 0, query: 0 };
/// Ahead of every rule for `/`.
const APP_ROOT: Precedence = Precedence { length: i64::MAX, exact: false, method: false, headers: 0, query: 0 };

/// A rule before it is known whether its Ingress is closed.
struct Draft<'a> {
    host: Host,
    matching: Matching,
    path: &'a str,
    /// `None` for the redirects of `app-root` and to a final slash.
    backend: Option<&'a IngressBackend>,
}

impl Draft<'_> {
    fn label(&self, origin: &Origin, is_shared: bool) -> Option<RouteLabel> {
        let service = self.backend?.service.as_ref()?;
        let port = service.port.as_ref()?;
        let port = port.name.clone().or_else(|| port.number.map(|number| number.to_string()))?;
        Some(RouteLabel {
            router: telemetry::name(&format!("{}-{}{}", origin.name, self.host, self.path), INGRESS),
            service: telemetry::name(&format!("{}-{}-{port}", origin.name.namespace, service.name), INGRESS),
            is_shared,
        })
    }

    fn is_redirected(&self, entry: &EntryPoint, settings: &Settings) -> bool {
        // Traefik's default priority is the length of its rule.
        let length = || format!("Host(`{}`) && PathPrefix(`{}`)", self.host, self.path).len() as i64;
        entry.redirection.is_some()
            && entry.redirects(settings.priority.unwrap_or_else(length))
            && !(entry.passes_challenges && self.path.starts_with(CHALLENGE_PATH))
    }
}

pub(super) fn add<'a>(builder: &mut Builder<'_>, ingress: &'a Ingress<'a>) {
    let mut findings = Findings::default();
    let mut hosts = ingress.hosts.clone();
    // ingress-nginx limits a default backend to the hosts of its Ingress.
    let has_default = default_backend(ingress).is_some();
    let catches_all = has_default && (ingress.class != "nginx" || hosts.is_empty());
    if !has_default && ingress.default_backend.is_some() {
        let message = "as in Traefik, spec.defaultBackend gets no requests beside rules; add a rule for the path /";
        findings.add("IgnoredDefaultBackend", message.to_owned());
    }
    if (catches_all || hosts.is_empty()) && !hosts.contains(&Host::Any) {
        hosts.push(Host::Any);
    }
    let is_outpost = super::outpost::has_only(ingress.paths.iter().map(|it| it.path));
    hosts.retain(|host| {
        let checked = super::outpost::check(builder, host, is_outpost);
        checked.map_err(|message| findings.add("HostConflict", message)).is_ok()
    });
    for entry in entry::of(builder.objects, ingress.object, ingress.class) {
        hosts.iter().for_each(|host| builder.open(&listener(ingress, entry, host)));
    }

    if nginx::is_canary(ingress) {
        let message =
            format!("annotation {NGINX}canary is not supported, so this Ingress gets no requests; use an HTTPRoute");
        findings.add("NotServed", message);
    } else if !entry::is_withheld(builder.objects, ingress.class, &mut findings) {
        let closure = builder.closure;
        let compiler = Compiler { builder: &mut *builder, ingress, hosts: &hosts, findings: &mut findings };
        let outcome = match closure {
            None => compiler.run(),
            Some(reason) => compiler.close(reason),
        };
        findings.required(outcome);
    }

    let report = builder.report();
    for reason in findings.closed {
        report.add("RouteClosed", reason.prefixed("requests get 503: "));
    }
    for (reason, message) in findings.problems {
        report.add(reason, message);
    }
}

struct Compiler<'r, 'b, 'a> {
    builder: &'r mut Builder<'b>,
    ingress: &'a Ingress<'a>,
    /// Those that the namespace may use.
    hosts: &'r [Host],
    findings: &'r mut Findings,
}

impl<'a, 'b> Compiler<'_, 'b, 'a> {
    /// The error is the limit that the Ingress exceeds.
    fn run(mut self) -> Result<(), String> {
        let (ingress, origin) = (self.ingress, self.builder.id.origin.clone());
        let settings = self.settings();
        let faults = self.findings.closed.len();
        let ports = self.entry_points(&settings);
        // Without an entry point it does not exist in Traefik, so it must not displace a working Ingress with the same path.
        let yields = self.findings.closed.len() > faults && ingress.class == "traefik";
        if settings.priority.is_some() && !settings.late_filters.is_empty() && self.hosts.contains(&Host::Any) {
            self.findings.extend(self.builder.owners.unreached(ingress.namespace()));
        }
        let for_hosts = usize::from(ingress.default_backend.is_some()) + usize::from(settings.app_root.is_some());
        self.builder.reserve_bytes(settings.size.saturating_mul(ingress.paths.len() + for_hosts * self.hosts.len()))?;
        let mut drafts = self.drafts(&settings, if yields { &[] } else { &ports[..] });
        for Draft { matching, .. } in drafts.iter_mut().filter(|_| yields) {
            matching.precedence = Precedence { length: matching.precedence.length.saturating_sub(1), ..FIRST };
        }
        self.reserve(drafts.len() * ports.len())?;

        let common = [&settings.filters, &settings.late_filters].map(|list| Filters::from_iter(list.iter().cloned()));
        let mut routes = Vec::new();
        for draft in &drafts {
            let mut route = self.route(&origin, &settings, &common, draft);
            if self.builder.objects.cluster().labels_routes {
                route.label = draft.label(&origin, ports.len() > 1).map(Arc::new);
            }
            let cookie = route.affinity.as_ref().map_or(0, |it| it.cookie.len() + it.attributes.len());
            self.builder.reserve_bytes(cookie + draft.matching.matches.size())?;
            self.findings.trim();
            routes.push(Arc::new(route));
        }
        let streams =
            if settings.passthrough { self.streams(&origin, &settings, &drafts, &routes) } else { Vec::new() };
        let mut placed = Vec::new();
        for (draft, route) in drafts.iter().zip(&routes) {
            for entry in ports.iter().filter(|entry| !draft.is_redirected(entry, &settings)) {
                placed.push((draft, *entry, self.behind(entry, route, settings.passthrough)));
            }
        }
        if !self.findings.closed.is_empty() || !settings.passthrough {
            tls::add(self.builder, ingress, self.hosts, self.findings);
        } else if tls::option(ingress.object).is_some() {
            self.findings.close(format!("annotation {} cannot apply with {NGINX}ssl-passthrough", tls::OPTIONS));
        }
        let closed = (!self.findings.closed.is_empty()).then(|| closed_route(&origin));
        for (draft, port, route) in &placed {
            if closed.is_some() || !settings.passthrough || !port.tls {
                let rule = Rule {
                    matches: draft.matching.matches.clone(),
                    route: closed.as_ref().unwrap_or(route).clone(),
                    through: None,
                };
                self.builder.add_rule(
                    &listener(ingress, port, &draft.host),
                    &draft.host,
                    draft.matching.precedence,
                    rule,
                );
            }
        }
        for stream in streams.into_iter().filter(|_| closed.is_none()) {
            for entry in ports.iter().filter(|entry| entry.tls) {
                self.builder.add_stream(&listener(ingress, entry, &stream.host), stream.clone());
            }
        }
        self.close_hosts();
        Ok(())
    }

    /// Blocks the paths of an Ingress that exceeds a limit. The error is the limit that even this exceeds.
    fn close(mut self, reason: &str) -> Result<(), String> {
        let (ingress, known) = (self.ingress, self.findings.problems.len());
        let settings = Settings { rewrite: None, ..self.settings() };
        let (ports, drafts) = (self.entry_points(&settings), self.drafts(&settings, &[]));
        // The other findings may only follow from references that were not resolved.
        self.findings.problems.truncate(known);
        self.findings.closed = vec![reason.into()];
        if self.builder.form == Form::Summary {
            self.builder.reserve(self.hosts.len() * ports.len())?;
        } else {
            self.reserve(drafts.len() * ports.len())?;
            if !ingress.has_too_many_hosts() {
                tls::add(self.builder, ingress, self.hosts, self.findings);
            }
        }
        let route = closed_route(&self.builder.id.origin);
        for Draft { host, matching, .. } in &drafts {
            for port in &ports {
                let rule = Rule { matches: matching.matches.clone(), route: route.clone(), through: None };
                self.builder.add_rule(&listener(ingress, port, host), host, matching.precedence, rule);
            }
        }
        self.close_hosts();
        Ok(())
    }

    /// Closes the other paths of its hosts too, if a missing protection would have covered them.
    fn close_hosts(&mut self) {
        for host in self.hosts {
            if self.findings.closes_hosts && self.owns(host) {
                let rule =
                    Rule { matches: Match::default(), route: closed_route(&self.builder.id.origin), through: None };
                for port in entry::of(self.builder.objects, self.ingress.object, self.ingress.class) {
                    self.builder.add_rule(&listener(self.ingress, port, host), host, FIRST, rule.clone());
                }
            }
        }
    }

    fn entry_points(&mut self, settings: &Settings) -> Vec<&'b EntryPoint> {
        let (objects, Ingress { object, class, .. }) = (self.builder.objects, self.ingress);
        let mut entries = entry::select(objects, object, class, self.findings);
        if settings.skip_http && entries.iter().all(|entry| !entry.tls) {
            let message = format!(
                "annotation {}router.tls needs the entry point websecure, or another with TLS",
                super::annotations::TRAEFIK
            );
            self.findings.close(message);
            entries = entry::of(objects, object, class);
        }
        entries.retain(|entry| entry.tls || !settings.skip_http);
        let is_elsewhere = !entries.iter().any(|entry| is_ingress_port(entry.port));
        self.builder.report().port = entries.first().filter(|_| is_elsewhere).map(|entry| entry.port);
        entries
    }

    /// The route behind the Middlewares of an entry point.
    fn behind(&mut self, entry: &EntryPoint, route: &Arc<Route>, passthrough: bool) -> Arc<Route> {
        let first = if self.findings.closed.is_empty() { entry::filters(self.builder, entry) } else { Ok(Vec::new()) };
        let Some(filters) = self.findings.required(first).filter(|it| !it.is_empty()) else { return route.clone() };
        if passthrough && entry.tls && filters.iter().any(Filter::is_guard) {
            self.findings.close(format!("{NGINX}ssl-passthrough would bypass the Middlewares of {}", entry.name));
        }
        let mut filters = Filters::from(filters);
        filters.append(&route.filters);
        Arc::new(Route { filters, ..Route::clone(route) })
    }

    fn settings(&mut self) -> Settings {
        let mut settings = Settings::default();
        let mut annotations = Annotations::of(self.ingress.object);
        nginx::read(self.builder, self.ingress, &mut annotations, &mut settings, self.findings);
        traefik::read(&mut annotations, &mut settings, self.findings);
        if self.builder.closure.is_none() {
            for middleware in
                self.findings.required(Middlewares(self.builder.objects).of(self.ingress)).unwrap_or_default()
            {
                steps::add(self.builder, &middleware, &mut settings, self.findings);
            }
        }
        settings.skip_http |= crate::objects::annotation(self.ingress.object, "kubernetes.io/ingress.allow-http")
            == Some("false")
            && settings.https_redirect == HttpsRedirect::Never;
        settings.skip_http |= tls::has_option(self.builder.objects, self.ingress, self.findings);
        // Otherwise the annotations stay unread, which closes the hosts too.
        if self.builder.closure.is_none() && !settings.passthrough {
            let required = client_certificates::require(self.builder, self.ingress, self.hosts, &mut annotations);
            self.findings.closes_hosts |= required.is_err();
            self.findings.required(required);
        }
        settings.size += annotations.size;
        annotations.finish(self.findings);
        settings
    }

    fn drafts(&mut self, settings: &Settings, ports: &[&EntryPoint]) -> Vec<Draft<'a>> {
        let (ingress, namespace) = (self.ingress, self.ingress.namespace());
        let usable: BTreeSet<&Host> = self.hosts.iter().gather();
        let mut drafts = Vec::new();
        for path in ingress.paths.iter().filter(|path| usable.contains(&path.host)) {
            let is_regex_host =
                ingress.class == "nginx" && self.builder.facts.first(Input::RegexHost(namespace, &path.host)).is_some();
            let matcher = if is_regex_host { Matcher::NginxRegex } else { settings.matcher };
            let mut matching = paths::compile(self.builder, ingress, path, matcher, settings, self.findings);
            if ingress.class == "nginx" {
                matching.matches.ends_search = self.owns(&path.host);
                if let Some(matching) = paths::slash_redirect(&matching.matches.path) {
                    drafts.push(Draft { host: path.host.clone(), matching, path: path.path, backend: None });
                }
            }
            drafts.push(Draft { host: path.host.clone(), matching, path: path.path, backend: Some(path.backend) });
            for port in ports.iter().filter(|_| settings.priority.is_none()) {
                self.take_path(port.port, path);
            }
        }
        let whole = |host: &Host, path, precedence, backend| {
            let matching = Matching { matches: Match { path, ..Match::default() }, precedence, rewrite: None };
            Draft { host: host.clone(), matching, path: "/", backend }
        };
        for host in self.hosts {
            drafts.extend(default_backend(ingress).map(|backend| whole(host, PathMatch::Any, LAST, Some(backend))));
            if settings.app_root.is_some() {
                drafts.push(whole(host, PathMatch::Exact("/".to_owned()), APP_ROOT, None));
            }
        }
        drafts
    }

    /// Reports a path that an older Ingress has too, or an earlier rule of this one.
    fn take_path(&mut self, port: u16, path: &Path<'_>) {
        let (fact, own) = (Input::Path(port, &path.host, path.path, path.path_type), self.builder.id);
        let is_repeated = self.builder.fragment.facts.contains(&fact.token());
        if let Some(first) = self.builder.facts.first(fact).filter(|first| *first < own).or(is_repeated.then_some(own))
        {
            let (host, first) = (&path.host, &first.origin.name);
            let message = format!("path \"{:.100}\" of host {host} is already served by Ingress {first}", path.path);
            self.findings.add("PathConflict", message);
        }
        self.builder.fragment.facts.push(fact.token());
    }

    fn has_tls(&self, host: &Host) -> bool {
        let has_entry =
            |name: &Host| self.builder.facts.first(Input::TlsHost(self.ingress.namespace(), name)).is_some();
        host.covering().iter().take(2).any(has_entry)
    }

    fn reserve(&mut self, rules: usize) -> Result<(), String> {
        // A TLS host without a rule still makes a site.
        let hosts: BTreeSet<&Host> = self.hosts.iter().gather();
        let tls_hosts = self.ingress.tls.iter().flat_map(|entry| &entry.hosts).filter(|host| !hosts.contains(host));
        self.builder.reserve(rules + tls_hosts.count())
    }

    /// `early` and `late` are the filters of `settings`.
    fn route(
        &mut self,
        origin: &Arc<Origin>,
        settings: &Settings,
        [early, late]: &[Filters; 2],
        draft: &Draft<'_>,
    ) -> Route {
        let redirects = match settings.https_redirect {
            HttpsRedirect::Never => false,
            _ if draft.path.starts_with(CHALLENGE_PATH) => false,
            HttpsRedirect::WithTls => self.has_tls(&draft.host),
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
            label: None,
        };
        let Some(backend) = draft.backend else {
            route.filters.extend(draft.matching.rewrite.as_ref().or(settings.app_root.as_ref()).cloned());
            return route;
        };
        route.filters.extend(match self.ingress.class {
            "nginx" => Some(Filter::Dialect(Dialect::Nginx)),
            "traefik" => Some(Filter::Dialect(Dialect::Traefik)),
            _ => None,
        });
        route.filters.append(early);
        if let Some(pending) = &settings.external_auth {
            let auth = self.external_auth(pending, &draft.host);
            route.filters.extend(self.findings.required(auth));
        }
        route.filters.append(late);
        route.filters.extend(draft.matching.rewrite.clone());
        match backend::resolve(self.builder, self.ingress, settings, backend, &mut route.timeouts, self.findings) {
            Ok(resolved) => {
                let cookie = settings.cookie.as_ref().or(resolved.cookie);
                route.affinity =
                    cookie.map(|cookie| cookie.affinity(paths::literal_start(draft.path).trim_end_matches('/')));
                route.backends = vec![resolved.backend];
            }
            Err(message) => {
                self.findings.add("BackendNotFound", message);
                route.filters.push(Filter::Respond(StatusCode::SERVICE_UNAVAILABLE));
            }
        }
        if let Some(default) = &settings.default_backend {
            default.add_to(&mut route, backend);
        }
        route
    }

    fn external_auth(&mut self, pending: &PendingAuth, host: &Host) -> Result<Filter, String> {
        // With a wildcard, `$host` would let the client choose the server that admits it.
        let url = match host {
            Host::Exact(name) => ["://$host", "://$http_host", "://$best_http_host"]
                .iter()
                .fold(pending.url.clone(), |url, variable| url.replace(variable, &format!("://{name}"))),
            _ => pending.url.clone(),
        };
        let auth = access::external_auth(self.builder, self.ingress.namespace(), &url, &BackendTrust::default());
        let mut auth = auth.map_err(|error| format!("annotation {NGINX}auth-url {error}"))?;
        if let Some(tls) = auth.backend.tls.as_mut().filter(|_| self.ingress.class != "traefik") {
            // A server outside the cluster may have a certificate that the machine trusts, and then needs no remedy.
            let is_service = matches!(auth.backend.target, Some(crate::table::Target::Service { .. }));
            let findings = if is_service { &mut *self.findings } else { &mut Findings::default() };
            if super::transport::may_skip_verification(self.builder.objects, "the server of auth-url", findings) {
                let is_outside = auth.backend.target.as_ref().is_some_and(crate::resolve::is_outside_cluster);
                Arc::make_mut(tls).trust =
                    if is_outside { Trust::UnlessPrivate(Pem::default()) } else { Trust::Unverified };
            }
        }
        if self.ingress.class == "nginx" {
            let host = url.parse::<http::Uri>().ok().and_then(|url| url.host()?.try_into().ok());
            auth.host = host.unwrap_or(auth.host);
        }
        auth.options.set.clone_from(&pending.set);
        auth.options.exempt.clone_from(&pending.exempt);
        auth.backend.reuse = pending.reuse;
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
        let restricts = |filter: &Filter| filter.is_guard();
        let others = settings.filters.iter().skip(usize::from(!settings.allowed_sources.is_empty()));
        if settings.external_auth.is_some() || others.chain(&settings.late_filters).any(restricts) {
            self.findings
                .close(format!("with {NGINX}ssl-passthrough, only allowlist-source-range can restrict access"));
        }
        let mut candidates: Vec<_> = drafts.iter().zip(routes).filter(|(draft, _)| draft.backend.is_some()).collect();
        candidates.order_by_key(|(draft, _)| (&draft.host, draft.path.len()));
        candidates.dedup_by_key(|(draft, _)| draft.host.clone());
        let mut streams = Vec::new();
        for (draft, route) in candidates {
            let host = draft.host.clone();
            if host == Host::Any || !self.builder.owners.controls(self.ingress.namespace(), &host) {
                self.findings
                    .close(format!("{NGINX}ssl-passthrough needs a host of this namespace, and {host} is not one"));
            }
            let mut backends = route.backends.clone();
            backends.iter_mut().for_each(|backend| backend.tls = None);
            let source_ranges = settings.allowed_sources.clone();
            streams.push(Stream { source_ranges, backends, ..Stream::closed(&host, origin) });
        }
        streams
    }

    fn owns(&self, host: &Host) -> bool {
        self.builder.owners.of(host).is_some_and(|owner| owner.namespace == self.ingress.namespace())
    }
}

fn default_backend<'a>(ingress: &Ingress<'a>) -> Option<&'a IngressBackend> {
    ingress.default_backend.filter(|_| ingress.hosts.is_empty() || ingress.class != "traefik")
}

fn listener(ingress: &Ingress<'_>, entry: &EntryPoint, host: &Host) -> Listener {
    Listener { namespace: ingress.namespace().to_owned(), port: entry.port, tls: entry.tls, host: host.clone() }
}

fn closed_route(origin: &Arc<Origin>) -> Arc<Route> {
    Arc::new(Route::closed(origin, StatusCode::SERVICE_UNAVAILABLE))
}
