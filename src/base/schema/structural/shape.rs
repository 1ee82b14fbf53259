//! Whether a schema is structural: types stand outside of alternatives, and alternatives restrict only what stands outside
//! (`apiserver/schema/{validation,complete}.go`).

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::text;
use coracle_apimachinery::regexp;
use serde_json::{Value, json};

use super::{entries, flag, list};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// All that keeps a schema from being structural, sorted by text.
pub(super) fn check(schema: &Value, path: &str) -> ErrorList {
    let mut errors = ErrorList::new();
    invariants(schema, Level::Root, path, &mut errors);
    complete(schema, Some(schema), path, path, &mut errors);
    errors.sort_by_cached_key(ToString::to_string);
    errors
}

fn invariants(schema: &Value, level: Level, path: &str, errors: &mut ErrorList) {
    let ty = text(schema, "type");
    match schema.get("items") {
        Some(items) => invariants(items, Level::Item, &format!("{path}.items"), errors),
        None if ty == "array" => errors.push(FieldError::required(format!("{path}.items"), "must be specified")),
        None => {}
    }
    for (name, property) in entries(schema, "properties") {
        invariants(property, Level::Field, &format!("{path}.properties[{name}]"), errors);
    }
    let additional = schema.get("additionalProperties").filter(|additional| !additional.is_null());
    if let Some(additional) = additional {
        let path = format!("{path}.additionalProperties");
        if level == Level::Root {
            errors.push(FieldError::forbidden(&path, "must not be used at the root"));
        }
        if additional.is_object() {
            invariants(additional, Level::Field, &path, errors);
        }
    }
    let int_or_string = flag(schema, "x-kubernetes-int-or-string");
    let preserve = flag(schema, "x-kubernetes-preserve-unknown-fields");
    let embedded = flag(schema, "x-kubernetes-embedded-resource");
    for (set, name) in
        [(preserve, "x-kubernetes-preserve-unknown-fields"), (embedded, "x-kubernetes-embedded-resource")]
    {
        if int_or_string && set {
            let detail = "must be false if x-kubernetes-int-or-string is true";
            errors.push(FieldError::invalid(format!("{path}.{name}"), true, detail));
        }
    }
    alternatives(schema, level, path, is_int_or_string(schema), first_is_int_or_string(schema), errors);
    let type_path = format!("{path}.type");
    if embedded && ty != "object" {
        let detail = "must be object if x-kubernetes-embedded-resource is true";
        errors.push(match ty {
            "" => FieldError::required(type_path, detail),
            ty => FieldError::invalid(type_path, ty, detail),
        });
    } else if ty.is_empty() && !int_or_string && !preserve {
        let detail = match level {
            Level::Root => "must not be empty at the root",
            Level::Item => "must not be empty for specified array items",
            Level::Field => "must not be empty for specified object fields",
        };
        errors.push(FieldError::required(type_path, detail));
    } else if level == Level::Root && !ty.is_empty() && ty != "object" {
        errors.push(FieldError::invalid(type_path, ty, "must be object at the root"));
    }
    if embedded && additional.is_some() {
        let detail = "must not be used if x-kubernetes-embedded-resource is set";
        errors.push(FieldError::forbidden(format!("{path}.additionalProperties"), detail));
    }
    if embedded && !preserve && entries(schema, "properties").next().is_none() {
        let detail =
            "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        errors.push(FieldError::required(format!("{path}.properties"), detail));
    }
    if embedded || level == Level::Root {
        meta(schema, level, path, errors);
    }
}

/// `apiVersion`, `kind` and `metadata` are what they are.
fn meta(schema: &Value, level: Level, path: &str, errors: &mut ErrorList) {
    let property = |name: &str| schema.get("properties").and_then(|properties| properties.get(name));
    for (name, wanted, detail) in [
        ("kind", "string", "must be string"),
        ("apiVersion", "string", "must be string"),
        ("metadata", "object", "must be object"),
    ] {
        if let Some(property) = property(name).filter(|property| text(property, "type") != wanted) {
            errors.push(FieldError::invalid(format!("{path}.properties[{name}].type"), text(property, "type"), detail));
        }
    }
    let Some(metadata) = property("metadata").and_then(Value::as_object).filter(|_| level == Level::Root) else {
        return;
    };
    let only_names = entries(property("metadata").unwrap_or(&Value::Null), "properties")
        .all(|(name, _)| matches!(name.as_str(), "name" | "generateName"));
    if !only_names || metadata.keys().any(|key| !matches!(key.as_str(), "type" | "default" | "properties")) {
        errors.push(FieldError::forbidden(
            format!("{path}.properties[metadata]"),
            "must not specify anything other than name and generateName, but metadata is implicitly specified",
        ));
    }
}

