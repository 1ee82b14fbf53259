//! Services and TraefikServices, flattened into weighted backends. Errors are messages for users.

use http::StatusCode;
use serde_json::Value;

use super::api::{self, Link, Router, Service, StickyCookie, TraefikService};
use super::{check_reference, follow};
use crate::builder::Builder;
use crate::filter::Filter;
use crate::ingress::annotations::Findings;
use crate::ingress::middleware::{Middleware, Middlewares, STEPS_MAX};
use crate::ingress::settings::{self, Cookie, Settings};
use crate::ingress::{steps, transport};
use crate::objects::{Kind, Objects};
use crate::references::Named;
use crate::resolve::{self, PortRef};
use crate::table::{Backend, Name, Protocol, Target};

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
    pub is_tcp: bool,
    pub visited: usize,
}

impl Resolver<'_, '_> {
    pub(super) fn backends(&mut self, router: &Router<'_>) -> Vec<Backend> {
        let (namespace, mut backends) = (self.builder.id.namespace(), Vec::new());
        let result = match &router.services[..] {
            // Traefik ignores the weight of a single one.
            [only] => self.add(namespace, only, WHOLE, &mut backends),
            all => self.weighted(namespace, all, WHOLE, &mut backends),
        };
        self.findings.required(result);
        self.ignores("observability", router.observability.is_some());
        backends.shrink_to_fit();
        backends
    }

