//! A [`Node`] as a source for serde. Errors name line, key and what would do, and neither a type of the program nor a value.

use std::collections::HashSet;
use std::fmt::Display;

use coracle_apimachinery::redact::mark_key;
use serde::de::{self, DeserializeSeed, Deserializer, IntoDeserializer, MapAccess, SeqAccess, Unexpected, Visitor};
use serde_json::Value;

use super::node::{Content, Entry, Node};
use crate::text::Error;

impl de::Error for Error {
    fn custom<T: Display>(problem: T) -> Self {
        Error::new(problem.to_string())
    }

    /// Only types that take several forms get here, and what they expect is their own name.
    fn invalid_type(_: Unexpected<'_>, _: &dyn de::Expected) -> Self {
        Error::new("the value has the wrong type")
    }

    fn invalid_value(_: Unexpected<'_>, expected: &dyn de::Expected) -> Self {
        Error::new(format!("expected {expected}"))
    }

    fn unknown_variant(variant: &str, expected: &'static [&'static str]) -> Self {
        Error::new(format!("unknown value {variant:?}; expected one of {}", expected.join(", ")))
    }

    fn unknown_field(_: &str, expected: &'static [&'static str]) -> Self {
        Error::new(format!("unknown key; expected one of {}", expected.join(", ")))
    }

    fn missing_field(field: &'static str) -> Self {
        Error::new(format!("the key {field} is required"))
    }
}

impl Node {
    fn value(&self) -> Option<&Value> {
        match &self.content {
            Content::Scalar { value, .. } => Some(value),
            Content::Sequence(_) | Content::Mapping(_) => None,
        }
    }

    fn integer<T: TryFrom<i128> + Display>(&self, min: T, max: T) -> Result<T, Error> {
        let Some(Value::Number(number)) = self.value() else {
            return Err(self.expected("a whole number without quotes"));
        };
        let number = number.as_i128().and_then(|number| T::try_from(number).ok());
        number.ok_or_else(|| Error::new(format!("expected a whole number from {min} to {max}")))
    }

    /// The entries that count, in order.
    fn entries(&self) -> Result<Entries<'_>, Error> {
        let all = match &self.content {
            Content::Mapping(entries) => entries.as_slice(),
            _ if self.is_null() => &[],
            _ => return Err(self.expected("a mapping")),
        };
        let mut seen = HashSet::new();
        Ok(Entries { reversed: all.iter().rev().filter(|entry| seen.insert(entry.key.as_str())).collect() })
    }
}

macro_rules! integers {
    ($($method:ident $visit:ident $type:ty),*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.integer(<$type>::MIN, <$type>::MAX)?)
        }
    )*};
}

impl<'de> Deserializer<'de> for &Node {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match &self.content {
            Content::Scalar { value: Value::Null, .. } => visitor.visit_unit(),
            Content::Scalar { value: Value::Bool(value), .. } => visitor.visit_bool(*value),
            Content::Scalar { value: Value::Number(number), .. } => match (number.as_u64(), number.as_i64()) {
                (Some(number), _) => visitor.visit_u64(number),
                (None, Some(number)) => visitor.visit_i64(number),
                (None, None) => visitor.visit_f64(number.as_f64().unwrap_or_default()),
            },
            Content::Scalar { .. } => self.deserialize_str(visitor),
            Content::Sequence(_) => self.deserialize_seq(visitor),
            Content::Mapping(_) => self.deserialize_map(visitor),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let value = self.value().and_then(Value::as_bool);
        visitor.visit_bool(value.ok_or_else(|| self.expected("true or false without quotes"))?)
    }

    integers!(
        deserialize_i8 visit_i8 i8, deserialize_i16 visit_i16 i16, deserialize_i32 visit_i32 i32, deserialize_i64 visit_i64 i64,
        deserialize_u8 visit_u8 u8, deserialize_u16 visit_u16 u16, deserialize_u32 visit_u32 u32, deserialize_u64 visit_u64 u64
    );

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.text().or(self.is_null().then_some("")).ok_or_else(|| self.expected("a string"))?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items = match &self.content {
            Content::Sequence(items) => items.as_slice(),
            _ if self.is_null() => &[],
            _ => return Err(self.expected("a list")),
        };
        visitor.visit_seq(Items(items.iter().enumerate()))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(self.entries()?)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let mut entries = self.entries()?;
        // An unknown key stays, so that a strict type refuses it also without a value.
        entries.reversed.retain(|entry| !entry.value.is_null() || !fields.contains(&entry.key.as_str()));
        visitor.visit_map(entries)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let name = self.text().ok_or_else(|| self.expected(&format!("one of {}", variants.join(", "))))?;
        visitor.visit_enum(name.into_deserializer())
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    serde::forward_to_deserialize_any! { f32 f64 char bytes byte_buf unit unit_struct tuple tuple_struct identifier }
}

struct Items<'a>(std::iter::Enumerate<std::slice::Iter<'a, Node>>);

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some((index, item)) = self.0.next() else { return Ok(None) };
        seed.deserialize(item).map(Some).map_err(|error| error.at_line(item.line).below(&format!("[{index}]")))
    }
}

/// An entry is removed when its value has been read.
struct Entries<'a> {
    reversed: Vec<&'a Entry>,
}

impl<'de> MapAccess<'de> for Entries<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some(Entry { key, line, .. }) = self.reversed.last() else { return Ok(None) };
        let read: Result<_, Error> = seed.deserialize(key.as_str().into_deserializer());
        read.map(Some).map_err(|error| error.at_line(*line).below(&mark_key(key)))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        let Entry { key, value, .. } = self.reversed.pop().ok_or_else(|| Error::new("a value has no key"))?;
        seed.deserialize(value).map_err(|error| error.at_line(value.line).below(key))
    }
}
