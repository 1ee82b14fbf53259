//! CertificateSigningRequests: what may be requested, and which subresource may say what about it.
//! The other kinds of `certificates.k8s.io` are in the modules below.

pub mod pod_request;
mod pod_status;
pub mod trust_bundle;

use std::collections::{HashMap, HashSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::field::{ErrorList, FieldError, quote};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::names;
use coracle_auth::certificates::{CertificateRequest, LEGACY_UNKNOWN};
use serde_json::{Value, json};
use x509_parser::certificate::X509Certificate;
use x509_parser::pem::Pem;

use super::field::Field;
use super::value::{int, list};
use super::{Context, NameRule, Strategy};

const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];
/// Shortest life that may be requested, in seconds.
const EXPIRATION_MIN: i64 = 600;
/// What decides about a request. Once there it stays.
const DECISIONS: [&str; 3] = ["Approved", "Denied", "Failed"];

/// CertificateSigningRequests.
pub static REQUEST: Strategy = Strategy {
    prepare_update: |context, new, old| {
        if !context.subresource.is_empty() {
            stamp(context, new, old);
        }
    },
    validate_create: |_, new| request(new, None),
    validate_update: |context, new, old| {
        let mut errors = request(new, Some(old));
        errors.extend(changes(context.subresource, new, old));
        errors
    },
    names: NameRule::PathSegment,
    ..Strategy::DEFAULT
};

fn conditions(object: &Value) -> &[Value] {
    list(object, "/status/conditions")
}

fn count(object: &Value, kind: &str) -> usize {
    conditions(object).iter().filter(|condition| condition["type"] == kind).count()
}

/// Fills in the times of conditions. Those of an approver are not the signer's to reword.
fn stamp(context: &Context<'_>, new: &mut Value, old: &Value) {
    let signs = context.subresource == "status";
    let kept: Vec<&str> =
        ["Approved", "Denied"].into_iter().filter(|kind| signs && count(new, kind) == count(old, kind)).collect();
    let Some(all) = new.pointer_mut("/status/conditions").and_then(Value::as_array_mut) else { return };
    let stored: HashMap<&str, &Value> = conditions(old).iter().rev().map(|one| (text_at(one, "/type"), one)).collect();
    for condition in all {
        let before = stored.get(text_at(condition, "/type")).copied();
        if let Some(before) = before.filter(|_| kept.contains(&text_at(condition, "/type"))) {
            *condition = before.clone();
            continue;
        }
        let since = before.filter(|before| before["status"] == condition["status"]);
        let since = since.map(|before| before["lastTransitionTime"].clone()).filter(|time| !time.is_null());
        if condition["lastUpdateTime"].is_null() {
            condition["lastUpdateTime"] = json!(context.now);
        }
        if condition["lastTransitionTime"].is_null() {
            condition["lastTransitionTime"] = since.unwrap_or_else(|| json!(context.now));
        }
    }
}

fn request(new: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    // An update keeps the spec, which was checked when it came.
    if old.is_none() {
        errors.extend(spec(&new["spec"]));
    }
    errors.extend(status_conditions(new, old));
    let certificate = text_at(new, "/status/certificate");
    if old.is_none_or(|old| text_at(old, "/status/certificate") != certificate)
        && let Err(why) = certificates(certificate)
    {
        errors.push(FieldError::invalid("status.certificate", "<certificate data>", why));
    }
    errors
}

fn spec(spec: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    if let Err(why) = CertificateRequest::of(&json!({ "spec": { "request": spec["request"] } })) {
        errors.push(FieldError::invalid("spec.request", spec["request"].clone(), why.to_string()));
    }
    let usages: Vec<&str> = list(spec, "/usages").iter().filter_map(Value::as_str).collect();
    if usages.is_empty() {
        errors.push(FieldError::required("spec.usages", ""));
    }
    let at = |i: usize| format!("spec.usages[{i}]");
    let odd = usages.iter().enumerate().filter(|(_, usage)| !USAGES.contains(usage));
    errors.extend(odd.map(|(i, usage)| FieldError::not_supported(at(i), *usage, &USAGES)));
    let mut seen = HashSet::new();
    let again = usages.iter().enumerate().filter(|(_, usage)| !seen.insert(**usage));
    errors.extend(again.map(|(i, usage)| FieldError::duplicate(at(i), *usage)));
    let signer = text_at(spec, "/signerName");
    if signer == LEGACY_UNKNOWN {
        let why = "the legacy signerName is not allowed via this API version";
        errors.push(FieldError::invalid("spec.signerName", signer, why));
    } else {
        errors.extend(signer_name(&Field::new(&spec["signerName"], "spec.signerName")));
    }
    if let Some(seconds) = int(spec, "/expirationSeconds").filter(|seconds| *seconds < EXPIRATION_MIN) {
        let why = "may not specify a duration less than 600 seconds (10 minutes)";
        errors.push(FieldError::invalid("spec.expirationSeconds", seconds, why));
    }
    errors
}