    pub(super) fn filters(&mut self, user: &str, namespace: &str, links: &[Link<'_>]) -> Vec<Filter> {
        for middleware in
            self.findings.required(middlewares(self.builder.objects, user, namespace, links)).unwrap_or_default()
        {
            steps::add(self.builder, &middleware, &mut self.settings, self.findings);
        }
        std::mem::take(&mut self.settings.late_filters)
    }

    fn weighted(
        &mut self,
        namespace: &str,
        all: &[Service<'_>],
        share: u32,
        into: &mut Vec<Backend>,
    ) -> Result<(), String> {
        let weight = |service: &Service<'_>| service.weight.unwrap_or(1).clamp(0, WHOLE.into());
        let total: i64 = all.iter().map(weight).sum();
        if total == 0 {
            return Err("services must have an entry with a positive weight".to_owned());
        }
        for service in all {
            self.add(
                namespace,
                service,
                u32::try_from(i64::from(share) * weight(service) / total).unwrap_or(share),
                into,
            )?;
        }
        Ok(())
    }

    fn add(
        &mut self,
        namespace: &str,
        service: &Service<'_>,
        weight: u32,
        into: &mut Vec<Backend>,
    ) -> Result<(), String> {
        self.visited += 1;
        if self.visited > SERVICES_MAX {
            return Err(format!("more than {SERVICES_MAX} services apply, or a TraefikService contains itself"));
        }
        self.stick(service)?;
        let own = match (service.kind, service.name) {
            (kind, _) if (self.is_tcp || kind == "TraefikService") && !service.middlewares.is_empty() => {
                return Err(MISPLACED.to_owned());
            }
            ("" | "Service", _) => {
                return self.service(namespace, service).map(|it| into.push(Backend { weight, ..it }));
            }
            (kind, _) if kind != "TraefikService" || self.is_tcp => {
                return Err(format!("kind {kind:.60} must be Service, or in an IngressRoute TraefikService"));
            }
            (_, "noop@internal") => Filter::Respond(StatusCode::IM_A_TEAPOT),
            (_, "ping@internal") => Filter::Text("OK".to_owned()),
            (_, name) if name.ends_with("@internal") => {
                let message =
                    format!("{name:.60} is a part of Traefik, and responds with 404; run coracle dashboard instead");
                self.findings.problems.push(("NotServed", message));
                Filter::Respond(StatusCode::NOT_FOUND)
            }
            _ => return self.nested(namespace, service, weight, into),
        };
        into.push(Backend { weight, target: None, protocol: Protocol::Http1, tls: None, filters: vec![own] });
        Ok(())
    }

    fn nested(
        &mut self,
        namespace: &str,
        service: &Service<'_>,
        weight: u32,
        into: &mut Vec<Backend>,
    ) -> Result<(), String> {
        let (namespace, inner, is_weighted) = traefik_service(self.builder.objects, namespace, service)?;
        if is_weighted {
            if !inner.middlewares.is_empty() {
                return Err(MISPLACED.to_owned());
            }
            self.stick(&inner)?;
            return self.weighted(namespace, &inner.services, weight, into);
        }
        let start = into.len();
        self.add(namespace, &inner, weight, into)?;
        let size = inner.mirror_size.and_then(|size| usize::try_from(size).ok()).unwrap_or(usize::MAX);
        let body_max = if inner.mirror_body == Some(false) { 0 } else { size };
        let kept = (self.settings.timeouts, self.settings.cookie.take());
        for mirror in &inner.mirrors {
            let percent = u32::try_from(mirror.percent).ok().filter(|percent| *percent <= 100);
            let mut copies = Vec::new();
            self.add(namespace, mirror, WHOLE / 100 * percent.ok_or("percent must be from 0 to 100")?, &mut copies)?;
            for copy in copies {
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
                into[start..].iter_mut().for_each(|backend| backend.filters.insert(0, filter.clone()));
            }
        }
        (self.settings.timeouts, self.settings.cookie) = kept;
        Ok(())
    }

    fn service(&mut self, namespace: &str, service: &Service<'_>) -> Result<Backend, String> {
        let (name, port) = (name(namespace, service), service.port.unwrap_or(&Value::Null));
        check_reference(self.builder.objects, namespace, Kind::Service, &name)?;
        let port = resolve::port_number(port).map(PortRef::Number).or_else(|| port.as_str().map(PortRef::Name));
        let port = port.ok_or_else(|| format!("the port of Service {name} must be a name, or from 1 to 65535"))?;
        let found = resolve::service_port(self.builder.objects, self.builder.options, &name, port)?;
        if self.is_tcp && !service.transport.is_empty() {
            return Err("ServersTransportTCP is not supported; set proxyProtocol or tls in the service".to_owned());
        }
        self.ignores("strategy", !matches!(service.strategy, "" | "wrr" | "RoundRobin"));
        self.ignores("healthCheck", service.health_check.is_some());
        self.ignores("passiveHealthCheck", service.passive_health_check.is_some());
        self.ignores("terminationDelay", service.termination_delay.is_some());
        let scheme = match service.tls {
            true => "https",
            false if self.is_tcp => "http",
            false => service.scheme,
        };
        let (transport, pass_host) = (service.transport, service.pass_host != Some(false));
        let wanted =
            transport::Wanted { namespace: &name.namespace, service: &name, port, scheme, transport, pass_host };
        let mut backend = transport::backend(self.builder, &wanted, &mut self.settings.timeouts, self.findings)?;
        // Traefik ignores the targetPort of an ExternalName.
        if let Some(Target::External { port: dialed, .. }) = &mut backend.target {
            *dialed = found.number;
        }
        let mut filters = self.filters(namespace, &name.namespace, &service.middlewares);
        filters.append(&mut backend.filters);
        Ok(Backend { filters, ..backend })
    }

    /// The outermost cookie names an endpoint, and thereby its service.
    fn stick(&mut self, service: &Service<'_>) -> Result<(), String> {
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
        self.findings
            .problems
            .extend(is_set.then(|| ("IgnoredField", format!("{field} is not supported, and has no effect"))));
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
    visit(objects, namespace, &router.services, &mut 0, named);
}

fn visit(objects: &Objects, namespace: &str, services: &[Service<'_>], visited: &mut usize, named: &mut Named) {
    for service in services {
        *visited += 1;
        if *visited > SERVICES_MAX {
            return;
        } else if service.kind != "TraefikService" {
            let name = name(namespace, service);
            if check_reference(objects, namespace, Kind::Service, &name).is_ok() {
                transport::references(objects, &name.namespace, service.transport, named);
                let own = middlewares(objects, namespace, &name.namespace, &service.middlewares);
                own.iter().flatten().for_each(|it| steps::references(it, named));
            }
            named.service(name);
        } else if let Ok((namespace, inner, is_weighted)) = traefik_service(objects, namespace, service) {
            visit(
                objects,
                namespace,
                if is_weighted { &inner.services } else { std::slice::from_ref(&inner) },
                visited,
                named,
            );
            if !is_weighted {
                visit(objects, namespace, &inner.mirrors, visited, named);
            }
        }
    }
}

/// Its namespace, its content, and whether that is `weighted` and not `mirroring`.
fn traefik_service<'a>(
    objects: &'a Objects,
    namespace: &str,
    service: &Service<'_>,
) -> Result<(&'a str, Service<'a>, bool), String> {
    let (name, object) = follow(objects, namespace, Kind::TraefikService, service.name, service.namespace)?;
    let (TraefikService { weighted, mirroring }, error) = api::read("spec", &object["spec"]);
    let is_weighted = weighted.is_some();
    match (weighted.or(mirroring), error) {
        (None, _) => Err(format!("TraefikService {name} must be weighted or mirroring")),
        (_, Some(error)) => Err(format!("TraefikService {name}: {error}")),
        (Some(inner), None) => Ok((&name.namespace, inner, is_weighted)),
    }
}

/// Links without a namespace are in `namespace`. The rights are those of `user`, which has written them.
fn middlewares<'a>(
    objects: &'a Objects,
    user: &str,
    namespace: &str,
    links: &[Link<'_>],
) -> Result<Vec<Middleware<'a>>, String> {
    let mut names = Vec::new();
    for link in links.iter().take(STEPS_MAX + 1) {
        let namespace = link.namespace.filter(|it| !it.is_empty()).unwrap_or(namespace);
        let (name, _) = follow(objects, user, Kind::Middleware, link.name, Some(namespace))?;
        names.push((name.name.as_str(), Some(name.namespace.as_str())));
    }
    Middlewares(objects).linked(user, &names)
}

fn name(namespace: &str, service: &Service<'_>) -> Name {
    Name::new(service.namespace.filter(|it| !it.is_empty()).unwrap_or(namespace), service.name)
}
