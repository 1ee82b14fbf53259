//! JSON documents: access to members, the shape that determines the cost of decoding, and decoding of documents that
//! nest too deep for `serde_json` or hold values that Rust's types refuse.

mod adapt;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::de::StrRead;
use serde_json::{Deserializer, Map, Value};

pub use self::adapt::{canonical_base64, has_substitutes, restore_times};
use crate::scan;

/// Levels that `serde_json` decodes.
pub const DECODER_DEPTH: usize = 127;
/// Levels that [`from_slice`] decodes; it reads what lies deeper as `null`, so that no recursion over a value exhausts the stack.
pub const READ_DEPTH: usize = 256;
/// Non-empty objects and lists in a request or a stored object. Each takes up to 640 bytes when decoded, but as few as two in JSON.
/// A patch holds about four copies; the largest object that can be stored has room for this many of 24 bytes.
pub const CONTAINERS_MAX: usize = 65_536;

/// The string member `key` of an object; empty if it is missing or has another type.
pub fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object[key].as_str().unwrap_or_default()
}

/// The string at a JSON pointer; empty if it is missing or has another type.
pub fn text_at<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// The items of a list; none for any other value.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// What a document is made of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shape {
    /// Levels of objects and lists; `{}` has one.
    pub depth: usize,
    /// Objects and lists that are not empty.
    pub containers: usize,
}

impl Shape {
    /// As [`Shape::of`], but it may overstate a depth or a number of containers of at most `harmless`. Counting all brackets is
    /// much faster than telling them from those in strings.
    pub fn at_most(json: &[u8], harmless: usize) -> Shape {
        let brackets = memchr::memchr_iter(b'{', json).count() + memchr::memchr_iter(b'[', json).count();
        if brackets <= harmless { Shape { depth: brackets, containers: brackets } } else { Shape::of(json) }
    }

    /// Measures a document without decoding it. Of malformed JSON, measures at least the part that a decoder would read.
    pub fn of(json: &[u8]) -> Shape {
        let (mut shape, mut depth, mut at) = (Shape::default(), 0_usize, 0);
        while let Some(byte) = json.get(at) {
            at += 1;
            match byte {
                b'"' => at = end_of_string(json, at),
                b'{' | b'[' => {
                    depth += 1;
                    shape.depth = shape.depth.max(depth);
                    let next = json[at..].trim_ascii_start().first();
                    shape.containers += usize::from(!matches!(next, Some(b'}' | b']')));
                }
                b'}' | b']' => depth = depth.saturating_sub(1),
                _ => {}
            }
        }
        shape
    }
}

/// Whether a text has at most `values_max` keys and values, and at most [`CONTAINERS_MAX`]. Decodes nothing.
pub fn is_within(json: &[u8], values_max: usize) -> bool {
    let (mut values, mut at) = (0, 0);
    // Numbers, booleans and null count at their last byte.
    let is_bare = |byte: &u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
    while let Some(byte) = json.get(at) {
        at += 1;
        values += usize::from(b"\"{[".contains(byte) || is_bare(byte) && !json.get(at).is_some_and(is_bare));
        if *byte == b'"' {
            at = end_of_string(json, at);
        }
    }
    values <= values_max && Shape::of(json).containers <= CONTAINERS_MAX
}

/// The position after the closing quote of the string whose content starts at `at`.
pub fn end_of_string(json: &[u8], mut at: usize) -> usize {
    while let Some(found) = json.get(at..).and_then(|rest| memchr::memchr2(b'"', b'\\', rest)) {
        if json[at + found] == b'"' {
            return at + found + 1;
        }
        at += found + 2;
    }
    json.len()
}

/// Decodes stored objects and responses that contain them. Earlier versions stored objects deeper than [`DECODER_DEPTH`], and lists
/// add levels; both must stay readable. Not for requests: each level beyond the decoder's takes another pass.
/// Values that the API accepts and `T` cannot hold are replaced, as the module `adapt` lists.
///
/// # Errors
/// The document is malformed, or is no `T`.
pub fn from_slice<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    // Room for a short document would not be worth its cost on every decode.
    if json.len() > 64 << 10 {
        crate::budget::allow_input(json.len());
    }
    // One check of the encoding costs less than one for each string.
    let text = std::str::from_utf8(json).map_err(<serde_json::Error as serde::de::Error>::custom)?;
    decode(Deserializer::from_str(text)).or_else(|error| {
        let shape = Shape::of(json);
        if shape.depth > DECODER_DEPTH {
            check(text)?;
            return from_value(&by_level(text, READ_DEPTH)?);
        }
        if !error.is_data() || shape.containers > CONTAINERS_MAX {
            return Err(error);
        }
        decode_adapted(serde_json::from_str(text)?, error)
    })
}

#[cold]
fn decode_adapted<T: DeserializeOwned>(mut document: Value, mut error: serde_json::Error) -> serde_json::Result<T> {
    for stage in adapt::STAGES {
        if stage(&mut document) {
            match decode_value(&document) {
                Err(remaining) => error = remaining,
                decoded => return decoded,
            }
        }
    }
    Err(error)
}

/// For `deserialize_with` on a scalar that the API validates less than its Rust type does. A value that does not fit is absent.
///
/// # Errors
/// The document is malformed.
pub fn if_valid<'de, D: serde::Deserializer<'de>, T: DeserializeOwned>(source: D) -> Result<Option<T>, D::Error> {
    Ok(T::deserialize(Value::deserialize(source)?).ok())
}

