//! Turns one route of an IngressRouteTCP into streams. Errors are messages for users.

use ipnet::IpNet;

use super::api::{self, MiddlewareTcp, Router, Service};
use super::services::Resolver;
use super::{Document, Parsed, follow, is_common, open};
use crate::builder::Builder;
use crate::cluster::EntryPoint;
use crate::ingress::middleware::STEPS_MAX;
use crate::ingress::{access, transport};
use crate::message::Message;
use crate::objects::Kind;
use crate::table::{Host, Stream, Tcp};

/// Of one client, without `inFlightConn`. Nothing else ends a loop through a router's public address if no ClientHello is passed on.
const CONNECTIONS: u32 = 1024;
const RANGES_MAX: usize = 256;

/// The error is the limit that the object exceeds.
pub(super) fn add(mut resolver: Resolver<'_, '_>, document: &Document<'_>, parsed: &Parsed<'_>) -> Result<(), String> {
    let (is_plain, mut stream) = (document.spec.tls.is_none(), Stream::closed(&Host::Any, &resolver.builder.id.origin));
    stream.tcp =
        Tcp { condition: Some(parsed.condition.clone()), priority: parsed.priority, is_plain, ..Tcp::default() };
    if is_plain && parsed.hosts.iter().any(|host| *host != Host::Any) {
        resolver.findings.close("without spec.tls, HostSNI must be `*`".to_owned());
    } else if parsed.is_open {
        resolver.findings.required(configure(resolver.builder, &parsed.router, &mut stream));
        stream.backends = resolver.backends(&parsed.router);
        stream.backends.retain(|_| resolver.findings.closed.is_empty());
    }
    let Resolver { builder, findings, .. } = resolver;
    for entry in &document.entry_points {
        for host in &parsed.hosts {
            if let Err(message) = check(builder, entry, host, is_plain) {
                findings.add("HostConflict", message);
                continue;
            }
            builder.reserve_bytes(size_of_val(&stream.source_ranges[..]) + size_of_val(&stream.backends[..]))?;
            let listener = open(builder, entry, host);
            builder.add_stream(
                &listener,
                Stream { host: host.clone(), terminate: document.ends_tls(entry), ..stream.clone() },
            );
        }
    }
    Ok(())
}

/// A stream takes all paths of its host, and one without a host may take the whole port.
fn check(builder: &Builder<'_>, entry: &EntryPoint, host: &Host, is_plain: bool) -> Result<(), String> {
    let (namespace, owners, name) = (builder.id.namespace(), builder.owners, &entry.name);
    if *host != Host::Any {
        let is_own = !is_common(entry) || owners.controls(namespace, host);
        return is_own.then_some(()).ok_or_else(|| {
            format!("on {name}, only the owner of {host} can forward it as TCP; {}", owners.how_to_trust(namespace))
        });
    }
    if let Some(owner) = owners.of(&Host::of_port(entry.port)).filter(|owner| !owner.admits(namespace, namespace)) {
        return Err(format!("the entry point {name} is in use by namespace {}; choose another", owner.namespace));
    }
    owners.check(namespace, &Host::of_port(entry.port))?;
    // Tunnels and CDNs send the requests for every host without a server name, or with one that nobody owns.
    let takes_others =
        if entry.tls { !is_plain && owners.is_tenant(namespace) } else { is_plain && !owners.trusts(namespace) };
    if takes_others && is_common(entry) {
        let remedy = owners.how_to_trust(namespace);
        return Err(format!(
            "it could take all hosts of the entry point {name}; name another in entryPoints, or {remedy}"
        ));
    }
    Ok(())
}

fn configure(builder: &Builder<'_>, router: &Router<'_>, stream: &mut Stream) -> Result<(), Message> {
    let written = |service: &Service<'_>| match service.transport {
        "" => service.proxy_protocol.as_ref().map(|it| it.version),
        name => transport::proxy_protocol(builder.objects, builder.id.namespace(), name).map(|it| it.version),
    };
    let version = |service: &Service<'_>| match written(service) {
        None => Some(0),
        Some(1) if !service.tls => Some(1),
        Some(0 | 2) if !service.tls => Some(2),
        Some(_) => None,
    };
    let common = router.services.iter().map(version).reduce(|a, b| a.filter(|_| a == b)).unwrap_or(Some(0));
    stream.tcp.proxy_protocol = common.ok_or("proxyProtocol must have version 1 or 2 in all services, and no tls")?;
    if router.middlewares.len() > STEPS_MAX {
        return Err(format!("more than {STEPS_MAX} Middlewares apply").into());
    }
    for link in &router.middlewares {
        let (name, object) =
            follow(builder.objects, builder.id.namespace(), Kind::MiddlewareTcp, link.name, link.namespace)?;
        let (middleware, error) = api::read("spec", &object["spec"]);
        error
            .map_or_else(|| apply(middleware, stream), Err)
            .map_err(|error| format!("MiddlewareTCP {name}: {error}"))?;
    }
    let can_loop = stream.tcp.is_plain || router.services.iter().any(|service| service.tls);
    stream.tcp.connections = stream.tcp.connections.or(can_loop.then_some(CONNECTIONS));
    Ok(())
}

fn apply(middleware: MiddlewareTcp<'_>, stream: &mut Stream) -> Result<(), String> {
    match (middleware.allow_list, middleware.white_list, middleware.in_flight) {
        (Some(list), None, None) | (None, Some(list), None) => {
            let ranges = access::ranges(list.ranges.into_iter()).filter(|ranges| ranges.len() <= RANGES_MAX);
            let ranges =
                ranges.ok_or_else(|| format!("sourceRange must have 1 to {RANGES_MAX} addresses or CIDR ranges"))?;
            // Two ranges are nested or disjoint.
            let is_within = |range: &IpNet, all: &[IpNet]| all.is_empty() || all.iter().any(|it| it.contains(range));
            let earlier = std::mem::take(&mut stream.source_ranges);
            stream.source_ranges.extend(ranges.iter().filter(|range| is_within(range, &earlier)));
            stream.source_ranges.extend(earlier.iter().filter(|range| is_within(range, &ranges)));
            if !(1..=2 * RANGES_MAX).contains(&stream.source_ranges.len()) {
                return Err("with the preceding lists it leaves no range, or too many; merge them".to_owned());
            }
        }
        (None, None, Some(limit)) => {
            let amount = u32::try_from(limit.amount).map_err(|_| "amount must be a number of connections")?;
            stream.tcp.connections = Some(stream.tcp.connections.map_or(amount, |earlier| earlier.min(amount)));
        }
        _ => return Err("it must have one of ipAllowList, ipWhiteList and inFlightConn".to_owned()),
    }
    Ok(())
}
