//! Compiles the rules of one route. A rule that cannot be served as written responds with 500, so that its requests do not reach a
//! less specific rule that lacks its filters.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::ordering::{Gather, Order};
use coracle_apimachinery::{budget, duration};
use http::StatusCode;

use super::api::{self, Reference};
use super::condition::Fault;
use super::policy::{self, Policies};
use super::{filters, matches, reference};
use crate::builder::{Builder, Precedence};
use crate::closing::{self, Form};
use crate::filter::{Filter, Filters};
use crate::ingress::Extensions;
use crate::message::Message;
use crate::objects::Kind;
use crate::resolve::{self, PortRef, ServicePort};
use crate::table::{
    Backend, BackendTls, Certificate, Match, Name, Origin, PathMatch, Protocol, Retry, Reuse, Route, Rule, Target,
    Timeouts,
};
use crate::withheld;

/// Retries of one request.
pub(super) const RETRIES_MAX: u32 = 10;

/// What a listener contributes to the connections to backends.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Upstream {
    /// The client's TLS reaches the backend, so BackendTLSPolicies do not apply.
    Passthrough,
    /// With the Gateway's client certificate.
    Proxied(Result<Option<Arc<Certificate>>, Fault>),
}

/// The rules of a route, and what is wrong with them.
#[derive(Default)]
pub(super) struct Rules {
    pub rules: Vec<(Precedence, Rule)>,
    /// Of a TLSRoute, which has no other content.
    pub backends: Vec<Backend>,
    /// One fault for each rule that is closed or dropped.
    pub invalid: Vec<Fault>,
    /// Whether no rule is served.
    pub is_void: bool,
    pub unresolved: Vec<Fault>,
    /// The Services to which BackendTLSPolicies apply.
    pub services: BTreeSet<Name>,
}

/// Compiles one route for the listeners that have the same [`Upstream`].
pub(super) struct Compiler<'a, 'b> {
    pub builder: &'a mut Builder<'b>,
    pub policies: &'a mut Policies,
    pub origin: &'a Arc<Origin>,
    pub upstream: &'a Upstream,
    pub output: Rules,
}

