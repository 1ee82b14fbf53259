//! Fields that the schema does not know are removed, and so are nulls where none may be.

use serde_json::Value;

use super::{Additional, Object, Structural, is_meta};

/// Paths of unknown fields that are reported; a body may have a million.
const PATHS_MAX: usize = 100;
/// Bytes of such paths: a name may be as long as the whole body.
const PATHS_LENGTH_MAX: usize = 64 * 1024;

/// Removes what a schema does not know. `whole`: the value is an object with its own `apiVersion`, `kind` and `metadata`.
/// Gives the paths of what was removed, sorted, when `report` asks for them.
pub fn prune(schema: &Structural, value: &mut Value, whole: bool, report: bool) -> Vec<String> {
    let mut walk = Walk { path: String::new(), report, unknown: Vec::new(), length: 0 };
    match value {
        Value::Object(map) => walk.object(Some(schema), map, schema.preserve, whole || schema.embedded),
        value => walk.value(Some(schema), value, false),
    }
    walk.unknown.sort();
    walk.unknown
}

struct Walk {
    /// Kept only when paths are reported.
    path: String,
    report: bool,
    unknown: Vec<String>,
    /// Bytes of `unknown`.
    length: usize,
}

impl Walk {
    /// `keep`: the list around the value keeps unknown fields, and so does what is in it.
    fn value(&mut self, schema: Option<&Structural>, value: &mut Value, keep: bool) {
        let keep = keep || schema.is_some_and(|schema| schema.preserve);
        match value {
            Value::Object(map) => self.object(schema, map, keep, schema.is_some_and(|schema| schema.embedded)),
            Value::Array(items) => {
                let schema = schema.and_then(|schema| schema.items.as_deref());
                if keep && schema.is_none() {
                    return;
                }
                for (index, item) in items.iter_mut().enumerate() {
                    let length = self.enter(format_args!("[{index}]"));
                    self.value(schema, item, keep);
                    self.path.truncate(length);
                }
            }
            _ => {}
        }
    }

    fn object(&mut self, schema: Option<&Structural>, map: &mut Object, keep: bool, whole: bool) {
        map.retain(|name, value| {
            if whole && is_meta(name) {
                if name == "metadata" && schema.is_some_and(|schema| schema.embedded) {
                    self.metadata(value);
                }
                return true;
            }
            let dot = if self.path.is_empty() { "" } else { "." };
            let known = match schema {
                Some(schema) => match (schema.property(name), &schema.additional) {
                    (Some(property), _) => Some(Some(property)),
                    (None, Additional::Of(of)) => Some(Some(&**of)),
                    (None, Additional::Any) => Some(None),
                    (None, Additional::None) => None,
                },
                None => None,
            };
            match known {
                Some(below) => {
                    let length = self.enter(format_args!("{dot}{name}"));
                    self.value(below, value, false);
                    self.path.truncate(length);
                    true
                }
                None if keep => true,
                None => {
                    self.note(dot, name);
                    false
                }
            }
        });
    }

    /// The metadata of an embedded object has the fields of `ObjectMeta`, whatever the schema says.
    fn metadata(&mut self, metadata: &mut Value) {
        let table = crate::builtin();
        let (Some(id), Some(map)) = (table.by_name(super::decode::METADATA), metadata.as_object_mut()) else { return };
        map.retain(|name, _| {
            let is_known = table.field(id, name).is_some();
            if !is_known {
                self.note(".metadata.", name);
            }
            is_known
        });
    }

    /// Records an unknown field below the current path.
    fn note(&mut self, separator: &str, name: &str) {
        if self.report && self.unknown.len() < PATHS_MAX && self.length < PATHS_LENGTH_MAX {
            self.unknown.push(format!("{}{separator}{name}", self.path));
            self.length += self.path.len() + name.len();
        }
    }

    /// Goes down; gives the length to cut the path to on the way up.
    fn enter(&mut self, step: std::fmt::Arguments<'_>) -> usize {
        let length = self.path.len();
        if self.report {
            self.path.push_str(&step.to_string());
        }
        length
    }
}

/// Removes the nulls of fields that may not be null and have no default.
pub fn drop_nulls(schema: &Structural, value: &mut Value) {
    match value {
        Value::Object(map) => map.retain(|name, value| {
            let Some(schema) = schema.field(name) else { return true };
            if value.is_null() && !schema.nullable && schema.default.is_none() {
                return false;
            }
            drop_nulls(schema, value);
            true
        }),
        Value::Array(items) => {
            if let Some(schema) = &schema.items {
                items.iter_mut().for_each(|item| drop_nulls(schema, item));
            }
        }
        _ => {}
    }
}
