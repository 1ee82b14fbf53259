//! Traefik's IngressRoute and IngressRouteTCP. Each of their routes is served or closed by itself.
//!
//! | module | content |
//! | --- | --- |
//! | `api` | the schemas |
//! | `syntax` | the rule language |
//! | `services` | Services and TraefikServices as weighted backends |
//! | `requests`, `streams` | a route of each kind |

mod api;
mod requests;
mod services;
mod streams;
mod syntax;

use std::sync::Arc;

use serde_json::Value;

use self::api::{Router, Spec};
use self::syntax::Syntax;
use super::annotations::{Findings, list};
use super::class::{CLASS, CONTROLLER};
use super::middleware::SHARE_ANNOTATION;
use super::spec::PATHS_MAX;
use super::{entry, outpost, paths};
use crate::builder::{Builder, Listener};
use crate::cluster::EntryPoint;
use crate::condition::Condition;
use crate::incremental::inputs::Input;
use crate::message::Message;
use crate::objects::{Kind, Objects, annotation, created};
use crate::outlines::Outline;
use crate::owners::Claim;
use crate::references::Named;
use crate::table::{Host, Name, Origin};
use crate::{tls, traefik_kinds};

/// An object of ours.
struct Document<'a> {
    object: &'a Value,
    spec: Spec<'a>,
    error: Option<String>,
    syntax: Syntax,
    entry_points: Vec<&'a EntryPoint>,
}

/// One of its routes.
struct Parsed<'a> {
    router: Router<'a>,
    condition: Arc<Condition>,
    hosts: Vec<Host>,
    priority: i64,
    error: Option<String>,
    is_open: bool,
}

impl<'a> Document<'a> {
    fn read(objects: &'a Objects, origin: &Origin) -> Option<Self> {
        let (object, cluster) = (objects.get(origin.kind, &origin.name)?, objects.cluster());
        let (spec, error) = api::read::<Spec<'_>>("spec", &object["spec"]);
        let class = spec.class.or_else(|| annotation(object, "kubernetes.io/ingress.class")).unwrap_or_default();
        let is_ours = if class == cluster.crd.class || (cluster.crd.class.is_empty() && class == "traefik") {
            traefik_kinds::are_ours(objects) && cluster.crd.selects(object)
        } else {
            let named = objects.get(Kind::IngressClass, &Name::new("", class));
            class == CLASS && named.is_none_or(|it| it["spec"]["controller"] == CONTROLLER)
        };
        let kind = origin.kind.current();
        let is_replaced = kind != origin.kind && objects.get(kind, &origin.name).is_some();
        let syntax =
            Syntax { is_tcp: kind == Kind::IngressRouteTcp, is_v2: kind != origin.kind || cluster.is_v2_syntax };
        // Unreadable names must not stand for all entry points.
        let is_readable = !spec.entry_points.is_empty() || object["spec"]["entryPoints"].as_str().is_none();
        let entry_points = if is_readable { cluster.entry_points(&spec.entry_points) } else { Vec::new() };
        (is_ours && !is_replaced).then_some(Self { object, spec, error, syntax, entry_points })
    }

    /// With `is_complete`, an error of `compile` is a fault of the rule.
    fn routes(&self, is_complete: bool, compile: syntax::Compile<'_>) -> Vec<Parsed<'a>> {
        let mut routes = Vec::new();
        // The routes of a child get only what its parent passes on, and the parent is closed.
        for route in self.spec.routes.iter().filter(|_| self.spec.parents.is_empty()) {
            let (router, error) = api::read::<Router<'_>>("routes", route);
            let is_v2 = router.syntax == "v2" || (router.syntax.is_empty() && self.syntax.is_v2);
            let (condition, invalid) = syntax::parse(router.rule, Syntax { is_v2, ..self.syntax }, compile);
            let mut hosts = syntax::hosts(&condition);
            // A misspelled matcher must not close every host.
            if is_complete && invalid.is_some() && syntax::path_start(&condition).len() <= 1 {
                hosts.retain(|host| *host != Host::Any);
            }
            let priority = match router.priority {
                0 if matches!(condition, Condition::Host(Host::Any)) => -1,
                0 => paths::length(router.rule.len()),
                priority => priority,
            };
            let kind = (!matches!(router.kind, "" | "Rule")).then(|| "kind must be Rule".to_owned());
            let error = error.or(kind).or(invalid.map(|invalid| format!("match: {invalid}")));
            routes.push(Parsed { router, condition: Arc::new(condition), hosts, priority, error, is_open: false });
        }
        routes
    }

    fn tls(&self) -> &'a Value {
        &self.object["spec"]["tls"]
    }

