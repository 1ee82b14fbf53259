//! Small readings of JSON objects, shared by the strategies.

use serde_json::{Map, Value};

static EMPTY: Vec<Value> = Vec::new();

/// The array at a JSON pointer; empty when it is not there.
pub fn list<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    value.pointer(pointer).and_then(Value::as_array).unwrap_or(&EMPTY)
}

/// The number at a JSON pointer.
pub fn int(value: &Value, pointer: &str) -> Option<i64> {
    value.pointer(pointer).and_then(Value::as_i64)
}

/// Whether the boolean at a JSON pointer is true.
pub fn truth(value: &Value, pointer: &str) -> bool {
    value.pointer(pointer).and_then(Value::as_bool).unwrap_or(false)
}

/// The object under a key, made if it is not there or is no object.
pub fn object_mut<'a>(value: &'a mut Value, key: &str) -> &'a mut Map<String, Value> {
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    let Value::Object(map) = value else { unreachable!("made an object just above") };
    let inner = map.entry(key).or_insert_with(|| Value::Object(Map::new()));
    if !inner.is_object() {
        *inner = Value::Object(Map::new());
    }
    match inner {
        Value::Object(map) => map,
        _ => unreachable!("made an object just above"),
    }
}

/// Sets a key unless it holds something other than null.
pub fn default(map: &mut Map<String, Value>, key: &str, value: impl FnOnce() -> Value) {
    if map.get(key).is_none_or(Value::is_null) {
        map.insert(key.to_owned(), value());
    }
}

/// Visits the values at a path through lists and maps (`containers[].ports[]`) to change them.
pub fn each_mut(value: &mut Value, path: &str, visit: &mut dyn FnMut(&mut Value)) {
    if path.is_empty() {
        return visit(value);
    }
    let (step, rest) = path.split_once('.').unwrap_or((path, ""));
    match value.get_mut(step.trim_end_matches("[]")) {
        Some(Value::Array(items)) if step.ends_with("[]") => {
            items.iter_mut().for_each(|item| each_mut(item, rest, visit))
        }
        Some(Value::Object(entries)) if step.ends_with("[]") => {
            entries.values_mut().for_each(|entry| each_mut(entry, rest, visit))
        }
        None | Some(Value::Null) => {}
        Some(inner) => each_mut(inner, rest, visit),
    }
}

/// Turns the empty lists at these paths into `null`, as upstream's storage in protobuf does.
pub fn null_if_empty(value: &mut Value, paths: &[&str]) {
    for path in paths {
        each_mut(value, path, &mut |list| {
            if list.as_array().is_some_and(Vec::is_empty) {
                *list = Value::Null;
            }
        });
    }
}