fn signer_name(field: &Field) -> ErrorList {
    let (name, at) = (field.text(), field.to_string());
    if name.is_empty() {
        return ErrorList::from([FieldError::required(&at, "")]);
    }
    let (domain, path) = match name.split('/').collect::<Vec<_>>()[..] {
        [domain, path] => (domain, path),
        _ => {
            let why = "must be a fully qualified domain and path of the form 'example.com/signer-name'";
            return ErrorList::from([FieldError::invalid(&at, name, why)]);
        }
    };
    let mut errors = ErrorList::new();
    if domain.len() > names::SUBDOMAIN_MAX {
        errors.push(FieldError::too_long(&at, names::SUBDOMAIN_MAX));
    }
    let first_fault = |part: &str, check: fn(&str) -> Vec<String>| -> ErrorList {
        let found = part.split('.').map(|label| (label, check(label))).find(|(_, faults)| !faults.is_empty());
        let (label, faults) = found.unwrap_or_default();
        let describe = |why| FieldError::invalid(&at, part, format!("validating label {}: {why}", quote(label)));
        faults.into_iter().map(describe).collect()
    };
    errors.extend(first_fault(domain, names::dns1123_label));
    if !domain.contains('.') {
        errors.push(FieldError::invalid(
            &at,
            domain,
            "should be a domain with at least two segments separated by dots",
        ));
    }
    errors.extend(first_fault(path, names::dns1123_subdomain));
    let longest = 2 * names::SUBDOMAIN_MAX + names::LABEL_MAX + 2;
    if name.len() > longest {
        errors.push(FieldError::too_long(&at, longest));
    }
    errors
}

/// A certificate without trailing bytes or repeated extensions.
fn parse_certificate(der: &[u8]) -> Option<X509Certificate<'_>> {
    let (rest, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let is_sound =
        rest.is_empty() && certificate.extensions_map().is_ok() && certificate.subject_alternative_name().is_ok();
    is_sound.then_some(certificate)
}

