//! What Go's decoder and encoder make of a value of a type, in one pass over any serde source: type errors with Go's texts,
//! unknown and duplicate fields, canonical scalars, zero values dropped or written as the struct tags say.

use std::cell::RefCell;
use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::keys::{FieldKey, Key, base64_error};
use super::node::{Field, Kind, Schema, TypeId};
use super::structural;
use coracle_apimachinery::field::quote;
use coracle_apimachinery::json::canonical_base64;
use coracle_apimachinery::{quantity, time};

/// Upstream stops collecting strict errors here.
pub(super) const MAX_STRICT_ERRORS: usize = 100;
/// Text that may go into strict errors, in bytes: each names its path, which may be as long as the body.
pub(super) const MAX_STRICT_TEXT: usize = 1024 * 1024;
/// What empty objects of a body may grow to by fields that Go always writes, in bytes; no larger object can be stored.
pub(super) const MAX_FILLED: usize = 1536 * 1024;
pub(super) const TOO_LARGE: &str = "Request entity too large: limit is 1572864";

/// What a walk found beside the value.
#[derive(Debug, Default)]
pub struct Findings {
    /// `unknown field "spec.foo"`, `duplicate field "spec.foo"`, in the order of the body, each once.
    pub strict: Vec<String>,
    /// The first error that made the value unusable, in Go's words.
    pub error: Option<String>,
}

/// Decodes a value of type `id`. Strict findings are collected only when `strict`.
///
/// # Errors
/// The source's own error when it is malformed; a value of the wrong type is reported in [`Findings::error`] instead.
pub fn decode<'de, D: Deserializer<'de>>(
    schema: &Schema,
    id: TypeId,
    strict: bool,
    source: D,
) -> Result<(Value, Findings), D::Error> {
    if let Some(custom) = schema.custom(id) {
        return structural::decode(custom, strict, source);
    }
    let walk = Walk { schema, strict, found: RefCell::default() };
    let result = Seed { walk: &walk, node: id, path: &Path::Root }.deserialize(source);
    let found = walk.found.into_inner();
    let findings = Findings { strict: found.strict, error: found.fatal.or(found.first) };
    match result {
        Ok(value) => Ok((value, findings)),
        Err(_) if findings.error.is_some() => Ok((Value::Null, findings)),
        Err(error) => Err(error),
    }
}

/// Brings a value into Go form: decodes and encodes it as its type.
///
/// # Errors
/// Go's text for the first value of a wrong type.
pub fn normalize(schema: &Schema, id: TypeId, value: Value) -> Result<Value, String> {
    if is_go_form(schema, id, &value) {
        return Ok(value);
    }
    let (value, findings) = decode(schema, id, false, value).map_err(|e| e.to_string())?;
    findings.error.map_or(Ok(value), Err)
}

/// Whether decoding would surely give the same value and no findings. That is the usual case, and far cheaper to check than to
/// build it again.
pub(super) fn is_go_form(schema: &Schema, id: TypeId, value: &Value) -> bool {
    schema.custom(id).is_none() && is_normal(schema, id, value)
}

fn is_normal(schema: &Schema, id: TypeId, value: &Value) -> bool {
    let is_item = |value| is_normal(schema, schema.node(id).item, value);
    match (schema.kind(id), value) {
        (Kind::String | Kind::IntOrString, Value::String(_)) => true,
        (Kind::Bool, Value::Bool(_)) | (Kind::Fields, Value::Object(_)) => true,
        (Kind::List, Value::Array(items)) => items.iter().all(is_item),
        (Kind::Map, Value::Object(map)) => map.values().all(is_item),
        (Kind::Struct, Value::Object(map)) => {
            // Both are sorted by name.
            let mut members = map.iter().peekable();
            let fits = |field: &Field| {
                let always = field.always(schema.kind(field.node));
                match members.next_if(|(name, _)| *name == schema.field_name(field)) {
                    None => !always,
                    Some((_, Value::Null)) => always && (field.pointer || zero(schema, field.node).is_null()),
                    Some((_, value)) => !unset(schema, field, value) && is_normal(schema, field.node, value),
                }
            };
            schema.fields(id).iter().all(fits) && members.next().is_none()
        }
        (_, Value::String(_) | Value::Number(_)) => {
            decode(schema, id, false, value.clone()).is_ok_and(|(decoded, _)| decoded == *value)
        }
        _ => false,
    }
}

