//! Numbers that do not fit their type and format. Kubernetes 1.35 accepted them, so this is apart from the other validation.

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::text;
use serde_json::{Number, Value};

use super::validate::{Correlation, null_path};
use super::{Path, Structural, Type};

/// The format of a schema, if it is one for its numeric type.
pub(super) fn number_format(schema: &Value) -> Option<&'static str> {
    let formats = match text(schema, "type") {
        "integer" => ["int32", "int64"],
        "number" => ["float", "double"],
        _ => return None,
    };
    formats.into_iter().find(|format| *format == text(schema, "format"))
}

/// The numbers in `value` that are out of range, except those that `old` has too. `at` is its path; empty for a whole object.
pub fn out_of_range(schema: &Structural, value: &Value, old: Option<&Value>, at: &str) -> ErrorList {
    let run = |old| {
        let mut walk = Walk { at, errors: ErrorList::new() };
        walk.value(schema, value, old, &Path::Root);
        walk.errors
    };
    // Comparing with the old value costs more than the check, and is rarely needed.
    let errors = run(None);
    if errors.is_empty() || old.is_none() { errors } else { run(old) }
}

struct Walk<'a> {
    at: &'a str,
    errors: ErrorList,
}

impl Walk<'_> {
    fn value(&mut self, schema: &Structural, value: &Value, old: Option<&Value>, path: &Path<'_>) {
        if self.errors.is_full() || (!value.is_object() && old == Some(value)) {
            return;
        }
        match value {
            Value::Number(number) => self.number(schema, number, path),
            Value::Array(items) => {
                let Some(item_schema) = schema.items.as_deref() else { return };
                let before = Correlation::new(&schema.list, old);
                for (index, item) in items.iter().enumerate() {
                    self.value(item_schema, item, before.of(item), &Path::Item(path, index));
                }
            }
            Value::Object(fields) => {
                for (name, field) in fields {
                    if let Some(below) = schema.field(name) {
                        self.value(below, field, old.and_then(|old| old.get(name)), &Path::Field(path, name));
                    }
                }
            }
            _ => {}
        }
    }

    fn number(&mut self, schema: &Structural, number: &Number, path: &Path<'_>) {
        let Some(ty) = schema.ty else { return };
        let format = schema.limits.as_ref().and_then(|limits| limits.number_format);
        let value = number.as_f64().unwrap_or_default();
        let is_whole_below = |bound: f64| value.fract() == 0.0 && (-bound..bound).contains(&value);
        let fits = match (ty, format) {
            (Type::Integer, Some("int32")) => is_whole_below(-f64::from(i32::MIN)),
            (Type::Integer, _) => number.is_i64() || is_whole_below(-(i64::MIN as f64)),
            (Type::Number, Some("float")) => (value as f32).is_finite(),
            _ => true,
        };
        if !fits {
            let format = format.map_or_else(|| "(default format)".to_owned(), |format| format!("with format {format}"));
            let detail = format!("Checked value must be of type {} {format} in {path}", ty.name());
            self.errors.push(FieldError::invalid(null_path(self.at), "", detail));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_number_must_fit_its_format_unless_it_is_unchanged() {
        let properties =
            json!({"a": {"type": "integer", "format": "int32"}, "b": {"type": "number", "format": "float"}});
        let schema = Structural::read(&json!({"type": "object", "properties": properties}));
        assert!(out_of_range(&schema, &json!({"a": i32::MIN, "b": 3e38}), None, "").is_empty());
        let large = json!({"a": 1_i64 << 31, "b": 4e38});
        let errors = out_of_range(&schema, &large, None, "");
        assert_eq!(errors.len(), 2);
        assert_eq!(
            errors[0].to_string(),
            r#"<nil>: Invalid value: "": Checked value must be of type integer with format int32 in a"#
        );
        assert!(out_of_range(&schema, &large, Some(&large), "").is_empty());
    }
}
