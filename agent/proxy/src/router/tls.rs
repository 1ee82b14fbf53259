//! The certificates and the policy of a handshake, and whether a connection satisfies the policy of a route.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_routes::Kind;
use coracle_routes::owners::SYSTEM_NAMESPACE;
use coracle_routes::tls::{LAST_RESORT, Policy, Slot};

use super::Router;
use crate::metrics::Stats;
use crate::server::{ClientIdentity, Connection, Identity, Terms};

/// The settings of the table's slots.
pub(super) type Settings = BTreeMap<Slot, Setting>;

#[derive(Clone)]
pub(super) enum Setting {
    Policy(Arc<Policy>),
    Identity(Arc<Identity>),
}

impl Router {
    /// `own` are the certificates of the name's site, and `stream` is the object that takes the connection.
    pub(crate) fn terms(&self, port: u16, name: &str, own: Vec<Arc<Identity>>, stream: Option<&Stats>) -> Terms {
        let (owner, wildcard) = (self.owner(name), wildcard(name));
        let policy = stream.map_or_else(|| self.of_host(port, name), |stats| self.required(port, stats));
        let (self_signed, mut identities): (Vec<_>, Vec<_>) = own.into_iter().partition(|it| it.is_self_signed());
        let (fallback, is_strict) = (self.identity(&Slot::Fallback(port)), policy.is_some_and(|it| it.is_strict));
        // Another namespace's certificate must not compete even with a default.
        for scopes in [&[owner, SYSTEM_NAMESPACE][..], &[LAST_RESORT]].into_iter().filter(|_| fallback.is_some()) {
            let find = |hosts: &[&str]| {
                let mut slots = scopes.iter().flat_map(|scope| hosts.iter().map(move |host| (*scope, *host)));
                slots.find_map(|(scope, host)| {
                    self.identity(&Slot::Certificate { scope: scope.into(), host: host.into() })
                })
            };
            if !name.is_empty() {
                identities.extend(find(&[name, &wildcard]));
            }
            if let Some(default) = find(&[""]).filter(|_| !is_strict) {
                // For a name without an owner, `own` comes from any namespace's route without a host.
                identities.insert(if owner.is_empty() { 0 } else { identities.len() }, default);
            }
            if !identities.is_empty() {
                // Nor must it exclude clients by the type of its key.
                identities.extend(fallback.clone().filter(|_| scopes == [LAST_RESORT] && !is_strict));
                break;
            }
        }
        if identities.is_empty() && !is_strict {
            identities.extend(self_signed.into_iter().next().or(fallback));
        }
        Terms { identities, policy: policy.cloned() }
    }

    /// The certificate that responds to a TLS-ALPN-01 challenge.
    pub(crate) fn challenge(&self, name: &str) -> Option<Arc<Identity>> {
        self.identity(&Slot::Challenge(name.to_owned()))
    }

    /// Whether a request for `host` may take a route of this object. Checking each request keeps clients from avoiding a policy by
    /// another server name, or by a connection that precedes it.
    pub(crate) fn permits(&self, connection: &Connection, host: &str, route: &Stats) -> bool {
        let Some(session) = &connection.session else { return true };
        if !self.has_policies() || route.kind() == Some(Kind::ConfigMap) {
            return true;
        }
        let (needed, used) = (self.required(connection.port(), route), session.policy.as_ref());
        let is_named = connection.server_name.as_deref() == Some(host);
        // Client authentication covers all routes of a host.
        if self.of_host(connection.port(), host).is_some_and(|policy| policy.clients.is_some() && Some(policy) != used)
        {
            return false;
        }
        if needed == used {
            return true;
        }
        // The routes of one host share its handshake, and Traefik has one default where namespaces here have their own.
        (is_named || needed.into_iter().chain(used).all(|policy| policy.is_default()))
            && needed.is_none_or(|needed| {
                needed.clients.is_none()
                    && (is_named || !needed.is_strict)
                    && session.suite.is_some_and(|suite| needed.suites.contains(&suite))
            })
    }

    /// The backends of a host with `auth-tls-secret` trust these headers, so they must not arrive by another port or server name either.
    pub(crate) fn identify(&self, connection: &Connection, host: &str, headers: &mut http::HeaderMap) {
        if let Some(session) = connection.session.as_ref().filter(|session| !session.client.is_empty()) {
            session.client.write(headers);
        } else if self.has_policies()
            && (connection.port() != 443 || connection.server_name.as_deref() != Some(host))
            && self.of_host(443, host).is_some_and(|policy| policy.description.is_some())
        {
            ClientIdentity::default().write(headers);
        }
    }

    fn has_policies(&self) -> bool {
        matches!(self.tls.first_key_value(), Some((_, Setting::Policy(_))))
    }

    fn owner(&self, name: &str) -> &str {
        self.owners.matches(name).next().map_or("", |owner| &owner.namespace)
    }

    fn of_host(&self, port: u16, name: &str) -> Option<&Arc<Policy>> {
        let has_site = self.port(port).is_some_and(|port| port.sites.has_exactly(name));
        let host = if has_site { name.to_owned() } else { wildcard(name) };
        self.policy(&Slot::Handshake { owner: self.owner(name).to_owned(), host, port })
    }

    fn required(&self, port: u16, object: &Stats) -> Option<&Arc<Policy>> {
        self.policy(&object.origin.clone().map_or(Slot::DefaultPolicy, |origin| Slot::Route(origin, port)))
    }

    fn policy(&self, slot: &Slot) -> Option<&Arc<Policy>> {
        let Setting::Policy(policy) = self.tls.get(slot).or_else(|| self.tls.get(&Slot::DefaultPolicy))? else {
            return None;
        };
        Some(policy)
    }

    fn identity(&self, slot: &Slot) -> Option<Arc<Identity>> {
        let Setting::Identity(identity) = self.tls.get(slot)? else { return None };
        Some(identity.clone())
    }
}

fn wildcard(name: &str) -> String {
    format!("*{}", name.find('.').map_or("", |dot| &name[dot..]))
}

#[cfg(test)]
mod tests {
    use coracle_routes::table::{Certificate, Name, Pem};

    use super::*;

    #[test]
    fn the_store_of_another_namespace_replaces_only_a_self_signed_certificate() {
        let mut router = Router::default();
        let mut offer = |slot| {
            let pem = Certificate { secret: Name::default(), chain: Pem::default(), key: Pem::default() };
            let identity = Arc::new(Identity::new(Arc::new(pem)));
            Arc::make_mut(&mut router.tls).insert(slot, Setting::Identity(identity.clone()));
            let served = router.terms(443, "a.test", Vec::new(), None).identities;
            (Arc::as_ptr(&identity), served.iter().map(Arc::as_ptr).collect::<Vec<_>>())
        };
        let (fallback, _) = offer(Slot::Fallback(443));
        let (foreign, served) = offer(Slot::Certificate { scope: LAST_RESORT.into(), host: "a.test".into() });
        assert_eq!(served, [foreign, fallback]);
        let (default, served) = offer(Slot::Certificate { scope: SYSTEM_NAMESPACE.into(), host: String::new() });
        assert_eq!(served, [default]);
    }
}
