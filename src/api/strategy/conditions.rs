//! Lists of `metav1.Condition`.

use std::collections::HashSet;

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;

use super::field::Field;

const REASON_MAX: usize = 1024;
const MESSAGE_MAX: usize = 32 * 1024;

/// Everything wrong with the list, after upstream's `ValidateConditions`.
pub fn validate(conditions: &Field) -> ErrorList {
    let (mut errors, mut seen) = (ErrorList::new(), HashSet::new());
    for condition in conditions.items() {
        let kind = condition.get("type");
        if !seen.insert(kind.text()) {
            errors.push(FieldError::duplicate(condition.to_string(), kind.text()));
        }
        errors.extend(kind.is_empty().then(|| kind.required("is required")));
        kind.check_set(&mut errors, names::qualified_name);
        condition.get("status").check_required_one_of(&mut errors, &["False", "True", "Unknown"]);
        let (generation, time) = (condition.get("observedGeneration"), condition.get("lastTransitionTime"));
        if generation.int().is_some_and(|generation| generation < 0) {
            errors.push(generation.invalid("must be greater than or equal to zero"));
        }
        errors.extend(time.is_empty().then(|| time.required("")));
        let reason = condition.get("reason");
        if reason.is_empty() {
            errors.push(reason.required(""));
        } else if !reason.matches("^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$") {
            errors.push(reason.invalid("a condition reason must start with alphabetic character, optionally followed by a string of alphanumeric characters or '_,:', and must end with an alphanumeric character or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName',  or 'ReasonA,ReasonB',  or 'ReasonA:ReasonB', regex used for validation is '[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?')"));
        }
        for (text, most) in [(reason, REASON_MAX), (condition.get("message"), MESSAGE_MAX)] {
            errors.extend((text.text().len() > most).then(|| FieldError::too_long(text.to_string(), most)));
        }
    }
    errors
}