/// Go's zero value of a type as its encoder writes it.
pub fn zero(schema: &Schema, id: TypeId) -> Value {
    match schema.kind(id) {
        Kind::String => Value::String(String::new()),
        Kind::Bool => Value::Bool(false),
        Kind::Int32 | Kind::Int64 | Kind::Float64 | Kind::IntOrString => Value::from(0),
        Kind::Quantity => Value::String("0".to_owned()),
        Kind::Struct => {
            let mut map = Map::new();
            fill(schema, id, &mut map);
            Value::Object(map)
        }
        _ => Value::Null,
    }
}

/// Writes the fields that Go always writes and that are not there. Gives the length of what it wrote, at least.
pub(super) fn fill(schema: &Schema, id: TypeId, map: &mut Map<String, Value>) -> usize {
    let mut written = 0;
    for field in schema.fields(id) {
        if field.always(schema.kind(field.node)) {
            let name = schema.field_name(field);
            if !map.contains_key(name) {
                let value = if field.pointer { Value::Null } else { zero(schema, field.node) };
                written += name.len() + 4;
                map.insert(name.to_owned(), value);
            }
        }
    }
    written
}

struct Walk<'s> {
    schema: &'s Schema,
    strict: bool,
    found: RefCell<Found>,
}

#[derive(Default)]
struct Found {
    strict: Vec<String>,
    /// Length of all texts made for `strict`, also of those that were there already.
    strict_text: usize,
    /// See [`MAX_FILLED`].
    filled: usize,
    /// First wrong type; decoding goes on after it.
    first: Option<String>,
    /// An error of a type with its own decoder; decoding stops at it.
    fatal: Option<String>,
}

/// Where in the body the walk is.
enum Path<'p> {
    Root,
    Field { parent: &'p Path<'p>, owner: TypeId, field: &'p Field },
    Key { parent: &'p Path<'p>, key: &'p str },
    Index { parent: &'p Path<'p>, index: usize },
}

impl Path<'_> {
    /// `spec.containers[0].name`
    fn strict(&self, schema: &Schema, out: &mut String) {
        let (parent, name) = match self {
            Path::Root => return,
            Path::Index { parent, index } => {
                parent.strict(schema, out);
                out.push_str(&format!("[{index}]"));
                return;
            }
            Path::Field { parent, field, .. } => (parent, schema.field_name(field)),
            Path::Key { parent, key } => (parent, *key),
        };
        parent.strict(schema, out);
        if !out.is_empty() {
            out.push('.');
        }
        out.push_str(name);
    }

    /// The struct that holds the innermost field, and the fields down to it, without indexes and map keys.
    fn go(&self, schema: &Schema, names: &mut Vec<String>) -> Option<TypeId> {
        match self {
            Path::Root => None,
            Path::Key { parent, .. } | Path::Index { parent, .. } => parent.go(schema, names),
            Path::Field { parent, owner, field } => {
                parent.go(schema, names);
                let mut within = field.embedded;
                while let Some((embedded, _)) = within {
                    names.push(schema.go_name(embedded).to_owned());
                    within = schema.field(embedded, schema.field_name(field)).and_then(|inner| inner.embedded);
                }
                names.push(schema.field_name(field).to_owned());
                Some(*owner)
            }
        }
    }
}

