//! Formats of names. Those that begin with `declared` have the wording of upstream's declarations.

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;

use crate::field::Field;
use crate::volume::source::driver_name;

const IDENTIFIER_MAX: usize = 32;
const DOMAIN_MAX: usize = 63;

/// Declarations count bytes.
fn in_bytes(faults: Vec<String>) -> Vec<String> {
    let reword = |fault: String| match fault.starts_with("must be no more than") {
        true => fault.replace("characters", "bytes"),
        false => fault,
    };
    faults.into_iter().map(reword).collect()
}

pub(super) fn declared_label(name: &str) -> Vec<String> {
    in_bytes(names::dns1123_label(name))
}

pub(super) fn declared_subdomain(name: &str) -> Vec<String> {
    in_bytes(names::dns1123_subdomain(name))
}

pub(crate) fn declared_driver(driver: &Field, errors: &mut ErrorList) {
    driver.check_required(errors, |name| {
        let reword = |fault: String| {
            let fault = fault.replace("a lowercase RFC", "an RFC").replace("lower case ", "");
            fault.replace("'example.com'", "'Example.com'")
        };
        declared_subdomain(&name.to_lowercase()).into_iter().map(reword).collect()
    });
    if driver.text().len() > DOMAIN_MAX {
        let detail = format!("may not be more than {DOMAIN_MAX} characters");
        errors.push(FieldError { detail, ..FieldError::too_long(driver.to_string(), DOMAIN_MAX) });
    }
}

/// Whether its segments are worth checking.
fn pool_length(pool: &Field, errors: &mut ErrorList) -> bool {
    match pool.text().len() {
        0 => errors.push(pool.required("")),
        1..=names::SUBDOMAIN_MAX => return true,
        _ => errors.push(FieldError::too_long(pool.to_string(), names::SUBDOMAIN_MAX)),
    }
    false
}

pub(super) fn pool(pool: &Field, errors: &mut ErrorList) {
    if pool_length(pool, errors) {
        pool.text().split('/').for_each(|part| pool.with(&part.into()).check(errors, names::dns1123_subdomain));
    }
}

pub(super) fn declared_pool(pool: &Field, errors: &mut ErrorList) {
    if !pool_length(pool, errors) {
        return;
    }
    for (index, part) in pool.text().split('/').enumerate() {
        let (shown, faults) = match part {
            "" => (pool.text(), vec!["must not be empty".to_owned()]),
            _ => (part, declared_subdomain(part)),
        };
        let error = |fault: String| FieldError::invalid(pool.to_string(), shown, format!("segment {index}: {fault}"));
        errors.extend(faults.into_iter().map(error));
    }
}

/// The key of an attribute or a capacity in `map`: a C identifier, with or without a driver's domain.
pub(super) fn attribute(map: &Field, key: &str, errors: &mut ErrorList) {
    let Some((domain, name)) = key.split_once('/') else { return identifier(map, key, errors) };
    match domain {
        "" => errors.push(FieldError::invalid(map.to_string(), "", "the domain must not be empty")),
        _ => driver_name(&map.with(&domain.into()), errors),
    }
    match name {
        "" => errors.push(FieldError::invalid(map.to_string(), "", "the name must not be empty")),
        _ => identifier(map, name, errors),
    }
}

/// The attribute of a constraint. Capitals in its domain are left to [`declared_domain`].
pub(super) fn declared_attribute(field: &Field, errors: &mut ErrorList) {
    let Some((domain, name)) = field.text().split_once('/') else {
        identifier(field, field.text(), errors);
        return errors.push(field.invalid("a fully qualified name must be a domain and a name separated by a slash"));
    };
    if domain.len() > DOMAIN_MAX {
        errors.push(FieldError::too_long(field.to_string(), DOMAIN_MAX));
    }
    if domain.is_empty() {
        errors.push(FieldError::invalid(field.to_string(), "", "prefix must not be empty"));
    } else if !names::dns1123_subdomain(&domain.to_lowercase()).is_empty() {
        declared_domain(field, domain, errors);
    }
    match name {
        "" => errors.push(FieldError::invalid(field.to_string(), "", "name must not be empty")),
        _ => identifier(field, name, errors),
    }
}

pub(super) fn declared_domain(field: &Field, domain: &str, errors: &mut ErrorList) {
    let error = |fault: String| FieldError::invalid(field.to_string(), domain, format!("prefix: {fault}"));
    errors.extend(declared_subdomain(domain).into_iter().map(error));
}

fn identifier(field: &Field, name: &str, errors: &mut ErrorList) {
    if name.len() > IDENTIFIER_MAX {
        errors.push(FieldError::too_long(field.to_string(), IDENTIFIER_MAX));
    }
    if !field.with(&name.into()).matches("^[A-Za-z_][A-Za-z0-9_]*$") {
        let why = "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is '[A-Za-z_][A-Za-z0-9_]*')";
        errors.push(FieldError::invalid(field.to_string(), name, why));
    }
}

pub(super) fn declared_share(share: &Field, errors: &mut ErrorList) {
    if share.is_set() && !share.matches("^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$") {
        errors.push(share.invalid("must be a lowercase UUID in 8-4-4-4-12 format"));
    }
}

pub(super) fn declared_extended_resource(name: &str) -> Vec<String> {
    let mut faults = Vec::new();
    if !name.contains('/') {
        faults.push("a name must be a domain-prefixed path, such as 'example.com/my-prop'".to_owned());
    } else if name.contains("kubernetes.io/") {
        faults.push("must not have \"kubernetes.io/\" domain".to_owned());
    }
    if name.starts_with("requests.") {
        faults.push("must not have \"requests.\" prefix".to_owned());
    }
    faults.extend(names::qualified_name(&format!("requests.{name}")));
    faults
}
