//! Reads JSON by the rules of Go's `encoding/json`, so that an image means here what it means to containerd and to scanners.
//!
//! Field names match in any letter case. A repeated field is read again into the same value: the last string or list wins,
//! objects merge. `null` empties a list, map or option and leaves everything else as it is. Invalid UTF-8 is replaced.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use serde_json::{Error, Result};

/// Items of one list. An empty object of three bytes becomes a structure a hundred times as large.
const MAX_ITEMS: usize = 1 << 16;

/// A value that JSON is read into.
pub trait Field {
    fn read(&mut self, json: &RawValue) -> Result<()>;
}

/// Reads a document.
pub fn parse<T: Field + Default>(text: &[u8]) -> Result<T> {
    let mut value = T::default();
    value.read(serde_json::from_str(&String::from_utf8_lossy(text))?)?;
    Ok(value)
}

/// Reads an object into the fields of a structure, whose names are given in lower case. Other members are ignored.
pub fn fields(json: &RawValue, fields: &mut [(&str, &mut dyn Field)]) -> Result<()> {
    members(json, &mut |key, value| {
        // Unicode's case folding maps the long s and the Kelvin sign to ASCII letters.
        let key = key.replace('\u{17f}', "s").replace('\u{212a}', "k");
        let Some((name, field)) = fields.iter_mut().find(|(name, _)| name.eq_ignore_ascii_case(&key)) else {
            return Ok(());
        };
        field.read(value).map_err(|error| Error::custom(format_args!("{name}: {}", without_position(&error))))
    })
}

impl Field for String {
    fn read(&mut self, json: &RawValue) -> Result<()> {
        if !is_null(json) {
            *self = Text::deserialize(json)?.0;
        }
        Ok(())
    }
}

impl Field for i64 {
    fn read(&mut self, json: &RawValue) -> Result<()> {
        *self = Option::deserialize(json)?.unwrap_or(*self);
        Ok(())
    }
}

impl Field for IgnoredAny {
    fn read(&mut self, _: &RawValue) -> Result<()> {
        Ok(())
    }
}

impl<T: Field + Default> Field for Option<T> {
    fn read(&mut self, json: &RawValue) -> Result<()> {
        if is_null(json) {
            *self = None;
            return Ok(());
        }
        self.get_or_insert_default().read(json)
    }
}

impl<T: Field + Default> Field for Vec<T> {
    fn read(&mut self, json: &RawValue) -> Result<()> {
        let items = if is_null(json) { Vec::new() } else { json.deserialize_seq(Items)? };
        // Go reads a repeated list into the items that are there.
        self.resize_with(items.len(), T::default);
        self.iter_mut().zip(items).try_for_each(|(item, json)| item.read(json))
    }
}

impl<T: Field + Default> Field for BTreeMap<String, T> {
    fn read(&mut self, json: &RawValue) -> Result<()> {
        if is_null(json) {
            self.clear();
        }
        members(json, &mut |key, json| {
            let mut value = T::default();
            value.read(json)?;
            self.insert(key, value);
            Ok(())
        })
    }
}

fn is_null(json: &RawValue) -> bool {
    json.get() == "null"
}

/// Parts of a document are read separately, so a position would not be one in the document.
fn without_position(error: &Error) -> String {
    let text = error.to_string();
    text.strip_suffix(&format!(" at line {} column {}", error.line(), error.column())).unwrap_or(&text).to_owned()
}

fn members(json: &RawValue, visit: &mut dyn FnMut(String, &RawValue) -> Result<()>) -> Result<()> {
    if is_null(json) { Ok(()) } else { json.deserialize_map(Members(visit)) }
}

struct Members<'a>(&'a mut dyn FnMut(String, &RawValue) -> Result<()>);

impl<'de> Visitor<'de> for Members<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> std::result::Result<(), A::Error> {
        while let Some((Text(key), value)) = map.next_entry::<Text, &RawValue>()? {
            (self.0)(key, value).map_err(|error| A::Error::custom(without_position(&error)))?;
        }
        Ok(())
    }
}

struct Items;

impl<'de> Visitor<'de> for Items {
    type Value = Vec<&'de RawValue>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> std::result::Result<Self::Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element()? {
            if items.len() == MAX_ITEMS {
                return Err(A::Error::custom(format_args!("more than {MAX_ITEMS} items")));
            }
            items.push(item);
        }
        Ok(items)
    }
}

/// A string read as bytes, for which serde_json accepts unpaired surrogates.
struct Text(String);

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        deserializer.deserialize_bytes(Text(String::new()))
    }
}

impl Visitor<'_> for Text {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> std::result::Result<Self, E> {
        // The document is valid UTF-8, so what is invalid here is a surrogate, whose three bytes start with 0xed.
        let mut text = self.0;
        for chunk in bytes.utf8_chunks() {
            text.push_str(chunk.valid());
            if chunk.invalid().first() == Some(&0xed) {
                text.push(char::REPLACEMENT_CHARACTER);
            }
        }
        Ok(Self(text))
    }
}
