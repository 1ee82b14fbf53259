//! Dynamic updates (RFC 2136), signed with TSIG (RFC 8945).

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_common::dns::resolve::Resolver;
use coracle_common::dns::wire;
use ring::hmac;

use super::DnsError;
use super::query::Servers;

const UPDATE: u16 = 5 << 11;
const SOA: u16 = 6;
const TXT: u16 = 16;
const TSIG: u16 = 250;
const IN: u16 = 1;
const NONE: u16 = 254;
const ANY: u16 = 255;
const NOT_AUTHORIZED: u16 = 9;
/// In seconds.
const TTL: u16 = 60;
/// Seconds by which the clocks may differ.
const FUDGE: u16 = 300;

/// A primary name server.
#[derive(Clone, PartialEq)]
pub(super) struct Server {
    address: String,
    key: Option<Key>,
}

/// Its names are in wire format.
#[derive(Clone, PartialEq)]
struct Key {
    name: Vec<u8>,
    algorithm: (Vec<u8>, hmac::Algorithm),
    secret: Vec<u8>,
}

impl Server {
    pub(super) fn new(take: &mut dyn FnMut(&[&str]) -> Option<String>) -> Result<Self, DnsError> {
        let address = take(&["RFC2136_NAMESERVER"]).ok_or(DnsError::Setting("RFC2136_NAMESERVER", "HOST[:PORT]"))?;
        let algorithm = take(&["RFC2136_TSIG_ALGORITHM"]).unwrap_or("hmac-sha1".to_owned()).to_ascii_lowercase();
        let hash = match algorithm.trim_end_matches('.') {
            "hmac-sha1" => hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
            "hmac-sha256" => hmac::HMAC_SHA256,
            "hmac-sha384" => hmac::HMAC_SHA384,
            "hmac-sha512" => hmac::HMAC_SHA512,
            _ => return Err(DnsError::Setting("RFC2136_TSIG_ALGORITHM", "hmac-sha1, -sha256, -sha384 or -sha512")),
        };
        let key = match (take(&["RFC2136_TSIG_KEY"]), take(&["RFC2136_TSIG_SECRET"])) {
            (None, None) => None,
            (name, secret) => Some(Key {
                name: name.and_then(|it| encode(&it)).ok_or(DnsError::Setting("RFC2136_TSIG_KEY", "the key's name"))?,
                algorithm: (encode(&algorithm).unwrap_or_default(), hash),
                secret: secret
                    .and_then(|it| BASE64_STANDARD.decode(it).ok())
                    .ok_or(DnsError::Setting("RFC2136_TSIG_SECRET", "base64"))?,
            }),
        };
        Ok(Self { address, key })
    }

    /// The response's signature is not checked: a forged success only makes the validation fail.
    pub(super) async fn set(
        &self,
        resolver: &Resolver,
        name: &str,
        value: &str,
        is_present: bool,
    ) -> Result<(), DnsError> {
        let server = Servers::recursive(resolver, std::slice::from_ref(&self.address)).await;
        let unreachable = |error: std::io::Error| DnsError::Unreachable(self.address.clone(), error.to_string());
        let zone = server.zone(name).await.map_err(unreachable)?.and_then(encode);
        let (zone, name) = zone.zip(encode(name)).ok_or_else(|| DnsError::NoZone(name.to_owned()))?;
        let (class, ttl) = if is_present { (IN, TTL) } else { (NONE, 0) };
        let data = [&[value.len() as u8], value.as_bytes()].concat();
        let record = words(&[TXT, class, 0, ttl, data.len() as u16]);
        let mut message = [words(&[0, UPDATE, 1, 0, 1, 0]), zone, words(&[SOA, IN]), name, record, data].concat();
        self.key.iter().for_each(|key| key.sign(&mut message, crate::now()));
        let code = server.exchange(&message).await.map_err(unreachable)?.metadata.response_code;
        let label = match u16::from(code) {
            0 => return Ok(()),
            NOT_AUTHORIZED => "NOTAUTH: the key, its algorithm or the clock is wrong",
            _ => wire::code_label(code),
        };
        Err(DnsError::Refused(self.address.clone(), label.to_owned()))
    }
}

impl Key {
    /// Appends the signature to a message with the ID 0 and without additional records.
    fn sign(&self, message: &mut Vec<u8>, now: i64) {
        let head = [&self.algorithm.0, &now.to_be_bytes()[2..], &words(&[FUDGE])].concat();
        let signed = [&message[..], &self.name, &words(&[ANY, 0, 0]), &head, &[0; 4]].concat();
        let mac = hmac::sign(&hmac::Key::new(self.algorithm.1, &self.secret), &signed);
        let data = [&head[..], &words(&[mac.as_ref().len() as u16]), mac.as_ref(), &[0; 6]].concat();
        message.extend([&self.name[..], &words(&[TSIG, ANY, 0, 0, data.len() as u16]), &data].concat());
        message[11] = 1;
    }
}

fn words(values: &[u16]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_be_bytes()).collect()
}

/// A name in canonical wire format.
fn encode(name: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    for label in wire::name(&name.to_ascii_lowercase())?.iter().chain([&[][..]]) {
        bytes.push(label.len() as u8);
        bytes.extend_from_slice(label);
    }
    Some(bytes)
}
