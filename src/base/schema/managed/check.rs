//! Whether an applied object fits its type, with the texts of `structured-merge-diff/v6/typed`.

use std::collections::HashSet;
use std::fmt;

use serde_json::Value;

use super::super::node::{Kind, ListType, Schema, TypeId};
use super::super::patch::go_print;
use super::set::Element;
use super::walk::{child, item_element};

/// Receives the path and the name of a field.
type Removed<'a> = &'a mut dyn FnMut(&dyn fmt::Display, &str);

/// Where in an object a check is; written out only when something is wrong there.
enum Path<'p> {
    Root,
    Key(&'p Path<'p>, &'p str),
    Item(&'p Path<'p>, &'p Element),
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Path::Root => Ok(()),
            Path::Key(parent, key) => write!(out, "{parent}.{key}"),
            Path::Item(parent, element) => write!(out, "{parent}{element}"),
        }
    }
}

/// Text about faults, in bytes, after which no more are looked for.
const MAX_FAULT_TEXT: usize = 1024 * 1024;

#[derive(Default)]
struct Faults {
    texts: Vec<String>,
    length: usize,
}

impl Faults {
    fn add(&mut self, path: &Path<'_>, text: impl fmt::Display) {
        let text = if matches!(path, Path::Root) { text.to_string() } else { format!("{path}: {text}") };
        self.length += text.len();
        self.texts.push(text);
    }

    fn is_full(&self) -> bool {
        self.length > MAX_FAULT_TEXT
    }
}

/// Checks an applied object against its type: every field declared, every value of the right sort, no duplicate items.
///
/// # Errors
/// One `PATH: TEXT` for each fault.
pub(super) fn validate(schema: &Schema, id: TypeId, value: &Value) -> Result<(), Vec<String>> {
    let mut faults = Faults::default();
    check(schema, id, value, &Path::Root, &mut faults);
    if faults.texts.is_empty() { Ok(()) } else { Err(faults.texts) }
}

/// Removes the fields that an apply would refuse as not declared, and passes their paths to `removed`.
pub fn remove_undeclared(schema: &Schema, id: TypeId, value: &mut Value, removed: Removed<'_>) {
    prune(schema, id, value, &Path::Root, removed);
}

fn prune(schema: &Schema, id: TypeId, value: &mut Value, path: &Path<'_>, removed: Removed<'_>) {
    match (schema.kind(id), value) {
        (Kind::List, Value::Array(items)) => {
            for (index, item) in (0..).zip(items) {
                prune(schema, schema.node(id).item, item, &Path::Item(path, &Element::Index(index)), removed);
            }
        }
        (Kind::Struct | Kind::Map, Value::Object(map)) => map.retain(|key, value| {
            let (path, declared) = (Path::Key(path, key), child(schema, id, key));
            match declared {
                Some(id) => prune(schema, id, value, &path, removed),
                None => removed(&path, key),
            }
            declared.is_some()
        }),
        _ => {}
    }
}

fn check(schema: &Schema, id: TypeId, value: &Value, path: &Path<'_>, faults: &mut Faults) {
    if value.is_null() || faults.is_full() {
        return;
    }
    let kind = schema.kind(id);
    match kind {
        Kind::Int32 | Kind::Int64 | Kind::Float64 if !value.is_number() => {
            faults.add(path, format_args!("expected numeric (int or float), got {}", go_type(value)));
        }
        Kind::Bool if !value.is_boolean() => {
            faults.add(path, format_args!("expected boolean, got &{{{}}}", go_print(value)));
        }
        Kind::String | Kind::Bytes if !value.is_string() => {
            faults.add(path, format_args!("expected string, got &value.valueUnstructured{{Value:{value}}}"));
        }
        Kind::Time | Kind::MicroTime | Kind::Quantity | Kind::IntOrString if value.is_object() || value.is_array() => {
            faults.add(path, format_args!("expected any scalar, got &{{{}}}", go_print(value)));
        }
        Kind::List => match value.as_array() {
            None => faults.add(path, format_args!("expected list, got &{{{}}}", go_print(value))),
            Some(items) => check_items(schema, id, items, path, faults),
        },
        Kind::Struct | Kind::Map => match value.as_object() {
            None => faults.add(path, format_args!("expected map, got &{{{}}}", go_print(value))),
            Some(map) => {
                for (key, value) in map {
                    let path = Path::Key(path, key);
                    match child(schema, id, key) {
                        Some(child) => check(schema, child, value, &path, faults),
                        // Upstream checks no further in this struct.
                        None => return faults.add(&path, "field not declared in schema"),
                    }
                }
            }
        },
        _ => {}
    }
}

fn check_items(schema: &Schema, id: TypeId, items: &[Value], path: &Path<'_>, faults: &mut Faults) {
    let node = schema.node(id);
    let mut seen: HashSet<Element> = HashSet::new();
    for (index, item) in items.iter().enumerate() {
        let element = if node.list_type == ListType::Atomic {
            Element::Index(index as i64)
        } else {
            match item_element(schema, id, item) {
                Ok(element) => element,
                Err(text) => return faults.add(path, format_args!("element {index}: {text}")),
            }
        };
        if seen.contains(&element) && !faults.is_full() {
            faults.add(path, format_args!("duplicate entries for key {element}"));
        }
        check(schema, node.item, item, &Path::Item(path, &element), faults);
        seen.insert(element);
    }
}

fn go_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "<nil>",
        Value::Bool(_) => "bool",
        Value::Number(n) if n.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
    }
}
