//! Turns one route of an IngressRoute into rules.

use std::sync::Arc;

use http::StatusCode;

use super::services::Resolver;
use super::{Document, Parsed, open, syntax};
use crate::builder::Precedence;
use crate::cluster::telemetry::{self, CRD, RouteLabel};
use crate::filter::{Dialect, Filter, Filters};
use crate::ingress::settings::Settings;
use crate::ingress::{entry, outpost, paths};
use crate::table::{Host, Match, PathMatch, Priority, Route, Rule};

/// Bytes of the path under which the proxy indexes a rule.
const START_MAX: usize = 128;

/// The error is the limit that the object exceeds.
pub(super) fn add(mut resolver: Resolver<'_, '_>, document: &Document<'_>, parsed: &Parsed<'_>) -> Result<(), String> {
    let (route, size) = parsed.is_open.then(|| route(&mut resolver, parsed)).unzip();
    let Resolver { builder, findings, .. } = resolver;
    let closed = Arc::new(Route::closed(&builder.id.origin, StatusCode::SERVICE_UNAVAILABLE));
    let mut route = route.filter(|_| findings.closed.is_empty());
    if let Some(route) = route.as_mut().filter(|_| builder.objects.cluster().labels_routes) {
        label(route, parsed, document.entry_points.len() > 1);
    }
    let start = syntax::path_start(&parsed.condition);
    let matches = Match {
        path: PathMatch::Characters(start[..start.floor_char_boundary(START_MAX)].to_owned()),
        condition: Some(parsed.condition.clone()),
        priority: Some(Priority { value: parsed.priority, is_traefik: true }),
        ..Match::default()
    };
    // Without a priority, a path such as /app is commonly meant only for requests to an address.
    let is_guard = !parsed.router.middlewares.is_empty() && (parsed.router.priority != 0 || start.len() <= 1);
    if (is_guard && syntax::is_for_all_hosts(&parsed.condition))
        || (outpost::covers(&matches.path) && parsed.hosts.contains(&Host::Any))
    {
        findings.extend(builder.owners.unreached(builder.id.namespace()));
    }
    for entry in &document.entry_points {
        if entry.redirects(parsed.priority) || (document.spec.tls.is_some() && !entry.tls) {
            parsed.hosts.iter().for_each(|host| drop(open(builder, entry, host)));
            continue;
        }
        builder.reserve_bytes(size.unwrap_or_default())?;
        let served = route.clone().and_then(|route| {
            let mut filters = Filters::from_iter([Filter::Dialect(Dialect::Traefik)]);
            filters.extend(findings.required(entry::filters(builder, entry))?);
            filters.append(&route.filters);
            Some(Arc::new(Route { filters, ..route }))
        });
        for host in &parsed.hosts {
            let length = parsed.priority.saturating_sub(paths::traefik_offset(host));
            // It wins a tie with an Ingress, as in Traefik. The path `/` of an Ingress counts as 0, and is ahead by one.
            let precedence = Precedence { length, exact: length != 0, method: length != 0, ..Precedence::default() };
            let rule =
                Rule { matches: matches.clone(), route: served.as_ref().unwrap_or(&closed).clone(), through: None };
            let listener = open(builder, entry, host);
            builder.add_rule(&listener, host, precedence, rule);
        }
    }
    Ok(())
}

/// A single Service takes the name of its router, which ends in a hash of the rule.
fn label(route: &mut Route, parsed: &Parsed<'_>, is_shared: bool) {
    let (own, digest) =
        (&route.origin.name, ring::digest::digest(&ring::digest::SHA256, parsed.router.rule.as_bytes()));
    let hash = digest.as_ref().iter().take(10).fold(0u128, |hash, byte| (hash << 8) | u128::from(*byte));
    let router = telemetry::name(&format!("{own}-{hash:020x}"), CRD);
    let mut service = router.clone();
    match &parsed.router.services[..] {
        [only] if only.kind == "TraefikService" => {
            service = telemetry::name(&format!("{}-{}", only.namespace.unwrap_or(&own.namespace), only.name), CRD);
        }
        [_] => route.backends.iter_mut().for_each(|backend| backend.label = None),
        _ => {}
    }
    route.label = Some(Arc::new(RouteLabel { router, service, is_shared }));
}

/// With the bytes of its settings.
fn route(resolver: &mut Resolver<'_, '_>, parsed: &Parsed<'_>) -> (Route, usize) {
    let origin = resolver.builder.id.origin.clone();
    let backends = resolver.backends(&parsed.router);
    let links = if backends.is_empty() { &[][..] } else { &parsed.router.middlewares };
    let filters = resolver.filters(&origin.name.namespace, &origin.name.namespace, links);
    let Settings { timeouts, retry, cookie, size, .. } = std::mem::take(&mut resolver.settings);
    (
        Route {
            origin,
            label: None,
            filters,
            backends,
            timeouts,
            retry,
            affinity: cookie.map(|cookie| cookie.affinity("/")),
        },
        size,
    )
}
