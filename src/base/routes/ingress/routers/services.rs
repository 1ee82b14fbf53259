//! Services and TraefikServices, flattened into weighted backends. Errors are messages for users.

use http::StatusCode;
use serde_json::Value;

use super::api::{self, Failover, Link, Router, Service, StickyCookie, TraefikService};
use super::{check_reference, follow};
use crate::builder::Builder;
use crate::cluster::telemetry;
use crate::filter::{Filter, Filters};
use crate::ingress::annotations::Findings;
use crate::ingress::middleware::{Middleware, Middlewares, STEPS_MAX};
use crate::ingress::settings::{self, Cookie, Settings};
use crate::ingress::{bodies, steps, transport};
use crate::message::Message;
use crate::objects::{Kind, Objects};
use crate::references::Named;
use crate::resolve::{self, PortRef};
use crate::table::{Backend, Name, Protocol, Reuse, Target};

/// References of one route. It also ends a TraefikService that contains itself.
const SERVICES_MAX: usize = 32;
/// The sum of the weights of a route.
const WHOLE: u32 = 1 << 30;
const MISPLACED: &str = "a TraefikService or TCP service cannot have middlewares; move them to the route";

/// Resolves the services of one route.
pub(super) struct Resolver<'r, 'b> {
    pub builder: &'r mut Builder<'b>,
    pub findings: &'r mut Findings,
    /// Collects the timeouts, retries, cookie and size.
    pub settings: Settings,
    is_tcp: bool,
    visited: usize,
}

impl<'r, 'b> Resolver<'r, 'b> {
    pub(super) fn new(builder: &'r mut Builder<'b>, findings: &'r mut Findings, is_tcp: bool) -> Self {
        Self { builder, findings, settings: Settings::default(), is_tcp, visited: 0 }
    }

    pub(super) fn backends(&mut self, router: &Router<'_>) -> Vec<Backend> {
        let namespace = self.builder.id.namespace();
        let result = match &router.services[..] {
            // Traefik ignores the weight of a single one.
            [only] => self.resolve(namespace, only, WHOLE),
            all => self.weighted(namespace, all, WHOLE),
        };
        let mut backends = self.findings.required(result).unwrap_or_default();
        self.ignores("observability", router.observability.is_some());
        backends.shrink_to_fit();
        backends
    }

