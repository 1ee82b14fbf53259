//! The stored form of objects: canonical JSON in the storage version, without `metadata.resourceVersion`.
//!
//! Every value begins with the [`head`] of its kind (`{"apiVersion":..,"kind":..,"metadata":{`), so that the resource version, which
//! is the revision of the key, is spliced in at a known place without parsing.

use super::scan;
use bytes::{Bytes, BytesMut};
use coracle_apimachinery::budget;
use coracle_apimachinery::status::Status;
use coracle_store::KeyValue;
use serde_json::{Map, Value};

/// Bytes that most objects fit into.
const ENCODE_BUFFER: usize = 4096;
/// Room for `"resourceVersion":"18446744073709551615",`.
const VERSION_ROOM: usize = 42;

/// The bytes each stored value of a kind begins with, up to and including the brace that opens `metadata`.
pub fn head(api_version: &str, kind: &str) -> Bytes {
    format!("{{\"apiVersion\":\"{api_version}\",\"kind\":\"{kind}\",\"metadata\":{{").into()
}

/// The stored bytes of an object in its storage version.
///
/// # Errors
/// 500 when the object has no metadata (it always has).
pub fn encode(head: &[u8], object: &Value) -> Result<Bytes, Status> {
    let fields = object.as_object().ok_or_else(|| Status::internal("object is not a JSON object"))?;
    let metadata = fields.get("metadata").and_then(Value::as_object);
    let metadata = metadata.ok_or_else(|| Status::internal("object has no metadata"))?;
    budget::checkpoint();
    let mut out = Vec::with_capacity(ENCODE_BUFFER);
    out.extend_from_slice(head);
    write_members(&mut out, metadata, |key| key != "resourceVersion").map_err(Status::internal)?;
    write_members(&mut out, fields, |key| !matches!(key, "apiVersion" | "kind" | "metadata"))
        .map_err(Status::internal)?;
    Ok(out.into())
}

/// Adds members to the JSON object that is open in `out`, and closes it.
fn write_members(out: &mut Vec<u8>, members: &Map<String, Value>, keep: fn(&str) -> bool) -> serde_json::Result<()> {
    for (key, value) in members.iter().filter(|(key, _)| keep(key)) {
        if !out.ends_with(b"{") {
            out.push(b',');
        }
        write_text(out, key)?;
        out.push(b':');
        write_value(out, value)?;
    }
    out.push(b'}');
    Ok(())
}

/// Writes the same bytes as `serde_json`, which is slower because it looks up the escape of each byte of a text.
fn write_value(out: &mut Vec<u8>, value: &Value) -> serde_json::Result<()> {
    match value {
        Value::String(text) => write_text(out, text),
        Value::Object(members) => {
            out.push(b'{');
            write_members(out, members, |_| true)
        }
        Value::Array(items) => {
            out.push(b'[');
            for (index, item) in items.iter().enumerate() {
                if index > 0 {
                    out.push(b',');
                }
                write_value(out, item)?;
            }
            out.push(b']');
            Ok(())
        }
        scalar => serde_json::to_writer(out, scalar),
    }
}

fn write_text(out: &mut Vec<u8>, text: &str) -> serde_json::Result<()> {
    if needs_escape(text.as_bytes()) {
        return serde_json::to_writer(out, text);
    }
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
    Ok(())
}

/// Whether there is a quote, a backslash or a control character. It checks eight bytes at a time.
fn needs_escape(text: &[u8]) -> bool {
    const ONES: u64 = u64::MAX / 0xff;
    let has_special = |word: &[u8; 8]| {
        let word = u64::from_ne_bytes(*word);
        let below = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word & (ONES << 7);
        let equal = |byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
        (below(word, 0x20) | equal(b'"') | equal(b'\\')) != 0
    };
    match text.last_chunk() {
        Some(last) => has_special(last) || text.as_chunks().0.iter().any(has_special),
        None => text.iter().any(|byte| matches!(byte, ..0x20 | b'"' | b'\\')),
    }
}

fn put_version(out: &mut BytesMut, revision: u64, tail: &[u8]) {
    out.extend_from_slice(b"\"resourceVersion\":\"");
    put_number(out, revision);
    out.extend_from_slice(if tail.first() == Some(&b'}') { b"\"" } else { b"\"," });
    out.extend_from_slice(tail);
}

