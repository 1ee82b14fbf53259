//! A route on a Gateway that is closed or omitted refuses its requests, which would reach the routes of other Gateways and Ingresses.

use std::collections::BTreeSet;

use super::attachment::{Parent, Route};
use super::policy::Policies;
use super::rules::{Compiler, Rules, Upstream};
use crate::builder::{Builder, Listener};
use crate::objects::Kind;
use crate::table::{Host, Stream};

/// Blocks the route's matches on the listeners of `parents`, except where it is `served` through another Gateway.
pub(super) fn add(
    builder: &mut Builder<'_>,
    route: &Route<'_>,
    parents: &[&Parent<'_>],
    served: &BTreeSet<(Listener, Host)>,
) {
    let (origin, policies, output) = (&route.origin, &mut Policies::default(), Rules::default());
    let compiler = Compiler { builder: &mut *builder, policies, origin, upstream: &Upstream::Passthrough, output };
    let rules = compiler.close(&route.rules, "").rules;
    let size: usize = rules.iter().map(|(_, rule)| rule.matches.size()).sum();
    let mut done = BTreeSet::new();
    done.extend(served.iter().map(|(site, host)| (site.port, &site.host, host)));
    for parent in parents {
        let gateway = &route.gateways[parent.gateway];
        // The ports behind a Gateway's own address have no other routes.
        for attachment in parent.attachments.iter().flatten().filter(|_| !gateway.has_own_address) {
            let listener = &gateway.listeners[attachment.listener];
            let namespace = gateway.name.namespace.clone();
            let site = Listener { namespace, port: listener.port, tls: listener.is_tls(), host: listener.host.clone() };
            for host in &attachment.hosts {
                let is_own =
                    builder.owners.of(host).is_none_or(|it| it.admits(&site.namespace, &origin.name.namespace));
                if !is_own || !builder.block(&site) || !done.insert((site.port, &listener.host, host)) {
                    continue;
                }
                if builder.reserve(rules.len().max(1)).and_then(|()| builder.reserve_bytes(size)).is_err() {
                    return;
                }
                rules.iter().for_each(|(precedence, rule)| builder.add_rule(&site, host, *precedence, rule.clone()));
                if origin.kind == Kind::TlsRoute {
                    builder.add_stream(&site, Stream::closed(host, origin));
                }
            }
        }
    }
}
