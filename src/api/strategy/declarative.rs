//! Rules that upstream declares in its types (KEP-5073). It reports their errors after all others, and without a detail.

use coracle_apimachinery::field::{ErrorList, ErrorType, FieldError};
use coracle_apimachinery::ordering::Order;
use serde_json::Value;

/// Moves the errors about missing or forbidden fields whose paths have these ends behind the others, in the order of `ends`.
pub fn missing_last(mut errors: ErrorList, ends: &[&str]) -> ErrorList {
    errors.order_by_key(|error| {
        let is_declared = matches!(error.kind, ErrorType::Required | ErrorType::Forbidden) && error.detail.is_empty();
        ends.iter().position(|end| is_declared && error.field.ends_with(*end))
    });
    errors
}

/// The refusal of a change, which shows no value.
pub fn immutable(path: impl Into<String>) -> FieldError {
    FieldError::invalid(path, Value::Null, "field is immutable")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declared_errors_follow_the_others_in_the_order_of_their_fields() {
        let errors = ErrorList::from([
            FieldError::required("roleRef.name", ""),
            FieldError::required("subjects[0].name", ""),
            FieldError::invalid("subjects[1].name", "_", "why"),
            FieldError::required("subjects[1].namespace", ""),
        ]);
        let errors = missing_last(errors, &["].name", "roleRef.name"]);
        let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
        assert_eq!(fields, ["subjects[1].name", "subjects[1].namespace", "subjects[0].name", "roleRef.name"]);
    }
}
