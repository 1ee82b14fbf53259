//! The syntax of `registries.yaml`, read as leniently as k3s's parser reads it: null and empty mean unset, any scalar is a
//! string, merge keys work, and of repeated keys the last counts. Unknown keys, which k3s ignores silently, become warnings.

use std::cell::RefCell;
use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// What a place in the file holds.
enum Shape {
    Text,
    List,
    /// A mapping with keys of the user's choice.
    Map(&'static Shape),
    Fields(&'static [(&'static str, Shape)]),
}

const MIRROR: Shape = Shape::Fields(&[("endpoint", Shape::List), ("rewrite", Shape::Map(&Shape::Text))]);
const AUTH: Shape = Shape::Fields(&[
    ("username", Shape::Text),
    ("password", Shape::Text),
    ("auth", Shape::Text),
    ("identity_token", Shape::Text),
]);
const TLS: Shape = Shape::Fields(&[
    ("ca_file", Shape::Text),
    ("cert_file", Shape::Text),
    ("key_file", Shape::Text),
    ("insecure_skip_verify", Shape::Text),
]);
const HOST: Shape = Shape::Fields(&[("auth", AUTH), ("tls", TLS)]);
const FILE: Shape = Shape::Fields(&[("mirrors", Shape::Map(&MIRROR)), ("configs", Shape::Map(&HOST))]);

/// The known keys of the file, with strings as leaves, and a warning for each other key.
///
/// # Errors
/// When it is not YAML or a value has the wrong type. The text shows no values.
pub(super) fn parse(text: &str) -> Result<(Value, Vec<String>), String> {
    let warnings = RefCell::default();
    let file = Place { shape: &FILE, path: String::new(), merged: false, warnings: &warnings };
    let Some(document) = serde_yaml::Deserializer::from_str(text).next() else { return Ok(Default::default()) };
    let file = file.deserialize(document).map_err(|error| describe(&error))?;
    Ok((file, warnings.into_inner()))
}

#[derive(Clone)]
struct Place<'a> {
    shape: &'static Shape,
    /// The keys that lead here, each followed by a dot.
    path: String,
    /// The value of `<<`, which may be a list of mappings.
    merged: bool,
    warnings: &'a RefCell<Vec<String>>,
}

impl Place<'_> {
    fn child(&self, key: &str) -> Option<Self> {
        let (shape, path) = match self.shape {
            Shape::Map(shape) => (*shape, format!("{}{key:?}.", self.path)),
            Shape::Fields(fields) => {
                let Some((_, shape)) = fields.iter().find(|(name, _)| *name == key) else {
                    // A forgotten space after the colon makes the password a part of the key.
                    let key: String =
                        key.chars().take_while(|letter| !matches!(letter, ':' | ' ' | '=')).take(60).collect();
                    let known = fields.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
                    self.warnings
                        .borrow_mut()
                        .push(format!("unknown key {}{key} is ignored (known: {known})", self.path));
                    return None;
                };
                (shape, format!("{}{key}.", self.path))
            }
            Shape::Text | Shape::List => return None,
        };
        Some(Self { shape, path, merged: false, warnings: self.warnings })
    }
}

impl<'de> DeserializeSeed<'de> for Place<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        match self.shape {
            // Requested as a string, a scalar keeps its spelling: the password 007 is not the number 7.
            Shape::Text => Ok(Option::<String>::deserialize(deserializer)?.into()),
            Shape::List => Ok(Option::<Vec<Option<String>>>::deserialize(deserializer)?.into()),
            Shape::Map(_) | Shape::Fields(_) => deserializer.deserialize_any(self),
        }
    }
}

impl<'de> Visitor<'de> for Place<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mapping")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            if key == "<<" {
                merge(&mut map, entries.next_value_seed(Self { merged: true, ..self.clone() })?);
            } else if let Some(child) = self.child(&key) {
                map.insert(key, entries.next_value_seed(child)?);
            } else {
                entries.next_value::<IgnoredAny>()?;
            }
        }
        Ok(map.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        if !self.merged {
            return Err(serde::de::Error::invalid_type(serde::de::Unexpected::Seq, &self));
        }
        let mut map = Map::new();
        while let Some(item) = items.next_element_seed(Self { merged: false, ..self.clone() })? {
            merge(&mut map, item);
        }
        Ok(map.into())
    }
}

fn merge(map: &mut Map<String, Value>, defaults: Value) {
    let Value::Object(defaults) = defaults else { return };
    for (key, value) in defaults {
        map.entry(key).or_insert(value);
    }
}

/// What is wrong and where. The parser quotes values of a wrong type, which may be secrets.
fn describe(error: &serde_yaml::Error) -> String {
    let text = error.to_string();
    match error.location() {
        Some(place) if text.contains("invalid type") || text.contains("invalid value") => {
            format!("a value of the wrong type at line {} column {}", place.line(), place.column())
        }
        _ => text,
    }
}
