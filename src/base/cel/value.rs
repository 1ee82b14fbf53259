//! Values while an expression is evaluated. What comes from a request stays where it is: a value is a view of its JSON and type.

use super::types::{Merge, Type, escape};
use super::{Budget, Failure};
use base64::Engine;
use coracle_apimachinery::duration;
use jiff::{SignedDuration, Timestamp};
use kube_cel::cel::objects::Value as Foreign;
use serde_json::Value as Json;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

/// Levels of what an expression makes; that of requests is bounded by those who read them.
const DEPTH_MAX: u16 = 64;

/// A value. Cheap to clone: parts are shared, so that a small one can stand for an endless one. Whoever walks values pays for
/// each element (see [`super::compare`]).
#[derive(Clone, Debug)]
pub enum Value<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Text<'a>),
    Bytes(Arc<Vec<u8>>),
    Timestamp(Timestamp),
    Duration(SignedDuration),
    List(List<'a>),
    Map(Map<'a>),
    Optional(Option<Arc<Constructed<Value<'a>>>>),
    /// The name of a type.
    Type(Text<'a>),
    /// What functions of the libraries made: quantities, addresses, ...
    Foreign(Foreign),
    /// What the caller brought: [`crate::Host`] knows what it is.
    Host(Arc<Json>),
}

/// What an expression made, and its levels: nothing is deeper than walks can bear.
#[derive(Debug)]
pub struct Constructed<T> {
    pub of: T,
    depth: u16,
    pub(crate) origin: Origin,
}

/// How a value was made, where that changes what it does.
#[derive(Debug)]
pub(crate) enum Origin {
    Plain,
    /// See [`Value::map_of_maps`].
    MapOfMaps,
    /// `Object.spec{...}`, with that name.
    Initializer(Arc<str>),
    /// The sum of two lists.
    Concatenation,
}

impl<T> Constructed<T> {
    fn over(of: T, deepest: u16, origin: Origin) -> Result<Arc<Constructed<T>>, Failure> {
        if deepest >= DEPTH_MAX {
            return Err(Failure::Error(format!("values nested more than {DEPTH_MAX} levels deep")));
        }
        Ok(Arc::new(Constructed { of, depth: deepest + 1, origin }))
    }
}

/// Text of the expression, of the request, or made.
#[derive(Clone, Debug)]
pub enum Text<'a> {
    Borrowed(&'a str),
    Shared(Arc<str>),
}

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Text::Borrowed(text) => text,
            Text::Shared(text) => text,
        }
    }
}

impl PartialEq for Text<'_> {
    fn eq(&self, other: &Self) -> bool {
        self[..] == other[..]
    }
}

impl Eq for Text<'_> {}

impl PartialOrd for Text<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Text<'_> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self[..].cmp(&other[..])
    }
}

impl From<String> for Text<'_> {
    fn from(text: String) -> Self {
        Text::Shared(text.into())
    }
}

