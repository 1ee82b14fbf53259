//! The field and label selectors of an access review.

use coracle_apimachinery::field::ErrorList;
use coracle_apimachinery::field_selector::FieldSelector;
use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::names;
use coracle_apimachinery::selector::Selector;
use coracle_strategy::field::Field;
use coracle_strategy::selector::{check_operator, check_values};
use serde_json::Value;

/// Which selector of the resource attributes is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Field,
    Label,
}

/// A selector as the authorizers get it. What text cannot express is left out, which asks for more, never for less.
#[derive(Debug, Default)]
pub struct Understood {
    pub text: String,
    /// For `status.evaluationError`.
    pub error: Option<String>,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Field => "fieldSelector",
            Kind::Label => "labelSelector",
        }
    }

    /// Checks this selector of resource attributes. Unknown operators are valid, since a client may be newer than the server.
    pub fn validate(self, resource: &Field, errors: &mut ErrorList) {
        let selector = resource.get(self.name());
        let (raw, requirements) = (selector.get("rawSelector"), selector.get("requirements"));
        if !raw.text().is_empty() && !requirements.is_empty() {
            errors.push(raw.invalid("may not specified at the same time as requirements"));
        } else if selector.is_set() && raw.text().is_empty() && requirements.is_empty() {
            let why = format!("when {selector} is specified, requirements or rawSelector is required");
            errors.push(requirements.required(&why));
        }
        for requirement in requirements.items() {
            let key = requirement.get("key");
            if self == Kind::Field && key.text().is_empty() {
                errors.push(key.required("must be specified"));
            }
            check_operator(&requirement, errors);
            if self == Kind::Label {
                key.check(errors, names::qualified_name);
                check_values(&requirement, errors);
            }
        }
    }

    /// Reads this selector of valid resource attributes.
    pub fn read(self, resource: &Value) -> Understood {
        let selector = &resource[self.name()];
        let raw = text(selector, "rawSelector");
        let terms: Vec<Option<String>> = if raw.is_empty() {
            items(&selector["requirements"]).map(|requirement| self.term(requirement)).collect()
        } else {
            vec![self.parses(raw).then(|| raw.to_owned())]
        };
        let is_whole = terms.iter().all(Option::is_some);
        let joined = terms.into_iter().flatten().collect::<Vec<_>>().join(",");
        let extent = if joined.is_empty() { "" } else { "partially " };
        let error =
            (!is_whole).then(|| format!("spec.resourceAttributes.{} {extent}ignored due to parse error", self.name()));
        Understood { text: joined, error }
    }

    fn parses(self, raw: &str) -> bool {
        match self {
            Kind::Field => FieldSelector::parse(raw).is_ok(),
            Kind::Label => Selector::parse(raw).is_ok(),
        }
    }

    fn term(self, requirement: &Value) -> Option<String> {
        let key = text(requirement, "key");
        let values: Vec<&str> = items(&requirement["values"]).filter_map(Value::as_str).collect();
        let escape = |value: &str| value.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=");
        Some(match (self, text(requirement, "operator"), values.as_slice()) {
            (Kind::Field, "In", &[value]) => format!("{key}={}", escape(value)),
            (Kind::Field, "NotIn", &[value]) => format!("{key}!={}", escape(value)),
            (Kind::Label, "In", _) => format!("{key} in ({})", values.join(",")),
            (Kind::Label, "NotIn", _) => format!("{key} notin ({})", values.join(",")),
            (Kind::Label, "Exists", _) => key.to_owned(),
            (Kind::Label, "DoesNotExist", _) => format!("!{key}"),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_is_not_understood_is_left_out_and_reported() {
        let requirements =
            json!([{"key": "a", "operator": "In", "values": ["1", "2"]}, {"key": "b", "operator": "New"}]);
        let selector = json!({ "requirements": requirements });
        let resource = json!({"labelSelector": selector, "fieldSelector": selector});
        let mut errors = ErrorList::new();
        Kind::Label.validate(&Field::new(&resource, "spec.resourceAttributes"), &mut errors);
        assert!(errors.is_empty());
        let (labels, fields) = (Kind::Label.read(&resource), Kind::Field.read(&resource));
        assert_eq!((labels.text.as_str(), fields.text.as_str()), ("a in (1,2)", ""));
        assert_eq!(labels.error.unwrap(), "spec.resourceAttributes.labelSelector partially ignored due to parse error");
        assert_eq!(fields.error.unwrap(), "spec.resourceAttributes.fieldSelector ignored due to parse error");
        assert!(Kind::Label.read(&Value::Null).error.is_none());
    }
}
