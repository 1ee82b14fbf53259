//! The headers in which ingress-nginx describes a client's certificate.

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_http::tls::subject_and_issuer;
use coracle_routes::tls::Policy;
use http::{HeaderMap, HeaderName, HeaderValue};
use rustls::pki_types::CertificateDer;

use crate::headers::remove_with_aliases;

const NAMES: [&str; 4] = ["ssl-client-verify", "ssl-client-subject-dn", "ssl-client-issuer-dn", "ssl-client-cert"];

/// The values of the first of those headers. Empty unless the policy of the handshake asks for them.
#[derive(Default)]
pub(crate) struct ClientIdentity(Box<[HeaderValue]>);

impl ClientIdentity {
    /// `None` if the verified `chain` is longer than the policy allows.
    pub(super) fn new(policy: Option<&Policy>, chain: &[CertificateDer<'static>]) -> Option<Self> {
        let Some(Policy { description: Some(description), clients, .. }) = policy else { return Some(Self::default()) };
        let [leaf, issuers @ ..] = chain else { return Some(Self([HeaderValue::from_static("NONE")].into())) };
        let roots = clients.as_ref()?.roots.as_ref()?;
        if issuers.iter().filter(|issuer| !roots.contains(issuer)).count() > description.depth {
            return None;
        }
        let [subject, issuer] = subject_and_issuer(leaf)?;
        let mut values = vec!["SUCCESS".to_owned(), subject, issuer];
        if description.has_certificate {
            let lines: String = leaf.chunks(48).map(|line| BASE64_STANDARD.encode(line) + "%0A").collect();
            let lines = lines.replace('+', "%2B").replace('/', "%2F").replace('=', "%3D");
            values.push(format!("-----BEGIN%20CERTIFICATE-----%0A{lines}-----END%20CERTIFICATE-----%0A"));
        }
        values.into_iter().map(|value| HeaderValue::try_from(value).ok()).collect::<Option<_>>().map(Self)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Also removes the client's own values for the remaining headers.
    pub(crate) fn write(&self, headers: &mut HeaderMap) {
        for (at, name) in NAMES.into_iter().map(HeaderName::from_static).enumerate() {
            remove_with_aliases(headers, &name);
            headers.extend(self.0.get(at).map(|value| (name, value.clone())));
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_routes::tls::{Clients, Description};

    use super::*;

    #[test]
    fn a_name_is_escaped_and_a_long_chain_refused() {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, "jane");
        params.distinguished_name.push(rcgen::DnType::OrganizationName, "#ä,CN=root ");
        let chain = vec![
            params
                .self_signed(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
                .unwrap()
                .der()
                .clone();
            3
        ];
        let policy = Policy {
            clients: Some(Clients { is_required: true, roots: Some(Vec::new()) }),
            description: Some(Description { depth: 1, has_certificate: false }),
            ..Policy::default()
        };
        assert_eq!(ClientIdentity::new(Some(&policy), &chain[..2]).unwrap().0[1], r"O=\#\C3\A4\,CN=root\ ,CN=jane");
        assert!(ClientIdentity::new(Some(&policy), &chain).is_none());
    }
}
