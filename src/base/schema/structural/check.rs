//! Whether a definition's schema can be used, with the texts of `apis/apiextensions/validation`.

use std::collections::BTreeSet;

use coracle_apimachinery::field::{ErrorList, FieldError, quote};
use coracle_apimachinery::json::text;
use serde_json::Value;

use super::format::Format;
use super::path::field_path;
use super::{LEVELS_MAX, Structural, entries, flag, is_meta, list, prune, range, shape, validate};

/// Fields that may stand at the root of a schema when there is a status subresource.
const AT_ROOT: [(&str, &str); 22] = [
    ("description", "Description"),
    ("type", "Type"),
    ("format", "Format"),
    ("title", "Title"),
    ("maximum", "Maximum"),
    ("exclusiveMaximum", "ExclusiveMaximum"),
    ("minimum", "Minimum"),
    ("exclusiveMinimum", "ExclusiveMinimum"),
    ("maxLength", "MaxLength"),
    ("minLength", "MinLength"),
    ("pattern", "Pattern"),
    ("maxItems", "MaxItems"),
    ("minItems", "MinItems"),
    ("uniqueItems", "UniqueItems"),
    ("multipleOf", "MultipleOf"),
    ("required", "Required"),
    ("items", "Items"),
    ("properties", "Properties"),
    ("externalDocs", "ExternalDocs"),
    ("example", "Example"),
    ("x-kubernetes-preserve-unknown-fields", "XPreserveUnknownFields"),
    ("x-kubernetes-validations", "XValidations"),
];

/// All that is wrong with an `openAPIV3Schema` in Go form, except for what its rules say. `has_status`: the definition has a
/// status subresource.
pub fn check(schema: &Value, path: &str, has_status: bool) -> ErrorList {
    if levels(schema) > LEVELS_MAX {
        return ErrorList::from([FieldError::invalid(
            path,
            "",
            format!("must not be more than {LEVELS_MAX} levels deep"),
        )]);
    }
    let mut errors = ErrorList::new();
    if has_status {
        at_root(schema, path, &mut errors);
    }
    if flag(schema, "nullable") {
        errors.push(FieldError::forbidden(format!("{path}.nullable"), "nullable cannot be true at the root"));
    }
    let mut node = ErrorList::new();
    let context = Context { no_defaults: None, in_meta: false, is_root: true };
    standard(schema, path, &context, &mut node);
    let structural = shape::check(schema, path);
    if structural.is_empty() && node.is_empty() {
        defaults(&Structural::read(schema), path, &mut errors);
    }
    errors.extend(structural);
    errors.extend(node);
    errors
}

/// Levels of schemas within each other; counting ends beyond what is allowed.
fn levels(schema: &Value) -> usize {
    let mut level = vec![schema];
    let mut count = 0;
    while !level.is_empty() && count <= LEVELS_MAX {
        count += 1;
        let mut below = Vec::new();
        for schema in level {
            for name in ["allOf", "anyOf", "oneOf"] {
                below.extend(list(schema, name));
            }
            for name in ["items", "additionalProperties", "not"] {
                below.extend(schema.get(name).filter(|schema| schema.is_object()));
            }
            below.extend(entries(schema, "properties").map(|(_, schema)| schema));
        }
        level = below;
    }
    count
}

fn at_root(schema: &Value, path: &str, errors: &mut ErrorList) {
    for (name, value) in schema.as_object().into_iter().flatten() {
        if name == "type" && value != "object" {
            let detail = r#"only "object" is allowed as the type at the root of the schema if the status subresource is enabled"#;
            return errors.push(FieldError::invalid(format!("{path}.type"), value.clone(), detail));
        }
        if !AT_ROOT.iter().any(|(known, _)| known == name) {
            let allowed: Vec<&str> = AT_ROOT.iter().map(|(_, go)| *go).collect();
            let detail = format!(
                "only [{}] fields are allowed at the root of the schema if the status subresource is enabled",
                allowed.join(" ")
            );
            return errors.push(FieldError::invalid(path, schema.clone(), detail));
        }
    }
}

