//! Which values of Ingresses, Middlewares and their ConfigMaps may be credentials, and what [stands for them](crate::withheld).
//!
//! Each `redact` function returns whether it has changed anything. A proxy that does not know the mark of a public part closes the
//! routes that use its result.

use serde_json::{Map, Value, json};

use super::annotations::NGINX;
use super::options::{Options, is_unset};
use super::{nginx, steps};
use crate::decode::Reader;
use crate::withheld::{SUBSTITUTE_TEXT, is_secret_header};

/// An annotation of ingress-nginx, without its prefix, that closes an Ingress unless it is a public part.
pub(super) const CLOSING_ANNOTATION: &str = "auth-withheld";
/// The field of a Middleware's public part that says whether the whole may refuse requests.
pub(super) const GUARD_FIELD: &str = "isGuard";
/// The words in the paths of common authentication servers. Any other one may be a token.
const PUBLIC_WORDS: &str = "api auth authz check forward goauthentik io nginx oauth oauth2 outpost request traefik v1 v2 validate \
    verify";
/// The keys of a ConfigMap that routes read as certificates.
const CERTIFICATE_KEYS: [&str; 4] = ["ca.crt", "ca.crl", "tls.ca", "tls.crt"];

/// Whether the `annotations` of an Ingress may hold a credential.
pub(super) fn are_secret(annotations: &Value) -> bool {
    members(annotations).any(|(key, value)| public_annotation(key, value).is_some())
}

pub(crate) fn redact_annotations(annotations: &mut Value) -> bool {
    let mut is_changed = false;
    for (key, value) in annotations.as_object_mut().into_iter().flatten() {
        if let Some(public) = public_annotation(key, value) {
            (*value, is_changed) = (public.into(), true);
        }
    }
    if is_changed {
        annotations[format!("{NGINX}{CLOSING_ANNOTATION}")] = "true".into();
    }
    is_changed
}

/// `None` if all of the value is public. What remains claims the same requests and names the same Service.
fn public_annotation(key: &str, value: &Value) -> Option<String> {
    let text = value.as_str()?.trim();
    match key.strip_prefix(NGINX)? {
        "auth-url" => public_url(text),
        "auth-snippet" => {
            let is_public = |(name, value): &(&str, &str)| !is_secret_template(name, value);
            let is_public = nginx::snippet_headers(text).is_some_and(|all| all.iter().all(is_public));
            // A comment may hold an earlier token.
            (!is_public || text.contains('#')).then(String::new)
        }
        name @ "auth-request-redirect" => is_secret_template(name, text).then(String::new),
        "rewrite-target" => {
            let (path, query) = text.split_once('?')?;
            is_secret_query(query).then(|| format!("{path}?"))
        }
        _ => None,
    }
}

/// Whether the `data` of a ConfigMap may hold a credential.
pub(super) fn has_secret_entry(data: &Value) -> bool {
    members(data).any(|(key, value)| is_secret_entry(key, value))
}

pub(crate) fn redact_entries(data: &mut Value) -> bool {
    let is_changed = has_secret_entry(data);
    for (key, value) in data.as_object_mut().into_iter().flatten() {
        if is_secret_entry(key, value) {
            *value = SUBSTITUTE_TEXT.into();
        }
    }
    is_changed
}

fn is_secret_entry(key: &str, value: &Value) -> bool {
    !CERTIFICATE_KEYS.contains(&key) && value.as_str().is_some_and(|text| is_secret_template(key, text))
}

/// For a header whose value can have nginx's variables.
fn is_secret_template(name: &str, value: &str) -> bool {
    is_secret_header(name, value) && nginx::has_literal_word(value)
}

/// Whether the `spec` of a Middleware may hold a credential.
pub(super) fn is_secret_middleware(spec: &Value) -> bool {
    members(spec).any(|(kind, options)| public_options(kind, options).is_some())
}

pub(crate) fn redact_middleware(spec: &mut Value) -> bool {
    let mut is_changed = false;
    for (kind, options) in spec.as_object_mut().into_iter().flatten() {
        if let Some(public) = public_options(kind, options) {
            (*options, is_changed) = (public, true);
        }
    }
    is_changed
}

/// Empties the types that close a route whatever their options are, such as `plugin`.
pub(crate) fn drop_unknown_types(spec: &mut Value) {
    for (kind, options) in spec.as_object_mut().into_iter().flatten() {
        if matches!(Options::decode(kind, options, &mut Reader::default()), Some(Options::Unknown)) {
            *options = json!({});
        }
    }
}

/// Replaces the content of each `healthCheck`, which can have headers. Routes read only whether it is present and whether it is
/// unset, and both stay as they are: in a Middleware it is an unknown field, which closes a route unless it is unset.
pub(crate) fn drop_health_checks(spec: &mut Value) {
    match spec {
        Value::Array(items) => items.iter_mut().for_each(drop_health_checks),
        Value::Object(fields) => {
            if let Some(check @ (Value::Object(_) | Value::Array(_))) = fields.get_mut("healthCheck") {
                *check = if is_unset(check) { json!({}) } else { json!({"withheld": true}) };
            }
            fields.values_mut().for_each(drop_health_checks);
        }
        _ => {}
    }
}

/// `None` if all options are public. Otherwise the result has an unknown field, which closes a route.
fn public_options(kind: &str, value: &Value) -> Option<Value> {
    let mut reader = Reader::default();
    let options = Options::decode(kind, value, &mut reader)?;
    let is_misspelt = reader.error.is_some()
        || reader.unknown.iter().any(|(field, value)| !is_unset(value) && !steps::is_harmless(field));
    let mut public = json!({"withheld": true, GUARD_FIELD: true});
    match &options {
        Options::Headers(_) | Options::BasicAuth(_) if is_misspelt => {}
        Options::Headers(spec) if has_secret_header(spec.request) || has_secret_header(spec.https_headers) => {
            public[GUARD_FIELD] = (!spec.allowed_hosts.is_empty()).into();
        }
        Options::ForwardAuth(spec) => {
            public["address"] =
                public_url(spec.address).or_else(|| is_misspelt.then(|| spec.address.to_owned()))?.into();
        }
        _ => return None,
    }
    Some(public)
}

pub(super) fn has_secret_header(headers: Option<&Map<String, Value>>) -> bool {
    headers.into_iter().flatten().any(|(name, value)| value.as_str().is_none_or(|text| is_secret_header(name, text)))
}

/// The scheme and the host of a URL, or `None` if the rest of it is public too.
fn public_url(url: &str) -> Option<String> {
    // A password that is not escaped can look like a host and a path.
    if url.contains('@') {
        return Some("http://withheld.invalid".to_owned());
    }
    let start = url.find("://").map_or(0, |at| at + 3);
    let (origin, rest) = url.split_at(start + url[start..].find(['/', '?', '#'])?);
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let is_public = |word: &str| word.is_empty() || PUBLIC_WORDS.split(' ').any(|known| known == word);
    (is_secret_query(query) || !path.split(['/', '.', '-', '_']).all(is_public)).then(|| origin.to_owned())
}

/// Only parameters that consist of nginx's variables are public.
fn is_secret_query(query: &str) -> bool {
    let is_public = |(_, value): (&str, &str)| value.starts_with('$') && !nginx::has_literal_word(value);
    !query.split_terminator('&').all(|parameter| parameter.split_once('=').is_some_and(is_public))
}

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}
