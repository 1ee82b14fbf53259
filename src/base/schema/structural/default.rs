//! Defaults of schemas.

use coracle_apimachinery::budget;
use serde_json::Value;

use super::Structural;

/// Bytes that defaults may add to an object, roughly. A body may have a million empty items with defaults of their own: whatever
/// grows by this much is refused for its size when it is stored.
const ADDED_MAX: usize = 8 * 1024 * 1024;

/// What an object or list that gets its first member counts: its memory is far more than its text. With this, whatever uses up
/// [`ADDED_MAX`] has too many of them to be stored, or too many bytes.
const CONTAINER: usize = 48;

/// Sets what is not there, or null where null may not be.
pub(super) fn apply(schema: &Structural, value: &mut Value) {
    below(schema, value, &mut budget::liftable("defaults", ADDED_MAX));
}

fn below(schema: &Structural, value: &mut Value, room: &mut usize) {
    budget::checkpoint();
    match value {
        Value::Object(map) => {
            for (name, property) in schema.properties() {
                if let Some(default) = &property.default
                    && map.get(name).is_none_or(|value| missing(property, value))
                    && fits(default, room)
                {
                    *room = room.saturating_sub(key_size(name) + if map.is_empty() { CONTAINER } else { 0 });
                    map.insert(name.to_owned(), (**default).clone());
                }
            }
            for (name, value) in map.iter_mut() {
                if let Some(schema) = schema.field(name) {
                    element(schema, value, room);
                }
            }
        }
        Value::Array(items) => {
            if let Some(schema) = schema.items.as_deref() {
                items.iter_mut().for_each(|item| element(schema, item, room));
            }
        }
        _ => {}
    }
}

fn element(schema: &Structural, value: &mut Value, room: &mut usize) {
    if missing(schema, value)
        && let Some(default) = &schema.default
        && fits(default, room)
    {
        *value = (**default).clone();
    }
    below(schema, value, room);
}

fn missing(schema: &Structural, value: &Value) -> bool {
    value.is_null() && !schema.nullable
}

/// Takes the room that a copy needs.
fn fits(default: &Value, room: &mut usize) -> bool {
    if *room > 0 {
        *room = room.saturating_sub(size(default));
    }
    *room > 0
}

/// Each member has its own copy of the key. A member counts less than 3.3 times its text, as [`CONTAINER`] requires.
fn key_size(name: &str) -> usize {
    8 + 3 * name.len()
}

fn size(value: &Value) -> usize {
    8 + match value {
        Value::String(text) => text.len(),
        Value::Array(items) if !items.is_empty() => CONTAINER + items.iter().map(size).sum::<usize>(),
        Value::Object(map) if !map.is_empty() => {
            CONTAINER + map.iter().map(|(name, value)| name.len() + size(value)).sum::<usize>()
        }
        _ => 0,
    }
}
