//! What definitions of custom resources are made of: schemas, rules, patterns, paths, and objects of such kinds.

use std::sync::LazyLock;

use coracle_apimachinery::regexp;
use coracle_apiserver::definitions::definition::Definition;
use coracle_apiserver::definitions::validation;
use coracle_apiserver::encoding::codec::{self, BodyFormat, Kind};
use coracle_apiserver::table::PathColumns;
use coracle_schema::decode::FieldValidation;
use coracle_schema::structural;
use serde_json::{Value, json};

use super::{Target, shape};
use crate::budget::Budget;

static OBJECT: LazyLock<Value> = LazyLock::new(|| {
    json!({ "apiVersion": "a.b/v1", "kind": "K", "metadata": { "name": "n" }, "spec": { "n": 3, "s": "aaaaaaaaaaaaaaaaaaaaab",
        "l": [{ "name": "a", "v": 1 }, { "name": "b", "v": 2 }], "m": { "a": "b", "c": "d" }, "q": "10Mi" } })
});

/// A definition with this schema, read as the server reads it; `object` is created and changed when the definition can be used.
fn define(schema: &[u8], object: &Value) {
    let head =
        br#"{"metadata":{"name":"ks.a.b"},"spec":{"group":"a.b","scope":"Cluster","names":{"kind":"K","plural":"ks"},
        "versions":[{"name":"v1","served":true,"storage":true,"schema":{"openAPIV3Schema":"#;
    let body = [head, schema, b"}}]}}"].concat();
    let kind = Kind::builtin("apiextensions.k8s.io", "v1", "CustomResourceDefinition");
    let Ok(mut decoded) = codec::decode(kind, &body, BodyFormat::Json, FieldValidation::Ignore) else { return };
    codec::default(kind, &mut decoded.value);
    if !validation::validate(&decoded.value, None).is_empty() {
        return;
    }
    let (definition, _) = Definition::new(decoded.value.to_string().into(), 1);
    let Some(schema) = definition.structural("v1") else { return };
    let mut new = object.clone();
    structural::prune(schema, &mut new, true, false);
    schema.set_defaults(&mut new);
    let _ = (structural::validate(schema, &new, ""), structural::validate_update(schema, &new, object));
    if let Some(rules) = definition.rules("v1") {
        let _ = (rules.validate(&new, None), rules.validate(&new, Some(object)));
    }
    definition.open_api("v1");
}

pub const DEFINITION: Target = Target {
    name: "definition",
    run: |bytes| define(bytes, &OBJECT),
    budget: Budget { heap: (8 << 20, 4096), time: (500_000, 1000) },
    words: &[
        "\"type\":\"object\",",
        "\"type\":\"array\",",
        "\"type\":\"string\",",
        "\"type\":\"integer\",",
        "\"properties\":{",
        "\"additionalProperties\":{",
        "\"items\":{",
        "\"spec\":{",
        "\"default\":{},",
        "\"required\":[\"a\"],",
        "\"enum\":[1,\"a\"],",
        "\"pattern\":\"^a+$\",",
        "\"format\":\"date-time\",",
        "\"maxLength\":3,",
        "\"minimum\":1e3,",
        "\"multipleOf\":0.1,",
        "\"nullable\":true,",
        "\"allOf\":[{",
        "\"anyOf\":[{",
        "\"not\":{",
        "\"x-kubernetes-int-or-string\":true,",
        "\"x-kubernetes-preserve-unknown-fields\":true,",
        "\"x-kubernetes-embedded-resource\":true,",
        "\"x-kubernetes-list-type\":\"map\",",
        "\"x-kubernetes-list-type\":\"set\",",
        "\"x-kubernetes-list-map-keys\":[\"name\"],",
        "\"x-kubernetes-map-type\":\"atomic\",",
        "\"x-kubernetes-validations\":[{\"rule\":\"self == oldSelf\"}],",
        "\"optionalOldSelf\":true,",
        "}",
        "]",
    ],
    shapes: &[
        shape(
            "{\"type\":\"object\",\"properties\":{",
            "\"p#\":{\"type\":\"string\"},",
            "\"z\":{\"type\":\"string\"}}}",
        ),
        shape("", "{\"type\":\"object\",\"properties\":{\"a\":", "{}"),
        shape("{\"type\":\"object\",\"enum\":[", "#,", "0]}"),
        shape(
            "{\"type\":\"object\",\"properties\":{\"a\":{\"type\":\"string\",\"allOf\":[",
            "{\"pattern\":\"a#\"},",
            "{}]}}}",
        ),
    ],
};

/// A rule of `spec`.
fn rule(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let schema = json!({ "type": "object", "properties": { "spec": { "type": "object",
        "x-kubernetes-validations": [{ "rule": text, "messageExpression": text }, { "rule": "true", "messageExpression": text }],
        "properties": {
            "n": { "type": "integer" }, "s": { "type": "string", "maxLength": 30 }, "q": { "type": "string", "maxLength": 30 },
            "l": { "type": "array", "maxItems": 5, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                "items": { "type": "object", "required": ["name"],
                    "properties": { "name": { "type": "string", "maxLength": 5 }, "v": { "type": "integer" } } } },
            "m": { "type": "object", "maxProperties": 5, "additionalProperties": { "type": "string", "maxLength": 5 } } } } } });
    define(schema.to_string().as_bytes(), &OBJECT);
}

pub const RULE: Target = Target {
    name: "rule",
    run: rule,
    // What a rule may cost is bounded, not by its length.
    budget: Budget { heap: (64 << 20, 4096), time: (3_000_000, 2000) },
    words: &[
        "self.",
        "oldSelf",
        "self.n",
        "self.s",
        "self.l",
        "self.m",
        ".all(x, ",
        ".exists(x, ",
        ".map(x, ",
        ".filter(x, ",
        "has(self.n)",
        "size(",
        ".matches('",
        ".replace('a', 'aa')",
        ".split('')",
        ".join()",
        "[x, x]",
        "{'a': x}",
        " + ",
        " == ",
        " && ",
        " || ",
        " ? ",
        " : ",
        " in ",
        "dyn(",
        "quantity(self.q)",
        "url('a')",
        "cidr('::/0')",
        "duration('1h')",
        "timestamp(",
        "optional.of(",
        ".orValue(",
        ".format([",
        "sets.contains(",
        "cel.bind(a, ",
        "b'\\xff'",
        "r'",
        "\"\"\"",
        "-9223372036854775808",
        "1u",
        "1e999",
        "(",
        ")",
    ],
    shapes: &[
        shape("", "(", "1"),
        shape("", "-", "1"),
        shape("", "!", "true"),
        shape("", "[", "]"),
        shape("true", " || self.n == #", ""),
        shape("true", " ? true : true", ""),
        shape("self.l", ".map(x, [x, x])", " == []"),
        shape("self.s", ".replace('a', 'aa')", " == ''"),
        shape("self.l.all(x, ", "self.l.all(y, ", "true"),
        shape("'", "\\u0061", "' == self.s"),
    ],
};

/// An expression and, after a line break, what it is tried on.
fn pattern(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let (pattern, text) = text.split_once('\n').unwrap_or((text, "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaab"));
    if let Ok(pattern) = regexp::compile(pattern) {
        let _ = pattern.replace_all(text, "$1", &mut regexp::Steps::new(1_000_000));
    }
}

pub const PATTERN: Target = Target {
    name: "pattern",
    run: pattern,
    budget: Budget { heap: (32 << 20, 4096), time: (3_000_000, 2000) },
    words: &[
        "(a+)+",
        "{1000}",
        "[^",
        "]",
        "\\pL",
        "\\Q",
        "\\E",
        "(?i)",
        "(?P<n>",
        "\\z",
        "\\b",
        "[[:alpha:]]",
        "|",
        "*",
        "\n",
        "$",
    ],
    shapes: &[shape("", "(", "a"), shape("", "(a|b)*", "c"), shape("", "a?", "\na"), shape("a", "{9}", "")],
};

/// A printer column, and its cell.
fn path(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let columns = PathColumns::read(&json!([{ "name": "a", "type": "string", "jsonPath": text }]));
    columns.cells(&OBJECT);
}

pub const PATH: Target = Target {
    name: "path",
    run: path,
    budget: Budget { heap: (8 << 20, 1024), time: (2_000_000, 500) },
    words: &[
        ".spec",
        ".l",
        "[*]",
        "..",
        "[?(@.name==\"a\")]",
        "[?(@.v>1)]",
        "[0:2:1]",
        "[-1]",
        "['m']",
        ".m.a",
        "\\.",
        "$",
        "@",
    ],
    shapes: &[
        shape("", "..", "a"),
        shape("", "..[*]", ""),
        shape("", "[?(@", ")]"),
        shape(".spec", "[*,*]", ""),
        shape(".", "a.", "b"),
    ],
};
