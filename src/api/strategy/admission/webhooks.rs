//! MutatingWebhookConfigurations and ValidatingWebhookConfigurations.

use super::rules::rule;
use super::texts;
use crate::field::Field;
use crate::selector::label_selector;
use crate::value::{int, list};
use crate::warnings::Warnings;
use coracle_admission::expressions::{Declared, scope};
use coracle_admission::matching::REVIEWS;
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::names;
use coracle_apimachinery::ordering::Order;
use coracle_cel::Program;
use coracle_cel::types::Type;
use http::Uri;
use serde_json::Value;
use std::collections::HashSet;

const FAILURE_POLICIES: [&str; 2] = ["Fail", "Ignore"];
const MATCH_POLICIES: [&str; 2] = ["Equivalent", "Exact"];
const REINVOCATION_POLICIES: [&str; 2] = ["IfNeeded", "Never"];
const SIDE_EFFECTS: [&str; 2] = ["None", "NoneOnDryRun"];
const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];
const CONDITIONS_MAX: usize = 64;
const URL_FORM: &str = "; desired format: https://host[/path]";

/// Everything wrong with a configuration.
pub fn validate(mutates: bool, new: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let mut seen = HashSet::new();
    for (i, webhook) in list(new, "/webhooks").iter().enumerate() {
        let path = format!("webhooks[{i}]");
        // What was valid when it was written stays so.
        let before = old.and_then(|old| old["webhooks"].get(i));
        let keeps_conditions = before.is_some_and(|before| before["matchConditions"] == webhook["matchConditions"]);
        validate_webhook(webhook, &path, mutates, keeps_conditions, &mut errors);
        review_versions(&webhook["admissionReviewVersions"], &format!("{path}.admissionReviewVersions"), &mut errors);
        let name = text_at(webhook, "/name");
        if !name.is_empty() && !seen.insert(name) {
            errors.push(FieldError::duplicate(format!("{path}.name"), name));
        }
    }
    errors
}

/// Warns about rules that name a resource which no webhook sees. What a rule with a wildcard means by it is not clear.
pub fn warn_of_reviews(new: &Value, warnings: &mut Warnings) {
    for (i, webhook) in list(new, "/webhooks").iter().enumerate() {
        for (j, rule) in list(webhook, "/rules").iter().enumerate() {
            let (groups, resources) = (texts(&rule["apiGroups"]), texts(&rule["resources"]));
            if groups.contains(&"*") || resources.contains(&"*") {
                continue;
            }
            let mut named = Vec::new();
            for (group, resource) in REVIEWS {
                let places =
                    (groups.iter().position(|own| *own == group), resources.iter().position(|own| *own == resource));
                if let (Some(first), Some(second)) = places {
                    let why = "is excluded from admission webhooks; this rule will have no effect";
                    named.push(((first, second), format!("webhooks[{i}].rules[{j}]: {resource}.{group} {why}")));
                }
            }
            named.order_by(|a, b| a.0.cmp(&b.0));
            warnings.extend(named.into_iter().map(|(_, text)| text).collect());
        }
    }
}

fn optional(webhook: &Value, key: &str, path: &str, supported: &[&str], errors: &mut ErrorList) {
    if let Some(found) = webhook[key].as_str().filter(|found| !supported.contains(found)) {
        errors.push(FieldError::not_supported(format!("{path}.{key}"), found, supported));
    }
}

