//! Go's JSON decoder reads an unpaired surrogate, and each byte of invalid UTF-8, as U+FFFD. `serde_json` refuses both.
//!
//! Every reader of a request's body needs this, or the API would store what the audit log cannot show.

use serde::de::DeserializeOwned;

const REPLACEMENT: &[u8] = br"\ufffd";
const ESCAPE_LENGTH: usize = REPLACEMENT.len();

/// Decodes a document with Go's replacements.
///
/// # Errors
/// It is malformed in another way, or is no `T`.
pub fn from_slice<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    read(json, &|json| serde_json::from_slice(json))
}

/// Calls `parse`, and only after a syntax error again with the replacements.
pub(crate) fn read<T>(json: &[u8], parse: &dyn Fn(&[u8]) -> serde_json::Result<T>) -> serde_json::Result<T> {
    match parse(json) {
        Err(error) if error.is_syntax() => parse(&replaced(json).ok_or(error)?),
        result => result,
    }
}

/// `None` if there is nothing to replace. A replacement outside a string leaves the document malformed.
#[cold]
fn replaced(json: &[u8]) -> Option<Vec<u8>> {
    let mut copy = Vec::with_capacity(json.len());
    for chunk in json.utf8_chunks() {
        copy.extend_from_slice(chunk.valid().as_bytes());
        for _ in chunk.invalid() {
            copy.extend_from_slice("\u{fffd}".as_bytes());
        }
    }
    let mut at = 0;
    while at < copy.len() {
        if copy[at] != b'\\' {
            at += 1;
            continue;
        }
        match (code_unit(&copy, at), code_unit(&copy, at + ESCAPE_LENGTH)) {
            (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => at += 2 * ESCAPE_LENGTH,
            (Some(0xd800..=0xdfff), _) => {
                copy[at..at + ESCAPE_LENGTH].copy_from_slice(REPLACEMENT);
                at += ESCAPE_LENGTH;
            }
            // The escaped character may be another backslash.
            _ => at += 2,
        }
    }
    (copy != json).then_some(copy)
}

/// The value of an escape `\uXXXX` that starts at `at`.
fn code_unit(json: &[u8], at: usize) -> Option<u32> {
    let digits = json.get(at..at + ESCAPE_LENGTH)?.strip_prefix(br"\u")?;
    digits.iter().try_fold(0, |sum, digit| Some(sum * 16 + char::from(*digit).to_digit(16)?))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::builtin;
    use crate::decode::{Expected, FieldValidation, Format, decode};
    use crate::patch::{PatchKind, apply};

    #[test]
    fn strings_are_read_as_in_go() {
        let cases: [(&[u8], &str); 6] = [
            (br#""\ud800""#, "?"),
            (br#""\uDC00\ud800a""#, "??a"),
            (br#""\ud800\u0041\ud800\n""#, "?A?\n"),
            (br#""\ud800\ud83d\ude00""#, "?\u{1f600}"),
            (br#""\\ud800\\\ud800""#, r"\ud800\?"),
            (b"\"\xe2\x82a\xed\xa0\x80\xc3\xa4\"", "??a???\u{e4}"),
        ];
        for (json, expected) in cases {
            assert_eq!(from_slice::<String>(json).unwrap(), expected.replace('?', "\u{fffd}"));
        }
        let malformed: [&[u8]; 5] = [br#""\ud800\ud8""#, br#""\ud800\"#, br"[\ud800]", b"[\xff]", b"\"\\\xff\""];
        for json in malformed {
            assert!(from_slice::<Value>(json).is_err(), "{}", json.escape_ascii());
        }
    }

    #[test]
    fn objects_and_patches_may_have_unpaired_surrogates() {
        let schema = builtin();
        let node = schema.by_gvk("", "v1", "ConfigMap").unwrap();
        let expected = Expected { group: "", version: "v1", kind: "ConfigMap", node };
        let body = br#"{"\ud800": 1, "data": {"a": "\ud800"}}"#;
        let created = decode(schema, &expected, body, Format::Json, FieldValidation::Warn).unwrap();
        assert_eq!(created.warnings.len(), 1);
        for (kind, patch) in [
            (PatchKind::Json, r#"[{"op": "add", "path": "/data/b", "value": "\udc00"}]"#),
            (PatchKind::Merge, r#"{"data": {"b": "\udc00"}}"#),
            (PatchKind::Strategic, r#"{"data": {"b": "\udc00"}}"#),
        ] {
            let patched = apply(schema, node, kind, &created.value, patch.as_bytes(), FieldValidation::Strict).unwrap();
            assert_eq!(patched.value["data"], json!({"a": "\u{fffd}", "b": "\u{fffd}"}), "{kind:?}");
        }
    }
}