    pub(super) fn filters(&mut self, user: &str, namespace: &str, links: &[Link<'_>]) -> Filters {
        for middleware in
            self.findings.required(middlewares(self.builder.objects, user, namespace, links)).unwrap_or_default()
        {
            steps::add(self.builder, &middleware, &mut self.settings, self.findings);
        }
        std::mem::take(&mut self.settings.late_filters).into()
    }

    fn weighted(&mut self, namespace: &str, all: &[Service<'_>], share: u32) -> Result<Vec<Backend>, Message> {
        let weight = |service: &Service<'_>| service.weight.unwrap_or(1).clamp(0, WHOLE.into());
        let total: i64 = all.iter().map(weight).sum();
        if total == 0 {
            return Err("services must have an entry with a positive weight".into());
        }
        let mut backends = Vec::new();
        for service in all {
            let share = u32::try_from(i64::from(share) * weight(service) / total).unwrap_or(share);
            backends.append(&mut self.resolve(namespace, service, share)?);
        }
        Ok(backends)
    }

    fn resolve(&mut self, namespace: &str, service: &Service<'_>, weight: u32) -> Result<Vec<Backend>, Message> {
        self.visited += 1;
        if self.visited > SERVICES_MAX {
            return Err(format!("more than {SERVICES_MAX} services apply, or a TraefikService contains itself").into());
        }
        self.stick(service)?;
        let own = match (service.kind, service.name) {
            (kind, _) if (self.is_tcp || kind == "TraefikService") && !service.middlewares.is_empty() => {
                return Err(MISPLACED.into());
            }
            ("" | "Service", _) => {
                return self.service(namespace, service).map(|it| vec![Backend { weight, ..it }]);
            }
            (kind, _) if kind != "TraefikService" || self.is_tcp => {
                return Err(format!("kind {kind:.60} must be Service, or in an IngressRoute TraefikService").into());
            }
            (_, "noop@internal") => Filter::Respond(StatusCode::IM_A_TEAPOT),
            (_, "ping@internal") => Filter::Text("OK".to_owned()),
            (_, name) if name.ends_with("@internal") => {
                let message =
                    format!("{name:.60} is a part of Traefik, and responds with 404; run coracle dashboard instead");
                self.findings.add("NotServed", message);
                Filter::Respond(StatusCode::NOT_FOUND)
            }
            _ => return self.nested(namespace, service, weight),
        };
        Ok(vec![Backend {
            weight,
            label: None,
            target: None,
            protocol: Protocol::Http1,
            reuse: Reuse::Shared,
            tls: None,
            filters: vec![own].into(),
        }])
    }

    fn nested(&mut self, namespace: &str, service: &Service<'_>, weight: u32) -> Result<Vec<Backend>, Message> {
        let (name, spec) = traefik_service(self.builder.objects, namespace, service)?;
        match (&spec.weighted, &spec.mirroring, &spec.failover) {
            (Some(inner), ..) if !inner.middlewares.is_empty() => Err(MISPLACED.into()),
            (Some(inner), ..) => {
                self.stick(inner).and_then(|()| self.weighted(&name.namespace, &inner.services, weight))
            }
            (_, Some(inner), _) => self.mirroring(&name.namespace, inner, weight),
            (.., Some(inner)) => self.failover(&name.namespace, inner, weight),
            _ => Err(format!("TraefikService {name} must be weighted, mirroring or failover").into()),
        }
    }

    fn failover(&mut self, namespace: &str, spec: &Failover<'_>, weight: u32) -> Result<Vec<Backend>, Message> {
        let mut backends = self.resolve(namespace, &spec.service, weight)?;
        let mut others = self.resolve(namespace, &spec.fallback, weight)?;
        // The fallback gets the request as the filters of the first backend have left it.
        let fits = |it: &Backend| {
            backends.iter().all(|first| first.filters == it.filters)
                && it.filters.iter().all(|filter| matches!(filter, Filter::RewriteHost(_)))
        };
        let fallback = others.pop().filter(|it| others.is_empty() && fits(it) && !spec.errors.statuses.is_empty());
        let fallback = fallback
            .ok_or("failover needs errors.status, one Service as fallback, equal passHostHeader and no middlewares")?;
        let statuses = spec.errors.statuses.iter().map(|text| bodies::range(text)).collect::<Result<Vec<_>, _>>()?;
        self.settings.size += size_of_val(&statuses[..]) * backends.len();
        let filter = Filter::Fallback { backend: Box::new(fallback), statuses };
        for backend in &mut backends {
            backend.filters.extend(spec.errors.max_body.0.map(Filter::BodyLimit));
            backend.filters.push(filter.clone());
        }
        Ok(backends)
    }

    fn mirroring(&mut self, namespace: &str, inner: &Service<'_>, weight: u32) -> Result<Vec<Backend>, Message> {
        let mut backends = self.resolve(namespace, inner, weight)?;
        let size = inner.mirror_size.and_then(|size| usize::try_from(size).ok()).unwrap_or(usize::MAX);
        let body_max = if inner.mirror_body == Some(false) { 0 } else { size };
        let kept = (self.settings.timeouts, self.settings.cookie.take());
        for mirror in &inner.mirrors {
            let percent = u32::try_from(mirror.percent).ok().filter(|percent| *percent <= 100);
            for copy in
                self.resolve(namespace, mirror, WHOLE / 100 * percent.ok_or("percent must be from 0 to 100")?)?
            {
                // Filters do not run for copies, and one may remove a credential.
                if copy.filters.iter().any(|filter| !matches!(filter, Filter::RewriteHost(_))) {
                    self.ignores("a mirror with middlewares or mirrors", true);
                    continue;
                }
                let filter = Filter::Mirror {
                    numerator: copy.weight,
                    denominator: WHOLE / 100 * 100,
                    body_max,
                    backend: Box::new(copy),
                };
                backends.iter_mut().for_each(|backend| backend.filters.push_front(filter.clone()));
            }
        }
        (self.settings.timeouts, self.settings.cookie) = kept;
        Ok(backends)
    }

    fn service(&mut self, namespace: &str, service: &Service<'_>) -> Result<Backend, Message> {
        let (name, port) = (name(namespace, service), service.port.unwrap_or(&Value::Null));
        check_reference(self.builder.objects, namespace, Kind::Service, &name)?;
        let port = resolve::port_number(port).map(PortRef::Number).or_else(|| port.as_str().map(PortRef::Name));
        let port = port.ok_or_else(|| format!("the port of Service {name} must be a name, or from 1 to 65535"))?;
        let found = resolve::service_port(self.builder.objects, self.builder.options, &name, port)?;
        check_unqualified(self.builder.objects, service.transport)?;
        if service.health_check.is_some() && found.external_name.is_none() {
            return Err(format!(
                "healthCheck needs an ExternalName; give the pods of Service {name} a readiness probe"
            )
            .into());
        }
        match service.strategy {
            "" | "wrr" | "RoundRobin" | "hrw" => {}
            "p2c" | "leasttime" => self.ignores("a strategy other than wrr and hrw", true),
            other => return Err(format!("strategy {other:.60} must be wrr, hrw, p2c or leasttime").into()),
        }
        self.ignores("healthCheck", service.health_check.is_some());
        self.ignores("passiveHealthCheck", service.passive_health_check.is_some());
        self.ignores("terminationDelay", service.termination_delay.is_some());
        let scheme = match service.tls {
            true => "https",
            false if self.is_tcp => "http",
            false => service.scheme,
        };
        let (transport, pass_host) = (service.transport, service.pass_host != Some(false));
        let (kind, scope) = transport_scope(self.is_tcp, namespace, &name);
        let wanted = transport::Wanted { kind, namespace: scope, service: &name, port, scheme, transport, pass_host };
        let mut backend = transport::backend(self.builder, &wanted, &mut self.settings.timeouts, self.findings)?;
        // Traefik ignores the targetPort of an ExternalName.
        if let Some(Target::External { port: dialed, .. }) = &mut backend.target {
            *dialed = found.number;
        }
        let mut filters = self.filters(namespace, &name.namespace, &service.middlewares);
        filters.append(&backend.filters);
        filters.extend((service.strategy == "hrw").then(|| Filter::HashBy("$remote_addr".to_owned())));
        let label = || telemetry::name(&format!("{name}-{}", service.port.unwrap_or(&Value::Null)), telemetry::CRD);
        Ok(Backend { filters, label: self.builder.objects.cluster().labels_routes.then(label), ..backend })
    }

    /// The outermost cookie names an endpoint, and thereby its service.
    fn stick(&mut self, service: &Service<'_>) -> Result<(), Message> {
        let (Some(cookie), None) = (&service.sticky.cookie, &self.settings.cookie) else { return Ok(()) };
        let StickyCookie { name, path, domain, max_age, same_site, secure, http_only } = *cookie;
        let name = if name.is_empty() {
            format!("_{}{}", self.builder.id.origin.name.name, service.name)
        } else {
            name.to_owned()
        };
        self.settings.cookie = Some(Cookie {
            name: settings::cookie_name(&name).ok_or("sticky.cookie.name must be the name of a cookie")?,
            path: path.and_then(settings::attribute),
            domain: domain.and_then(settings::attribute),
            max_age: (max_age != 0).then(|| u32::try_from(max_age.max(0)).unwrap_or(u32::MAX)),
            same_site: settings::same_site(same_site),
            secure,
            http_only,
        });
        Ok(())
    }

    fn ignores(&mut self, field: &str, is_set: bool) {
        self.findings.extend(is_set.then(|| ("IgnoredField", format!("{field} is not supported, and has no effect"))));
    }
}

/// Adds the Services and Secrets of a route.
pub(super) fn references(objects: &Objects, namespace: &str, router: &Router<'_>, is_tcp: bool, named: &mut Named) {
    if !is_tcp && !router.services.is_empty() {
        middlewares(objects, namespace, namespace, &router.middlewares)
            .iter()
            .flatten()
            .for_each(|it| steps::references(it, named));
    }
    let mut visited = 0;
    router.services.iter().for_each(|service| visit(objects, namespace, service, is_tcp, &mut visited, named));
}

fn visit(objects: &Objects, user: &str, service: &Service<'_>, is_tcp: bool, visited: &mut usize, named: &mut Named) {
    *visited += 1;
    if *visited > SERVICES_MAX {
        return;
    }
    if service.kind != "TraefikService" {
        let name = name(user, service);
        if check_reference(objects, user, Kind::Service, &name).is_ok() {
            let (kind, scope) = transport_scope(is_tcp, user, &name);
            transport::references(objects, kind, scope, service.transport, named);
            let own = middlewares(objects, user, &name.namespace, &service.middlewares);
            own.iter().flatten().for_each(|it| steps::references(it, named));
        }
        named.service(name);
    } else if let Ok((name, spec)) = traefik_service(objects, user, service) {
        let members: Vec<&Service<'_>> = match (&spec.weighted, &spec.mirroring, &spec.failover) {
            (Some(inner), ..) => inner.services.iter().collect(),
            (_, Some(inner), _) => std::iter::once(inner).chain(&inner.mirrors).collect(),
            (.., Some(inner)) => vec![&inner.service, &inner.fallback],
            _ => Vec::new(),
        };
        members.into_iter().for_each(|member| visit(objects, &name.namespace, member, is_tcp, visited, named));
    }
}

/// The kind that `serversTransport` names, and its namespace.
fn transport_scope<'a>(is_tcp: bool, user: &'a str, service: &'a Name) -> (Kind, &'a str) {
    if is_tcp { (Kind::ServersTransportTcp, user) } else { (Kind::ServersTransport, service.namespace.as_str()) }
}

