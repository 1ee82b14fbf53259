//! Ingresses, the Gateway API's routes and Traefik's, in one form.

use std::collections::HashSet;

use super::network::LoadBalancer;
use super::{Condition, Conditions, List, Named, Object, Port, Text, condition, nullable};
use crate::kind::Kind;
use crate::reference::Ref;

/// The limit of the Gateway API, which other kinds need not enforce.
const HOSTNAMES_MAX: usize = 16;

pub(crate) type Route = Object<RouteSpec, RouteStatus>;
pub(crate) type Gateway = Object<GatewaySpec, Conditions>;

fields! {
    struct RouteSpec {
        ingress_class_name: Text,
        default_backend: Option<IngressBackend>,
        tls: Option<Tls>,
        hostnames: List<Text>,
        parent_refs: List<BackendRef>,
        #[serde(alias = "routes")]
        rules: List<Rule>,
    }

    struct Rule {
        host: Text,
        http: Paths,
        matches: List<Match>,
        /// Traefik's expression.
        #[serde(rename = "match")]
        expression: String,
        #[serde(alias = "services")]
        backend_refs: List<BackendRef>,
    }

    struct Paths {
        #[serde(deserialize_with = "nullable")]
        paths: List<IngressPath>,
    }

    struct IngressPath {
        path: Text,
        path_type: Text,
        backend: IngressBackend,
    }

    struct IngressBackend {
        service: Option<IngressService>,
    }

    struct IngressService {
        name: Text,
        port: IngressPort,
    }

    struct IngressPort {
        number: Option<u16>,
        name: Text,
    }

    struct Match {
        path: PathMatch,
    }

    struct PathMatch {
        #[serde(rename = "type")]
        kind: Text,
        value: Text,
    }

    struct BackendRef {
        group: Option<Text>,
        kind: Option<Text>,
        namespace: Option<Text>,
        name: Text,
        #[serde(deserialize_with = "coracle_apimachinery::json::if_valid")]
        port: Option<Port>,
        weight: Option<i64>,
    }

    struct TlsEntry {
        secret_name: Text,
    }

    struct RouteStatus {
        load_balancer: LoadBalancer,
        #[serde(deserialize_with = "nullable")]
        parents: List<ParentStatus>,
    }

    struct ParentStatus {
        parent_ref: Named,
        controller_name: Text,
        conditions: List<Condition>,
    }

    struct GatewaySpec {
        gateway_class_name: Text,
    }
}

/// An Ingress has a list, and an IngressRoute one entry.
#[derive(PartialEq, serde::Deserialize)]
#[serde(untagged)]
pub(crate) enum Tls {
    Several(List<TlsEntry>),
    One(TlsEntry),
}

/// A Service that a route sends requests to.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Backend<'a> {
    pub service: Ref<'a>,
    pub port: Option<Port>,
}

/// Which requests go where.
pub(crate) struct Branch<'a> {
    /// Without any, all hosts match.
    pub hosts: Vec<&'a str>,
    /// Without any, all paths match.
    pub paths: Vec<PathRule<'a>>,
    pub backends: Vec<Backend<'a>>,
}

