//! Lists whose items must differ, and objects within objects (`apiserver/schema/{listtype,objectmeta}`).

use std::collections::HashMap;

use coracle_apimachinery::field::{ErrorList, FieldError};
use serde_json::{Map, Value};

use super::{Additional, Items, Object, Path, Structural};

/// Bytes of paths that are shown.
const SHOWN_MAX: usize = 1024 * 1024;

/// Calls `visit` with each value that has a schema, and its path.
fn walk<'v>(
    schema: &Structural,
    value: &'v Value,
    path: &Path<'_>,
    visit: &mut dyn FnMut(&Structural, &'v Value, &Path<'_>),
) {
    visit(schema, value, path);
    match value {
        Value::Object(map) => {
            for (name, value) in map {
                match (schema.property(name), &schema.additional) {
                    (Some(property), _) => walk(property, value, &Path::Field(path, name), visit),
                    (None, Additional::Of(of)) => walk(of, value, &Path::Key(path, name), visit),
                    _ => {}
                }
            }
        }
        Value::Array(items) => {
            let Some(schema) = schema.items.as_deref() else { return };
            for (index, item) in items.iter().enumerate() {
                walk(schema, item, &Path::Item(path, index), visit);
            }
        }
        _ => {}
    }
}

/// Errors of lists of the types `set` and `map` with items that are there twice.
pub fn unique_items(schema: &Structural, value: &Value) -> ErrorList {
    let (mut errors, mut shown) = (ErrorList::new(), 0);
    walk(schema, value, &Path::Root, &mut |schema, value, path| {
        let Value::Array(items) = value else { return };
        let keys = match &schema.list {
            Items::Atomic => return,
            Items::Set => None,
            Items::Map(keys) => Some(keys.as_slice()),
        };
        if keys.is_some()
            && let Some(at) = items.iter().position(|item| !item.is_object() && !item.is_null())
        {
            let detail = "must be an object for an array of list-type map";
            if shown < SHOWN_MAX {
                errors.push(FieldError::invalid(format!("{path}[{at}]"), items[at].clone(), detail));
                shown += errors.last().map_or(0, |error| error.field.len());
            }
            return;
        }
        let mut seen: HashMap<String, usize> = HashMap::new();
        for (index, item) in items.iter().enumerate() {
            let key = keys.map(|keys| Value::Object(key_of(keys, item)));
            let times = seen.entry(key.as_ref().unwrap_or(item).to_string()).or_default();
            *times += 1;
            if *times == 2 && shown < SHOWN_MAX {
                errors.push(FieldError::duplicate(format!("{path}[{index}]"), key.unwrap_or_else(|| item.clone())));
                shown += errors.last().map_or(0, |error| error.field.len());
            }
        }
    });
    errors
}

fn key_of(keys: &[String], item: &Value) -> Map<String, Value> {
    keys.iter().filter_map(|key| Some((key.clone(), item.get(key)?.clone()))).collect()
}

/// The objects within an object (`x-kubernetes-embedded-resource`) and their paths, `...` once those are a megabyte.
pub fn embedded<'v>(schema: &Structural, value: &'v Value) -> Vec<(String, &'v Object)> {
    let (mut found, mut shown) = (Vec::new(), 0);
    walk(schema, value, &Path::Root, &mut |schema, value, path| {
        if let Value::Object(map) = value
            && schema.embedded
        {
            let path = if shown < SHOWN_MAX { path.to_string() } else { "...".to_owned() };
            shown += path.len();
            found.push((path, map));
        }
    });
    found
}