fn validate_webhook(webhook: &Value, path: &str, mutates: bool, keeps_conditions: bool, errors: &mut ErrorList) {
    qualified(text_at(webhook, "/name"), &format!("{path}.name"), errors);
    for (i, own) in list(webhook, "/rules").iter().enumerate() {
        rule(own, &format!("{path}.rules[{i}]"), errors);
    }
    optional(webhook, "failurePolicy", path, &FAILURE_POLICIES, errors);
    optional(webhook, "matchPolicy", path, &MATCH_POLICIES, errors);
    match webhook["sideEffects"].as_str() {
        None => {
            let why = format!("must specify one of {}", SIDE_EFFECTS.join(", "));
            errors.push(FieldError::required(format!("{path}.sideEffects"), why));
        }
        Some(_) => optional(webhook, "sideEffects", path, &SIDE_EFFECTS, errors),
    }
    if let Some(seconds) = int(webhook, "/timeoutSeconds").filter(|seconds| !(1..=30).contains(seconds)) {
        let why = "the timeout value must be between 1 and 30 seconds";
        errors.push(FieldError::invalid(format!("{path}.timeoutSeconds"), seconds, why));
    }
    for key in ["namespaceSelector", "objectSelector"] {
        if webhook[key].is_object() {
            errors.extend(label_selector(&Field::new(&webhook[key], &format!("{path}.{key}"))));
        }
    }
    if mutates {
        optional(webhook, "reinvocationPolicy", path, &REINVOCATION_POLICIES, errors);
    }
    client_config(&webhook["clientConfig"], &format!("{path}.clientConfig"), errors);
    if !keeps_conditions {
        conditions(list(webhook, "/matchConditions"), &format!("{path}.matchConditions"), false, errors);
    }
}

/// A name of at least three parts.
fn qualified(name: &str, path: &str, errors: &mut ErrorList) {
    if name.is_empty() {
        return errors.push(FieldError::required(path, ""));
    }
    let wrong = names::dns1123_subdomain(name);
    if !wrong.is_empty() {
        return errors.push(FieldError::invalid(path, name, wrong.join(", ")));
    }
    if name.split('.').count() < 3 {
        errors.push(FieldError::invalid(
            path,
            name,
            "should be a domain with at least three segments separated by dots",
        ));
    }
}

/// `admissionReviewVersions`, and `conversionReviewVersions` of custom resources.
pub fn review_versions(value: &Value, path: &str, errors: &mut ErrorList) {
    let all = texts(value);
    if all.is_empty() {
        return errors.push(FieldError::required(path, "must specify one of v1, v1beta1"));
    }
    let mut seen = HashSet::new();
    for (i, version) in all.iter().enumerate() {
        let at = format!("{path}[{i}]");
        if !seen.insert(version) {
            errors.push(FieldError::invalid(at, *version, "duplicate version"));
            continue;
        }
        let wrong = names::dns1035_label(version);
        errors.extend(wrong.into_iter().map(|why| FieldError::invalid(at.clone(), *version, why)));
    }
    if !all.iter().any(|version| REVIEW_VERSIONS.contains(version)) {
        errors.push(FieldError::invalid(path, value.clone(), "must include at least one of v1, v1beta1"));
    }
}

/// `clientConfig`, also of conversions.
pub fn client_config(config: &Value, path: &str, errors: &mut ErrorList) {
    match (config["url"].as_str(), config["service"].is_object()) {
        (Some(url), false) => url_faults(url, &format!("{path}.url"), errors),
        (None, true) => service(&config["service"], &format!("{path}.service"), errors),
        _ => errors.push(FieldError::required(path, "exactly one of url or service is required")),
    }
}

fn url_faults(url: &str, path: &str, errors: &mut ErrorList) {
    let Ok(parsed) = url.parse::<Uri>() else {
        let why = format!("url must be a valid URL: parse {url:?}{URL_FORM}");
        return errors.push(FieldError::required(path, why));
    };
    let scheme = parsed.scheme_str().unwrap_or_default();
    if scheme != "https" {
        let why = format!("'https' is the only allowed URL scheme{URL_FORM}");
        errors.push(FieldError::invalid(path, scheme, why));
    }
    let authority = parsed.authority().map(ToString::to_string).unwrap_or_default();
    if parsed.host().is_none_or(str::is_empty) {
        errors.push(FieldError::invalid(path, "", format!("host must be specified{URL_FORM}")));
    }
    if let Some((user, _)) = authority.split_once('@') {
        errors.push(FieldError::invalid(path, user, "user information is not permitted in the URL"));
    }
    // `Uri` drops fragments.
    if let Some((_, fragment)) = url.split_once('#').filter(|(_, fragment)| !fragment.is_empty()) {
        errors.push(FieldError::invalid(path, fragment, "fragments are not permitted in the URL"));
    }
    if let Some(query) = parsed.query().filter(|query| !query.is_empty()) {
        errors.push(FieldError::invalid(path, query, "query parameters are not permitted in the URL"));
    }
}