    /// Whether the proxy ends TLS for it on an entry point.
    fn ends_tls(&self, entry: &EntryPoint) -> bool {
        if self.syntax.is_tcp { self.spec.tls.is_some() && self.tls()["passthrough"] != true } else { entry.tls }
    }

    fn report(&self, objects: &Objects, findings: &mut Findings) {
        let mut report = |message: String| findings.add("NotServed", message);
        if let Some(name) =
            self.spec.entry_points.iter().find(|name| objects.cluster().entry_points(&[**name]).is_empty())
        {
            report(format!(
                "the entry point {name:.60} does not exist; add it under ports in the HelmChartConfig traefik"
            ));
        }
        if !self.spec.parents.is_empty() {
            report("parentRefs is not supported; repeat the parent's match and middlewares here".to_owned());
        }
        let plain = self.entry_points.iter().find(|it| !it.tls && (it.name != "web" || self.entry_points.len() == 1));
        if let Some(entry) =
            plain.filter(|_| !self.syntax.is_tcp && self.spec.tls.is_some() && !self.spec.entry_points.is_empty())
        {
            report(format!("the entry point {} has no TLS; enable it in the HelmChartConfig traefik", entry.name));
        }
    }
}

/// Claims the names in `Host` and `HostSNI`. Expressions and negations claim nothing, and so reach no name of another namespace.
pub(crate) fn outline(objects: &Objects, origin: &Origin) -> Option<Outline> {
    let (document, namespace) = (Document::read(objects, origin)?, origin.name.namespace.as_str());
    let routes = document.routes(false, &mut |_| Err(String::new()));
    let (mut hosts, mut references) = (hosts_of(&routes), Named::default());
    let excess = (routes.len().max(hosts.len()) > PATHS_MAX)
        .then(|| format!("it can have at most {PATHS_MAX} routes or hosts; split it"));
    if excess.is_none() {
        for route in &routes {
            services::references(objects, namespace, &route.router, document.syntax.is_tcp, &mut references);
        }
    }
    let shared_with = outpost::shares(namespace, document.object, &references);
    if excess.is_none() && document.entry_points.iter().any(|entry| document.ends_tls(entry)) {
        tls::references(objects, namespace, document.tls(), &hosts, &mut references);
    }
    let takes_ports = document.syntax.is_tcp && hosts.contains(&Host::Any);
    for entry in &document.entry_points {
        entry::references(objects, entry, &mut references);
        let is_named = !document.spec.entry_points.is_empty() && !is_common(entry);
        hosts.extend((takes_ports || is_named).then(|| Host::of_port(entry.port)));
    }
    let yields = is_outpost(&routes);
    let claim = |host| {
        let (namespace, created) = (namespace.to_owned(), created(document.object).to_owned());
        Arc::new(Claim { host, namespace, created, shared_with: shared_with.clone(), is_exclusive: true, yields })
    };
    let (claims, facts) = (hosts.into_iter().map(claim).collect(), vec![Input::IsIngress.token()]);
    Some(Outline { claims, facts, references, excess, ..Outline::default() })
}

