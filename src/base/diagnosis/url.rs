//! The route that a request would take.

use crate::cluster::Cluster;
use crate::model::network::Service;
use crate::model::routes::{Backend, PathRule, Route};

/// The route and the backends of the most specific rule that matches: by host, then by path, then the oldest.
pub(crate) fn route_of<'a>(cluster: &Cluster<'a>, host: &str, path: &str) -> Option<(&'a Route, Vec<Backend<'a>>)> {
    let path = path.split(['?', '#']).next().filter(|path| !path.is_empty()).unwrap_or("/");
    let mut matches = Vec::new();
    for route in &cluster.all.routes {
        for branch in route.branches() {
            let hosts = branch.hosts.iter().filter_map(|pattern| host_rank(route, pattern, host)).max();
            let paths = branch.paths.iter().filter_map(|rule| path_rank(*rule, path)).max();
            let hosts = hosts.or(branch.hosts.is_empty().then_some((false, 0)));
            let Some(rank) = hosts.zip(paths.or(branch.paths.is_empty().then_some((false, 0)))) else { continue };
            // A route that only redirects to HTTPS has a twin with the backends.
            let rank = (rank, !branch.backends.is_empty(), -route.metadata.creation_timestamp.0);
            matches.push((rank, route, branch.backends));
        }
    }
    matches.into_iter().rev().max_by_key(|(rank, ..)| *rank).map(|(_, route, backends)| (route, backends))
}

/// The Service with pods that has this external address and port, or this node port.
pub(crate) fn service_of<'a>(cluster: &Cluster<'a>, host: &str, port: u16) -> Option<&'a Service> {
    cluster.all.services.iter().filter(|service| service.has_selector()).find(|service| {
        let is_balancer =
            service.status.load_balancer.ingress.iter().any(|it| &*it.ip == host || &*it.hostname == host);
        // No route is served on other ports by default, so the name may be any that leads to the load balancer.
        let is_reached = is_balancer || (&*service.spec.kind == "LoadBalancer" && !matches!(port, 80 | 443));
        service.spec.ports.iter().any(|one| one.node_port == port || (is_reached && one.port == port))
    })
}

/// The first route that has the host with other paths.
pub(crate) fn route_of_host<'a>(cluster: &Cluster<'a>, host: &str) -> Option<&'a Route> {
    cluster.all.routes.iter().find(|route| {
        route
            .branches()
            .iter()
            .flat_map(|branch| &branch.hosts)
            .any(|pattern| host_rank(route, pattern, host).is_some())
    })
}

/// The wildcard of an Ingress stands for one label, and that of the Gateway API for several.
fn host_rank(route: &Route, pattern: &str, host: &str) -> Option<(bool, usize)> {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let Some(suffix) = pattern.strip_prefix('*') else {
        return pattern.eq_ignore_ascii_case(&host).then_some((true, 0));
    };
    let labels = host.strip_suffix(suffix).filter(|labels| !labels.is_empty())?;
    (!labels.contains('.') || !route.is(crate::Kind::Ingress)).then_some((false, suffix.len()))
}

fn path_rank(rule: PathRule<'_>, path: &str) -> Option<(bool, usize)> {
    match rule {
        PathRule::Exact(exact) => (exact == path).then_some((true, 0)),
        PathRule::Start(start) => path.starts_with(start).then_some((false, start.len() + 1)),
        PathRule::Prefix(prefix) => {
            let rest = path.strip_prefix(prefix.trim_end_matches('/'))?;
            (rest.is_empty() || rest.starts_with('/')).then_some((false, prefix.len() + 1))
        }
    }
}