impl Compiler<'_, '_> {
    pub(super) fn compile(mut self, specs: &[api::Rule<'_>]) -> Rules {
        if let Some(reason) = self.builder.closure {
            return self.close(specs, reason);
        }
        if self.origin.kind == Kind::TlsRoute {
            let references = specs.iter().flat_map(|rule| &rule.backend_refs);
            self.output.backends = references.map(|reference| self.backend(reference)).collect();
            return self.output;
        }
        for (at, spec) in specs.iter().enumerate() {
            let (matches, unmatched) = self.matches(spec);
            let prefix = match matches.as_slice() {
                [matches::Compiled { matches: Match { path: PathMatch::Any, .. }, .. }] => Some(""),
                [matches::Compiled { matches: Match { path: PathMatch::Segments(prefix), .. }, .. }] => {
                    Some(prefix.as_str())
                }
                _ => None,
            };
            let (route, fault) = match self.route(spec, prefix) {
                Ok(route) => (route, None),
                Err(fault) => (self.closed(), Some(fault)),
            };
            self.output.invalid.extend(unmatched.or(fault).map(|fault| fault.at(&format!("spec.rules[{at}]"))));
            let route = Arc::new(route);
            for matches::Compiled { matches, precedence, fault } in matches {
                let route = if fault.is_some() { Arc::new(self.closed()) } else { route.clone() };
                self.output.rules.push((precedence, Rule { matches, route, through: None }));
            }
        }
        let all_invalid = !specs.is_empty() && self.output.invalid.len() == specs.len();
        let is_closed = |(_, rule): &(Precedence, Rule)| matches!(rule.route.filters.shared(), [only] if matches!(**only, Filter::Respond(_)));
        self.output.is_void = all_invalid && self.output.rules.iter().all(is_closed);
        self.output
    }

    /// Only the matches, for a route beyond a limit.
    pub(super) fn close(mut self, specs: &[api::Rule<'_>], reason: &str) -> Rules {
        let (route, mut rules) = (Arc::new(self.closed()), Vec::new());
        for spec in specs.iter().filter(|_| route.origin.kind != Kind::TlsRoute) {
            for matches::Compiled { matches, precedence, .. } in self.matches(spec).0 {
                rules.push((precedence, Rule { matches, route: route.clone(), through: None }));
            }
            if self.builder.form == Form::Summary {
                rules = closing::summarize(&rules).into_iter().collect();
            }
        }
        Rules { rules, invalid: vec![Fault::unsupported(reason)], is_void: true, ..Rules::default() }
    }

    /// The matches of a rule, the valid ones first, and the first fault among them.
    fn matches(&mut self, rule: &api::Rule<'_>) -> (Vec<matches::Compiled>, Option<Fault>) {
        let all = [api::Match::default()];
        let specs = if rule.matches.is_empty() { &all[..] } else { &rule.matches[..] };
        let (mut compiled, mut first) = (Vec::new(), None);
        for spec in specs {
            budget::checkpoint();
            match matches::compile(self.builder, self.origin, spec) {
                Ok(one) => {
                    first = first.or_else(|| one.fault.clone());
                    compiled.push(one);
                }
                Err(fault) => first = first.or(Some(fault)),
            }
        }
        compiled.order_by_key(|one| one.fault.is_some());
        (compiled, first)
    }

    fn route(&mut self, rule: &api::Rule<'_>, prefix: Option<&str>) -> Result<Route, Fault> {
        // All references are resolved before a fault ends the rule, so that `ResolvedRefs` covers them.
        let filters = self.filters(&rule.filters, prefix);
        let with_filters = |reference: &Reference<'_>| {
            let backend = self.backend(reference);
            Ok(Backend { filters: self.filters(&reference.filters, prefix)?, ..backend })
        };
        let backends: Vec<Result<Backend, Fault>> = rule.backend_refs.iter().map(with_filters).collect();
        if rule.session_persistence.is_some() {
            return Err(Fault::unsupported(
                "sessionPersistence is not supported; an Ingress can have a cookie for that",
            ));
        }
        Ok(Route {
            label: None,
            origin: self.origin.clone(),
            filters: filters?,
            backends: backends.into_iter().collect::<Result<_, _>>()?,
            timeouts: timeouts(&rule.timeouts)?,
            retry: rule.retry.as_ref().map(retry).transpose()?,
            affinity: None,
        })
    }

    fn closed(&self) -> Route {
        Route::closed(self.origin, StatusCode::INTERNAL_SERVER_ERROR)
    }

    fn filters(&mut self, list: &[api::Filter<'_>], prefix: Option<&str>) -> Result<Filters, Fault> {
        let mut compiled = Vec::new();
        for filter in list {
            match filter.kind {
                "RequestMirror" => {
                    let backend = Box::new(self.backend(&filter.request_mirror.backend_ref));
                    let (numerator, denominator) = filters::mirrored_share(&filter.request_mirror);
                    // The API requires the rule to be served without an invalid mirror.
                    if backend.target.is_some() {
                        compiled.push(Filter::Mirror { backend, numerator, denominator, body_max: usize::MAX });
                    }
                }
                "RequestHeaderModifier" if filters::has_secret_header(filter) => {
                    let Origin { kind, name } = &**self.origin;
                    let is_withheld = self.builder.objects.get(*kind, name).is_some_and(withheld::is_public_part);
                    if !is_withheld {
                        compiled.extend(filters::compile(filter, prefix)?);
                    }
                    compiled.push(withheld::mark(*kind, name, is_withheld));
                }
                "ExtensionRef" => compiled.extend(self.extension(&filter.extension_ref)?),
                _ => compiled.extend(filters::compile(filter, prefix)?),
            }
        }
        // A redirect ends the request, and the other filters must apply to it too.
        compiled.order_by_key(|filter| matches!(filter, Filter::Redirect(_)));
        Ok(compiled.into())
    }

    fn extension(&mut self, reference: &Reference<'_>) -> Result<Vec<Filter>, Fault> {
        let fault = if Extensions::supports(reference) {
            match Extensions::new(self.builder.objects).filters(self.builder, self.origin, reference) {
                Ok(filters) => return Ok(filters),
                Err(message) => Fault::new("BackendNotFound", message),
            }
        } else {
            Fault::new(
                "InvalidKind",
                format!(
                    "kind {:?} is not supported; use a Middleware of traefik.io",
                    reference.kind.unwrap_or_default()
                ),
            )
        };
        self.output.unresolved.push(fault.at("extensionRef"));
        Err(Fault::unsupported(fault.message).at("extensionRef"))
    }

    /// A backend that cannot be used has no target, so that its share of the requests fails.
    fn backend(&mut self, reference: &Reference<'_>) -> Backend {
        let weight = reference
            .weight
            .filter(|weight| *weight >= 0)
            .map_or(1, |weight| u32::try_from(weight).unwrap_or(u32::MAX));
        let mut backend = Backend {
            weight,
            label: None,
            target: None,
            protocol: Protocol::Http1,
            reuse: Reuse::Shared,
            tls: None,
            filters: Filters::default(),
        };
        if let Err(fault) = self.connect(reference, &mut backend) {
            self.output.unresolved.push(fault);
        }
        backend
    }

    fn connect(&mut self, reference: &Reference<'_>, backend: &mut Backend) -> Result<(), Fault> {
        let objects = self.builder.objects;
        let service = reference::service(objects, self.origin, reference)?;
        let not_found = |message: Message| Fault::new("BackendNotFound", message);
        let number = api::port(reference.port);
        let number =
            number.ok_or_else(|| not_found(format!("the reference to Service {service} has no port").into()))?;
        let port = resolve::service_port(objects, self.builder.options, &service, PortRef::Number(number))
            .map_err(not_found)?;
        // An ExternalName can stand for a Service in another namespace.
        if let Target::Service { service, .. } = &port.target {
            reference::check_grant(objects, self.origin, Kind::Service, service)?;
        }
        backend.tls = self.tls(service, &port)?;
        backend.protocol = if self.origin.kind == Kind::GrpcRoute { Protocol::Http2 } else { port.protocol() };
        backend.target = Some(port.target);
        Ok(())
    }

    fn tls(&mut self, service: Name, port: &ServicePort<'_>) -> Result<Option<Arc<BackendTls>>, Fault> {
        let Upstream::Proxied(client_certificate) = self.upstream else { return Ok(None) };
        let unusable =
            |message: &str| Fault::new("UnsupportedProtocol", format!("Service {service} requires TLS: {message}"));
        self.output.services.extend(policy::exists(self.builder.objects, &service).then(|| service.clone()));
        let Some(tls) = self.policies.tls(self.builder.objects, &service, port.name) else {
            let wants_tls =
                ["https", "kubernetes.io/wss"].iter().any(|name| port.app_protocol.eq_ignore_ascii_case(name));
            return if wants_tls { Err(unusable("add a BackendTLSPolicy for it")) } else { Ok(None) };
        };
        let tls = tls.map_err(|fault| unusable(&fault.message))?;
        Ok(Some(match client_certificate.clone().map_err(|fault| unusable(&fault.message))? {
            None => tls,
            client_certificate => Arc::new(BackendTls { client_certificate, ..BackendTls::clone(&tls) }),
        }))
    }
}

fn timeouts(spec: &api::Timeouts<'_>) -> Result<Timeouts, Fault> {
    let (request, backend_request) =
        (duration_of(spec.request, "request")?, duration_of(spec.backend_request, "backendRequest")?);
    // The proxy's limit on a silent backend would cut a longer timeout short.
    let silence = request.or(backend_request).map(|_| Duration::ZERO);
    Ok(Timeouts { connect: None, head: None, read: silence, send: silence, backend_request, request })
}

fn retry(spec: &api::Retry<'_>) -> Result<Retry, Fault> {
    let wanted = spec.attempts.unwrap_or(1);
    let attempts = u32::try_from(wanted).ok().filter(|attempts| *attempts <= RETRIES_MAX);
    let attempts =
        attempts.ok_or_else(|| Fault::unsupported(format!("retry.attempts is {wanted}; use 0 to {RETRIES_MAX}")))?;
    let codes: BTreeSet<u16> = spec.codes.iter().filter_map(|code| u16::try_from(*code).ok()).gather();
    Ok(Retry {
        attempts,
        codes: codes.into_iter().collect(),
        backoff: duration_of(spec.backoff, "backoff")?.unwrap_or_default(),
    })
}

fn duration_of(text: Option<&str>, field: &str) -> Result<Option<Duration>, Fault> {
    let invalid = |value: &str| Fault::unsupported(format!("{field} is {value:?}; use a duration such as 10s"));
    text.map(|value| duration::parse_unsigned(value).ok_or_else(|| invalid(value))).transpose()
}
