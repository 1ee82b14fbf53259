//! Schemas of custom resources: structural schemas, as upstream calls them (`apiextensions-apiserver/pkg/apiserver/schema`).
//! What every field may hold is known without evaluating alternatives (`anyOf` and so on), which only restrict values further.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `check`, `shape`, `path` | whether a definition's schema is one of these, with upstream's error texts |
//! | `decode` | bodies |
//! | `prune` | removes unknown fields and nulls that may not be there |
//! | `default` | sets defaults |
//! | `validate`, [`mod@format`] | values against the schema; errors that an update did not cause are passed over |
//! | `range` | numbers that do not fit their type and format |
//! | `list` | lists whose items must differ |
//! | `graph` | the same types for what works on [`super::Schema`]: server-side apply, patches, OpenAPI |

mod check;
mod decode;
mod default;
pub mod format;
mod graph;
mod list;
mod path;
mod prune;
mod range;
mod shape;
mod validate;

use std::fmt;

use coracle_apimachinery::json::text;
use serde_json::{Map, Value};

pub use check::{check, warnings};
pub(super) use decode::decode;
pub use decode::metadata_type_error;
pub use graph::{Version, compile};
pub use list::{embedded, unique_items};
pub use path::{field_path, path_steps};
pub use prune::{drop_nulls, prune};
pub use range::out_of_range;
pub use validate::{validate, validate_status, validate_update};

/// Levels of a schema that are read; validation refuses deeper ones.
pub const LEVELS_MAX: usize = 100;

/// The type of a JSON value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Type {
    Object,
    Array,
    String,
    Integer,
    Number,
    Boolean,
}

impl Type {
    /// The type by its name in schemas.
    pub fn parse(name: &str) -> Option<Type> {
        Some(match name {
            "object" => Type::Object,
            "array" => Type::Array,
            "string" => Type::String,
            "integer" => Type::Integer,
            "number" => Type::Number,
            "boolean" => Type::Boolean,
            _ => return None,
        })
    }

    /// The name in schemas.
    pub fn name(self) -> &'static str {
        match self {
            Type::Object => "object",
            Type::Array => "array",
            Type::String => "string",
            Type::Integer => "integer",
            Type::Number => "number",
            Type::Boolean => "boolean",
        }
    }
}

/// Fields beside those that `properties` names.
#[derive(Debug, Default)]
pub enum Additional {
    /// Unknown fields are pruned.
    #[default]
    None,
    /// `additionalProperties: true`
    Any,
    Of(Box<Structural>),
}

/// How the items of a list are told apart.
#[derive(Debug, Default, PartialEq, Eq)]
pub enum Items {
    #[default]
    Atomic,
    Set,
    /// By the values of these fields.
    Map(Vec<String>),
}

/// One node of a schema. Nodes within `allOf`, `anyOf`, `oneOf` and `not` have the same form.
#[derive(Debug, Default)]
pub struct Structural {
    /// None where any value may stand.
    pub ty: Option<Type>,
    pub nullable: bool,
    /// Unknown fields stay (`x-kubernetes-preserve-unknown-fields`).
    pub preserve: bool,
    /// An object with its own `apiVersion`, `kind` and `metadata`.
    pub embedded: bool,
    pub int_or_string: bool,
    /// The object has one owner as a whole.
    pub atomic: bool,
    pub additional: Additional,
    /// Sorted by name; see [`Structural::property`].
    properties: Box<[(Box<str>, Structural)]>,
    pub items: Option<Box<Structural>>,
    pub list: Items,
    pub default: Option<Box<Value>>,
    /// `x-kubernetes-validations`
    pub rules: Box<[Value]>,
    pub limits: Option<Box<Limits>>,
}

/// What restricts values of a type.
#[derive(Debug, Default)]
pub struct Limits {
    /// A format that is validated; others are left out when the schema is read.
    pub format: Option<format::Format>,
    /// The same of a number.
    pub number_format: Option<&'static str>,
    pub maximum: Option<f64>,
    pub exclusive_maximum: bool,
    pub minimum: Option<f64>,
    pub exclusive_minimum: bool,
    pub multiple_of: Option<f64>,
    pub max_length: Option<i64>,
    pub min_length: Option<i64>,
    pub pattern: Option<Box<str>>,
    pub max_items: Option<i64>,
    pub min_items: Option<i64>,
    pub max_properties: Option<i64>,
    pub min_properties: Option<i64>,
    pub choices: Vec<Value>,
    pub required: Vec<String>,
    pub all_of: Vec<Structural>,
    pub any_of: Vec<Structural>,
    pub one_of: Vec<Structural>,
    pub not: Option<Structural>,
}

const LIMITS: [&str; 19] = [
    "allOf",
    "anyOf",
    "enum",
    "exclusiveMaximum",
    "exclusiveMinimum",
    "format",
    "maxItems",
    "maxLength",
    "maxProperties",
    "maximum",
    "minItems",
    "minLength",
    "minProperties",
    "minimum",
    "multipleOf",
    "not",
    "oneOf",
    "pattern",
    "required",
];

pub(crate) fn flag(schema: &Value, name: &str) -> bool {
    schema.get(name).and_then(Value::as_bool).unwrap_or(false)
}

pub(crate) fn list<'a>(schema: &'a Value, name: &str) -> &'a [Value] {
    schema.get(name).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

pub(crate) fn entries<'a>(schema: &'a Value, name: &str) -> impl Iterator<Item = (&'a String, &'a Value)> + use<'a> {
    schema.get(name).and_then(Value::as_object).into_iter().flatten()
}

fn strings(schema: &Value, name: &str) -> Vec<String> {
    list(schema, name).iter().filter_map(|item| item.as_str().map(str::to_owned)).collect()
}