/// Checks the syntax, at any depth, so that [`scan`] can read the text.
///
/// # Errors
/// It is malformed.
pub fn check(text: &str) -> serde_json::Result<()> {
    serde_json::from_str(text).map(|IgnoredAny| ())
}

/// Decodes a value through its text, with the decoder of [`from_slice`]. `serde_json::from_value` would compile a second one.
///
/// # Errors
/// The value is no `T`.
pub fn from_value<T: DeserializeOwned>(value: &Value) -> serde_json::Result<T> {
    decode_value(value).or_else(|error| decode_adapted(value.clone(), error))
}

fn decode_value<T: DeserializeOwned>(value: &Value) -> serde_json::Result<T> {
    let text = serde_json::to_string(value)?;
    let mut deserializer = Deserializer::from_str(&text);
    // The depth of a value was limited when it was read.
    deserializer.disable_recursion_limit();
    decode(deserializer)
}

#[inline(never)]
fn decode<T: DeserializeOwned>(mut deserializer: Deserializer<StrRead<'_>>) -> serde_json::Result<T> {
    crate::budget::checkpoint();
    let decoded = T::deserialize(&mut deserializer)?;
    deserializer.end()?;
    Ok(decoded)
}

/// Decodes JSON that a request carries inside a string, where the check of its body does not see it.
///
/// # Errors
/// It is malformed, is no `T`, or exceeds [`CONTAINERS_MAX`].
pub fn from_embedded<T: DeserializeOwned>(text: &str) -> serde_json::Result<T> {
    if text.len() > CONTAINERS_MAX && Shape::of(text.as_bytes()).containers > CONTAINERS_MAX {
        return Err(serde::de::Error::custom(format!("more than {CONTAINERS_MAX} non-empty objects and lists")));
    }
    serde_json::from_str(text)
}

/// Splits off outer levels until the decoder can take the rest. Raw values are skipped without recursion, at any depth.
fn by_level(text: &str, levels: usize) -> serde_json::Result<Value> {
    if Shape::of(text.as_bytes()).depth <= DECODER_DEPTH.min(levels) {
        return serde_json::from_str(text);
    }
    if levels == 0 {
        return Ok(Value::Null);
    }
    if text.trim_start().starts_with('[') {
        return scan::items(text).map(|item| by_level(item, levels - 1)).collect();
    }
    let mut map = Map::new();
    for (key, member) in scan::entries(text) {
        map.insert(serde_json::from_str(key)?, by_level(member, levels - 1)?);
    }
    Ok(Value::Object(map))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shape_is_overstated_only_while_that_is_harmless() {
        let json = br#"{"a":[[1],{}],"b":"[{"}"#;
        assert_eq!(Shape::at_most(json, 6), Shape { depth: 6, containers: 6 });
        assert_eq!(Shape::at_most(json, 5), Shape { depth: 3, containers: 3 });
    }

    fn nested(levels: usize, core: &str) -> String {
        r#"{"a":["#.repeat(levels / 2) + core + &"]}".repeat(levels / 2)
    }

    #[test]
    fn a_large_stored_object_adds_to_the_budget_of_its_reader() {
        use crate::budget::{Budget, count};
        let fits = |length| {
            let json = format!("{:?}", "x".repeat(length));
            Budget::OBJECT.run(|| from_slice::<Value>(json.as_bytes()).map(|_| count(150 << 20)).unwrap()).is_ok()
        };
        assert_eq!([fits(100), fits(1 << 20)], [false, true]);
    }

    #[test]
    fn brackets_in_strings_and_empty_containers_do_not_count() {
        let shape = Shape::of(br#"{"a\"{": "[[\\", "b": [{ }, [], [1]]}"#);
        assert_eq!(shape, Shape { depth: 3, containers: 3 });
        assert_eq!(Shape::of(br#"]]["\"#), Shape { depth: 1, containers: 1 });
    }

    /// Fails when any dependency enables `raw_value` or `arbitrary_precision` of `serde_json`.
    #[test]
    fn no_key_changes_how_a_document_is_decoded() {
        for key in ["$serde_json::private::RawValue", "$serde_json::private::Number"] {
            let text = format!(r#"{{"{key}":"1"}}"#);
            assert_eq!(from_slice::<Value>(text.as_bytes()).unwrap().to_string(), text);
        }
    }

    #[test]
    fn embedded_documents_have_the_limit_of_requests() {
        let read = |lists: usize| from_embedded::<Value>(&format!("[{}0]", "[0],".repeat(lists - 1)));
        assert!(read(CONTAINERS_MAX).is_ok());
        assert!(read(CONTAINERS_MAX + 1).unwrap_err().to_string().contains("more than 65536"));
    }

    #[test]
    fn deep_documents_are_read_whole_up_to_the_limit_and_cut_beyond_it() {
        let read = |text: &str| from_slice::<Value>(text.as_bytes()).map(|value| value.to_string());
        for levels in [126, 128, READ_DEPTH] {
            assert_eq!(read(&nested(levels, "7")).unwrap(), nested(levels, "7"));
        }
        for levels in [READ_DEPTH + 2, 2000] {
            assert_eq!(read(&nested(levels, "7")).unwrap(), nested(READ_DEPTH, "null"));
        }
        assert!(read(&nested(200, "x")).is_err());
    }
}
