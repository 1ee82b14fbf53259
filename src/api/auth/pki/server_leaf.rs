//! The certificate the listener serves. It is made in process at start and replaced in process when two thirds of its
//! life are over or when the names change; connections that live on keep the one they shook hands with.

use super::{LeafRequest, LiveKeys, PkiError, Usage, server_name};
use parking_lot::RwLock;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// The current serving certificate.
pub struct ServerLeaf {
    keys: LiveKeys,
    names: RwLock<Vec<String>>,
    current: RwLock<Current>,
    misdirected_at: RwLock<Option<Instant>>,
}

struct Current {
    certified: Arc<CertifiedKey>,
    issued: SystemTime,
    not_after: SystemTime,
    /// See [`super::ClusterKeys::authorities_id`].
    authorities: String,
}

impl std::fmt::Debug for ServerLeaf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerLeaf").field("names", &*self.names.read()).finish_non_exhaustive()
    }
}

/// The names a server answers to: those every in-cluster client uses, its own, and the configured ones.
pub fn server_names(domain: &str, node_name: &str, addresses: &[IpAddr], configured: &[String]) -> Vec<String> {
    let mut names: Vec<String> =
        ["localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc"].map(str::to_owned).into();
    names.push(format!("kubernetes.default.svc.{domain}"));
    names.push(node_name.to_owned());
    names.extend(["127.0.0.1".to_owned(), "::1".to_owned()]);
    names.extend(addresses.iter().filter(|address| !address.is_unspecified()).map(IpAddr::to_string));
    names.extend(configured.iter().cloned());
    let mut seen = std::collections::HashSet::new();
    names.retain(|name| !name.is_empty() && seen.insert(name.clone()));
    names
}

impl ServerLeaf {
    /// Issues the first leaf for `names` (see [`server_names`]).
    pub fn issue(keys: impl Into<LiveKeys>, names: Vec<String>, now: SystemTime) -> Result<Arc<ServerLeaf>, PkiError> {
        let keys = keys.into();
        let current = RwLock::new(make(&keys, &names, now)?);
        Ok(Arc::new(ServerLeaf { keys, names: RwLock::new(names), current, misdirected_at: RwLock::default() }))
    }

    /// Replaces the leaf by one for these names, unless it has them.
    pub fn rename(&self, names: Vec<String>, now: SystemTime) -> Result<(), PkiError> {
        if *self.names.read() == names {
            return Ok(());
        }
        *self.names.write() = names;
        self.renew(now)
    }

    /// Replaces the leaf when it is due, or when other authorities sign or are trusted; returns whether it did.
    pub fn renew_if_due(&self, now: SystemTime) -> Result<bool, PkiError> {
        let (issued, not_after, same) = {
            let current = self.current.read();
            (current.issued, current.not_after, current.authorities == self.keys.current().authorities_id())
        };
        let life = not_after.duration_since(issued).unwrap_or_default();
        if same && now < issued + life * 2 / 3 && now + Duration::from_secs(3600) > issued {
            return Ok(false);
        }
        self.renew(now)?;
        Ok(true)
    }

    /// Replaces the leaf now.
    pub fn renew(&self, now: SystemTime) -> Result<(), PkiError> {
        let leaf = make(&self.keys, &self.names.read(), now)?;
        *self.current.write() = leaf;
        tracing::info!("serving certificate renewed");
        Ok(())
    }

    /// Whether a client that connects to `name` accepts the leaf.
    pub fn covers(&self, name: &rustls_pki_types::ServerName<'_>) -> bool {
        let certified = self.current.read().certified.clone();
        let leaf = certified.end_entity_cert().and_then(rustls::server::ParsedCertificate::try_from);
        leaf.is_ok_and(|leaf| rustls::client::verify_server_name(&leaf, name).is_ok())
    }

    /// When a client last requested the certificate of another member. That client was not authenticated.
    pub fn misdirected_at(&self) -> Option<Instant> {
        *self.misdirected_at.read()
    }

    /// When the leaf ends.
    pub fn not_after(&self) -> SystemTime {
        self.current.read().not_after
    }
}

fn make(keys: &LiveKeys, names: &[String], now: SystemTime) -> Result<Current, PkiError> {
    let keys = keys.current();
    let request = LeafRequest { common_name: "coracle", organization: Some("coracle"), names, usage: Usage::Server };
    let leaf = keys.server_ca.issue_own(&request, None, now)?;
    let key = rustls::crypto::ring::sign::any_supported_type(&leaf.key_der()).map_err(PkiError::Tls)?;
    let chain = [vec![leaf.certificate.clone()], keys.server_intermediates()].concat();
    Ok(Current {
        certified: Arc::new(CertifiedKey::new(chain, key)),
        issued: now,
        not_after: leaf.not_after,
        authorities: keys.authorities_id(),
    })
}

impl ResolvesServerCert for ServerLeaf {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let member = hello.server_name().filter(|name| name.ends_with(server_name::DOMAIN));
        if member.is_some_and(|name| self.names.read().iter().all(|own| own != name)) {
            *self.misdirected_at.write() = Some(Instant::now());
        }
        Some(self.current.read().certified.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::ClusterKeys;

    #[test]
    fn is_renewed_after_two_thirds_of_its_life() {
        let now = SystemTime::now();
        let keys = Arc::new(ClusterKeys::generate(now).unwrap());
        let names = server_names("cluster.local", "n1", &["10.43.0.1".parse().unwrap()], &["api.example".into()]);
        assert!(names.contains(&"kubernetes.default.svc.cluster.local".to_owned()));
        let leaf = ServerLeaf::issue(keys, names, now).unwrap();
        let day = Duration::from_secs(86_400);
        assert!(!leaf.renew_if_due(now + 200 * day).unwrap());
        assert!(leaf.renew_if_due(now + 250 * day).unwrap());
        assert!(!leaf.renew_if_due(now + 251 * day).unwrap());
    }

    #[test]
    fn another_address_of_the_server_is_in_the_next_leaf() {
        let now = SystemTime::now();
        let leaf = ServerLeaf::issue(Arc::new(ClusterKeys::generate(now).unwrap()), vec!["a".into()], now).unwrap();
        let certificate = |leaf: &ServerLeaf| leaf.current.read().certified.cert[0].to_vec();
        let before = certificate(&leaf);
        leaf.rename(vec!["a".into()], now).unwrap();
        assert_eq!(certificate(&leaf), before);
        leaf.rename(vec!["192.0.2.77".into()], now).unwrap();
        assert!(certificate(&leaf).windows(4).any(|bytes| bytes == [192, 0, 2, 77]));
    }

    #[test]
    fn a_name_that_is_none_is_refused() {
        let keys = Arc::new(ClusterKeys::generate(SystemTime::now()).unwrap());
        let names = vec!["\u{e4}\u{f6}".to_owned()];
        assert!(matches!(ServerLeaf::issue(keys, names, SystemTime::now()), Err(PkiError::BadName(_))));
    }
}