/// Defaults must be values of their schema.
fn defaults(schema: &Structural, path: &str, errors: &mut ErrorList) {
    if let Some(default) = schema.default.as_deref() {
        let at = format!("{path}.default");
        let mut pruned = default.clone();
        prune::prune(schema, &mut pruned, schema.embedded, false);
        if pruned != *default {
            errors.push(FieldError::invalid(&at, default.clone(), "must not have unknown fields"));
        }
        errors.extend(validate::validate(schema, default, &at));
    }
    if let Some(items) = &schema.items {
        defaults(items, &format!("{path}.items"), errors);
    }
    for (name, property) in schema.properties() {
        defaults(property, &format!("{path}.properties[{name}]"), errors);
    }
}

#[derive(Clone)]
struct Context {
    /// Why there may be no defaults.
    no_defaults: Option<String>,
    in_meta: bool,
    is_root: bool,
}

fn standard(schema: &Value, path: &str, context: &Context, errors: &mut ErrorList) {
    keywords(schema, path, context, errors);
    let nested = Context { is_root: false, ..context.clone() };
    if let Some(additional) = schema.get("additionalProperties").filter(|additional| !additional.is_null()) {
        let has_properties = entries(schema, "properties").next().is_some();
        let path = format!("{path}.additionalProperties");
        if has_properties && *additional != true {
            let detail = "additionalProperties and properties are mutual exclusive";
            errors.push(FieldError::forbidden(&path, detail));
        }
        if additional.is_object() {
            let mut context = nested.clone();
            if context.in_meta {
                context.no_defaults = Some("inside additionalProperties applying to object metadata".to_owned());
            }
            standard(additional, &path, &context, errors);
        }
    }
    let embedded = flag(schema, "x-kubernetes-embedded-resource");
    for (name, property) in entries(schema, "properties") {
        let mut below = nested.clone();
        if (context.is_root || embedded) && is_meta(name) {
            below.in_meta = true;
            if context.is_root {
                below.no_defaults = Some(format!("in top-level {name}"));
            }
        }
        standard(property, &format!("{path}.properties[{name}]"), &below, errors);
    }
    for name in ["not", "items"] {
        if let Some(schema) = schema.get(name).filter(|schema| schema.is_object()) {
            standard(schema, &format!("{path}.{name}"), &nested, errors);
        }
    }
    for name in ["allOf", "oneOf", "anyOf"] {
        for (index, schema) in list(schema, name).iter().enumerate() {
            standard(schema, &format!("{path}.{name}[{index}]"), &nested, errors);
        }
    }
    list_and_map_types(schema, path, errors);
    for (index, rule) in list(schema, "x-kubernetes-validations").iter().enumerate() {
        rule_fields(schema, rule, &format!("{path}.x-kubernetes-validations[{index}]"), errors);
    }
}

/// Keywords that are no part of structural schemas.
fn keywords(schema: &Value, path: &str, context: &Context, errors: &mut ErrorList) {
    const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
    let ty = text(schema, "type");
    if !ty.is_empty() && !TYPES.contains(&ty) {
        errors.push(FieldError::not_supported(format!("{path}.type"), ty, &TYPES));
    }
    if schema.get("default").is_some_and(|default| !default.is_null())
        && let Some(reason) = &context.no_defaults
    {
        errors.push(FieldError::forbidden(format!("{path}.default"), format!("must not be set {reason}")));
    }
    let is_set = |name: &str| match schema.get(name) {
        None | Some(Value::Null) => false,
        Some(Value::String(text)) => !text.is_empty(),
        Some(Value::Object(map)) => !map.is_empty() || name == "additionalItems",
        Some(_) => true,
    };
    for name in ["id", "additionalItems", "patternProperties", "definitions", "dependencies", "$ref"] {
        if is_set(name) {
            errors.push(FieldError::forbidden(format!("{path}.{name}"), format!("{name} is not supported")));
        }
    }
    if ty == "null" {
        let detail = "type cannot be set to null, use nullable as an alternative";
        errors.push(FieldError::forbidden(format!("{path}.type"), detail));
    }
    if schema.get("items").is_some_and(Value::is_array) {
        let detail = "items must be a schema object and not an array";
        errors.push(FieldError::forbidden(format!("{path}.items"), detail));
    }
    if context.in_meta && flag(schema, "x-kubernetes-embedded-resource") {
        let path = format!("{path}.x-kubernetes-embedded-resource");
        errors.push(FieldError::forbidden(path, "must not be used inside of resource meta"));
    }
    if flag(schema, "uniqueItems") {
        let detail = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        errors.push(FieldError::forbidden(format!("{path}.uniqueItems"), detail));
    }
    if schema.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(false)) {
        let path = format!("{path}.x-kubernetes-preserve-unknown-fields");
        errors.push(FieldError::invalid(path, false, "must be true or undefined"));
    }
}

