//! The policy by which claims consume a capacity of a shared device (KEP-5075). Steps and duplicates are in whole units, rounded up.

use std::collections::HashSet;

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::quantity::Quantity;

use super::errors::fits;
use crate::field::Field;

const VALUES_MAX: usize = 10;

/// An entry of a device's `capacity`.
pub(super) fn validate(capacity: &Field, is_shared: bool, errors: &mut ErrorList) {
    let policy = capacity.get("requestPolicy");
    let (values, range, default) = (policy.get("validValues"), policy.get("validRange"), policy.get("default"));
    let total = capacity.get("value").quantity().unwrap_or_default();
    match (!values.is_empty(), range.is_set(), default.quantity()) {
        _ if policy.is_set() && !is_shared => errors.push(policy.forbidden("allowMultipleAllocations must be true")),
        (true, true, _) => errors.push(policy.forbidden(
            r#"exactly one policy can be specified, cannot specify "validValues" and "validRange" at the same time"#,
        )),
        (true, false, None) => errors.push(default.required("required when validValues is defined")),
        (false, true, None) => errors.push(default.required("required when validRange is defined")),
        (true, false, Some(default)) => valid_values(&values, default, total, errors),
        (false, true, Some(default)) => valid_range(&range, default, total, errors),
        (false, false, _) => {}
    }
}

/// Upstream's errors often show another amount than that of their field.
fn invalid(field: &Field, shown: Quantity, why: impl Into<String>) -> FieldError {
    FieldError::invalid(field.to_string(), shown.to_string(), why)
}

fn valid_values(values: &Field, default: Quantity, total: Quantity, errors: &mut ErrorList) {
    let amount = |value: &Field| value.quantity().unwrap_or_default();
    for (before, value) in values.items().zip(values.items().skip(1)) {
        if amount(&before) > amount(&value) {
            errors.push(value.invalid("values must be sorted in ascending order"));
        }
    }
    let is_checked = fits(values, VALUES_MAX, errors);
    if is_checked {
        for value in values.items().filter(|value| amount(value) > total) {
            errors.push(value.invalid(format!("option is larger than capacity value: {total}")));
        }
        let mut seen = HashSet::new();
        for value in values.items().filter(|value| !seen.insert(amount(value).value())) {
            errors.push(FieldError::duplicate(value.to_string(), amount(&value).value().to_string()));
        }
    }
    if !is_checked || !values.items().any(|value| amount(&value) == default) {
        errors.push(invalid(values, default, "default value is not valid according to the requestPolicy"));
    }
}

fn valid_range(range: &Field, default: Quantity, total: Quantity, errors: &mut ErrorList) {
    let [at_default, at_min, at_max] = [range.get("default"), range.get("min"), range.get("max")];
    let Some(min) = at_min.quantity() else {
        return errors.push(at_min.required("required when validRange is defined"));
    };
    if min > total {
        errors.push(invalid(&at_min, min, format!("min is larger than capacity value: {total}")));
    }
    if default < min {
        errors.push(invalid(&at_default, default, format!("default is less than min: {min}")));
    }
    if let Some(max) = at_max.quantity() {
        if min > max {
            errors.push(invalid(&at_max, min, format!("min is larger than max: {max}")));
        }
        if max > total {
            errors.push(invalid(&at_max, max, format!("max is larger than capacity value: {total}")));
        }
        if default > max {
            errors.push(invalid(&at_default, default, format!("default is more than max: {max}")));
        }
    }
    steps(range, default, min, total, errors);
}

fn steps(range: &Field, default: Quantity, min: Quantity, total: Quantity, errors: &mut ErrorList) {
    let (at_step, max) = (range.get("step"), range.get("max").quantity());
    let Some(step) = at_step.quantity() else { return };
    if step.nanos() <= 0 {
        return errors.push(invalid(&at_step, step, "must be greater than zero"));
    }
    let mut second = min;
    second.add(step);
    if second > total {
        errors.push(invalid(&at_step, step, format!("one step {second} is larger than capacity value: {total}")));
    }
    let mut is_countable = true;
    for (name, amount) in [("default", Some(default)), ("min", Some(min)), ("max", max), ("step", Some(step))] {
        let (amount, why) = match amount {
            Some(amount) if amount.nanos() < 0 => (amount, "must be greater than or equal to 0".to_owned()),
            Some(amount) if amount > Quantity::from(i64::MAX) => {
                (amount, format!("must not be larger than {}", i64::MAX))
            }
            _ => continue,
        };
        errors.push(invalid(&range.get(name), amount, why));
        is_countable = false;
    }
    for amount in [Some(default), max].into_iter().flatten() {
        if is_countable && (amount.value() - min.value()) % step.value() != 0 {
            let why = format!("value is not a multiple of a given step ({step}) from ({min})");
            errors.push(invalid(&at_step, amount, why));
        }
    }
}