impl Walk<'_> {
    fn strict_error(&self, what: &str, path: &Path<'_>, name: &str) {
        let is_full = |found: &Found| found.strict.len() >= MAX_STRICT_ERRORS || found.strict_text >= MAX_STRICT_TEXT;
        if !self.strict || is_full(&self.found.borrow()) {
            return;
        }
        let mut full = String::new();
        path.strict(self.schema, &mut full);
        if !full.is_empty() {
            full.push('.');
        }
        full.push_str(name);
        let text = format!("{what} {}", quote(&full));
        let mut found = self.found.borrow_mut();
        found.strict_text += text.len();
        if !found.strict.contains(&text) {
            found.strict.push(text);
        }
    }

    fn type_text(&self, path: &Path<'_>, found: &str, wanted: &str) -> String {
        let mut names = Vec::new();
        match path.go(self.schema, &mut names) {
            None => format!("json: cannot unmarshal {found} into Go value of type {wanted}"),
            Some(owner) => {
                let owner = self.schema.go_name(owner);
                format!(
                    "json: cannot unmarshal {found} into Go struct field {owner}.{} of type {wanted}",
                    names.join(".")
                )
            }
        }
    }

    fn save(&self, text: String) {
        self.found.borrow_mut().first.get_or_insert(text);
    }

    /// Counts what was written for an object that did not have it.
    fn filled<E: serde::de::Error>(&self, length: usize) -> Result<(), E> {
        let filled = self.found.borrow().filled + length;
        self.found.borrow_mut().filled = filled;
        if filled <= MAX_FILLED { Ok(()) } else { Err(self.fatal(TOO_LARGE.to_owned())) }
    }

    fn fatal<E: serde::de::Error>(&self, text: String) -> E {
        self.found.borrow_mut().fatal.get_or_insert(text);
        E::custom("wrong value")
    }
}

#[derive(Clone, Copy)]
struct Seed<'w, 's> {
    walk: &'w Walk<'s>,
    node: TypeId,
    path: &'w Path<'w>,
}

impl<'de> DeserializeSeed<'de> for Seed<'_, '_> {
    /// `Null` stands for Go's nil.
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<Value, D::Error> {
        match self.walk.schema.kind(self.node) {
            Kind::Any | Kind::Dynamic | Kind::Raw | Kind::Fields => Value::deserialize(source),
            Kind::SchemaOrBool | Kind::SchemaOrArray | Kind::SchemaOrStrings => {
                self.alternatives(Value::deserialize(source)?)
            }
            _ => source.deserialize_any(self),
        }
    }
}

impl Seed<'_, '_> {
    fn kind(&self) -> Kind {
        self.walk.schema.kind(self.node)
    }

    /// A JSON schema or what may stand for one. Upstream decodes these loosely: what is unknown below them is not reported.
    fn alternatives<E: serde::de::Error>(&self, value: Value) -> Result<Value, E> {
        let schema = self.walk.schema;
        let props = schema.node(self.node).item;
        let one = |value: Value| normalize(schema, props, value).map_err(|e| self.walk.fatal(e));
        match (self.kind(), value) {
            (_, Value::Null) => Ok(Value::Null),
            (_, value @ Value::Object(_)) => one(value),
            (Kind::SchemaOrBool, value @ Value::Bool(_)) => Ok(value),
            (Kind::SchemaOrBool, _) => Err(self.walk.fatal("boolean or JSON schema expected".to_owned())),
            (Kind::SchemaOrArray, Value::Array(items)) => items.into_iter().map(one).collect(),
            (Kind::SchemaOrStrings, Value::Array(items)) if items.iter().all(Value::is_string) => {
                Ok(Value::Array(items))
            }
            (_, other) => self.mismatch(super::decode::json_type(&other)),
        }
    }

    /// A value of another JSON type than the node wants. `found` is Go's name of the JSON type.
    fn mismatch<E: serde::de::Error>(&self, found: &str) -> Result<Value, E> {
        let fatal = |found, wanted| Err(self.walk.fatal(self.walk.type_text(self.path, found, wanted)));
        match self.kind() {
            Kind::Time | Kind::MicroTime => fatal(found.split(' ').next().unwrap_or(found), "string"),
            Kind::IntOrString => fatal(found, "int32"),
            Kind::Quantity => Err(self.walk.fatal(quantity::QuantityError::Format.to_string())),
            _ => {
                let wanted = self.walk.schema.go_type(self.node);
                let text = self.walk.type_text(self.path, found, &wanted);
                self.walk.save(text);
                Ok(Value::Null)
            }
        }
    }

