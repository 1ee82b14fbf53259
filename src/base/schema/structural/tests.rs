//! What definitions say, and what becomes of objects.

use super::*;
use coracle_apimachinery::field::ErrorList;
use serde_json::json;

fn widget() -> Value {
    json!({"type": "object", "required": ["spec"], "properties": {
        "spec": {"type": "object", "required": ["size"], "properties": {
            "size": {"type": "integer", "minimum": 1, "maximum": 10},
            "color": {"type": "string", "enum": ["red", "blue"], "default": "red"},
            "name": {"type": "string", "pattern": "^[a-z]+$", "maxLength": 5},
            "port": {"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]},
            "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {
                "strict": {"type": "object", "properties": {"a": {"type": "string"}}}}},
            "maybe": {"type": "string", "nullable": true},
            "labels": {"type": "object", "additionalProperties": {"type": "string"}},
            "ports": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                "items": {"type": "object", "required": ["name"], "properties": {
                    "name": {"type": "string"}, "port": {"type": "integer", "default": 80}}}},
            "one": {"type": "object", "properties": {"a": {"type": "integer"}, "b": {"type": "integer"}},
                "oneOf": [{"required": ["a"]}, {"required": ["b"]}]}}}}})
}

fn texts(errors: ErrorList) -> Vec<String> {
    errors.iter().map(ToString::to_string).collect()
}

fn faults(spec: Value) -> Vec<String> {
    texts(validate(&Structural::read(&widget()), &json!({"spec": spec}), ""))
}

#[test]
fn a_definition_may_use_this_schema() {
    assert_eq!(texts(check(&widget(), "s", true)), Vec::<String>::new());
}

#[test]
fn unknown_fields_go_and_defaults_come() {
    let schema = Structural::read(&widget());
    let mut value = json!({"apiVersion": "a/v1", "kind": "W", "metadata": {"name": "x"}, "other": 1, "spec": {
        "size": 2.0, "nope": {"a": 1}, "maybe": null, "name": null, "labels": {"a": "b"},
        "free": {"any": {"thing": 1}, "strict": {"a": "1", "b": 2}}, "ports": [{"name": "a", "x": 1}]}});
    plain_numbers(&mut value);
    let unknown = prune(&schema, &mut value, true, true);
    assert_eq!(unknown, ["other", "spec.free.strict.b", "spec.nope", "spec.ports[0].x"]);
    drop_nulls(&schema, &mut value);
    schema.set_defaults(&mut value);
    let wanted = json!({"size": 2, "maybe": null, "color": "red", "labels": {"a": "b"},
        "free": {"any": {"thing": 1}, "strict": {"a": "1"}}, "ports": [{"name": "a", "port": 80}]});
    assert_eq!(value, json!({"apiVersion": "a/v1", "kind": "W", "metadata": {"name": "x"}, "spec": wanted}));
}

