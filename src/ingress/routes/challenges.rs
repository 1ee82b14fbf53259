//! The responses to ACME HTTP-01 challenges (RFC 8555, section 8.3), which the leader publishes in one ConfigMap.

use std::sync::Arc;

use serde_json::Value;

use crate::filter::Filter;
use crate::table::{Host, Match, Name, Origin, PathMatch, Port, Route, Rule, Site, Table, Timeouts, VirtualHost};
use crate::{Kind, Objects};

/// A token follows it.
pub const PATH: &str = "/.well-known/acme-challenge/";
/// The port that a CA connects to.
pub const PORT: u16 = 80;

/// The ConfigMap. Each key is a token, and its value is an [`entry`].
pub fn config_map() -> Name {
    Name { namespace: "kube-system".to_owned(), name: "coracle-acme-challenges".to_owned() }
}

/// The value for one token.
pub fn entry(host: &str, key_authorization: &str) -> String {
    format!("{host} {key_authorization}")
}

/// Puts each token before all other rules of its host. Only exact paths are taken, so other ACME clients keep working.
pub(crate) fn add(objects: &Objects, table: &mut Table, http_port: u16) {
    let name = config_map();
    let Some(tokens) = objects.get(Kind::ConfigMap, &name).and_then(|map| map["data"].as_object()) else { return };
    let origin = Arc::new(Origin { kind: Kind::ConfigMap, name });
    for (token, value) in tokens {
        let Some((host, body)) = Value::as_str(value).and_then(|text| text.split_once(' ')) else { continue };
        let route = Route {
            origin: origin.clone(),
            filters: vec![Filter::Text(body.to_owned())],
            backends: Vec::new(),
            timeouts: Timeouts::default(),
            retry: None,
            affinity: None,
        };
        let matches = Match { path: PathMatch::Exact(format!("{PATH}{token}")), ..Match::default() };
        let rule = Rule { matches, route: Arc::new(route) };
        table.ports.entry(http_port).or_default();
        for (number, port) in &mut table.ports {
            if !port.tls && (*number == http_port || port.public == Some(PORT)) {
                prepend(port, host, &rule);
            }
        }
    }
}

/// A new site would hide the routes of a less specific one, so the rule joins every site that the host may belong to.
fn prepend(port: &mut Port, host: &str, rule: &Rule) {
    let exact = Host::Exact(host.to_owned());
    let covering = exact.covering();
    if !port.sites.iter().any(|site| covering.contains(&site.host)) {
        port.sites.push(Site { host: exact.clone(), certificates: Vec::new(), hosts: Vec::new(), streams: Vec::new() });
    }
    for site in port.sites.iter_mut().filter(|site| covering.contains(&site.host)) {
        match site.hosts.iter_mut().find(|known| known.host == exact) {
            Some(known) => known.rules.insert(0, rule.clone()),
            None => site.hosts.insert(0, VirtualHost { host: exact.clone(), rules: vec![rule.clone()] }),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with_token(table: &mut Table, host: &str) {
        let (mut objects, name) = (Objects::default(), config_map());
        let metadata = json!({"namespace": name.namespace, "name": name.name});
        objects.insert(Kind::ConfigMap, Arc::new(json!({"metadata": metadata, "data": {"t": entry(host, "t.key")}})));
        add(&objects, table, PORT);
    }

    #[test]
    fn a_token_opens_the_port_and_precedes_other_rules() {
        let mut table = Table::default();
        add(&Objects::default(), &mut table, PORT);
        assert!(table.ports.is_empty());
        with_token(&mut table, "a.example.com");
        table.ports.get_mut(&PORT).unwrap().sites[0].hosts[0].rules[0].matches = Match::default();
        with_token(&mut table, "a.example.com");
        let rules = &table.ports[&PORT].sites[0].hosts[0].rules;
        assert_eq!(rules[0].matches.path, PathMatch::Exact("/.well-known/acme-challenge/t".to_owned()));
        assert_eq!((rules.len(), &rules[0].route.filters[..]), (2, &[Filter::Text("t.key".to_owned())][..]));
    }

    #[test]
    fn a_token_does_not_hide_a_wildcard_site() {
        let host = Host::Suffix(".example.com".to_owned());
        let mut table = Table::default();
        let site = Site { host, certificates: Vec::new(), hosts: Vec::new(), streams: Vec::new() };
        table.ports.entry(PORT).or_default().sites.push(site);
        with_token(&mut table, "a.b.example.com");
        let sites = &table.ports[&PORT].sites;
        assert_eq!((sites.len(), &sites[0].hosts[0].host), (1, &Host::Exact("a.b.example.com".to_owned())));
    }
}