    fn integer<E: serde::de::Error>(&self, number: i128) -> Result<Value, E> {
        let literal = || format!("number {number}");
        match self.kind() {
            Kind::Int32 | Kind::IntOrString => match i32::try_from(number) {
                Ok(n) => Ok(Value::from(n)),
                Err(_) => self.mismatch(&literal()),
            },
            Kind::Int64 => match i64::try_from(number) {
                Ok(n) => Ok(Value::from(n)),
                Err(_) => self.mismatch(&literal()),
            },
            Kind::Float64 => Ok(structural::plain_number(number as f64)),
            Kind::Quantity => self.quantity(&number.to_string()),
            _ => self.mismatch("number"),
        }
    }

    fn quantity<E: serde::de::Error>(&self, text: &str) -> Result<Value, E> {
        quantity::canonical(text).map(Value::String).map_err(|e| self.walk.fatal(e.to_string()))
    }

    /// Go's message names no field, and for a year out of range it would quote a text that the client has not sent.
    #[cold]
    fn time_error<E: serde::de::Error>(&self, text: &str, message: String) -> E {
        if !time::has_year_out_of_range(text) {
            return self.walk.fatal(message);
        }
        let mut field = String::new();
        self.path.strict(self.walk.schema, &mut field);
        self.walk.fatal(format!("{field}: Invalid value: {}: must be in the years 0000 to 9999 in UTC", quote(text)))
    }

    /// Scalars with a form of their own. Plain strings never come here.
    fn text<E: serde::de::Error>(&self, text: &str) -> Result<Value, E> {
        let own = |r: Result<String, String>| r.map(Value::String).map_err(|e| self.time_error(text, e));
        match self.kind() {
            Kind::String | Kind::IntOrString => Ok(Value::String(text.to_owned())),
            Kind::Time => own(time::canonical(text)),
            Kind::MicroTime => own(time::canonical_micro(text)),
            Kind::Quantity => self.quantity(text),
            Kind::Bytes => {
                match base64_error(text) {
                    None => return Ok(canonical_base64(text).into()),
                    Some(0) if text.contains(['\n', '\r']) => {
                        return self.text(&text.replace(['\n', '\r'], ""));
                    }
                    Some(at) => self.walk.save(format!("illegal base64 data at input byte {at}")),
                }
                Ok(Value::Null)
            }
            _ => self.mismatch("string"),
        }
    }

    /// Items and map values: Go decodes `null` there to the zero value.
    fn element<E: serde::de::Error>(&self, node: TypeId, value: Value) -> Result<Value, E> {
        if !value.is_null() {
            return Ok(value);
        }
        let value = zero(self.walk.schema, node);
        if value.is_object() {
            self.walk.filled(value.to_string().len())?;
        }
        Ok(value)
    }

    fn map<'de, A: MapAccess<'de>>(&self, mut access: A) -> Result<Value, A::Error> {
        let schema = self.walk.schema;
        let item = schema.node(self.node).item;
        let mut map = Map::new();
        while let Some(key) = access.next_key_seed(Key)? {
            let path = Path::Key { parent: self.path, key: &key };
            let value = access.next_value_seed(Seed { walk: self.walk, node: item, path: &path })?;
            let value = self.element(item, value)?;
            if map.contains_key(&key) {
                self.walk.strict_error("duplicate field", self.path, &key);
            }
            map.insert(key, value);
        }
        Ok(Value::Object(map))
    }

    fn structure<'de, A: MapAccess<'de>>(&self, mut access: A) -> Result<Value, A::Error> {
        let schema = self.walk.schema;
        let fields = schema.fields(self.node);
        let mut map = Map::new();
        let mut seen = 0u128;
        while let Some(key) = access.next_key_seed(FieldKey { schema, owner: self.node })? {
            let index = match key {
                Ok(index) => index,
                Err(unknown) => {
                    self.walk.strict_error("unknown field", self.path, &unknown);
                    access.next_value::<IgnoredAny>()?;
                    continue;
                }
            };
            let field = &fields[index];
            let name = schema.field_name(field);
            if seen & (1 << (index & 127)) != 0 {
                self.walk.strict_error("duplicate field", self.path, name);
            }
            seen |= 1 << (index & 127);
            let path = Path::Field { parent: self.path, owner: self.node, field };
            let value = access.next_value_seed(Seed { walk: self.walk, node: field.node, path: &path })?;
            // An empty list there is a request to reset it: `managed::update` must see it.
            let reset = name == "managedFields" && value.is_array();
            if !reset && unset(schema, field, &value) {
                map.remove(name);
            } else {
                map.insert(name.to_owned(), value);
            }
        }
        self.walk.filled(fill(schema, self.node, &mut map))?;
        Ok(Value::Object(map))
    }
}