fn list_and_map_types(schema: &Value, path: &str, errors: &mut ErrorList) {
    let ty = text(schema, "type");
    for (extension, wanted, values) in [
        ("x-kubernetes-map-type", "object", &["atomic", "granular"][..]),
        ("x-kubernetes-list-type", "array", &["atomic", "set", "map"][..]),
    ] {
        let Some(value) = schema.get(extension).and_then(Value::as_str) else { continue };
        if ty != wanted {
            let (path, detail) = (format!("{path}.type"), format!("must be {wanted} if {extension} is specified"));
            errors.push(if ty.is_empty() {
                FieldError::required(path, detail)
            } else {
                FieldError::invalid(path, ty, detail)
            });
        }
        if !values.contains(&value) {
            errors.push(FieldError::not_supported(format!("{path}.{extension}"), value, values));
        }
    }
    let list_type = text(schema, "x-kubernetes-list-type");
    let items = schema.get("items").filter(|items| items.is_object());
    let keys: Vec<&str> = list(schema, "x-kubernetes-list-map-keys").iter().filter_map(Value::as_str).collect();
    if !keys.is_empty() && list_type != "map" {
        let path = format!("{path}.x-kubernetes-list-type");
        let detail = "must be map if x-kubernetes-list-map-keys is non-empty";
        errors.push(if list_type.is_empty() {
            FieldError::required(path, detail)
        } else {
            FieldError::invalid(path, list_type, detail)
        });
    }
    if let Some(items) = items.filter(|_| matches!(list_type, "set" | "map"))
        && flag(items, "nullable")
    {
        let detail = format!("cannot be nullable when x-kubernetes-list-type is {list_type}");
        errors.push(FieldError::forbidden(format!("{path}.items.nullable"), detail));
    }
    match (list_type, items) {
        ("set", Some(items)) if ty == "array" => set_items(items, path, errors),
        ("map", items) => map_items(schema, items, &keys, path, errors),
        _ => {}
    }
}

fn set_items(items: &Value, path: &str, errors: &mut ErrorList) {
    let detail = "must be atomic as item of a list with x-kubernetes-list-type=set";
    let (extension, atomic_by_itself) = match text(items, "type") {
        "array" => ("x-kubernetes-list-type", true),
        "object" => ("x-kubernetes-map-type", false),
        _ => return,
    };
    let value = items.get(extension).cloned().unwrap_or_default();
    if value != "atomic" && !(value.is_null() && atomic_by_itself) {
        errors.push(FieldError::invalid(format!("{path}.items.{extension}"), value, detail));
    }
}

