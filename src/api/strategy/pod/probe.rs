//! Probes and life cycle hooks.

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;

use super::container::Surroundings;
use crate::field::Field;

const COUNTS: [&str; 5] =
    ["initialDelaySeconds", "timeoutSeconds", "periodSeconds", "successThreshold", "failureThreshold"];

/// The three probes of a container.
pub(super) fn probes(container: &Field, grace: Option<i64>, errors: &mut ErrorList) {
    for key in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let probe = container.get(key);
        if !probe.is_set() {
            continue;
        }
        handler(&probe, &["exec", "httpGet", "tcpSocket", "grpc"], grace, errors);
        COUNTS.iter().for_each(|count| probe.get(count).check_not_negative(errors));
        let (own_grace, successes) = (probe.get("terminationGracePeriodSeconds"), probe.get("successThreshold"));
        if own_grace.int().is_some_and(|seconds| seconds <= 0) {
            errors.push(own_grace.invalid("must be greater than 0"));
        }
        if key == "readinessProbe" {
            if own_grace.is_set() {
                errors.push(own_grace.invalid("must not be set for readinessProbes"));
            }
        } else if successes.int() != Some(1) {
            errors.push(FieldError::invalid(successes.to_string(), successes.int().unwrap_or(0), "must be 1"));
        }
    }
}

/// `lifecycle`.
pub(super) fn lifecycle(lifecycle: &Field, around: &Surroundings, errors: &mut ErrorList) {
    for key in ["postStart", "preStop"] {
        let hook = lifecycle.get(key);
        if hook.is_set() {
            handler(&hook, &["exec", "httpGet", "tcpSocket", "sleep"], around.grace, errors);
        }
    }
    let signal = lifecycle.get("stopSignal");
    if signal.is_set() && around.os.is_empty() {
        errors.push(signal.forbidden("may not be set for containers with empty `spec.os.name`"));
    }
}

/// Exactly one of the ways to act or to ask.
fn handler(handler: &Field, kinds: &[&str], grace: Option<i64>, errors: &mut ErrorList) {
    let mut found = false;
    for kind in kinds {
        let action = handler.get(kind);
        if !action.is_set() {
            continue;
        }
        if found {
            errors.push(action.forbidden("may not specify more than 1 handler type"));
            continue;
        }
        found = true;
        match *kind {
            "exec" => {
                let command = action.get("command");
                if command.is_empty() {
                    errors.push(command.required(""));
                }
            }
            "httpGet" => http_get(&action, errors),
            "sleep" => {
                let seconds = action.get("seconds").int().unwrap_or(0);
                if let Some(grace) = grace.filter(|grace| !(0..=*grace).contains(&seconds)) {
                    let why = format!("must be non-negative and less than terminationGracePeriodSeconds ({grace})");
                    errors.push(FieldError::invalid(action.to_string(), seconds, why));
                }
            }
            _ => port(&action.get("port"), errors),
        }
    }
    if !found {
        errors.push(handler.required("must specify a handler type"));
    }
}

fn http_get(action: &Field, errors: &mut ErrorList) {
    let (path, scheme, headers) = (action.get("path"), action.get("scheme"), action.get("httpHeaders"));
    if path.is_empty() {
        errors.push(path.required(""));
    }
    port(&action.get("port"), errors);
    if !["HTTP", "HTTPS"].contains(&scheme.text()) {
        errors.push(scheme.not_supported(&["HTTP", "HTTPS"]));
    }
    for header in headers.items() {
        let name = header.get("name").text();
        if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') {
            let why = "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. 'X-Header-Name', regex used for validation is '[-A-Za-z0-9]+')";
            errors.push(FieldError::invalid(headers.to_string(), name, why));
        }
    }
}

/// A port by number or name.
pub(super) fn port(port: &Field, errors: &mut ErrorList) {
    if port.value.is_string() {
        port.check(errors, names::port_name);
    } else {
        port.check_port(errors);
    }
}