fn service(service: &Value, path: &str, errors: &mut ErrorList) {
    for key in ["name", "namespace"] {
        if text_at(service, &format!("/{key}")).is_empty() {
            errors.push(FieldError::required(format!("{path}.{key}"), ""));
        }
    }
    let port = int(service, "/port").unwrap_or(443);
    if !(1..=65535).contains(&port) {
        let why = "port is not valid: must be between 1 and 65535, inclusive";
        errors.push(FieldError::invalid(format!("{path}.port"), port, why));
    }
    let (at, url) = (format!("{path}.path"), text_at(service, "/path"));
    if matches!(url, "" | "/") {
        return;
    }
    if url == "//" {
        return errors.push(FieldError::invalid(at, url, "segment[0] may not be empty"));
    }
    let rest = url.strip_prefix('/').unwrap_or_else(|| {
        errors.push(FieldError::invalid(at.clone(), url, "must start with a '/'"));
        url
    });
    for (i, segment) in rest.strip_suffix('/').unwrap_or(rest).split('/').enumerate() {
        let wrong = if segment.is_empty() { vec![] } else { names::dns1123_subdomain(segment) };
        if segment.is_empty() {
            errors.push(FieldError::invalid(at.clone(), url, format!("segment[{i}] may not be empty")));
        }
        errors
            .extend(wrong.into_iter().map(|why| FieldError::invalid(at.clone(), url, format!("segment[{i}]: {why}"))));
    }
}

/// `matchConditions`, also of policies.
pub fn conditions(conditions: &[Value], path: &str, params: bool, errors: &mut ErrorList) {
    if conditions.len() > CONDITIONS_MAX {
        errors.push(FieldError::too_many(path, conditions.len(), CONDITIONS_MAX));
    }
    let scope =
        scope(Declared { params, authorizer: true, patches: false }, &Type::Dyn, &Type::Dyn).for_new_expressions();
    let mut seen = HashSet::new();
    for (i, condition) in conditions.iter().take(CONDITIONS_MAX).enumerate() {
        let (name, expression) = (text_at(condition, "/name"), text_at(condition, "/expression").trim());
        let at = format!("{path}[{i}].expression");
        if expression.is_empty() {
            errors.push(FieldError::required(at, ""));
        } else {
            errors.extend(compiles(&Program::compile(expression, &scope), expression, &at, &[Type::Bool]));
        }
        let at = format!("{path}[{i}].name");
        if name.is_empty() {
            errors.push(FieldError::required(at, ""));
            continue;
        }
        let wrong = names::qualified_name(name);
        errors.extend(wrong.into_iter().map(|why| FieldError::invalid(at.clone(), name, why)));
        if !seen.insert(name) {
            errors.push(FieldError::duplicate(at, name));
        }
    }
}

/// What is wrong with an expression that must come to one of some types.
pub fn compiles(
    program: &Result<Program, String>,
    expression: &str,
    path: &str,
    wanted: &[Type],
) -> Option<FieldError> {
    let why = match program {
        Err(text) => format!("compilation failed: {text}"),
        Ok(program) => {
            let (found, names) = (program.ty.to_string(), wanted.iter().map(ToString::to_string).collect::<Vec<_>>());
            // What is only known when it runs is checked then.
            if matches!(program.ty, Type::Dyn) || names.is_empty() || names.contains(&found) {
                return None;
            }
            match names.as_slice() {
                [one] => format!("must evaluate to {one} but got {found}"),
                _ => format!("must evaluate to one of [{}] but got {found}", names.join(" ")),
            }
        }
    };
    Some(FieldError::invalid(path, expression, why))
}