#[derive(Clone, Copy)]
pub(crate) enum PathRule<'a> {
    Exact(&'a str),
    /// By whole segments.
    Prefix(&'a str),
    /// The path begins with these characters. That is all that is known of a regular expression.
    Start(&'a str),
}

impl Route {
    pub(crate) fn tls_secrets(&self) -> impl Iterator<Item = &str> {
        let entries = match &self.spec.tls {
            Some(Tls::Several(entries)) => entries,
            Some(Tls::One(entry)) => std::slice::from_ref(entry),
            None => &[],
        };
        entries.iter().map(|entry| &*entry.secret_name).filter(|name| !name.is_empty())
    }

    /// The parents that are Gateways.
    pub(crate) fn gateways(&self) -> impl Iterator<Item = Ref<'_>> {
        self.spec.parent_refs.iter().filter_map(|parent| parent.resolve(Kind::Gateway, &self.metadata.namespace))
    }

    /// Each once. Those in other namespaces count only if a controller has confirmed that the route may use them.
    pub(crate) fn backends(&self) -> Vec<Backend<'_>> {
        let is_granted = self.status.parents.iter().any(|it| condition(&it.conditions, "ResolvedRefs", true).is_some());
        let (all, mut seen) = (self.branches().into_iter().flat_map(|branch| branch.backends), HashSet::new());
        all.filter(|it| (is_granted || *it.service.namespace == *self.metadata.namespace) && seen.insert(it.clone()))
            .collect()
    }

    pub(crate) fn branches(&self) -> Vec<Branch<'_>> {
        let namespace = &*self.metadata.namespace;
        let mut branches = Vec::new();
        for rule in &self.spec.rules {
            for path in &rule.http.paths {
                let hosts = Some(&*rule.host).filter(|host| !host.is_empty()).into_iter().collect();
                let paths = vec![PathRule::new(&path.path_type, &path.path)];
                branches.push(Branch { hosts, paths, backends: path.backend.resolve(namespace) });
            }
            if self.is(Kind::Ingress) {
                continue;
            }
            let used = rule.backend_refs.iter().filter(|backend| backend.weight != Some(0));
            let backends = used.filter_map(|backend| {
                Some(Backend { service: backend.resolve(Kind::Service, namespace)?, port: backend.port.clone() })
            });
            let hosts = self
                .spec
                .hostnames
                .iter()
                .take(HOSTNAMES_MAX)
                .map(|host| &**host)
                .chain(arguments(&rule.expression, "Host("));
            let paths = rule.matches.iter().map(|one| PathRule::new(&one.path.kind, &one.path.value));
            let paths = paths
                .chain(arguments(&rule.expression, "Path(").map(PathRule::Exact))
                .chain(arguments(&rule.expression, "PathPrefix(").map(PathRule::Start));
            branches.push(Branch { hosts: hosts.collect(), paths: paths.collect(), backends: backends.collect() });
        }
        let fallback = self.spec.default_backend.iter().map(|backend| backend.resolve(namespace));
        branches.extend(fallback.map(|backends| Branch { hosts: Vec::new(), paths: Vec::new(), backends }));
        branches
    }
}

/// The arguments of each call of a matcher in an expression of Traefik, unless the call is negated.
fn arguments<'a>(expression: &'a str, call: &'a str) -> impl Iterator<Item = &'a str> {
    let mut parts = expression.split(call);
    let mut before = parts.next().unwrap_or_default();
    let calls = parts.filter(move |part| !std::mem::replace(&mut before, part).trim_end().ends_with('!'));
    calls.flat_map(|rest| rest.split(')').next().unwrap_or_default().split(['`', '"']).skip(1).step_by(2))
}

impl BackendRef {
    /// None if it refers to another kind, or to another provider of Traefik.
    fn resolve<'a>(&'a self, kind: Kind, namespace: &'a str) -> Option<Ref<'a>> {
        let is_meant = self.kind.as_deref().is_none_or(|named| named == kind.info().kind)
            && self.group.as_deref().is_none_or(|named| named == kind.info().group);
        (is_meant && !self.name.contains('@'))
            .then(|| kind.named(self.namespace.as_deref().unwrap_or(namespace), &self.name))
    }
}

impl IngressBackend {
    fn resolve<'a>(&'a self, namespace: &'a str) -> Vec<Backend<'a>> {
        // With this port, AWS's controller takes the name for that of an annotation.
        let service = self.service.iter().filter(|service| &*service.port.name != "use-annotation");
        let backend = |IngressService { name, port }: &'a IngressService| Backend {
            service: Kind::Service.named(namespace, name),
            port: Some(port.number.map_or_else(|| Port::Name(port.name.clone()), Port::Number)),
        };
        service.map(backend).collect()
    }
}

impl<'a> PathRule<'a> {
    fn new(kind: &str, path: &'a str) -> Self {
        match kind {
            "Exact" => PathRule::Exact(path),
            "Prefix" | "PathPrefix" => PathRule::Prefix(path),
            _ => {
                let literal = path.trim_start_matches('^').split(['(', '[', '.', '*', '?', '+', '$', '\\', '|']).next();
                PathRule::Start(literal.unwrap_or_default())
            }
        }
    }
}
