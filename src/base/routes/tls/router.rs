//! The TLS section of an IngressRoute, or the same from the annotations of an Ingress.

use std::sync::Arc;

use serde_json::Value;

use super::store::{self, Domain};
use super::{Policy, Setting, Slot, options};
use crate::builder::{Builder, Listener};
use crate::cluster::EntryPoint;
use crate::decode::{Reader, structs};
use crate::incremental::inputs::Input;
use crate::references::{Keys, Named};
use crate::table::{Host, Name};
use crate::{Kind, Objects};

structs! {
    Spec<'a> {
        "secretName" => secret: &'a str,
        "options" => options: Reference<'a>,
        "certResolver" => resolver: &'a str,
        "domains" => domains: Vec<Domain<'a>>,
    }
    Reference<'a> { "name" => name: &'a str, "namespace" => namespace: &'a str }
}

impl<'a> Spec<'a> {
    /// A route without a section has that of its entry point.
    fn read(tls: &'a Value, entry: Option<&'a EntryPoint>) -> Result<Self, String> {
        let (mut spec, mut reader) = (Self::default(), Reader::default());
        reader.field("tls", tls, &mut spec);
        if let Some(entry) = entry.filter(|_| tls.is_null()) {
            (spec.resolver, spec.options.name) = (&entry.resolver, &entry.tls_options);
            spec.domains.extend(entry.domains.iter().flatten().map(|main| Domain { main, sans: Vec::new() }));
        }
        reader.error.map_or(Ok(spec), Err)
    }

    fn option<'o>(&self, objects: &'o Objects, own: &str) -> Result<Option<(Name, &'o Value)>, String> {
        let Reference { name, namespace } = self.options;
        let namespace = if namespace.is_empty() || name.contains('@') { own } else { namespace };
        if namespace != own && !objects.cluster().allow_cross_namespace {
            return Err(format!("tls.options.namespace is \"{namespace:.100}\", which needs allowCrossNamespace"));
        }
        options::find(objects, namespace, name)
    }

    /// The names that its resolver certifies.
    fn resolved(&self, hosts: &[Host]) -> Vec<Host> {
        if self.resolver.is_empty() {
            return Vec::new();
        }
        let names: Vec<Host> = self.domains.iter().flat_map(Domain::hosts).collect();
        let is_name = |host: &&Host| matches!(host, Host::Exact(_) | Host::OneLabel(_));
        if names.is_empty() { hosts.iter().filter(is_name).cloned().collect() } else { names }
    }
}

/// Whether a resolver issues the route's certificates.
pub(crate) fn uses_resolver(objects: &Objects, tls: &Value, ports: &[u16]) -> bool {
    ports
        .iter()
        .any(|port| Spec::read(tls, objects.cluster().entry_point(*port)).is_ok_and(|spec| !spec.resolver.is_empty()))
}

/// Names the Secrets that [`add`] may read.
pub(crate) fn references(objects: &Objects, namespace: &str, tls: &Value, hosts: &[Host], named: &mut Named) {
    let entries = objects.cluster().all_entry_points.iter().filter(|entry| entry.tls && tls.is_null());
    for spec in entries.map(Some).chain([None]).filter_map(|entry| Spec::read(tls, entry).ok()) {
        if !spec.secret.is_empty() {
            named.add(Kind::Secret, Name::new(namespace, spec.secret), Keys::Certificate);
        }
        if let Ok(Some((name, option))) = spec.option(objects, namespace) {
            options::references(&name, option, named);
        }
        for host in spec.resolved(hosts) {
            named.add(Kind::Secret, store::resolved(spec.resolver, &host), Keys::Certificate);
        }
    }
}

/// Applies a section, which may be null, to the permitted `hosts` of a route. The error is why the route must not serve.
pub(crate) fn add(builder: &mut Builder<'_>, tls: &Value, hosts: &[Host], ports: &[u16]) -> Result<(), String> {
    let (objects, id) = (builder.objects, builder.id);
    let hosts = &Vec::from_iter(hosts.iter().filter(|host| !builder.outposts.contains(*host)).cloned());
    builder.fragment.tls.ports = ports.into();
    let secret = Some(Spec::read(tls, None)?.secret).filter(|name| !name.is_empty());
    if let Some(certificate) = secret.and_then(|name| store::load(builder, Name::new(id.namespace(), name))) {
        let names = store::publish(builder, id.namespace(), &certificate, &|_| true);
        // As in Traefik, other names get the default. A certificate without names may still have the right common name.
        let fits = |host: &&Host| {
            let is_name = matches!(host, Host::Exact(name) if name.parse::<std::net::IpAddr>().is_err());
            !is_name || names.is_empty() || host.covering().iter().take(2).any(|name| names.contains(name))
        };
        for (host, port) in
            hosts.iter().filter(fits).flat_map(|host| ports.iter().map(move |port| (host.clone(), *port)))
        {
            let tls = objects.cluster().entry_point(port).is_none_or(|entry| entry.tls);
            let listener = Listener { namespace: id.namespace().to_owned(), port, tls, host };
            builder.add_certificate(&listener, certificate.clone());
        }
    }
    for (at, port) in ports.iter().copied().enumerate() {
        let spec = Spec::read(tls, objects.cluster().entry_point(port))?;
        if builder.closure.is_none() && (at == 0 || tls.is_null()) {
            store::resolve(builder, spec.resolver, &spec.resolved(hosts));
        }
        // A route beyond a limit refuses its requests anyway.
        if let Some((name, option)) = spec.option(objects, id.namespace())?.filter(|_| builder.closure.is_none()) {
            require(builder, &options::compile(objects, &name, option)?, hosts, port);
        }
    }
    Ok(())
}

/// Of several policies of one object for a port, the first applies.
pub(crate) fn require(builder: &mut Builder<'_>, policy: &Arc<Policy>, hosts: &[Host], port: u16) {
    let (name, id) = (&policy.name, builder.id);
    let mut slots = vec![Slot::Route(id.origin.clone(), port)];
    // Without a host the policy would apply to the handshakes of other namespaces.
    for (host, owner) in hosts.iter().filter_map(|host| Some((host, builder.owners.of(host)?))).collect::<Vec<_>>() {
        slots.push(Slot::Handshake { owner: owner.namespace.clone(), host: host.to_string(), port });
        let facts = [None, Some(name)].map(|name| Input::TlsOption(port, host, name));
        let [any, same] = facts.map(|fact| builder.facts.first(fact).filter(|first| *first < id));
        if let Some(first) = any.filter(|_| any != same) {
            let message = format!(
                "the handshakes of {host} follow the TLSOption of {}; use the same, or requests may get 421",
                first.origin.name
            );
            builder.report().add("TLSOptionConflict", message);
        }
        builder.fragment.facts.extend(facts.map(Input::token));
    }
    builder.fragment.tls.settings.extend(slots.into_iter().map(|slot| (slot, Setting::Policy(policy.clone()))));
}