pub(crate) fn add(builder: &mut Builder<'_>) {
    let Some(document) = Document::read(builder.objects, &builder.id.origin) else { return };
    let mut routes = document.routes(builder.closure.is_none(), &mut |text| builder.pattern(text));
    let (mut hosts, mut shared) = (hosts_of(&routes), Findings::default());
    let is_outpost = is_outpost(&routes);
    document.report(builder.objects, &mut shared);
    shared.closed.extend(builder.closure.map(str::to_owned).or_else(|| document.error.clone()).map(Message::from));
    hosts.retain(|host| {
        outpost::check(builder, host, is_outpost).map_err(|error| shared.add("HostConflict", error)).is_ok()
    });
    let ports: Vec<u16> = document.entry_points.iter().filter(|it| document.ends_tls(it)).map(|it| it.port).collect();
    if !ports.is_empty() && builder.closure.is_none() {
        shared.required(tls::add(builder, document.tls(), &hosts, &ports));
    }
    let is_closed = !shared.closed.is_empty();
    publish(builder, &document, "", shared);
    for (at, route) in routes.iter_mut().enumerate() {
        if route.hosts.is_empty() && route.error.is_none() {
            let message =
                format!("routes[{at}]: match has no valid host name; write one in each Host(), without a port");
            builder.report().add("NotServed", message);
        }
        route.hosts.retain(|host| hosts.binary_search(host).is_ok());
        let mut findings = Findings::default();
        findings.closed.extend(route.error.take().filter(|_| !is_closed).map(Message::from));
        route.is_open = !is_closed && findings.closed.is_empty();
        let add = if document.syntax.is_tcp { streams::add } else { requests::add };
        let reserved = builder.reserve(route.hosts.len().max(1) * document.entry_points.len());
        let resolver = services::Resolver::new(builder, &mut findings, document.syntax.is_tcp);
        if reserved.and_then(|()| add(resolver, &document, route)).is_err() {
            return;
        }
        publish(builder, &document, &format!("routes[{at}]: "), findings);
    }
}

/// Whether an entry point is meant for all namespaces.
pub(super) fn is_common(entry: &EntryPoint) -> bool {
    matches!(entry.name.as_str(), "web" | "websecure") || crate::is_ingress_port(entry.port)
}

fn publish(builder: &mut Builder<'_>, document: &Document<'_>, place: &str, findings: Findings) {
    let effect = if document.syntax.is_tcp { "connections are refused" } else { "requests get 503" };
    let report = builder.report();
    findings
        .closed
        .into_iter()
        .for_each(|reason| report.add("RouteClosed", reason.prefixed(&format!("{effect}: {place}"))));
    findings.problems.into_iter().for_each(|(reason, message)| report.add(reason, message.prefixed(place)));
}

fn hosts_of(routes: &[Parsed<'_>]) -> Vec<Host> {
    syntax::distinct(routes.iter().flat_map(|route| &route.hosts).cloned().collect())
}

fn is_outpost(routes: &[Parsed<'_>]) -> bool {
    outpost::has_only(routes.iter().map(|route| syntax::path_start(&route.condition)))
}

fn open(builder: &mut Builder<'_>, entry: &EntryPoint, host: &Host) -> Listener {
    let namespace = builder.id.namespace().to_owned();
    let listener = Listener { namespace, port: entry.port, tls: entry.tls, host: host.clone() };
    builder.open(&listener);
    listener
}

/// Whether `user` may refer to an object. The error is a message for users.
fn check_reference(objects: &Objects, user: &str, kind: Kind, name: &Name) -> Result<(), String> {
    let is_shared =
        || match traefik_kinds::get(objects, kind, name).and_then(|(_, it)| annotation(it, SHARE_ANNOTATION)) {
            Some(all) => list(all).any(|one| one == user || one == "*"),
            None => objects.cluster().allow_cross_namespace,
        };
    if name.namespace == user || is_shared() {
        return Ok(());
    }
    Err(format!(
        "{} {name} is in another namespace; annotate it with {SHARE_ANNOTATION}={user}, or set \
         providers.kubernetesCRD.allowCrossNamespace in the HelmChartConfig traefik",
        kind.names().1
    ))
}

/// The object that a reference in the namespace `user` names, if it may. The error is a message for users.
fn follow<'a>(
    objects: &'a Objects,
    user: &str,
    kind: Kind,
    name: &str,
    namespace: Option<&str>,
) -> Result<(&'a Name, &'a Value), Message> {
    let found = traefik_kinds::find(objects, kind, namespace.filter(|it| !it.is_empty()).unwrap_or(user), name)?;
    check_reference(objects, user, kind, found.0)?;
    Ok(found)
}
