//! The Secrets that this controller has filled, and when their certificates are renewed.

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use coracle_apimachinery::json::text;
use coracle_routes::tls::{CERT_MANAGER, CURRENT, DIGEST, DIRECTORY, PREVIOUS};
use instant_acme::CertificateIdentifier;
use serde_json::{Value, json};
use x509_parser::extensions::{GeneralName, ParsedExtension};

use crate::records::member;

/// The first certificate of a chain.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Leaf {
    /// In seconds since 1970.
    pub not_before: i64,
    pub not_after: i64,
    pub hosts: Vec<String>,
    pub public_key: Vec<u8>,
    /// For renewal information (RFC 9773).
    pub id: Option<CertificateIdentifier<'static>>,
}

impl Leaf {
    pub(crate) fn parse(chain: &[u8]) -> Option<Leaf> {
        let der = coracle_http::tls::certificates(chain).into_iter().next()?;
        let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
        let mut leaf = Leaf {
            not_before: certificate.validity().not_before.timestamp(),
            not_after: certificate.validity().not_after.timestamp(),
            public_key: certificate.public_key().subject_public_key.data.to_vec(),
            ..Leaf::default()
        };
        for extension in certificate.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::SubjectAlternativeName(names) => {
                    leaf.hosts.extend(names.general_names.iter().filter_map(|name| match name {
                        GeneralName::DNSName(host) => Some(host.to_ascii_lowercase()),
                        _ => None,
                    }));
                }
                ParsedExtension::AuthorityKeyIdentifier(authority) => {
                    leaf.id = authority.key_identifier.as_ref().map(|key| CertificateIdentifier {
                        authority_key_identifier: BASE64_URL_SAFE_NO_PAD.encode(key.0).into(),
                        serial: BASE64_URL_SAFE_NO_PAD.encode(certificate.raw_serial()).into(),
                    });
                }
                _ => {}
            }
        }
        Some(leaf)
    }
}

/// A certificate that we obtained.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Issued {
    pub digest: String,
    pub directory: String,
    pub leaf: Leaf,
}

impl Issued {
    /// `None` if the Secret belongs to a user or to cert-manager.
    pub(crate) fn of(secret: &Value) -> Option<Issued> {
        let annotations = &secret["metadata"]["annotations"];
        let (stored, chain) = (annotations[DIGEST].as_str()?, member(secret, "tls.crt")?);
        if stored != digest(&chain) || annotations.get(CERT_MANAGER).is_some() {
            return None;
        }
        let directory = text(annotations, DIRECTORY).to_owned();
        Some(Issued { digest: stored.to_owned(), directory, leaf: Leaf::parse(&chain)? })
    }

    /// Whether it is from this CA and has all these hosts.
    pub(super) fn fits(&self, directory: &str, hosts: &[String]) -> bool {
        self.directory == directory && hosts.iter().all(|host| self.leaf.hosts.contains(host))
    }

    /// A point in the CA's `window`, or else after two thirds of the lifetime; never in its last tenth.
    pub(super) fn renewal(&self, window: Option<(i64, i64)>) -> i64 {
        let Leaf { not_before, not_after, .. } = self.leaf;
        let lifetime = not_after - not_before;
        let Some((start, end)) = window.filter(|(start, end)| start < end) else { return not_after - lifetime / 3 };
        // Every leader chooses the same point.
        let share = self.digest.get(..2).and_then(|hex| i64::from_str_radix(hex, 16).ok()).unwrap_or_default();
        (start + (end - start) * share / 256).min(not_after - lifetime / 10)
    }
}

/// Puts a certificate into a Secret, and keeps the Secret's other members.
pub(super) fn store(secret: &mut Value, directory: &str, chain: &str, key: &str) {
    secret["type"] = json!("kubernetes.io/tls");
    secret["metadata"]["annotations"][DIGEST] = json!(digest(chain.as_bytes()));
    secret["metadata"]["annotations"][DIRECTORY] = json!(directory);
    secret["data"]["tls.crt"] = json!(BASE64_STANDARD.encode(chain));
    secret["data"]["tls.key"] = json!(BASE64_STANDARD.encode(key));
}

/// Before the certificate of a Secret is replaced by one without the `omitted` hosts, keeps the one that has the most of them.
pub(super) fn keep_previous(secret: &mut Value, omitted: &[String], now: i64) {
    let count = |members: &[&str; 2]| {
        let leaf = member(secret, members[0]).and_then(|chain| Leaf::parse(&chain)).filter(|it| it.not_after >= now);
        leaf.map_or(0, |leaf| omitted.iter().filter(|host| leaf.hosts.contains(host)).count())
    };
    let best = [PREVIOUS, CURRENT].into_iter().max_by_key(count).filter(|members| count(members) > 0);
    let kept = best.map(|members| members.map(|key| secret["data"][key].clone()));
    if let Some(data) = secret.get_mut("data").and_then(Value::as_object_mut) {
        data.retain(|key, _| !PREVIOUS.contains(&key.as_str()));
        data.extend(PREVIOUS.map(str::to_owned).into_iter().zip(kept.into_iter().flatten()));
    }
}

/// The first half of the SHA-256, in hex.
pub(super) fn digest(bytes: &[u8]) -> String {
    hex::encode(&ring::digest::digest(&ring::digest::SHA256, bytes).as_ref()[..16])
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A Secret that we have filled.
    pub(crate) fn secret(host: &str) -> Value {
        let certified = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
        let mut secret = json!({});
        store(&mut secret, "ca", &certified.cert.pem(), &certified.signing_key.serialize_pem());
        secret
    }

    #[test]
    fn a_secret_is_ours_until_another_party_writes_it() {
        let ours = secret("a.test");
        let issued = Issued::of(&ours).unwrap();
        let hosts = ["a.test".to_owned(), "b.test".to_owned()];
        assert!(issued.fits("ca", &hosts[..1]) && !issued.fits("ca", &hosts) && !issued.fits("other", &hosts[..1]));
        let (mut replaced, mut adopted, mut users) = (ours.clone(), ours.clone(), ours);
        replaced["data"] = secret("a.test")["data"].take();
        adopted["metadata"]["annotations"][CERT_MANAGER] = json!("web");
        users["metadata"] = json!({});
        assert_eq!([replaced, adopted, users].map(|secret| Issued::of(&secret)), [None, None, None]);
    }

    #[test]
    fn a_certificate_is_kept_while_it_is_valid_for_an_omitted_host() {
        let (first, omitted) = (secret("a.test"), ["a.test".to_owned()]);
        let mut stored = first.clone();
        for _ in 0..2 {
            keep_previous(&mut stored, &omitted, 0);
            store(&mut stored, "ca", "another", "another");
            assert_eq!(PREVIOUS.map(|key| member(&stored, key)), CURRENT.map(|key| member(&first, key)));
        }
        for (omitted, now) in [(&omitted[..], i64::MAX), (&omitted[..0], 0)] {
            let mut stored = stored.clone();
            keep_previous(&mut stored, omitted, now);
            assert_eq!(stored["data"].as_object().unwrap().len(), 2);
        }
    }

    #[test]
    fn renewal_follows_the_ca_but_precedes_expiry() {
        let leaf = Leaf { not_before: 1000, not_after: 1900, ..Leaf::default() };
        let issued = Issued { digest: "80ff".to_owned(), leaf, ..Issued::default() };
        let windows = [None, Some((1100, 1200)), Some((5000, 6000)), Some((1200, 1100))];
        assert_eq!(windows.map(|window| issued.renewal(window)), [1600, 1150, 1810, 1600]);
    }
}