/// A list.
#[derive(Clone, Debug)]
pub enum List<'a> {
    Json { items: &'a [Json], ty: &'a Type, merge: &'a Merge },
    Constructed(Arc<Constructed<Vec<Value<'a>>>>),
}

/// A map or an object.
#[derive(Clone, Debug)]
pub enum Map<'a> {
    Json { entries: &'a serde_json::Map<String, Json>, ty: &'a Type },
    Constructed(Arc<Constructed<Entries<'a>>>),
}

/// The entries of a map that was made.
pub type Entries<'a> = BTreeMap<Key<'a>, Value<'a>>;

/// A key of a map. Whole numbers are the same key whatever their type.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key<'a> {
    Bool(bool),
    Int(i128),
    String(Text<'a>),
}

impl<'a> Key<'a> {
    /// The key that a value is.
    ///
    /// # Errors
    /// It cannot be one.
    pub fn of(value: &Value<'a>) -> Result<Key<'a>, Failure> {
        Ok(match value {
            Value::Bool(key) => Key::Bool(*key),
            Value::Int(key) => Key::Int(i128::from(*key)),
            Value::Uint(key) => Key::Int(i128::from(*key)),
            Value::Double(key) if key.fract() == 0.0 => Key::Int(*key as i128),
            Value::String(key) => Key::String(key.clone()),
            other => return Err(Failure::Error(format!("unsupported key type: {}", other.type_name()))),
        })
    }

    /// The key as a value.
    pub fn value(&self) -> Value<'a> {
        match self {
            Key::Bool(key) => Value::Bool(*key),
            Key::Int(key) => match i64::try_from(*key) {
                Ok(key) => Value::Int(key),
                Err(_) => Value::Uint(u64::try_from(*key).unwrap_or(u64::MAX)),
            },
            Key::String(key) => Value::String(key.clone()),
        }
    }
}

static DYN: Type = Type::Dyn;
static ATOMIC: Merge = Merge::Atomic;

impl<'a> Value<'a> {
    /// A view of JSON of a type; whatever does not fit the type is what it looks like.
    pub fn of(json: &'a Json, ty: &'a Type) -> Value<'a> {
        match (json, ty) {
            (Json::Null, _) => Value::Null,
            (Json::Bool(value), _) => Value::Bool(*value),
            (Json::Number(number), Type::Double) => Value::Double(number.as_f64().unwrap_or_default()),
            (Json::Number(number), Type::Uint) if number.is_u64() => Value::Uint(number.as_u64().unwrap_or_default()),
            (Json::Number(number), _) => match number.as_i64() {
                Some(number) => Value::Int(number),
                None => Value::Double(number.as_f64().unwrap_or_default()),
            },
            (Json::String(text), Type::Timestamp) => timestamp(text).map_or(Value::text(text), Value::Timestamp),
            (Json::String(text), Type::Duration) => duration::parse(text).map_or(Value::text(text), Value::Duration),
            (Json::String(text), Type::Bytes { .. }) => {
                let bytes = base64::engine::general_purpose::STANDARD.decode(text);
                bytes.map_or(Value::text(text), |bytes| Value::Bytes(Arc::new(bytes)))
            }
            (Json::String(text), _) => Value::text(text),
            (Json::Array(items), Type::List(list)) => {
                Value::List(List::Json { items, ty: &list.item, merge: &list.merge })
            }
            (Json::Array(items), _) => Value::List(List::Json { items, ty: &DYN, merge: &ATOMIC }),
            (Json::Object(entries), Type::Map(_) | Type::Object(_)) => Value::Map(Map::Json { entries, ty }),
            (Json::Object(entries), _) => Value::Map(Map::Json { entries, ty: &DYN }),
        }
    }

    fn text(text: &'a str) -> Value<'a> {
        Value::String(Text::Borrowed(text))
    }

    /// A string that was made.
    pub fn string(text: impl Into<String>) -> Value<'a> {
        let text: String = text.into();
        Value::String(text.into())
    }

    /// A list that was made.
    ///
    /// # Errors
    /// It is too deep; so with the others.
    pub fn list(items: Vec<Value<'a>>) -> Result<Value<'a>, Failure> {
        Value::list_from(Origin::Plain, items)
    }

    pub(crate) fn list_from(origin: Origin, items: Vec<Value<'a>>) -> Result<Value<'a>, Failure> {
        let deepest = items.iter().map(Value::depth).max().unwrap_or(0);
        Ok(Value::List(List::Constructed(Constructed::over(items, deepest, origin)?)))
    }

    /// A map that was made.
    ///
    /// # Errors
    /// See [`Value::list`].
    pub fn map(entries: Entries<'a>) -> Result<Value<'a>, Failure> {
        Value::map_from(Origin::Plain, entries)
    }

    pub(crate) fn map_from(origin: Origin, entries: Entries<'a>) -> Result<Value<'a>, Failure> {
        let deepest = entries.values().map(Value::depth).max().unwrap_or(0);
        Ok(Value::Map(Map::Constructed(Constructed::over(entries, deepest, origin)?)))
    }

    /// A map in which selecting or indexing an absent key gives an empty map.
    ///
    /// # Errors
    /// See [`Value::list`].
    pub fn map_of_maps(entries: Entries<'a>) -> Result<Value<'a>, Failure> {
        let deepest = entries.values().map(Value::depth).max().unwrap_or(1);
        Ok(Value::Map(Map::Constructed(Constructed::over(entries, deepest, Origin::MapOfMaps)?)))
    }

    /// An optional with or without a value.
    ///
    /// # Errors
    /// See [`Value::list`].
    pub fn optional(inner: Option<Value<'a>>) -> Result<Value<'a>, Failure> {
        let made = inner.map(|inner| {
            let depth = inner.depth();
            Constructed::over(inner, depth, Origin::Plain)
        });
        Ok(Value::Optional(made.transpose()?))
    }

    fn depth(&self) -> u16 {
        match self {
            Value::List(List::Constructed(made)) => made.depth,
            Value::Map(Map::Constructed(made)) => made.depth,
            Value::Optional(Some(made)) => made.depth,
            _ => 0,
        }
    }

    /// The value as JSON.
    ///
    /// # Errors
    /// It has no such form, or is larger than the budget.
    pub fn to_json(&self, budget: &mut Budget) -> Result<Json, Failure> {
        budget.step()?;
        budget.spend(if matches!(self, Value::String(_) | Value::Bytes(_)) { self.size() / 100 } else { 0 })?;
        Ok(match self {
            Value::Null | Value::Optional(None) => Json::Null,
            Value::Bool(value) => Json::Bool(*value),
            Value::Int(number) => Json::from(*number),
            Value::Uint(number) => Json::from(*number),
            Value::Double(number) => Json::from(*number),
            Value::String(text) => Json::String(text.to_string()),
            Value::Bytes(bytes) => Json::String(base64::engine::general_purpose::STANDARD.encode(&**bytes)),
            Value::Timestamp(time) => Json::String(time.to_string()),
            Value::Duration(duration) => Json::String(print_duration(*duration)),
            Value::Optional(Some(inner)) => inner.of.to_json(budget)?,
            Value::List(list) => {
                let items: Result<Vec<Json>, Failure> = list.iter().map(|item| item.to_json(budget)).collect();
                Json::Array(items?)
            }
            Value::Map(map) => {
                let mut entries = serde_json::Map::new();
                for (key, value) in map.iter() {
                    let Key::String(key) = key else {
                        return Err(Failure::Error("keys of JSON objects must be strings".to_owned()));
                    };
                    entries.insert(key.to_string(), value.to_json(budget)?);
                }
                Json::Object(entries)
            }
            Value::Type(_) | Value::Foreign(_) | Value::Host(_) => {
                return Err(Failure::Error(format!(
                    "a value of type {} cannot be converted to JSON",
                    self.type_name()
                )));
            }
        })
    }

    /// The name of its type, as `type()` gives it.
    pub fn type_name(&self) -> &'static str {
        match self {
            Value::Null => "null_type",
            Value::Bool(_) => "bool",
            Value::Int(_) => "int",
            Value::Uint(_) => "uint",
            Value::Double(_) => "double",
            Value::String(_) => "string",
            Value::Bytes(_) => "bytes",
            Value::Timestamp(_) => "google.protobuf.Timestamp",
            Value::Duration(_) => "google.protobuf.Duration",
            Value::List(_) => "list",
            Value::Map(_) => "map",
            Value::Optional(_) => "optional_type",
            Value::Type(_) => "type",
            Value::Foreign(_) | Value::Host(_) => "opaque",
        }
    }

    /// Characters, items or entries; 1 for what has none.
    pub fn size(&self) -> u64 {
        match self {
            Value::String(text) => text.len() as u64,
            Value::Bytes(bytes) => bytes.len() as u64,
            Value::List(list) => list.len() as u64,
            Value::Map(map) => map.len() as u64,
            _ => 1,
        }
    }

    /// Whether `optional.ofNonZeroValue` takes it for nothing.
    pub fn is_zero(&self) -> bool {
        match self {
            Value::Null | Value::Bool(false) | Value::Int(0) | Value::Uint(0) | Value::Optional(None) => true,
            Value::Double(number) => *number == 0.0,
            Value::String(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_) => self.size() == 0,
            Value::Duration(duration) => duration.is_zero(),
            _ => false,
        }
    }
}

impl<'a> List<'a> {
    /// Number of items.
    pub fn len(&self) -> usize {
        match self {
            List::Json { items, .. } => items.len(),
            List::Constructed(made) => made.of.len(),
        }
    }

    /// Whether there are no items.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// One item.
    pub fn get(&self, index: usize) -> Option<Value<'a>> {
        match self {
            List::Json { items, ty, .. } => items.get(index).map(|item| Value::of(item, ty)),
            List::Constructed(made) => made.of.get(index).cloned(),
        }
    }

    /// All items.
    pub fn iter(&self) -> impl Iterator<Item = Value<'a>> + '_ {
        (0..self.len()).filter_map(|index| self.get(index))
    }

    /// How it is compared and added.
    pub fn merge(&self) -> &'a Merge {
        match self {
            List::Json { merge, .. } => merge,
            List::Constructed(_) => &ATOMIC,
        }
    }
}

impl<'a> Map<'a> {
    /// Number of entries.
    pub fn len(&self) -> usize {
        match self {
            Map::Json { entries, .. } => entries.len(),
            Map::Constructed(made) => made.of.len(),
        }
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The value of a field by the name that expressions use.
    pub fn field(&self, name: &str) -> Option<Value<'a>> {
        match self {
            Map::Json { entries, ty: Type::Object(object) } => {
                let field = object.field(name)?;
                entries.get(&field.json).map(|value| Value::of(value, &field.ty))
            }
            _ => self.named(name),
        }
    }

    /// The value of a key.
    pub fn get(&self, key: &Value<'_>) -> Option<Value<'a>> {
        match (self, key) {
            (_, Value::String(name)) => self.field(name),
            (Map::Json { .. }, _) => None,
            (Map::Constructed(made), key) => {
                let entries: &BTreeMap<Key<'_>, Value<'a>> = &made.of;
                entries.get(&Key::of(key).ok()?).cloned()
            }
        }
    }

    /// What stands for absent keys; see [`Value::map_of_maps`].
    pub fn default_value(&self) -> Option<Value<'a>> {
        let has_default = matches!(self, Map::Constructed(made) if matches!(made.origin, Origin::MapOfMaps));
        has_default.then(|| Value::map(Entries::new()).ok())?
    }

    /// The value of a key as it is in JSON, whether expressions can name it or not.
    pub fn named(&self, name: &str) -> Option<Value<'a>> {
        match self {
            Map::Json { entries, ty } => entries.get(name).map(|value| Value::of(value, type_of(ty, name))),
            Map::Constructed(made) => {
                let entries: &BTreeMap<Key<'_>, Value<'a>> = &made.of;
                entries.get(&Key::String(Text::Borrowed(name))).cloned()
            }
        }
    }

    /// All entries.
    pub fn iter(&self) -> Box<dyn Iterator<Item = (Key<'a>, Value<'a>)> + '_> {
        match self {
            Map::Json { entries, ty } => {
                let (entries, ty): (&'a serde_json::Map<String, Json>, &'a Type) = (*entries, *ty);
                Box::new(
                    entries.iter().map(move |(name, value)| {
                        (Key::String(Text::Borrowed(name)), Value::of(value, type_of(ty, name)))
                    }),
                )
            }
            Map::Constructed(made) => Box::new(made.of.iter().map(|(key, value)| (key.clone(), value.clone()))),
        }
    }
}

/// The type of a field by its name in JSON.
fn type_of<'a>(ty: &'a Type, name: &str) -> &'a Type {
    match ty {
        Type::Map(map) => &map.value,
        Type::Object(object) => object.fields.get(&escape(name)).map_or(&DYN, |field| &field.ty),
        _ => &DYN,
    }
}

/// RFC 3339, or a date alone.
pub fn timestamp(text: &str) -> Option<Timestamp> {
    if text.len() == 10 {
        return format!("{text}T00:00:00Z").parse().ok();
    }
    text.parse().ok()
}

/// As Go prints durations that became strings: seconds.
pub fn print_duration(duration: SignedDuration) -> String {
    let (seconds, nanos) = (duration.as_secs(), duration.subsec_nanos().unsigned_abs());
    if nanos == 0 {
        return format!("{seconds}s");
    }
    let sign = if duration.is_negative() && seconds == 0 { "-" } else { "" };
    format!("{sign}{seconds}.{}s", format!("{nanos:09}").trim_end_matches('0'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_print_as_seconds() {
        assert_eq!(print_duration(SignedDuration::from_millis(-1500)), "-1.5s");
    }
}
