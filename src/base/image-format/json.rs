//! Reads JSON by the rules of Go's `encoding/json`, so that an image means here what it means to containerd and to scanners.
//!
//! Field names match in any letter case. A repeated field is read again into the same value: the last string or list wins,
//! objects merge. `null` empties a list, map or option and leaves everything else as it is. Invalid UTF-8 is replaced.

use std::collections::BTreeMap;
use std::fmt;

use coracle_apimachinery::scan;
use serde::de::{Error as _, IgnoredAny, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Error, Result};

/// Items of one list. An empty object of three bytes becomes a structure a hundred times as large.
const MAX_ITEMS: usize = 1 << 16;

/// A value that JSON is read into.
pub trait Field {
    /// `json` is one valid value without surrounding white space.
    fn read(&mut self, json: &str) -> Result<()>;
}

/// Reads a document.
pub fn parse<T: Field + Default>(text: &[u8]) -> Result<T> {
    let mut value = T::default();
    let text = String::from_utf8_lossy(text);
    coracle_apimachinery::json::check(&text)?;
    value.read(text.trim_ascii())?;
    Ok(value)
}

/// Reads an object into the fields of a structure, whose names are given in lower case. Other members are ignored.
pub fn fields(json: &str, fields: &mut [(&str, &mut dyn Field)]) -> Result<()> {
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
    fn read(&mut self, json: &str) -> Result<()> {
        if !is_null(json) {
            *self = serde_json::from_str::<Text>(json)?.0;
        }
        Ok(())
    }
}

impl Field for i64 {
    fn read(&mut self, json: &str) -> Result<()> {
        *self = serde_json::from_str::<Option<i64>>(json)?.unwrap_or(*self);
        Ok(())
    }
}

impl Field for IgnoredAny {
    fn read(&mut self, _: &str) -> Result<()> {
        Ok(())
    }
}

impl<T: Field + Default> Field for Option<T> {
    fn read(&mut self, json: &str) -> Result<()> {
        if is_null(json) {
            *self = None;
            return Ok(());
        }
        self.get_or_insert_default().read(json)
    }
}

impl<T: Field + Default> Field for Vec<T> {
    fn read(&mut self, json: &str) -> Result<()> {
        require(json, '[', "a list")?;
        let items: Vec<&str> = scan::items(json).take(MAX_ITEMS + 1).collect();
        if items.len() > MAX_ITEMS {
            return Err(Error::custom(format_args!("more than {MAX_ITEMS} items")));
        }
        // Go reads a repeated list into the items that are there.
        self.resize_with(items.len(), T::default);
        self.iter_mut().zip(items).try_for_each(|(item, json)| item.read(json))
    }
}

impl<T: Field + Default> Field for BTreeMap<String, T> {
    fn read(&mut self, json: &str) -> Result<()> {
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

fn is_null(json: &str) -> bool {
    json == "null"
}

/// Parts of a document are read separately, so a position would not be one in the document.
fn without_position(error: &Error) -> String {
    let text = error.to_string();
    text.strip_suffix(&format!(" at line {} column {}", error.line(), error.column())).unwrap_or(&text).to_owned()
}

fn members(json: &str, visit: &mut dyn FnMut(String, &str) -> Result<()>) -> Result<()> {
    require(json, '{', "an object")?;
    scan::entries(json).try_for_each(|(key, value)| visit(serde_json::from_str::<Text>(key)?.0, value))
}

/// Accepts `null`, and a value that begins with `bracket`.
fn require(json: &str, bracket: char, expected: &'static str) -> Result<()> {
    if is_null(json) || json.starts_with(bracket) {
        return Ok(());
    }
    serde_json::Deserializer::from_str(json).deserialize_any(Mismatch(expected))
}

/// Refuses every value, with an error that names its type.
struct Mismatch(&'static str);

impl Visitor<'_> for Mismatch {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.0)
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
