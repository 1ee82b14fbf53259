//! Self-signed certificates for TLS sites that have no other.
//!
//! The leader keeps them in one Secret of its own. The Secret that a route names stays absent, so that its owner can create it later
//! and a Gateway's reference to it stays unresolved.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::ordering::Gather;

use crate::incremental::tally::Tally;
use crate::resolve::secret_data;
use crate::sites::SiteKey;
use crate::table::{Certificate, Host, Name, Pem, Site};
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

/// The stored certificates, and the sites that need one.
#[derive(Default)]
pub(crate) struct SelfSigned {
    certificates: Members,
    sites: BTreeSet<SiteKey>,
    users: Tally<String>,
    members: BTreeSet<String>,
    has_fallback: bool,
}

type Members = BTreeMap<String, Arc<Certificate>>;

impl SelfSigned {
    /// The members that the Secret needs, without [`KEY`].
    pub(crate) fn members(&self) -> &BTreeSet<String> {
        &self.members
    }

    /// The certificate for server names without a site. A change of the members is added to `changed`.
    pub(crate) fn fallback(&mut self, is_needed: bool, changed: &mut BTreeSet<String>) -> Option<&Arc<Certificate>> {
        if std::mem::replace(&mut self.has_fallback, is_needed) != is_needed {
            self.count(FALLBACK.to_owned(), is_needed, changed);
        }
        self.certificates.get(FALLBACK)
    }

    pub(crate) fn serves(&self, site: &SiteKey) -> bool {
        self.sites.contains(site)
    }

    /// Reads the Secret, and returns the sites whose certificate has changed.
    pub(crate) fn read(&mut self, objects: &Objects) -> Vec<SiteKey> {
        let old = std::mem::take(&mut self.certificates);
        if let Some(object) = objects.get(Kind::Secret, &secret())
            && let Some(key) = secret_data(object, KEY)
        {
            let key = if crate::withheld::is_public_part(object) { Pem::default() } else { Pem::new(key) };
            let read = |name: &String| {
                let chain = Pem::new(secret_data(object, name)?);
                let new = Arc::new(Certificate { secret: secret(), chain, key: key.clone() });
                Some((name.clone(), old.get(name).filter(|known| **known == new).cloned().unwrap_or(new)))
            };
            let names = object["data"].as_object().into_iter().flat_map(|data| data.keys());
            self.certificates = names.filter(|name| *name != KEY).filter_map(read).gather();
        }
        self.sites
            .iter()
            .filter(|(_, host)| find(&old, &host.0) != find(&self.certificates, &host.0))
            .cloned()
            .collect()
    }

    /// Gives a certificate to a site of a TLS port that ends TLS and has none: that of a less specific site may be another
    /// namespace's. A member that is now needed, or no longer, is added to `changed`.
    pub(crate) fn certify(&mut self, key: &SiteKey, site: Option<&mut Site>, changed: &mut BTreeSet<String>) {
        let ends_tls = |site: &Site| !site.hosts.is_empty() || site.streams.iter().any(|stream| stream.terminate);
        let differs = match site.filter(|site| site.certificates.is_empty() && ends_tls(site)) {
            Some(site) => {
                site.certificates.extend(find(&self.certificates, &key.1.0).cloned());
                self.sites.insert(key.clone())
            }
            None => self.sites.remove(key),
        };
        if differs {
            self.count(member(&key.1.0), self.serves(key), changed);
        }
    }

    fn count(&mut self, name: String, is_added: bool, changed: &mut BTreeSet<String>) {
        let differs = match is_added {
            true => self.users.add(name.clone()) && self.members.insert(name.clone()),
            false => self.users.remove(&name) && self.members.remove(&name),
        };
        changed.extend(differs.then_some(name));
    }
}

fn find<'a>(certificates: &'a Members, host: &Host) -> Option<&'a Arc<Certificate>> {
    certificates.get(&member(host)).or_else(|| certificates.get(FALLBACK))
}

fn member(host: &Host) -> String {
    match host {
        Host::Exact(name) => name.clone(),
        Host::OneLabel(suffix) | Host::Suffix(suffix) => format!("_{suffix}"),
        Host::Any => FALLBACK.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine};
    use serde_json::json;

    use super::*;
    use crate::names::Domain;
    use crate::table::VirtualHost;

    #[test]
    fn only_sites_without_a_certificate_get_one() {
        let users =
            Arc::new(Certificate { secret: Name::default(), chain: Pem::new(b"user".to_vec()), key: Pem::default() });
        let site = |host: Host, certificates| {
            let hosts = vec![VirtualHost { host: host.clone(), rules: Vec::new() }];
            Site { host, certificates, hosts, streams: Vec::new(), tenants: Vec::new() }
        };
        let exact = |name: &str| site(Host::Exact(name.to_owned()), Vec::new());
        let mut sites = [
            site(Host::OneLabel(".a.test".to_owned()), vec![users]),
            exact("covered.a.test"),
            exact("b.test"),
            exact("late.test"),
            Site { hosts: Vec::new(), ..exact("passthrough.test") },
        ];
        let (mut objects, name, encoded) = (Objects::default(), secret(), |text: &str| BASE64_STANDARD.encode(text));
        let data = json!({KEY: encoded("key"), FALLBACK: encoded("any"), "b.test": encoded("b")});
        let metadata = json!({"namespace": name.namespace, "name": name.name});
        objects.insert(Kind::Secret, Arc::new(json!({"metadata": metadata, "data": data})));
        let mut self_signed = SelfSigned::default();
        self_signed.read(&objects);
        for site in &mut sites {
            self_signed.certify(&(443, Domain(site.host.clone())), Some(site), &mut BTreeSet::new());
        }
        let chain = |site: &Site| site.certificates.first().map(|it| String::from_utf8(it.chain.to_vec()).unwrap());
        let chains: Vec<String> = sites.iter().map(|site| chain(site).unwrap_or_default()).collect();
        assert_eq!(chains, ["user", "any", "b", "any", ""]);
        assert_eq!(Vec::from_iter(self_signed.members), ["b.test", "covered.a.test", "late.test"]);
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