/// Traefik refuses such a name even for an object of the route's own namespace.
fn check_unqualified(objects: &Objects, reference: &str) -> Result<(), String> {
    if reference.ends_with("@kubernetescrd") && !objects.cluster().allow_cross_namespace {
        return Err(format!("{reference:.100} needs providers.kubernetesCRD.allowCrossNamespace; use the plain name"));
    }
    Ok(())
}

fn traefik_service<'a>(
    objects: &'a Objects,
    namespace: &str,
    service: &Service<'_>,
) -> Result<(&'a Name, TraefikService<'a>), Message> {
    let (name, object) = follow(objects, namespace, Kind::TraefikService, service.name, service.namespace)?;
    let (spec, error) = api::read::<TraefikService<'_>>("spec", &object["spec"]);
    error.map_or(Ok((name, spec)), |error| Err(format!("TraefikService {name}: {error}").into()))
}

/// Links without a namespace are in `namespace`. The rights are those of `user`, which has written them.
fn middlewares<'a>(
    objects: &'a Objects,
    user: &str,
    namespace: &str,
    links: &[Link<'_>],
) -> Result<Vec<Middleware<'a>>, Message> {
    let mut names = Vec::new();
    for link in links.iter().take(STEPS_MAX + 1) {
        let namespace = link.namespace.filter(|it| !it.is_empty()).unwrap_or(namespace);
        check_unqualified(objects, link.name)?;
        let (name, _) = follow(objects, user, Kind::Middleware, link.name, Some(namespace))?;
        names.push((name.name.as_str(), Some(name.namespace.as_str())));
    }
    Middlewares(objects).linked(user, &names)
}

fn name(namespace: &str, service: &Service<'_>) -> Name {
    Name::new(service.namespace.filter(|it| !it.is_empty()).unwrap_or(namespace), service.name)
}
