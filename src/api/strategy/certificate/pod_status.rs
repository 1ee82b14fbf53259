//! The status of a PodCertificateRequest. Its signer writes it once.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::{items, text_at};
use coracle_apimachinery::time::epoch;
use coracle_common::{pem, pod_key};
use serde_json::Value;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use super::parse_certificate;
use super::pod_request::LIFETIME_MIN;
use crate::conditions;
use crate::field::Field;

const OUTCOMES: [&str; 3] = ["Issued", "Denied", "Failed"];
/// Bytes of `status.certificateChain`.
const CHAIN_MAX: usize = 100 * 1024;
/// Seconds by which `notBefore` may differ from the server's time.
const SKEW_MAX: i64 = 300;
/// Seconds between `beginRefreshAt` and both ends of the validity.
const REFRESH_MARGIN: i64 = 600;

/// Everything wrong with a write of the status at the time `now`.
pub(super) fn changes(new: &Value, old: &Value, now: &str) -> ErrorList {
    let status = Field::new(&new["status"], "status");
    let errors = condition_faults(&status.get("conditions"));
    if !errors.is_empty() {
        return errors;
    }
    let is_unchanged = new["status"] == old["status"];
    let (holds, why) = match (outcome(old), outcome(new)) {
        (Some(_), _) => (is_unchanged, "immutable after PodCertificateRequest is issued, denied, or failed"),
        (None, Some("Issued")) => return issued(&status, &old["spec"], now),
        (None, Some(_)) => (
            status.entries().all(|(name, field)| name == "conditions" || field.is_empty()),
            "non-condition status fields must be empty when denying or failing the PodCertificateRequest",
        ),
        (None, None) => {
            (is_unchanged, r#"status is immutable unless transitioning to "Issued", "Denied", or "Failed""#)
        }
    };
    if holds { errors } else { ErrorList::from([FieldError::invalid_without_value("status", why)]) }
}

/// A valid status has at most one condition.
fn outcome(request: &Value) -> Option<&str> {
    items(&request["status"]["conditions"]).next()?["type"].as_str()
}

fn condition_faults(list: &Field) -> ErrorList {
    let (mut errors, mut has_outcome) = (ErrorList::new(), false);
    for (index, condition) in list.list().iter().enumerate() {
        // Upstream's path has a dot before the index.
        let path = |field: &str| format!("{list}.[{index}].{field}");
        let (kind, status) = (text_at(condition, "/type"), text_at(condition, "/status"));
        if !OUTCOMES.contains(&kind) {
            errors.push(FieldError::not_supported(path("type"), kind, &OUTCOMES));
            continue;
        }
        if std::mem::replace(&mut has_outcome, true) {
            let why = r#"There may be at most one condition with type "Issued", "Denied", or "Failed""#;
            errors.push(FieldError::invalid(path("type"), kind, why));
        }
        if status != "True" {
            errors.push(FieldError::not_supported(path("status"), status, &["True"]));
        }
    }
    errors.extend(conditions::validate(list));
    errors
}

fn issued(status: &Field, spec: &Value, now: &str) -> ErrorList {
    let chain = status.get("certificateChain");
    let invalid = |why: &str| FieldError::invalid(chain.to_string(), chain.text(), why);
    if chain.text().len() > CHAIN_MAX {
        return ErrorList::from([FieldError::too_long(chain.to_string(), CHAIN_MAX)]);
    }
    let mut blocks = pem::api_blocks(chain.text());
    let Some(first) = blocks.next() else {
        return ErrorList::from([invalid("issued certificate chain must contain at least one certificate")]);
    };
    if first.label != pem::CERTIFICATE {
        return ErrorList::from([invalid("issued certificate chain must consist entirely of CERTIFICATE PEM blocks")]);
    }
    let Some(leaf) = parse_certificate(&first.der) else {
        return ErrorList::from([invalid("leaf certificate does not parse as valid X.509")]);
    };
    let mut errors = name_faults(&leaf, &chain);
    let request = STANDARD.decode(text_at(spec, "/stubPKCS10Request")).unwrap_or_default();
    if !pod_key::is_requested_key(&request, leaf.public_key()) {
        errors.push(invalid("leaf certificate was not issued to the requested public key"));
        return errors;
    }
    for (name, why) in [
        ("notBefore", "must be present and consistent with the issued certificate"),
        ("notAfter", "must be present and consistent with the issued certificate"),
        ("beginRefreshAt", "must be present and in the range [notbefore+10min, notafter-10min]"),
    ] {
        errors.extend(status.get(name).is_empty().then(|| status.get(name).required(why)));
    }
    if errors.is_empty() {
        let longest = spec["maxExpirationSeconds"].as_i64().unwrap_or_default();
        let fault = time_fault(status, &leaf, longest, now);
        errors.extend(fault.or_else(|| blocks.find_map(|block| intermediate_fault(&block)).map(invalid)));
    }
    errors
}

fn name_faults(leaf: &X509Certificate<'_>, chain: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    let mut refuse = |name: &str, why: &str| errors.push(FieldError::invalid(chain.to_string(), name, why));
    let Ok(Some(names)) = leaf.subject_alternative_name() else { return ErrorList::new() };
    for name in &names.value.general_names {
        match *name {
            GeneralName::DNSName(name) => {
                if name.is_empty() {
                    refuse(name, "leaf certificate should not contain empty DNSName");
                }
                if name.contains("..") {
                    refuse(name, "leaf certificate's DNSName should not contain '..'");
                }
                if name.starts_with('.') || name.ends_with('.') {
                    refuse(name, "leaf certificate's DNSName should not start or end with '.'");
                }
            }
            GeneralName::RFC822Name(address) if !is_mailbox(address) => {
                refuse(address, "leaf certificate should not contain invalid EmailAddress");
            }
            _ => {}
        }
    }
    errors
}

/// The `addr-spec` of RFC 5322 without comments.
fn is_mailbox(address: &str) -> bool {
    let is_atom = |atom: &str| {
        !atom.is_empty() && atom.bytes().all(|byte| byte.is_ascii_graphic() && !b"()<>[]:;@\\,\"".contains(&byte))
    };
    let is_part = |part: &str, open: char, close: char| {
        let enclosed = part.strip_prefix(open).and_then(|rest| rest.strip_suffix(close));
        enclosed.map_or_else(|| part.split('.').all(is_atom), |inner| !inner.is_empty())
    };
    address.rsplit_once('@').is_some_and(|(local, domain)| is_part(local, '"', '"') && is_part(domain, '[', ']'))
}

fn time_fault(status: &Field, leaf: &X509Certificate<'_>, longest: i64, now: &str) -> Option<FieldError> {
    let seconds = |time: &str| epoch(time).map_or(0, |(seconds, _)| seconds);
    let (begin, end, refresh) = (status.get("notBefore"), status.get("notAfter"), status.get("beginRefreshAt"));
    let (from, until) = (leaf.validity().not_before.timestamp(), leaf.validity().not_after.timestamp());
    // Upstream shows a duration in nanoseconds.
    let shown = (until - from).saturating_mul(1_000_000_000);
    let lifetime = |why: String| FieldError::invalid("status.certificateChain", shown, why);
    Some(if seconds(begin.text()) != from {
        begin.invalid("must be set to the NotBefore time encoded in the leaf certificate")
    } else if (from - seconds(now)).abs() >= SKEW_MAX {
        begin.invalid("must be set to within 5 minutes of kube-apiserver's current time")
    } else if seconds(end.text()) != until {
        end.invalid("must be set to the NotAfter time encoded in the leaf certificate")
    } else if until - from < LIFETIME_MIN {
        lifetime("leaf certificate lifetime must be >= 1 hour".to_owned())
    } else if until - from > longest {
        lifetime(format!("leaf certificate lifetime must be <= spec.maxExpirationSeconds ({longest})"))
    } else if seconds(refresh.text()) < from + REFRESH_MARGIN {
        refresh.invalid("must be at least 10 minutes after status.notBefore")
    } else if seconds(refresh.text()) > until - REFRESH_MARGIN {
        refresh.invalid("must be at least 10 minutes before status.notAfter")
    } else {
        return None;
    })
}

fn intermediate_fault(block: &pem::Block<'_>) -> Option<&'static str> {
    if block.label != pem::CERTIFICATE {
        // The spelling is upstream's.
        return Some("issued certificate chain must consist entirely of CERTFICATE PEM blocks");
    }
    parse_certificate(&block.der).is_none().then_some("intermediate certificate does not parse as valid X.509")
}
