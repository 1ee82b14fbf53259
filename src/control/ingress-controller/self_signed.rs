//! Creates the certificates that [`coracle_routes::self_signed`] serves.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_apimachinery::ordering::Order;
use coracle_routes::self_signed::{FALLBACK, KEY};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use serde_json::{Value, json};

use crate::records::member;

/// Hosts with a certificate of their own, which keeps the Secret below 1 MiB. The others get the fallback.
const MAX_HOSTS: usize = 500;

/// The data of the Secret with these `members`. Certificates that `stored` has are kept, since clients may have accepted them.
pub(crate) fn data(stored: Option<&Value>, members: &BTreeSet<String>) -> Result<Option<Value>, rcgen::Error> {
    if members.is_empty() {
        return Ok(None);
    }
    let stored_key = |secret| KeyPair::from_pem(std::str::from_utf8(&member(secret, KEY)?).ok()?).ok();
    let (key, mut kept) = match stored.and_then(|secret| Some((stored_key(secret)?, secret["data"].clone()))) {
        Some(usable) => usable,
        None => {
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
            let data = json!({KEY: BASE64_STANDARD.encode(key.serialize_pem())});
            (key, data)
        }
    };
    let mut hosts: Vec<&str> = members.iter().map(String::as_str).filter(|name| *name != FALLBACK).collect();
    hosts.order_by_key(|name| kept.get(*name).is_none());
    let mut data = json!({KEY: kept[KEY].take()});
    for name in hosts.into_iter().take(MAX_HOSTS).chain([FALLBACK]) {
        data[name] = match kept[name].take() {
            Value::Null => certificate(name, &key)?.into(),
            known => known,
        };
    }
    Ok(Some(data))
}

/// It does not expire: nothing is gained by renewing a certificate that no client trusts by default.
fn certificate(member: &str, key: &KeyPair) -> Result<String, rcgen::Error> {
    let hosts = if member == FALLBACK { Vec::new() } else { vec![member.replacen('_', "*", 1)] };
    let mut params = CertificateParams::new(hosts)?;
    // rcgen derives the serial number from the key, and browsers refuse two certificates with the same issuer and number.
    let serial = ring::digest::digest(&ring::digest::SHA256, &[key.public_key_raw(), member.as_bytes()].concat());
    params.serial_number = Some(serial.as_ref()[..16].to_vec().into());
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "Coracle self-signed certificate");
    Ok(BASE64_STANDARD.encode(params.self_signed(key)?.pem()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acme::issued::Leaf;

    fn secret(stored: Option<&Value>, members: impl IntoIterator<Item = String>) -> Value {
        json!({"data": data(stored, &members.into_iter().collect()).unwrap()})
    }

    #[test]
    fn each_host_keeps_a_certificate_that_names_no_other() {
        let first = secret(None, ["z.test".to_owned(), "_.b.test".to_owned()]);
        let hosts = |name| Leaf::parse(&member(&first, name).unwrap()).unwrap().hosts;
        assert_eq!([hosts("z.test"), hosts("_.b.test"), hosts(FALLBACK)], [vec!["z.test"], vec!["*.b.test"], vec![]]);
        let long = |n| format!("a{n}.{}test", "abc.".repeat(60));
        let second = secret(Some(&first), (0..600).map(long).chain(["z.test".to_owned()]));
        assert_eq!(second["data"]["z.test"], first["data"]["z.test"]);
        let members = second["data"].as_object().unwrap();
        assert!(members.len() == 502 && !members.contains_key("_.b.test") && second.to_string().len() < 1 << 20);
        assert_eq!(secret(Some(&second), []), json!({"data": null}));
    }
}