fn status_conditions(new: &Value, old: Option<&Value>) -> ErrorList {
    const FIELD: &str = "status.conditions";
    let all = conditions(new);
    if old.is_some_and(|old| conditions(old) == all) {
        return ErrorList::new();
    }
    let mut errors = ErrorList::new();
    let mut seen = HashSet::new();
    for (i, condition) in all.iter().enumerate() {
        let (kind, status) = (text_at(condition, "/type"), text_at(condition, "/status"));
        if kind.is_empty() {
            errors.push(FieldError::required(format!("{FIELD}[{i}].type"), ""));
        }
        let known: &[&str] = if DECISIONS.contains(&kind) { &["True"] } else { &["False", "True", "Unknown"] };
        if status.is_empty() {
            errors.push(FieldError::required(format!("{FIELD}[{i}].status"), ""));
        } else if !known.contains(&status) {
            errors.push(FieldError::not_supported(format!("{FIELD}[{i}].status"), status, known));
        }
        if !seen.insert(kind) {
            errors.push(FieldError::duplicate(format!("{FIELD}[{i}].type"), kind));
        }
    }
    if seen.contains("Approved") && seen.contains("Denied") {
        let [approved, denied] = ["Approved", "Denied"].map(|kind| format!(r#"conditions[{{"type": "{kind}"}}]"#));
        let why = format!("must specify at most one of: `{approved}`, `{denied}`");
        errors.push(FieldError::invalid(FIELD, format!("{{{approved}, {denied}}}"), why));
    }
    errors
}

/// What was issued: certificates in PEM and nothing else. Empty is fine.
fn certificates(encoded: &str) -> Result<(), String> {
    if encoded.is_empty() {
        return Ok(());
    }
    let pem = STANDARD.decode(encoded).map_err(|error| error.to_string())?;
    let mut found = false;
    for block in Pem::iter_from_buffer(&pem) {
        let block = block.map_err(|error| error.to_string())?;
        if block.label != "CERTIFICATE" {
            return Err(format!("only CERTIFICATE PEM blocks are allowed, found {}", quote(&block.label)));
        }
        block.parse_x509().map_err(|_| "x509: malformed certificate".to_owned())?;
        found = true;
    }
    if found { Ok(()) } else { Err("must contain at least one CERTIFICATE PEM block".to_owned()) }
}

/// Approvers decide by `approval`, signers answer by `status`, and neither takes back what was said.
fn changes(subresource: &str, new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let forbidden = |does: &str, kind: &str| {
        FieldError::forbidden("status.conditions", format!("updates may not {does} a condition of type \"{kind}\""))
    };
    let fewer = DECISIONS.into_iter().filter(|kind| count(new, kind) < count(old, kind));
    errors.extend(fewer.map(|kind| forbidden("remove", kind)));
    if subresource != "approval" {
        let more = ["Approved", "Denied"].into_iter().filter(|kind| count(new, kind) > count(old, kind));
        errors.extend(more.map(|kind| forbidden("add", kind)));
    }
    let (now, before) = (text_at(new, "/status/certificate"), text_at(old, "/status/certificate"));
    if now != before {
        let field = "status.certificate";
        if subresource != "status" {
            errors.push(FieldError::forbidden(field, "updates may not set certificate content"));
        } else if !before.is_empty() {
            errors.push(FieldError::forbidden(field, "updates may not modify existing certificate content"));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_auth::certificates::testing::request_pem;

    fn texts(errors: &ErrorList) -> Vec<String> {
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn requests_name_a_signer_and_known_usages() {
        let request = STANDARD.encode(request_pem("jane", "dev", &[]).0);
        let good = json!({ "request": request, "usages": ["client auth"], "signerName": "example.com/own" });
        assert!(spec(&good).is_empty());
        let with = |key: &str, value: Value| {
            let mut changed = good.clone();
            changed[key] = value;
            texts(&spec(&changed)).join("; ")
        };
        assert!(with("signerName", json!(LEGACY_UNKNOWN)).contains("legacy signerName is not allowed"));
        assert!(with("signerName", json!("own")).contains("must be a fully qualified domain and path"));
        assert!(with("signerName", json!("example/own")).contains("at least two segments"));
        assert!(with("usages", json!(["x"])).starts_with("spec.usages[0]: Unsupported value: \"x\""));
        assert_eq!(with("usages", json!(["any", "any"])), "spec.usages[1]: Duplicate value: \"any\"");
        assert!(with("expirationSeconds", json!(599)).contains("less than 600 seconds"));
        assert!(with("request", json!("eA==")).contains("PEM block type must be CERTIFICATE REQUEST"));
    }

    #[test]
    fn approvers_approve_and_signers_sign() {
        let csr = |kinds: &[&str], certificate: &str| {
            let all: Vec<Value> = kinds.iter().map(|kind| json!({ "type": kind, "status": "True" })).collect();
            json!({ "status": { "conditions": all, "certificate": certificate } })
        };
        let (open, approved) = (csr(&[], ""), csr(&["Approved"], ""));
        assert!(changes("approval", &approved, &open).is_empty());
        assert!(
            texts(&changes("status", &approved, &open))[0].contains("may not add a condition of type \"Approved\"")
        );
        assert!(texts(&changes("approval", &open, &approved))[0].contains("may not remove"));
        let signed = csr(&["Approved"], "x");
        assert!(changes("status", &signed, &approved).is_empty());
        assert!(texts(&changes("approval", &signed, &approved))[0].contains("may not set certificate content"));
        assert!(texts(&changes("status", &csr(&["Approved"], "y"), &signed))[0].contains("may not modify existing"));
        let both = csr(&["Approved", "Denied"], "");
        assert!(texts(&status_conditions(&both, Some(&open)))[0].contains("must specify at most one of"));
        assert!(certificates(&STANDARD.encode("x")).is_err());
    }
}