fn put_number(out: &mut BytesMut, number: u64) {
    let mut digits = [0u8; 20];
    let mut at = digits.len();
    let mut rest = number;
    loop {
        at -= 1;
        // The remainder of a division by ten fits.
        digits[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    out.extend_from_slice(&digits[at..]);
}

/// Appends the object with its resource version. False when the value was written under another storage version (it does not begin
/// with `head`) and must be parsed and converted instead.
pub fn splice(head: &[u8], value: &[u8], revision: u64, out: &mut BytesMut) -> bool {
    let Some(tail) = value.strip_prefix(head) else { return false };
    out.reserve(value.len() + VERSION_ROOM);
    out.extend_from_slice(head);
    put_version(out, revision, tail);
    true
}

/// As [`splice`], without `apiVersion` and `kind`: the form of items in lists of built-in kinds.
pub fn splice_item(head: &[u8], value: &[u8], revision: u64, out: &mut BytesMut) -> bool {
    let Some(tail) = value.strip_prefix(head) else { return false };
    out.reserve(value.len() + VERSION_ROOM);
    out.extend_from_slice(b"{\"metadata\":{");
    put_version(out, revision, tail);
    true
}

/// As [`splice`], of the metadata alone: a `PartialObjectMetadata` of this version of `meta.k8s.io`, or without `apiVersion`
/// and `kind` for none.
pub fn splice_metadata(
    head: &[u8],
    value: &[u8],
    revision: u64,
    meta_version: Option<&str>,
    out: &mut BytesMut,
) -> bool {
    // The head ends with the brace that opens the metadata.
    let end = value.starts_with(head).then(|| scan::skip_value(value, head.len() - 1)).flatten();
    let Some(metadata) = end.and_then(|end| value.get(head.len()..end)) else { return false };
    out.reserve(metadata.len() + VERSION_ROOM + 96);
    out.extend_from_slice(b"{");
    if let Some(meta_version) = meta_version {
        out.extend_from_slice(b"\"apiVersion\":\"meta.k8s.io/");
        out.extend_from_slice(meta_version.as_bytes());
        out.extend_from_slice(b"\",\"kind\":\"PartialObjectMetadata\",");
    }
    out.extend_from_slice(b"\"metadata\":{");
    put_version(out, revision, metadata);
    out.extend_from_slice(b"}");
    true
}

/// The object of a stored value, in its storage version, with its resource version.
///
/// # Errors
/// 500 when the bytes are not what this program writes.
pub fn decode(value: &[u8], revision: u64) -> Result<Value, Status> {
    let mut object: Value = coracle_apimachinery::json::from_slice(value).map_err(Status::internal)?;
    set_revision(&mut object, revision);
    Ok(object)
}

/// As [`decode`], of a key and its value.
///
/// # Errors
/// As [`decode`].
pub fn decode_kv(kv: &KeyValue) -> Result<Value, Status> {
    decode(&kv.value, kv.mod_revision)
}

/// Sets `metadata.resourceVersion`.
pub fn set_revision(object: &mut Value, revision: u64) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.insert("resourceVersion".to_owned(), Value::String(revision.to_string()));
    }
}

/// A string of the metadata; empty when absent.
pub fn meta<'a>(object: &'a Value, key: &str) -> &'a str {
    object.get("metadata").and_then(|m| m.get(key)).and_then(Value::as_str).unwrap_or_default()
}

/// The metadata, made if it is not there.
pub fn metadata_mut(object: &mut Value) -> &mut Map<String, Value> {
    if !object.is_object() {
        *object = Value::Object(Map::new());
    }
    if !object["metadata"].is_object() {
        object["metadata"] = Value::Object(Map::new());
    }
    match object.get_mut("metadata") {
        Some(Value::Object(map)) => map,
        // Made an object above.
        _ => unreachable!(),
    }
}

/// The finalizers of an object.
pub fn finalizers(object: &Value) -> Vec<&str> {
    let list = object["metadata"].get("finalizers").and_then(Value::as_array);
    list.into_iter().flatten().filter_map(Value::as_str).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn values_are_written_as_serde_json_writes_them() {
        let mut values = vec![json!({ "": {}, "{": ["{", [], {}, null, true, -1, 1.5e300, { "a": "{", "b": [[0]] }] })];
        for character in ('\0'..='\u{ff}').chain(['\u{2028}', '\u{1f600}']) {
            for (before, after) in [(0, 0), (3, 3), (0, 7), (7, 0), (0, 20), (8, 12), (15, 8), (17, 1)] {
                let text = format!("{}{character}{}", "a".repeat(before), "b".repeat(after));
                values.push(json!({ &text: text }));
            }
        }
        for value in values {
            let mut out = Vec::new();
            write_value(&mut out, &value).unwrap();
            assert_eq!(String::from_utf8(out).unwrap(), value.to_string());
        }
    }

    #[test]
    fn the_version_is_spliced_into_what_was_stored() {
        let configmaps = &head("v1", "ConfigMap");
        let object = json!({ "apiVersion": "v1", "kind": "ConfigMap", "data": { "a": "b" },
            "metadata": { "name": "c", "resourceVersion": "7", "uid": "u" } });
        let stored = encode(configmaps, &object).unwrap();
        assert_eq!(
            stored,
            r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"c","uid":"u"},"data":{"a":"b"}}"#
        );
        let mut out = BytesMut::new();
        assert!(splice(configmaps, &stored, 1_234_567_890, &mut out));
        let read: Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(read, decode(&stored, 1_234_567_890).unwrap());
        out.clear();
        assert!(splice_item(configmaps, &stored, 0, &mut out));
        assert_eq!(out, r#"{"metadata":{"resourceVersion":"0","name":"c","uid":"u"},"data":{"a":"b"}}"#);
        assert!(!splice(&head("v1", "Endpoints"), &stored, 1, &mut out));
        out.clear();
        assert!(splice_metadata(configmaps, &stored, 7, Some("v1"), &mut out));
        assert_eq!(
            out,
            r#"{"apiVersion":"meta.k8s.io/v1","kind":"PartialObjectMetadata","metadata":{"resourceVersion":"7","name":"c","uid":"u"}}"#
        );
        assert!(!splice_metadata(&head("v1", "Endpoints"), &stored, 1, None, &mut out));
    }
}
