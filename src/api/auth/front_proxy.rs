//! Who a client is towards aggregated API servers: they believe the headers `X-Remote-*` of whoever shows a certificate by the
//! request-header CA, whose key never leaves the servers of the cluster.

use super::UserInfo;
use super::pki::{Authority, ClusterKeys, LeafRequest, LiveKeys, PkiError, Usage, cluster_keys::bundle};
use coracle_webhook::tls::OwnCertificate;
use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::SystemTime;

static USER: HeaderName = HeaderName::from_static("x-remote-user");
static UID: HeaderName = HeaderName::from_static("x-remote-uid");
static GROUP: HeaderName = HeaderName::from_static("x-remote-group");
const EXTRA: &str = "x-remote-extra-";

/// Vouches for clients. Cheap to clone.
#[derive(Clone)]
pub struct FrontProxy {
    keys: LiveKeys,
    current: Arc<Mutex<Option<Issued>>>,
}

struct Issued {
    /// The authorities of the moment, by name.
    authorities: String,
    until: SystemTime,
    certificate: Arc<OwnCertificate>,
}

impl FrontProxy {
    pub fn new(keys: LiveKeys) -> FrontProxy {
        FrontProxy { keys, current: Arc::default() }
    }

    /// The certificate to show; another one after the authorities were replaced.
    ///
    /// # Errors
    /// It cannot be made.
    pub fn certificate(&self, now: SystemTime) -> Result<Arc<OwnCertificate>, PkiError> {
        let keys = self.keys.current();
        let authorities = keys.authorities_id();
        let mut current = self.current.lock();
        if let Some(issued) = current.as_ref().filter(|one| one.authorities == authorities && now < one.until) {
            return Ok(issued.certificate.clone());
        }
        let request = LeafRequest { common_name: name(&keys), organization: None, names: &[], usage: Usage::Client };
        let leaf = keys.request_header_ca.issue_own(&request, None, now)?;
        let chain = [vec![leaf.certificate.clone()], keys.request_header_intermediates()].concat();
        let certificate = Arc::new(OwnCertificate { chain, key: leaf.key_der() });
        // Half of its life is left when it is made anew.
        let until = now + leaf.not_after.duration_since(now).unwrap_or_default() / 2;
        *current = Some(Issued { authorities, until, certificate: certificate.clone() });
        Ok(certificate)
    }
}

/// The name in the certificate; aggregated servers take the headers from nobody else. Those that ran under k3s expect its name.
fn name(keys: &ClusterKeys) -> &'static str {
    if keys.is_supplied { "system:auth-proxy" } else { "front-proxy-client" }
}

/// Takes out what a client says of itself in our place.
pub fn remove_identity(headers: &mut HeaderMap) {
    let is_identity = |name: &&HeaderName| [&USER, &UID, &GROUP].contains(name) || name.as_str().starts_with(EXTRA);
    let found: Vec<HeaderName> = headers.keys().filter(is_identity).cloned().collect();
    for name in found {
        headers.remove(name);
    }
}

/// Says who the client is. None when a header cannot carry it: then the request must not go on under less than that.
pub fn set_identity(headers: &mut HeaderMap, user: &UserInfo) -> Option<()> {
    remove_identity(headers);
    let value = |text: &str| HeaderValue::from_bytes(text.as_bytes()).ok();
    headers.insert(&USER, value(&user.name)?);
    if !user.uid.is_empty() {
        headers.insert(&UID, value(&user.uid)?);
    }
    for group in &user.groups {
        headers.append(&GROUP, value(group)?);
    }
    for (key, values) in &user.extra {
        let name = HeaderName::from_bytes(format!("{EXTRA}{}", escape(key)).as_bytes()).ok()?;
        for text in values {
            headers.append(&name, value(text)?);
        }
    }
    Some(())
}