/// Go would leave the field out, or write its zero value.
pub(super) fn unset(schema: &Schema, field: &Field, value: &Value) -> bool {
    if value.is_null() || field.pointer {
        return value.is_null();
    }
    if field.omit_empty && empty(schema.kind(field.node), value) {
        return true;
    }
    field.omit_zero && *value == zero(schema, field.node)
}

/// A default would apply: nothing was set, or what stands there is what Go cannot tell from nothing.
pub(super) fn is_zero(schema: &Schema, field: &Field, value: &Value) -> bool {
    value.is_null() || (!field.pointer && empty(schema.kind(field.node), value))
}

fn empty(kind: Kind, value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(b) => !b,
        Value::Number(n) => kind != Kind::IntOrString && n.as_f64() == Some(0.0),
        Value::String(s) => matches!(kind, Kind::String | Kind::Bytes) && s.is_empty(),
        Value::Array(items) => kind == Kind::List && items.is_empty(),
        Value::Object(map) => kind == Kind::Map && map.is_empty(),
    }
}

impl<'de> Visitor<'de> for Seed<'_, '_> {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.walk.schema.go_type(self.node))
    }

    fn visit_bool<E: serde::de::Error>(self, value: bool) -> Result<Value, E> {
        if self.kind() == Kind::Bool { Ok(Value::Bool(value)) } else { self.mismatch("bool") }
    }

    fn visit_i64<E: serde::de::Error>(self, value: i64) -> Result<Value, E> {
        self.integer(i128::from(value))
    }

    fn visit_u64<E: serde::de::Error>(self, value: u64) -> Result<Value, E> {
        self.integer(i128::from(value))
    }

    fn visit_f64<E: serde::de::Error>(self, value: f64) -> Result<Value, E> {
        match self.kind() {
            Kind::Float64 => Ok(structural::plain_number(value)),
            Kind::Quantity => self.quantity(&format!("{value}")),
            Kind::Int32 | Kind::Int64 | Kind::IntOrString => self.mismatch(&format!("number {value:?}")),
            _ => self.mismatch("number"),
        }
    }

    fn visit_str<E: serde::de::Error>(self, value: &str) -> Result<Value, E> {
        self.text(value)
    }

    fn visit_string<E: serde::de::Error>(self, value: String) -> Result<Value, E> {
        if self.kind() == Kind::String { Ok(Value::String(value)) } else { self.text(&value) }
    }

    fn visit_unit<E: serde::de::Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E: serde::de::Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, source: D) -> Result<Value, D::Error> {
        self.deserialize(source)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        if self.kind() != Kind::List {
            let result = self.mismatch("array")?;
            while access.next_element::<IgnoredAny>()?.is_some() {}
            return Ok(result);
        }
        let item = self.walk.schema.node(self.node).item;
        let mut items = Vec::with_capacity(access.size_hint().unwrap_or(0).min(1024));
        loop {
            let path = Path::Index { parent: self.path, index: items.len() };
            let Some(value) = access.next_element_seed(Seed { walk: self.walk, node: item, path: &path })? else {
                break;
            };
            let value = self.element(item, value)?;
            items.push(value);
        }
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        match self.kind() {
            Kind::Struct => self.structure(access),
            Kind::Map => self.map(access),
            _ => {
                let result = self.mismatch("object")?;
                while access.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
                Ok(result)
            }
        }
    }
}

#[cfg(test)]
#[path = "typed_tests.rs"]
mod tests;
