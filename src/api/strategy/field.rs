//! A field under validation: its value and its path, which is written out only when something is wrong.

use std::fmt;

use coracle_apimachinery::field::{ErrorList, ErrorType, FieldError};
use coracle_apimachinery::quantity::Quantity;
use coracle_apimachinery::regexp;
use serde_json::Value;

static NULL: Value = Value::Null;
static NO_ITEMS: Vec<Value> = Vec::new();

/// A value in an object, and how it was reached.
#[derive(Clone, Copy)]
pub struct Field<'v, 'p> {
    /// `Null` when the field is absent.
    pub value: &'v Value,
    parent: Option<&'p Field<'v, 'p>>,
    step: Step<'p>,
}

#[derive(Clone, Copy)]
enum Step<'p> {
    /// Dotted when it leads through several objects.
    Name(&'p str),
    Index(usize),
    Key(&'p str),
}

/// What is wrong with a text; one message a fault.
pub type TextRule = fn(&str) -> Vec<String>;

impl<'v, 'p> Field<'v, 'p> {
    /// The object itself, without a path, or a part of it whose path is known.
    pub fn new(value: &'v Value, path: &'p str) -> Field<'v, 'p> {
        Field { value, parent: None, step: Step::Name(path) }
    }

    /// Another value at the same path.
    pub fn with<'w>(&self, value: &'w Value) -> Field<'w, 'p>
    where
        'v: 'w,
    {
        Field { value, ..*self }
    }

    /// The field as upstream reports some: below another one.
    pub fn below<'q>(&self, parent: &'q Field<'v, 'q>) -> Field<'v, 'q>
    where
        'p: 'q,
    {
        Field { value: self.value, parent: Some(parent), step: self.step }
    }

    /// A field below this one: `ports`, or `http.paths` through several objects.
    pub fn get<'q>(&'q self, names: &'q str) -> Field<'v, 'q> {
        let value = names.split('.').try_fold(self.value, |value, name| value.get(name)).unwrap_or(&NULL);
        Field { value, parent: Some(self), step: Step::Name(names) }
    }

    /// An entry of a map whose keys are free.
    pub fn key<'q>(&'q self, key: &'q str) -> Field<'v, 'q> {
        Field { value: self.value.get(key).unwrap_or(&NULL), parent: Some(self), step: Step::Key(key) }
    }

    /// The items of a list.
    pub fn items<'q>(&'q self) -> impl ExactSizeIterator<Item = Field<'v, 'q>> + Clone {
        coracle_apimachinery::budget::checkpoint();
        let item = move |(index, value)| Field { value, parent: Some(self), step: Step::Index(index) };
        self.list().iter().enumerate().map(item)
    }

    /// The entries of a map whose keys are free.
    pub fn entries<'q>(&'q self) -> impl Iterator<Item = (&'v str, Field<'v, 'q>)>
    where
        'v: 'q,
    {
        let entries = self.value.as_object().into_iter().flatten();
        entries.map(move |(key, value)| (key.as_str(), Field { value, parent: Some(self), step: Step::Key(key) }))
    }

    /// Visits the fields that are set at a path through lists and maps: `subsets[].addresses[].ip`, `externalIPs[]`.
    pub fn each(&self, path: &str, visit: &mut dyn FnMut(&Field<'v, '_>)) {
        match path.split_once("[]") {
            Some((list, rest)) => {
                let (list, rest) = (self.get(list), rest.trim_start_matches('.'));
                list.items().for_each(|item| item.each(rest, visit));
                list.entries().for_each(|(_, entry)| entry.each(rest, visit));
            }
            None if !path.is_empty() => self.get(path).each("", visit),
            None if self.is_set() => visit(self),
            None => {}
        }
    }

    pub fn list(&self) -> &'v [Value] {
        self.value.as_array().unwrap_or(&NO_ITEMS)
    }

    /// Empty when the field is absent.
    pub fn text(&self) -> &'v str {
        self.value.as_str().unwrap_or_default()
    }

    pub fn int(&self) -> Option<i64> {
        self.value.as_i64()
    }

    /// False when the field is absent.
    pub fn truth(&self) -> bool {
        self.value.as_bool().unwrap_or(false)
    }

    pub fn quantity(&self) -> Option<Quantity> {
        Quantity::parse(self.value.as_str()?).ok()
    }

    /// Whether the text matches a constant regular expression; for rare fields only.
    pub fn matches(&self, pattern: &'static str) -> bool {
        regexp::matches_constant(pattern, self.text())
    }

    pub fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    /// Absent, or a text, list or object without anything in it.
    pub fn is_empty(&self) -> bool {
        match self.value {
            Value::Null => true,
            Value::String(text) => text.is_empty(),
            Value::Array(items) => items.is_empty(),
            Value::Object(fields) => fields.is_empty(),
            Value::Bool(_) | Value::Number(_) => false,
        }
    }

    pub fn required(&self, detail: &str) -> FieldError {
        FieldError::required(self.to_string(), detail)
    }

    pub fn invalid(&self, detail: impl Into<String>) -> FieldError {
        FieldError::showing(ErrorType::Invalid, self.to_string(), self.value, detail)
    }

    pub fn forbidden(&self, detail: impl Into<String>) -> FieldError {
        FieldError::forbidden(self.to_string(), detail)
    }

    pub fn duplicate(&self) -> FieldError {
        FieldError::showing(ErrorType::Duplicate, self.to_string(), self.value, "")
    }

    pub fn not_found(&self) -> FieldError {
        FieldError::showing(ErrorType::NotFound, self.to_string(), self.value, "")
    }

    /// The values in upstream's order.
    pub fn not_supported(&self, supported: &[&str]) -> FieldError {
        FieldError::not_supported(self.to_string(), self.text(), supported)
    }

    /// Refuses a text that breaks the rule.
    pub fn check(&self, errors: &mut ErrorList, rule: TextRule) {
        errors.extend(
            rule(self.text()).into_iter().map(|fault| FieldError::invalid(self.to_string(), self.text(), fault)),
        );
    }

    /// Refuses an empty text, and one that breaks the rule.
    pub fn check_required(&self, errors: &mut ErrorList, rule: TextRule) {
        if self.text().is_empty() {
            errors.push(self.required(""));
        } else {
            self.check(errors, rule);
        }
    }

    /// Refuses a text that is there and breaks the rule.
    pub fn check_set(&self, errors: &mut ErrorList, rule: TextRule) {
        if !self.text().is_empty() {
            self.check(errors, rule);
        }
    }

    /// Refuses any other value of a field that is there.
    pub fn check_one_of(&self, errors: &mut ErrorList, supported: &[&str]) {
        if self.is_set() && !supported.contains(&self.text()) {
            errors.push(self.not_supported(supported));
        }
    }

    /// Refuses a field that is missing, and any other value.
    pub fn check_required_one_of(&self, errors: &mut ErrorList, supported: &[&str]) {
        if self.is_empty() {
            errors.push(self.required(""));
        } else {
            self.check_one_of(errors, supported);
        }
    }

    /// Refuses a negative number.
    pub fn check_not_negative(&self, errors: &mut ErrorList) {
        if self.int().is_some_and(|number| number < 0) {
            errors.push(self.invalid("must be greater than or equal to 0"));
        }
    }

    /// Refuses what is no port.
    pub fn check_port(&self, errors: &mut ErrorList) {
        if !(1..=65535).contains(&self.int().unwrap_or(0)) {
            errors.push(self.invalid("must be between 1 and 65535, inclusive"));
        }
    }
}