impl Structural {
    /// Reads an `openAPIV3Schema` that `check` found no fault with.
    pub fn read(schema: &Value) -> Structural {
        Structural::at(schema, 0)
    }

    fn at(schema: &Value, level: usize) -> Structural {
        if level >= LEVELS_MAX {
            return Structural { preserve: true, ..Structural::default() };
        }
        let below = |schema: &Value| Structural::at(schema, level + 1);
        // Objects are sorted by name already.
        let properties = entries(schema, "properties").map(|(name, value)| (name.as_str().into(), below(value)));
        let limited = LIMITS.iter().any(|name| schema.get(*name).is_some());
        Structural {
            ty: Type::parse(text(schema, "type")),
            nullable: flag(schema, "nullable"),
            preserve: flag(schema, "x-kubernetes-preserve-unknown-fields"),
            embedded: flag(schema, "x-kubernetes-embedded-resource"),
            int_or_string: flag(schema, "x-kubernetes-int-or-string"),
            atomic: text(schema, "x-kubernetes-map-type") == "atomic",
            additional: match schema.get("additionalProperties") {
                None | Some(Value::Null | Value::Bool(false)) => Additional::None,
                Some(of @ Value::Object(_)) => Additional::Of(Box::new(below(of))),
                Some(_) => Additional::Any,
            },
            properties: properties.collect(),
            items: schema.get("items").filter(|items| items.is_object()).map(|items| Box::new(below(items))),
            list: match text(schema, "x-kubernetes-list-type") {
                "set" => Items::Set,
                "map" => Items::Map(strings(schema, "x-kubernetes-list-map-keys")),
                _ => Items::Atomic,
            },
            default: schema.get("default").filter(|value| !value.is_null()).cloned().map(Box::new),
            rules: list(schema, "x-kubernetes-validations").into(),
            limits: limited.then(|| Box::new(Limits::read(schema, below))),
        }
    }

    /// The schema of a named field.
    pub fn property(&self, name: &str) -> Option<&Structural> {
        let at = self.properties.binary_search_by(|(known, _)| (**known).cmp(name)).ok()?;
        Some(&self.properties[at].1)
    }

    /// All named fields, in the order of their names.
    pub fn properties(&self) -> impl Iterator<Item = (&str, &Structural)> {
        self.properties.iter().map(|(name, schema)| (&**name, schema))
    }

    /// The schema of any field; none when the schema says nothing about it.
    pub fn field(&self, name: &str) -> Option<&Structural> {
        match (self.property(name), &self.additional) {
            (Some(schema), _) => Some(schema),
            (None, Additional::Of(schema)) => Some(schema),
            _ => None,
        }
    }

    /// Sets the defaults of all fields that are not there.
    pub fn set_defaults(&self, value: &mut Value) {
        default::apply(self, value);
    }
}

impl Limits {
    fn read(schema: &Value, below: impl Fn(&Value) -> Structural) -> Limits {
        let number = |name: &str| schema.get(name).and_then(Value::as_f64);
        let count = |name: &str| schema.get(name).and_then(Value::as_i64);
        let all = |name: &str| list(schema, name).iter().map(&below).collect();
        Limits {
            format: format::Format::parse(text(schema, "format")),
            number_format: range::number_format(schema),
            maximum: number("maximum"),
            exclusive_maximum: flag(schema, "exclusiveMaximum"),
            minimum: number("minimum"),
            exclusive_minimum: flag(schema, "exclusiveMinimum"),
            multiple_of: number("multipleOf"),
            max_length: count("maxLength"),
            min_length: count("minLength"),
            pattern: Some(text(schema, "pattern")).filter(|pattern| !pattern.is_empty()).map(Into::into),
            max_items: count("maxItems"),
            min_items: count("minItems"),
            max_properties: count("maxProperties"),
            min_properties: count("minProperties"),
            choices: list(schema, "enum").to_vec(),
            required: strings(schema, "required"),
            all_of: all("allOf"),
            any_of: all("anyOf"),
            one_of: all("oneOf"),
            not: schema.get("not").filter(|not| not.is_object()).map(&below),
        }
    }
}

/// Fields that every object has, whatever its schema says.
pub(crate) fn is_meta(name: &str) -> bool {
    matches!(name, "apiVersion" | "kind" | "metadata")
}

/// Numbers without a fraction are integers, as Go writes them.
pub(crate) fn plain_number(float: f64) -> Value {
    if float.fract() == 0.0 && float.abs() < 1e15 { Value::from(float as i64) } else { Value::from(float) }
}

/// Turns all numbers without a fraction into integers.
pub fn plain_numbers(value: &mut Value) {
    match value {
        Value::Number(number) if number.is_f64() => *value = plain_number(number.as_f64().unwrap_or_default()),
        Value::Array(items) => items.iter_mut().for_each(plain_numbers),
        Value::Object(map) => map.values_mut().for_each(plain_numbers),
        _ => {}
    }
}

/// Where a value is. Written down only for what is wrong there: the name of a field may be as long as the whole object, and a million
/// values may be below it.
#[derive(Clone, Copy)]
pub(crate) enum Path<'p> {
    Root,
    /// `above.name`
    Field(&'p Path<'p>, &'p str),
    /// `above[name]`
    Key(&'p Path<'p>, &'p str),
    /// `above[0]`
    Item(&'p Path<'p>, usize),
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Path::Root => Ok(()),
            Path::Field(Path::Root, name) => out.write_str(name),
            Path::Field(above, name) => write!(out, "{above}.{name}"),
            Path::Key(above, name) => write!(out, "{above}[{name}]"),
            Path::Item(above, index) => write!(out, "{above}[{index}]"),
        }
    }
}

pub(crate) type Object = Map<String, Value>;

#[cfg(test)]
mod tests;
