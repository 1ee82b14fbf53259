//! PodCertificateRequests, and the projections for which nodes create them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_admission::certificates::may_use_signer;
use coracle_apimachinery::field::{ErrorList, FieldError, quote};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::names;
use coracle_common::pod_key::{self, KeyType, RequestError};
use serde_json::Value;

use super::{pod_status, signer_name};
use crate::field::Field;
use crate::{Context, Strategy, fixed};

/// Shortest life of a certificate, in seconds.
pub(super) const LIFETIME_MIN: i64 = 3600;
const UID_MAX: usize = 128;
/// Bytes of `spec.stubPKCS10Request`.
const REQUEST_MAX: usize = 10 * 1024;
/// Bytes of all keys and values of the user's annotations.
const ANNOTATIONS_MAX: usize = 256 * 1024;

/// PodCertificateRequests.
pub static POD_REQUEST: Strategy = Strategy {
    validate_create: |_, new| spec(&Field::new(&new["spec"], "spec")),
    validate_update: |context, new, old| match context.subresource {
        "" => fixed::changes(context, new, old),
        _ => status(context, new, old),
    },
    status_keeps_metadata: true,
    unconditional_update: false,
    ..Strategy::DEFAULT
};

fn spec(spec: &Field) -> ErrorList {
    let signer = spec.get("signerName");
    let mut errors = signer_name(&signer);
    user_annotations(&spec.get("unverifiedUserAnnotations"), &mut errors);
    for (name, uid) in [("podName", "podUID"), ("serviceAccountName", "serviceAccountUID"), ("nodeName", "nodeUID")] {
        spec.get(name).check(&mut errors, names::dns1123_subdomain);
        let uid = spec.get(uid);
        if uid.is_empty() {
            errors.push(FieldError::invalid(uid.to_string(), "", "must not be empty"));
        } else if uid.text().len() > UID_MAX {
            errors.push(FieldError::too_long(uid.to_string(), UID_MAX));
        }
    }
    let (seconds, longest) = (spec.get("maxExpirationSeconds"), lifetime_max(signer.text()));
    if !seconds.int().is_some_and(|seconds| (LIFETIME_MIN..=longest).contains(&seconds)) {
        errors.push(seconds.invalid(format!("must be in the range [{LIFETIME_MIN}, {longest}]")));
    }
    errors.extend(stub_fault(&spec.get("stubPKCS10Request")));
    errors
}

/// The longest life that may be requested of a signer, in seconds.
fn lifetime_max(signer: &str) -> i64 {
    const DAY: i64 = 24 * 3600;
    let domain = signer.split_once('/').map_or(signer, |(domain, _)| domain);
    if domain == "kubernetes.io" || domain.ends_with(".kubernetes.io") { DAY } else { 91 * DAY }
}

fn user_annotations(annotations: &Field, errors: &mut ErrorList) {
    let mut size = 0;
    for (key, value) in annotations.entries() {
        size += key.len() + value.text().len();
        if key.is_empty() {
            errors.push(annotations.required(""));
            continue;
        }
        let key = key.to_lowercase();
        let mut faults = names::qualified_name(&key);
        if faults.is_empty() && !key.contains('/') {
            faults.push("must be a domain-prefixed key (such as \"acme.io/foo\")".to_owned());
        }
        errors.extend(faults.into_iter().map(|why| FieldError::invalid(annotations.to_string(), key.as_str(), why)));
    }
    if size > ANNOTATIONS_MAX {
        errors.push(FieldError::too_long(annotations.to_string(), ANNOTATIONS_MAX));
    }
}

fn stub_fault(stub: &Field) -> Option<FieldError> {
    let (path, der) = (stub.to_string(), STANDARD.decode(stub.text()).unwrap_or_default());
    if der.is_empty() {
        let why = "exactly one of (stubPKCS10Request) or (pkixPublicKey, proofOfPossession) must be set";
        return Some(FieldError::invalid_without_value("spec", why));
    }
    if der.len() > REQUEST_MAX {
        return Some(FieldError::too_long(path, REQUEST_MAX));
    }
    let error = pod_key::check_request(&der).err()?;
    Some(match error {
        RequestError::Curve(name) => FieldError::invalid(path, format!("curve {name}"), error.to_string()),
        RequestError::Modulus(bits) => FieldError::invalid(path, format!("{bits}-bit modulus"), error.to_string()),
        _ => FieldError::invalid_without_value(path, error.to_string()),
    })
}

fn status(context: &Context<'_>, new: &Value, old: &Value) -> ErrorList {
    let mut errors = pod_status::changes(new, old, context.now);
    let signer = text_at(old, "/spec/signerName");
    if errors.is_empty()
        && new["status"] != old["status"]
        && !may_use_signer(context.authorizer, context.identity, "sign", signer)
    {
        let (user, signer) = (quote(&context.identity.user().name), quote(signer));
        let why = format!("User {user} is not permitted to \"sign\" for signer {signer}");
        errors.push(FieldError::forbidden("spec.signerName", why));
    }
    errors
}

/// A `podCertificate` source of a projected volume, except its paths.
pub(crate) fn projection(source: &Field, errors: &mut ErrorList) {
    let (signer, kind) = (source.get("signerName"), source.get("keyType"));
    errors.extend(signer_name(&signer));
    user_annotations(&source.get("userAnnotations"), errors);
    if KeyType::parse(kind.text()).is_none() {
        errors.push(kind.not_supported(&KeyType::ALL.map(|(name, _)| name)));
    }
    let (seconds, longest) = (source.get("maxExpirationSeconds"), lifetime_max(signer.text()));
    if seconds.int().is_some_and(|seconds| seconds < LIFETIME_MIN) {
        errors.push(seconds.invalid(format!("if provided, maxExpirationSeconds must be >= {LIFETIME_MIN}")));
    }
    if seconds.int().is_some_and(|seconds| seconds > longest) {
        errors.push(seconds.invalid(format!("if provided, maxExpirationSeconds must be <= {longest}")));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_projection_stays_within_what_its_signer_may_issue() {
        let details = |signer: &str, seconds: i64, annotation: &str| -> Vec<String> {
            let source = json!({"signerName": signer, "keyType": "ED25519", "maxExpirationSeconds": seconds,
                "userAnnotations": {annotation: "v"}});
            let mut errors = ErrorList::new();
            projection(&Field::new(&source, "s"), &mut errors);
            errors.into_iter().map(|error| error.detail).collect()
        };
        assert!(details("a.b/c", 7_862_400, "spiffe/path-overriding").is_empty());
        assert_eq!(details("a.b/c", 7_862_401, "a/b"), ["if provided, maxExpirationSeconds must be <= 7862400"]);
        assert_eq!(details("a.kubernetes.io/c", 86_401, "a/b"), ["if provided, maxExpirationSeconds must be <= 86400"]);
        assert_eq!(details("a.b/c", 3599, "a/b"), ["if provided, maxExpirationSeconds must be >= 3600"]);
        assert_eq!(details("a.b/c", 3600, "plain"), ["must be a domain-prefixed key (such as \"acme.io/foo\")"]);
    }
}