/// The path: `spec.ports[0].name`.
impl fmt::Display for Field<'_, '_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(parent) = self.parent {
            write!(f, "{parent}")?;
        }
        match self.step {
            Step::Index(index) => write!(f, "[{index}]"),
            Step::Key(key) => write!(f, "[{key}]"),
            Step::Name(name) if self.parent.is_some_and(|parent| !parent.is_root()) => write!(f, ".{name}"),
            Step::Name(name) => f.write_str(name),
        }
    }
}

impl Field<'_, '_> {
    fn is_root(&self) -> bool {
        self.parent.is_none() && matches!(self.step, Step::Name(""))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_field_knows_its_path_and_its_value() {
        let object = json!({"spec": {"rules": [{"http": {"paths": [{"path": "x"}]}}], "limits": {"cpu": "-1"}}});
        let root = Field::new(&object, "");
        let spec = root.get("spec");
        let rules = spec.get("rules");
        for rule in rules.items() {
            let paths = rule.get("http.paths");
            assert_eq!(paths.to_string(), "spec.rules[0].http.paths");
            let first = paths.items().next().unwrap();
            assert_eq!(
                first.get("path").invalid("why").to_string(),
                r#"spec.rules[0].http.paths[0].path: Invalid value: "x": why"#
            );
        }
        let limits = spec.get("limits");
        assert_eq!(limits.entries().map(|(_, limit)| limit.to_string()).collect::<Vec<_>>(), ["spec.limits[cpu]"]);
        assert!(!spec.get("no.such.field").is_set());
    }
}