/// A key as a part of a header's name: what may not stand there, and `%`, as `%xx`.
fn escape(key: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'!')
        .remove(b'#')
        .remove(b'$')
        .remove(b'&')
        .remove(b'\'')
        .remove(b'*')
        .remove(b'+')
        .remove(b'-')
        .remove(b'.')
        .remove(b'^')
        .remove(b'_')
        .remove(b'`')
        .remove(b'|')
        .remove(b'~');
    utf8_percent_encode(key, ESCAPED).to_string()
}

/// What aggregated servers need to know to believe us: the data of ConfigMap `kube-system/extension-apiserver-authentication`.
pub fn trust(keys: &ClusterKeys) -> Value {
    let list = |text: &str| json!([text]).to_string();
    let pem = |roots: Vec<&Authority>| bundle(&roots);
    json!({
        "client-ca-file": pem(keys.client_roots()),
        "requestheader-allowed-names": list(name(keys)),
        "requestheader-client-ca-file": pem(keys.request_header_roots()),
        "requestheader-extra-headers-prefix": list("X-Remote-Extra-"),
        "requestheader-group-headers": list("X-Remote-Group"),
        "requestheader-uid-headers": list("X-Remote-Uid"),
        "requestheader-username-headers": list("X-Remote-User"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::Timestamp;
    use std::time::Duration;

    #[test]
    fn a_client_cannot_say_who_it_is() {
        let sent = [("x-remote-user", "root"), ("x-remote-group", "system:masters"), ("x-remote-extra-a", "b")];
        let mut headers = HeaderMap::new();
        for (name, value) in sent.into_iter().chain([("accept", "*/*"), ("x-remote-uid", "0")]) {
            headers.append(name, value.parse().unwrap());
        }
        let extra = [("acme.com/team".to_owned(), vec!["a".to_owned(), "b".to_owned()])].into();
        let user =
            UserInfo { name: "jané".into(), groups: vec!["dev".into(), "ops".into()], extra, uid: String::new() };
        set_identity(&mut headers, &user).unwrap();
        let all = |name: &str| headers.get_all(name).iter().map(|v| v.as_bytes().to_vec()).collect::<Vec<_>>();
        assert_eq!(all("x-remote-user"), ["jané".as_bytes()]);
        assert_eq!(all("x-remote-group"), [b"dev", b"ops"]);
        assert_eq!(all("x-remote-extra-acme.com%2fteam"), [b"a", b"b"]);
        assert!(all("x-remote-uid").is_empty() && all("x-remote-extra-a").is_empty() && !all("accept").is_empty());
        let split = UserInfo { name: "a\r\nx-remote-group: system:masters".into(), ..UserInfo::default() };
        assert!(set_identity(&mut headers, &split).is_none());
    }

    #[test]
    fn the_certificate_is_by_an_authority_that_servers_know_before_it_is_used() {
        let now = SystemTime::now();
        let mut keys = ClusterKeys::generate(now).unwrap();
        let live = LiveKeys::from(Arc::new(keys.copy().unwrap()));
        let proxy = FrontProxy::new(live.clone());
        let first = proxy.certificate(now).unwrap();
        assert!(Arc::ptr_eq(&first, &proxy.certificate(now).unwrap()));
        keys.begin_rotation(Timestamp::now(), Duration::from_secs(60), false).unwrap();
        keys.add_authorities(now).unwrap();
        let known = trust(&keys)["requestheader-client-ca-file"].as_str().unwrap().to_owned();
        keys.use_new_authorities(Timestamp::now()).unwrap();
        assert!(known.contains(keys.request_header_ca.certificate_pem()), "known before it signs");
        live.replace(keys.copy().unwrap());
        let second = proxy.certificate(now).unwrap();
        assert_eq!((first.chain.len(), second.chain.len()), (1, 2), "the old authority vouches for the new one");
        assert_ne!(first.chain[0], second.chain[0]);
    }

    #[test]
    fn the_uid_of_a_user_is_passed_on() {
        let mut headers = HeaderMap::new();
        set_identity(&mut headers, &UserInfo { name: "jane".into(), uid: "u1".into(), ..UserInfo::default() }).unwrap();
        assert_eq!(headers["x-remote-uid"], "u1");
    }
}