#[test]
fn wrong_values_are_reported_as_upstream_does() {
    assert_eq!(faults(json!({"size": 3, "port": "http", "maybe": null, "one": {"a": 1}})), Vec::<String>::new());
    for (spec, wanted) in [
        (json!({}), "spec.size: Required value"),
        (
            json!({"size": "a"}),
            r#"spec.size: Invalid value: "string": spec.size in body must be of type integer: "string""#,
        ),
        (json!({"size": 11}), "spec.size: Invalid value: 11: spec.size in body should be less than or equal to 10"),
        (json!({"size": 1, "color": "x"}), r#"spec.color: Unsupported value: "x": supported values: "red", "blue""#),
        (
            json!({"size": 1, "name": "A"}),
            r#"spec.name: Invalid value: "A": spec.name in body should match '^[a-z]+$'"#,
        ),
        (json!({"size": 1, "name": "abcdef"}), "spec.name: Too long: may not be more than 5 bytes"),
        (
            json!({"size": 1, "labels": {"a": 1}}),
            r#"spec.labels.a: Invalid value: "integer": spec.labels.a in body must be of type string: "integer""#,
        ),
    ] {
        assert_eq!(faults(spec), [wanted]);
    }
    let one = faults(json!({"size": 1, "one": {}}));
    assert_eq!(
        one[0],
        r#"<nil>: Invalid value: "": "spec.one" must validate one and only one schema (oneOf). Found none valid"#
    );
    assert_eq!(one[1], "spec.one.a: Required value");
}

#[test]
fn an_update_is_not_refused_for_what_was_there() {
    let schema = Structural::read(&widget());
    let old = json!({"spec": {"size": 99, "ports": [{"name": "b", "port": "x"}, {"name": "a"}]}});
    let mut new = old.clone();
    new["spec"]["color"] = json!("blue");
    new["spec"]["ports"].as_array_mut().unwrap().reverse();
    assert!(validate_update(&schema, &new, &old).is_empty());
    new["spec"]["size"] = json!(98);
    assert_eq!(validate_update(&schema, &new, &old).len(), 1);
}

#[test]
fn items_told_apart_by_keys_are_there_once() {
    let schema = Structural::read(&widget());
    let value = json!({"spec": {"ports": [{"name": "a"}, {"name": "b"}, {"name": "a"}]}});
    assert_eq!(texts(unique_items(&schema, &value)), [r#"spec.ports[2]: Duplicate value: {"name":"a"}"#]);
}

#[test]
fn schemas_that_are_not_structural_are_refused() {
    for (schema, wanted) in [
        (json!({}), "s.type: Required value: must not be empty at the root"),
        (
            json!({"type": "object", "properties": {"a": {}}}),
            "s.properties[a].type: Required value: must not be empty for specified object fields",
        ),
        (
            json!({"type": "object", "properties": {"a": {"type": "array"}}}),
            "s.properties[a].items: Required value: must be specified",
        ),
        (
            json!({"type": "object", "properties": {"a": {"type": "string", "pattern": "("}}}),
            "s.properties[a].pattern: Invalid value: \"(\": must be a valid regular expression, but isn't: error parsing regexp: ",
        ),
        (
            json!({"type": "object", "properties": {"a": {"type": "integer", "default": "x"}}}),
            "s.properties[a].default: Invalid value: \"string\":  in body must be of type integer: \"string\"",
        ),
        (
            json!({"type": "object", "anyOf": [{"properties": {"a": {"minimum": 1}}}]}),
            "s.properties[a]: Required value: because it is defined in s.anyOf[0].properties[a]",
        ),
        (json!({"type": "object", "$ref": "x"}), "s.$ref: Forbidden: $ref is not supported"),
    ] {
        let found = texts(check(&schema, "s", false));
        assert!(found.len() == 1 && found[0].starts_with(wanted), "{found:?}");
    }
}

#[test]
fn no_schema_and_no_value_takes_for_ever() {
    let deep =
        (0..200).fold(json!({"type": "string"}), |schema, _| json!({"type": "object", "properties": {"a": schema}}));
    assert_eq!(texts(check(&deep, "s", false)), [r#"s: Invalid value: "": must not be more than 100 levels deep"#]);
    let many = vec![json!({"required": ["x"]}); 10_000];
    let schema = json!({"type": "object", "properties": {"l": {"type": "array", "items": {
        "type": "object", "properties": {"x": {"type": "string"}}, "anyOf": many}}}});
    let value = json!({"l": vec![json!({}); 10_000]});
    let found = texts(validate(&Structural::read(&schema), &value, ""));
    assert_eq!(found, [r#"<nil>: Invalid value: "": takes too long to validate"#]);
}

#[test]
fn defaults_of_a_million_items_have_an_end() {
    let item = json!({"type": "object", "properties": {"text": {"type": "string", "default": "x".repeat(1000)}}});
    let schema = Structural::read(&json!({"type": "object", "properties": {"l": {"type": "array", "items": item}}}));
    let mut value = json!({"l": vec![json!({}); 100_000]});
    schema.set_defaults(&mut value);
    assert!((1 << 20..10 << 20).contains(&value.to_string().len()));
}

#[test]
fn the_names_of_defaults_count_too() {
    let item = json!({"type": "object", "properties": {"x".repeat(10_000): {"type": "integer", "default": 1}}});
    let schema = Structural::read(&json!({"type": "object", "properties": {"l": {"type": "array", "items": item}}}));
    let mut value = json!({"l": vec![json!({}); 2000]});
    schema.set_defaults(&mut value);
    assert!((2 << 20..10 << 20).contains(&value.to_string().len()));
}

#[test]
fn a_long_name_is_not_written_again_for_each_value_below_it() {
    let strings = json!({"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}});
    let schema = Structural::read(&json!({"type": "object", "additionalProperties": strings}));
    // Each of so many paths would be a megabyte long.
    let of = |item: Value| json!({"a".repeat(1 << 20): vec![item; 200_000]});
    assert_eq!(texts(validate(&schema, &of(json!("x")), "")), Vec::<String>::new());
    let refused = texts(validate(&schema, &of(json!(1)), ""));
    assert_eq!(refused, [r#"<nil>: Invalid value: "": takes too long to validate"#]);
    assert_eq!(unique_items(&schema, &of(json!("x"))).len(), 1);
    let unknown = prune(&schema, &mut json!({"a".repeat(1 << 20): vec![json!({"b": 1}); 50]}), false, true);
    assert_eq!(unknown.len(), 1);
}

#[test]
fn paths_lead_to_fields() {
    let schema = widget();
    let (steps, found) = field_path(&schema, ".spec.labels['a.b']", true).unwrap();
    assert_eq!((steps.join("/").as_str(), text(found, "type")), ("spec/labels/a.b", "string"));
    for (path, error) in [
        ("spec", "expected [ or . but got: spec"),
        (".spec.x", "does not refer to a valid field"),
        (".spec.", "unexpected end of JSON path"),
        (".spec['size", "expected single quoted string but got 'size"),
    ] {
        assert_eq!(field_path(&schema, path, true).unwrap_err(), error);
    }
}

#[test]
fn server_side_apply_knows_custom_types() {
    let schema = compile("e.com", "W", vec![Version { name: "v1".to_owned(), schema: Structural::read(&widget()) }]);
    let id = schema.by_gvk("e.com", "v1", "W").unwrap();
    let spec = schema.field(id, "spec").unwrap().node;
    let ports = schema.field(spec, "ports").unwrap().node;
    assert_eq!(schema.list_keys(ports).collect::<Vec<_>>(), ["name"]);
    let metadata = schema.field(id, "metadata").unwrap().node;
    assert!(schema.field(metadata, "ownerReferences").is_some());
    assert!(schema.node(schema.field(spec, "free").unwrap().node).open);
}

#[test]
fn embedded_objects_lose_unknown_metadata() {
    let embedded =
        json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true});
    let schema = Structural::read(&json!({"type": "object", "properties": {"t": embedded}}));
    let mut value = json!({"t": {"metadata": {"name": "a", "nope": 1}, "any": 1}});
    assert_eq!(prune(&schema, &mut value, true, true), ["t.metadata.nope"]);
    assert_eq!(value, json!({"t": {"metadata": {"name": "a"}, "any": 1}}));
}

#[test]
fn a_pattern_that_takes_too_long_is_no_mismatch() {
    let schema = Structural::read(&json!({"type": "string", "not": {"pattern": "a{20000}b"}}));
    assert!(validate(&schema, &json!("a".repeat(1000)), "").is_empty());
    let errors = texts(validate(&schema, &json!("a".repeat(1_000_000) + "b"), ""));
    assert!(errors[0].contains("takes too long to validate"), "{errors:?}");
}