/// `anyOf` names the two types of an int-or-string: the one place where types may stand in alternatives.
fn is_int_or_string(schema: &Value) -> bool {
    schema.get("anyOf") == Some(&json!([{"type": "integer"}, {"type": "string"}]))
}

fn first_is_int_or_string(schema: &Value) -> bool {
    list(schema, "allOf").first().is_some_and(is_int_or_string)
}

fn alternatives(schema: &Value, level: Level, path: &str, skip_any: bool, skip_first: bool, errors: &mut ErrorList) {
    for name in ["anyOf", "allOf", "oneOf"] {
        if name == "anyOf" && skip_any {
            continue;
        }
        for (index, nested) in list(schema, name).iter().enumerate() {
            let skip_any = name == "allOf" && index == 0 && skip_first;
            restriction(nested, level, &format!("{path}.{name}[{index}]"), skip_any, errors);
        }
    }
    if let Some(not) = schema.get("not").filter(|not| not.is_object()) {
        restriction(not, level, &format!("{path}.not"), false, errors);
    }
    let pattern = text(schema, "pattern");
    if !pattern.is_empty()
        && let Err(error) = regexp::compile(pattern)
    {
        let detail = format!("must be a valid regular expression, but isn't: {error}");
        errors.push(FieldError::invalid(format!("{path}.pattern"), pattern, detail));
    }
}

/// A schema within an alternative may only restrict.
fn restriction(schema: &Value, level: Level, path: &str, skip_any: bool, errors: &mut ErrorList) {
    alternatives(schema, level, path, skip_any, false, errors);
    if let Some(items) = schema.get("items").filter(|items| items.is_object()) {
        restriction(items, level, &format!("{path}.items"), false, errors);
    }
    for (name, property) in entries(schema, "properties") {
        restriction(property, Level::Field, &format!("{path}.properties[{name}]"), false, errors);
    }
    for (name, detail) in [
        ("type", "must be empty to be structural"),
        ("additionalProperties", "must be undefined to be structural"),
        ("default", "must be undefined to be structural"),
        ("title", "must be empty to be structural"),
        ("description", "must be empty to be structural"),
        ("nullable", "must be false to be structural"),
        ("x-kubernetes-preserve-unknown-fields", "must be false to be structural"),
        ("x-kubernetes-embedded-resource", "must be false to be structural"),
        ("x-kubernetes-int-or-string", "must be false to be structural"),
        ("x-kubernetes-list-map-keys", "must be empty to be structural"),
        ("x-kubernetes-list-type", "must be undefined to be structural"),
        ("x-kubernetes-map-type", "must be undefined to be structural"),
        ("x-kubernetes-validations", "must be empty to be structural"),
    ] {
        let is_set = match schema.get(name) {
            None | Some(Value::Null | Value::Bool(false)) => false,
            Some(Value::String(text)) => !text.is_empty(),
            Some(Value::Array(items)) => !items.is_empty(),
            Some(_) => true,
        };
        if is_set {
            errors.push(FieldError::forbidden(format!("{path}.{name}"), detail));
        }
    }
    if schema.get("properties").is_some_and(|properties| properties.get("metadata").is_some()) {
        let detail = "must not be specified in a nested context";
        errors.push(FieldError::forbidden(format!("{path}.properties[metadata]"), detail));
    }
}

/// What alternatives speak of must stand outside of them: `schema` within `of`, whose paths are `inner` and `outer`.
fn complete(schema: &Value, of: Option<&Value>, outer: &str, inner: &str, errors: &mut ErrorList) {
    let nested = |name: &'static str| {
        list(schema, name).iter().enumerate().map(move |(index, nested)| (format!("{name}[{index}]"), nested))
    };
    let not = schema.get("not").filter(|not| not.is_object()).map(|not| ("not".to_owned(), not));
    for (step, nested) in not.into_iter().chain(nested("allOf")).chain(nested("anyOf")).chain(nested("oneOf")) {
        complete_nested(nested, of, outer, &format!("{inner}.{step}"), errors);
    }
}

fn complete_nested(schema: &Value, of: Option<&Value>, outer: &str, inner: &str, errors: &mut ErrorList) {
    let Some(of) = of else {
        return errors.push(FieldError::required(outer, format!("because it is defined in {inner}")));
    };
    complete(schema, Some(of), outer, inner, errors);
    if let Some(items) = schema.get("items").filter(|items| items.is_object()) {
        complete_nested(items, of.get("items"), &format!("{outer}.items"), &format!("{inner}.items"), errors);
    }
    for (name, property) in entries(schema, "properties") {
        let (outer, inner) = (format!("{outer}.properties[{name}]"), format!("{inner}.properties[{name}]"));
        let of = of.get("properties").and_then(|properties| properties.get(name));
        complete_nested(property, of, &outer, &inner, errors);
    }
}
