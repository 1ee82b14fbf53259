//! Self-signed certificates for TLS sites that have no other.
//!
//! The leader keeps them in one Secret of its own. The Secret that a route names stays absent, so that its owner can create it later
//! and a Gateway's reference to it stays unresolved.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_apimachinery::ordering::Gather;

use crate::table::{Certificate, Host, Name, Port, Site, Table};
use crate::{Kind, Objects};

/// The member of the Secret with the private key of all its certificates. No host name has this form.
pub const KEY: &str = "_key";
/// The member with the certificate for sites without a name, and for those beyond the leader's limit.
pub const FALLBACK: &str = "_fallback";
/// The longest name of a Secret, and of one of its members.
const MAX_NAME: usize = 253;

/// The Secret. Its other members are certificates, named after their host with `_` for `*`.
pub fn secret() -> Name {
    Name { namespace: "kube-system".to_owned(), name: "coracle-self-signed".to_owned() }
}

/// The Secret of a TLS entry that names none: the entry's first host, and `-tls`. Without hosts the name of the Ingress is used.
pub fn default_secret_name(ingress: &str, hosts: &[String]) -> String {
    let stem = hosts.first().map_or_else(|| ingress.to_owned(), |host| host.replace('*', "wildcard"));
    let stem = &stem[..stem.floor_char_boundary(MAX_NAME - "-tls".len())];
    format!("{}-tls", stem.trim_end_matches(['.', '-']))
}

/// The members that the Secret needs for this table, without [`KEY`].
pub fn members(table: &Table) -> BTreeSet<String> {
    table.ports.values().flat_map(|port| uncertified(port).into_iter().map(|at| member(&port.sites[at].host))).gather()
}

/// Gives a certificate to each site that needs one.
pub(crate) fn add(objects: &Objects, table: &mut Table) {
    let name = secret();
    let Some(object) = objects.get(Kind::Secret, &name) else { return };
    let read = |member: &str| BASE64_STANDARD.decode(object["data"][member].as_str()?).ok();
    let Some(key) = read(KEY) else { return };
    for port in table.ports.values_mut() {
        for at in uncertified(port) {
            let site = &mut port.sites[at];
            let Some(chain) = read(&member(&site.host)).or_else(|| read(FALLBACK)) else { continue };
            site.certificates = vec![Arc::new(Certificate { secret: name.clone(), chain, key: key.clone() })];
        }
    }
}

fn member(host: &Host) -> String {
    match host {
        Host::Exact(name) => name.clone(),
        Host::OneLabel(suffix) | Host::Suffix(suffix) => format!("_{suffix}"),
        Host::Any => FALLBACK.to_owned(),
    }
}

/// The positions of the sites that end TLS and have no certificate from a user. That of a less specific site may be another namespace's.
fn uncertified(port: &Port) -> Vec<usize> {
    if !port.tls {
        return Vec::new();
    }
    let own = secret();
    let is_certified = |site: &Site| site.certificates.iter().any(|certificate| certificate.secret != own);
    let needs_one = |at: &usize| {
        let site = &port.sites[*at];
        let ends_tls = !site.hosts.is_empty() || site.streams.iter().any(|stream| stream.terminate);
        ends_tls && !is_certified(site)
    };
    (0..port.sites.len()).filter(needs_one).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::table::VirtualHost;

    #[test]
    fn only_sites_without_a_certificate_get_one() {
        let users = Arc::new(Certificate { secret: Name::default(), chain: b"user".to_vec(), key: Vec::new() });
        let site = |host: Host, certificates| {
            let hosts = vec![VirtualHost { host: host.clone(), rules: Vec::new() }];
            Site { host, certificates, hosts, streams: Vec::new() }
        };
        let exact = |name: &str| site(Host::Exact(name.to_owned()), Vec::new());
        let sites = vec![
            site(Host::OneLabel(".a.test".to_owned()), vec![users]),
            exact("covered.a.test"),
            exact("b.test"),
            exact("late.test"),
            Site { hosts: Vec::new(), ..exact("passthrough.test") },
        ];
        let mut table = Table::default();
        table.ports.insert(443, Port { tls: true, sites, ..Port::default() });
        let (mut objects, name, encoded) = (Objects::default(), secret(), |text: &str| BASE64_STANDARD.encode(text));
        let data = json!({KEY: encoded("key"), FALLBACK: encoded("any"), "b.test": encoded("b")});
        let metadata = json!({"namespace": name.namespace, "name": name.name});
        objects.insert(Kind::Secret, Arc::new(json!({"metadata": metadata, "data": data})));
        add(&objects, &mut table);
        let chain = |site: &Site| site.certificates.first().map(|it| String::from_utf8(it.chain.clone()).unwrap());
        let chains: Vec<String> = table.ports[&443].sites.iter().map(|site| chain(site).unwrap_or_default()).collect();
        assert_eq!(chains, ["user", "any", "b", "any", ""]);
        assert_eq!(Vec::from_iter(members(&table)), ["b.test", "covered.a.test", "late.test"]);
    }

    #[test]
    fn an_entry_without_a_secret_gets_a_valid_name() {
        let name = |host: &str| default_secret_name("web", &[host.to_owned()]);
        assert_eq!(name("shop.example.com"), "shop.example.com-tls");
        assert_eq!(name("*.example.com"), "wildcard.example.com-tls");
        assert_eq!(default_secret_name("web", &[]), "web-tls");
        assert!(coracle_apimachinery::names::dns1123_subdomain(&name(&format!("x{}a", "abc.".repeat(62)))).is_empty());
    }
}