fn map_items(schema: &Value, items: Option<&Value>, keys: &[&str], path: &str, errors: &mut ErrorList) {
    let keys_path = format!("{path}.x-kubernetes-list-map-keys");
    if keys.is_empty() {
        errors.push(FieldError::required(&keys_path, "must not be empty if x-kubernetes-list-type is map"));
    }
    let Some(items) = items else {
        let detail = "must have a schema if x-kubernetes-list-type is map";
        return errors.push(FieldError::required(format!("{path}.items"), detail));
    };
    let ty = text(items, "type");
    if ty != "object" {
        let detail = "must be object if parent array's x-kubernetes-list-type is map";
        return errors.push(FieldError::invalid(format!("{path}.items.type"), ty, detail));
    }
    let all_keys = || schema.get("x-kubernetes-list-map-keys").cloned().unwrap_or_default();
    for (index, key) in keys.iter().enumerate() {
        if keys[..index].contains(key) {
            errors.push(FieldError::invalid(&keys_path, all_keys(), "must not contain duplicate entries"));
        }
        let Some(property) = items.get("properties").and_then(|properties| properties.get(*key)) else {
            errors.push(FieldError::invalid(&keys_path, all_keys(), "entries must all be names of item properties"));
            continue;
        };
        let path = format!("{path}.items.properties[{key}]");
        if matches!(text(property, "type"), "array" | "object") {
            let detail = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            errors.push(FieldError::invalid(format!("{path}.type"), ty, detail));
        }
        let is_required = list(items, "required").iter().any(|name| name == key);
        if !is_required && property.get("default").is_none_or(Value::is_null) {
            let detail =
                "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            errors.push(FieldError::required(format!("{path}.default"), detail));
        }
        if flag(property, "nullable") {
            let detail = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            errors.push(FieldError::forbidden(format!("{path}.nullable"), detail));
        }
    }
}

/// What a rule says beside its expressions.
fn rule_fields(schema: &Value, rule: &Value, path: &str, errors: &mut ErrorList) {
    const REASONS: [&str; 4] =
        ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];
    let has_break = |text: &str| text.contains(['\n', '\r']);
    let (expression, message) = (text(rule, "rule"), text(rule, "message"));
    let at = |name: &str| format!("{path}.{name}");
    if expression.trim().is_empty() {
        errors.push(FieldError::required(at("rule"), "rule is not specified"));
    } else if !message.is_empty() && message.trim().is_empty() {
        errors.push(FieldError::invalid(at("message"), message, "must be non-empty if specified"));
    } else if has_break(message.trim()) {
        errors.push(FieldError::invalid(at("message"), message, "must not contain line breaks"));
    } else if has_break(expression.trim()) && message.is_empty() {
        errors.push(FieldError::required(at("message"), "message must be specified if rule contains line breaks"));
    }
    let message_expression = text(rule, "messageExpression");
    if !message_expression.is_empty() && message_expression.trim().is_empty() {
        let detail = "messageExpression must be non-empty if specified";
        errors.push(FieldError::required(at("messageExpression"), detail));
    }
    if let Some(reason) = rule.get("reason").and_then(Value::as_str).filter(|reason| !REASONS.contains(reason)) {
        errors.push(FieldError::not_supported(at("reason"), reason, &REASONS));
    }
    let field = text(rule, "fieldPath");
    if field.is_empty() {
        return;
    }
    if field.trim().is_empty() {
        errors.push(FieldError::invalid(at("fieldPath"), field, "must be non-empty if specified"));
    }
    if has_break(field) {
        errors.push(FieldError::invalid(at("fieldPath"), field, "must not contain line breaks"));
    }
    if field_path(schema, field, true).is_err() {
        errors.push(FieldError::invalid(at("fieldPath"), field, "must be a valid path"));
    }
}

/// Adds the warnings about a schema: formats that mean nothing to validation, and sets whose items are no scalars.
pub fn warnings(schema: &Value, found: &mut BTreeSet<String>) {
    let format = text(schema, "format");
    let is_known = match text(schema, "type") {
        "" | "string" => Format::parse(format).is_some(),
        _ => range::number_format(schema).is_some(),
    };
    if !format.is_empty() && !is_known {
        found.insert(format!("unrecognized format {}", quote(format)));
    }
    if let ("set", of @ ("object" | "array")) = (text(schema, "x-kubernetes-list-type"), text(&schema["items"], "type"))
    {
        found.insert(format!(
            "x-kubernetes-list-type: set for items of type \"{of}\" is not supported by server-side apply or CEL validation rules"
        ));
    }
    let single = ["items", "additionalProperties", "not"].into_iter().filter_map(|name| schema.get(name));
    let alternatives = ["allOf", "anyOf", "oneOf"].into_iter().flat_map(|name| list(schema, name));
    for below in entries(schema, "properties").map(|(_, property)| property).chain(single).chain(alternatives) {
        warnings(below, found);
    }
}
