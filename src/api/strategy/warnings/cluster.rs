//! Warnings about nodes and their labels, Secrets, service accounts, quotas and ResourceSlices.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::Value;
use x509_parser::asn1_rs::Sequence;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{Warnings, network};
use crate::field::Field;
use crate::node::label_successor;

fn deprecation(node_label: &str) -> Option<String> {
    if let Some((successor, since)) = label_successor(node_label) {
        return Some(format!("deprecated since {since}; use {successor:?} instead"));
    }
    let text = match node_label {
        "app.kubernetes.io/created-by" => "deprecated since v1.9",
        "scheduler.alpha.kubernetes.io/preferAvoidPods" => "deprecated since v1.22; use Taints and Tolerations instead",
        "node-role.kubernetes.io/master" => "use \"node-role.kubernetes.io/control-plane\" instead",
        _ => return None,
    };
    Some(text.to_owned())
}

/// A label of nodes that is used at `field`.
pub(super) fn node_label(field: &Field, label: &str, out: &mut Warnings) {
    if let Some(text) = deprecation(label) {
        out.at(field, &text);
    }
}

/// A field whose value is a label of nodes.
pub(super) fn node_label_key(key: &Field, out: &mut Warnings) {
    if let Some(text) = deprecation(key.text()) {
        out.at(key, &format_args!("{} is {text}", key.text()));
    }
}

/// Nodes.
pub fn node(new: &Field, _: Option<&Value>, out: &mut Warnings) {
    out.if_set(&new.get("spec.configSource"), "the feature is removed");
    out.if_set(&new.get("spec.externalID"), "this field is deprecated, and is unused by Kubernetes");
    network::ranges(new, "spec.podCIDRs[]", out);
}

/// RuntimeClasses.
pub fn runtime_class(new: &Field, _: Option<&Value>, out: &mut Warnings) {
    let selector = new.get("scheduling.nodeSelector");
    selector.entries().for_each(|(key, _)| node_label(&selector, key, out));
}

/// ServiceAccounts.
pub fn service_account(new: &Field, old: Option<&Value>, out: &mut Warnings) {
    const KEY: &str = "kubernetes.io/enforce-mountable-secrets";
    if old.is_none_or(|old| old["metadata"]["annotations"][KEY].is_null()) {
        let text = "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets";
        out.if_set(&new.get("metadata.annotations").key(KEY), text);
    }
}

/// ResourceQuotas.
pub fn quota(new: &Field, old: Option<&Value>, out: &mut Warnings) {
    let hard = new.get("spec.hard");
    for name in ["cpu", "memory", "ephemeral-storage"].into_iter().filter(|_| old.is_none()) {
        let (requests, limits) = (format!("requests.{name}"), format!("limits.{name}"));
        let requests = if hard.key(&requests).is_set() || name == "ephemeral-storage" { &requests } else { name };
        if let (Some(request), Some(limit)) = (hard.key(requests).quantity(), hard.key(&limits).quantity())
            && request > limit
        {
            out.add(&format_args!("ResourceQuota {requests} ({request}) should be less than {limits} ({limit})"));
        }
    }
}

/// ResourceSlices.
pub fn resource_slice(new: &Field, _: Option<&Value>, out: &mut Warnings) {
    let driver = new.get("spec.driver");
    if driver.text().contains(char::is_uppercase) {
        out.at(
            &driver,
            &format_args!("driver names should be lowercase; {} contains uppercase characters", driver.value),
        );
    }
}

/// Secrets: a certificate and a key that no server could use. The warning quotes nothing of either.
pub fn secret(new: &Field, _: Option<&Value>, out: &mut Warnings) {
    if new.get("type").text() == "kubernetes.io/tls" {
        let data = |key: &str| STANDARD.decode(new.get("data").key(key).text()).unwrap_or_default();
        if let Err(why) = key_pair(&data("tls.crt"), &data("tls.key")) {
            out.add(&why);
        }
    }
}

fn key_pair(certificate: &[u8], key: &[u8]) -> Result<(), &'static str> {
    const SWITCHED: &str = "tls: failed to find certificate PEM data in certificate input, but did find a private key; \
        PEM inputs may have been switched";
    let certificate =
        CertificateDer::from_pem_slice(certificate).map_err(|_| match PrivateKeyDer::from_pem_slice(certificate) {
            Ok(_) => SWITCHED,
            Err(_) => "tls: failed to find any PEM data in certificate input",
        })?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| match CertificateDer::from_pem_slice(key) {
        Ok(_) => "tls: found a certificate rather than a key in the PEM for the private key",
        Err(_) => "tls: failed to find any PEM data in key input",
    })?;
    X509Certificate::from_der(&certificate).map_err(|_| "x509: malformed certificate")?;
    Sequence::from_der(key.secret_der()).map_err(|_| "tls: failed to parse private key")?;
    // Others may use keys that `ring` cannot read, such as P-521.
    let Ok(key) = rustls::crypto::ring::sign::any_supported_type(&key) else { return Ok(()) };
    match CertifiedKey::new(vec![certificate], key).keys_match() {
        Err(rustls::Error::InconsistentKeys(_)) => Err("tls: private key does not match public key"),
        _ => Ok(()),
    }
}
