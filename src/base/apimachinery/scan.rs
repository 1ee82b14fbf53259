//! Reads JSON without parsing it: finds one member by skipping over the others. The bytes are our own canonical form, or a
//! decoder has accepted them, so no validation happens here; anything unexpected reads as absent.

use crate::selector::Lookup;
use std::borrow::Cow;

/// The value at `path` as raw JSON, e.g. `["metadata", "labels"]`.
pub fn find<'a>(json: &'a [u8], path: &[&str]) -> Option<&'a [u8]> {
    // Only the last value is read to its end.
    let mut at = 0;
    for key in path {
        at = Members::at(json, at)?.seek(key)?;
    }
    json.get(at..skip_value(json, at)?)
}

/// As [`find`] in a text, with `null` as absent.
pub fn find_str<'a>(json: &'a str, path: &[&str]) -> Option<&'a str> {
    let found = find(json.as_bytes(), path)?;
    let start = found.as_ptr().addr() - json.as_ptr().addr();
    json.get(start..start + found.len()).filter(|found| *found != "null")
}

/// The items of a list as raw JSON. Of an object, its names and values in turn.
pub fn items(json: &str) -> impl Iterator<Item = &str> {
    let (bytes, mut end) = (json.as_bytes(), 0);
    std::iter::from_fn(move || {
        let separator = skip_blank(bytes, end);
        bytes.get(separator).filter(|byte| b"[{,:".contains(*byte))?;
        let start = skip_blank(bytes, separator + 1);
        end = skip_value(bytes, start)?;
        json.get(start..end).filter(|item| !item.is_empty())
    })
}

/// The members of an object, with both name and value as raw JSON.
pub fn entries(json: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut parts = items(json);
    std::iter::from_fn(move || parts.next().zip(parts.next()))
}

/// The text of the scalar at `path`: a string's content, or a number's or boolean's digits.
pub fn text<'a>(json: &'a [u8], path: &[&str]) -> Option<Cow<'a, str>> {
    let raw = find(json, path)?;
    match raw.first()? {
        b'"' => unquote(raw),
        b'{' | b'[' | b'n' => None,
        _ => std::str::from_utf8(raw).ok().map(Cow::Borrowed),
    }
}

fn unquote(raw: &[u8]) -> Option<Cow<'_, str>> {
    let inner = raw.get(1..raw.len().checked_sub(1)?)?;
    if inner.contains(&b'\\') {
        return serde_json::from_slice::<String>(raw).ok().map(Cow::Owned);
    }
    std::str::from_utf8(inner).ok().map(Cow::Borrowed)
}

/// Name (raw, between its quotes) and raw value of each member of an object.
pub struct Members<'a> {
    json: &'a [u8],
    at: usize,
}

impl<'a> Members<'a> {
    /// None when `json` is no object.
    pub fn new(json: &'a [u8]) -> Option<Members<'a>> {
        Members::at(json, 0)
    }

    /// The members of the object at `key`, without a pass to find its end.
    pub fn of_member(json: &'a [u8], key: &str) -> Option<Members<'a>> {
        Members::at(json, Members::new(json)?.seek(key)?)
    }

    fn at(json: &'a [u8], at: usize) -> Option<Members<'a>> {
        let at = skip_blank(json, at);
        (json.get(at)? == &b'{').then_some(Members { json, at: at + 1 })
    }

    /// The index at which the value of a member begins.
    fn seek(mut self, key: &str) -> Option<usize> {
        loop {
            let (name, start) = self.name()?;
            if name == key.as_bytes() {
                return Some(start);
            }
            self.at = skip_value(self.json, start)?;
        }
    }

    /// The name of the next member, and the index at which its value begins.
    fn name(&self) -> Option<(&'a [u8], usize)> {
        let mut at = skip_blank(self.json, self.at);
        if self.json.get(at)? == &b',' {
            at = skip_blank(self.json, at + 1);
        }
        if self.json.get(at)? != &b'"' {
            return None;
        }
        let name_end = skip_string(self.json, at)?;
        let name = &self.json[at + 1..name_end - 1];
        at = skip_blank(self.json, name_end);
        if self.json.get(at)? != &b':' {
            return None;
        }
        Some((name, skip_blank(self.json, at + 1)))
    }
}

impl<'a> Iterator for Members<'a> {
    type Item = (&'a [u8], &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let (name, start) = self.name()?;
        self.at = skip_value(self.json, start)?;
        Some((name, &self.json[start..self.at]))
    }
}

fn skip_blank(json: &[u8], mut at: usize) -> usize {
    while matches!(json.get(at), Some(b' ' | b'\n' | b'\r' | b'\t')) {
        at += 1;
    }
    at
}

/// The index after the string that begins at `at`.
fn skip_string(json: &[u8], at: usize) -> Option<usize> {
    let mut at = at + 1;
    loop {
        at += json.get(at..)?.first_chunk().map_or(0, plain_prefix);
        match json.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

/// How many bytes come before the first quote or backslash, without a branch for each. Most strings are too short for `memchr`.
fn plain_prefix(bytes: &[u8; 16]) -> usize {
    const ONES: u128 = u128::MAX / 0xff;
    // The lowest bit that is set belongs to the first byte that is equal.
    let equal = |byte: u8| {
        let differing = u128::from_le_bytes(*bytes) ^ (ONES * u128::from(byte));
        differing.wrapping_sub(ONES) & !differing & (ONES << 7)
    };
    (equal(b'"') | equal(b'\\')).trailing_zeros() as usize / 8
}

/// The index after the value that begins at `at`.
pub fn skip_value(json: &[u8], at: usize) -> Option<usize> {
    match json.get(at)? {
        b'"' => skip_string(json, at),
        b'{' | b'[' => {
            let (mut depth, mut at) = (0usize, at);
            loop {
                match json.get(at)? {
                    b'"' => {
                        at = skip_string(json, at)?;
                        continue;
                    }
                    b'{' | b'[' => depth += 1,
                    b'}' | b']' => {
                        depth -= 1;
                        if depth == 0 {
                            return Some(at + 1);
                        }
                    }
                    _ => {}
                }
                at += 1;
            }
        }
        _ => {
            let rest = &json[at..];
            let length = rest
                .iter()
                .position(|c| matches!(c, b',' | b'}' | b']' | b' ' | b'\n' | b'\r' | b'\t'))
                .unwrap_or(rest.len());
            Some(at + length)
        }
    }
}

/// The raw JSON object of an object's labels. Label keys and values need no escapes, so they compare as bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct RawLabels<'a>(pub &'a [u8]);

impl<'a> RawLabels<'a> {
    /// The labels of a stored object.
    pub fn of(json: &'a [u8]) -> RawLabels<'a> {
        RawLabels(find(json, &["metadata", "labels"]).unwrap_or_default())
    }
}

impl Lookup for RawLabels<'_> {
    fn lookup(&self, key: &str) -> Option<&str> {
        plain(find(self.0, &[key])?)
    }

    fn all(&self, check: &mut dyn FnMut(&str, &str) -> bool) -> bool {
        let mut members = Members::new(self.0).into_iter().flatten();
        members.all(|(key, value)| match (std::str::from_utf8(key), plain(value)) {
            (Ok(key), Some(value)) => check(key, value),
            _ => true,
        })
    }
}

/// What stands between the quotes of a string without escapes.
fn plain(raw: &[u8]) -> Option<&str> {
    std::str::from_utf8(raw.get(1..raw.len().checked_sub(1)?)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const POD: &[u8] = br#"{"apiVersion":"v1","kind":"Pod","metadata":{"annotations":{"a":"{\"x\":\"}\"}"},"labels":{"app":"web","empty":""},"name":"p"},"spec":{"list":[1,{"a":"]"}],"nodeName":"n\"1","hostNetwork":true},"status":{"replicas":3}}"#;

    #[test]
    fn finds_without_parsing() {
        assert_eq!(text(POD, &["spec", "nodeName"]).unwrap(), "n\"1");
        assert_eq!(text(POD, &["spec", "hostNetwork"]).unwrap(), "true");
        assert_eq!(text(POD, &["status", "replicas"]).unwrap(), "3");
        assert_eq!(text(POD, &["status", "phase"]), None);
        assert_eq!(find(POD, &["spec", "list"]).unwrap(), br#"[1,{"a":"]"}]"#);
        let labels = RawLabels::of(POD);
        assert_eq!(labels.lookup("app"), Some("web"));
        assert_eq!(labels.lookup("empty"), Some(""));
        assert_eq!(labels.lookup("x"), None);
        let mut seen = Vec::new();
        assert!(labels.all(&mut |key, value| {
            seen.push(format!("{key}={value}"));
            true
        }));
        assert_eq!(seen, ["app=web", "empty="]);
        assert_eq!(RawLabels::of(b"{}").lookup("x"), None);
    }

    #[test]
    fn lists_and_objects_are_split_at_any_white_space() {
        let list = " [1\t, null\r\n,\"é,]\" , {\"a\":[]},[ ] ] ";
        assert_eq!(items(list).collect::<Vec<_>>(), ["1", "null", r#""é,]""#, r#"{"a":[]}"#, "[ ]"]);
        assert_eq!(["[ ]", "{}", "null", r#""[1]""#, ""].map(|json| items(json).count()), [0; 5]);
        let object = r#"{ "a" : null, "b":[2]}"#;
        assert_eq!(entries(object).collect::<Vec<_>>(), [(r#""a""#, "null"), (r#""b""#, "[2]")]);
        assert_eq!(["a", "b"].map(|name| find_str(object, &[name])), [None, Some("[2]")]);
    }

    #[test]
    fn a_string_ends_at_its_quote_wherever_its_escapes_are() {
        for (before, after) in (0..40).flat_map(|before| (0..40).map(move |after| (before, after))) {
            for special in ["", "\"", "\\", "\\\"", "\u{a2}#"] {
                let value = format!("{}{special}{}", "x".repeat(before), "!".repeat(after));
                let json = serde_json::json!({ "a": [value], "b": value, "c": "0123456789abcdef" }).to_string();
                assert_eq!(text(json.as_bytes(), &["b"]).unwrap(), value);
            }
        }
    }

    #[test]
    fn broken_input_reads_as_absent() {
        let end_of = |part: &[u8]| POD.windows(part.len()).position(|window| window == part).unwrap() + part.len();
        let (node_name, labels) = (br#""n\"1""#.as_slice(), br#"{"app":"web","empty":""}"#.as_slice());
        // A value is absent until its last byte is in the input.
        for end in 0..=POD.len() {
            let cut = &POD[..end];
            assert_eq!(find(cut, &["spec", "nodeName"]), (end >= end_of(node_name)).then_some(node_name), "{end}");
            assert_eq!(RawLabels::of(cut).lookup("app"), (end >= end_of(labels)).then_some("web"), "{end}");
        }
        for broken in [r#"["a"]"#, r#"{a:"b"}"#, r#"{"a" "b"}"#, r#"{"x":[1,"a":"b""#] {
            assert!(text(broken.as_bytes(), &["a"]).is_none(), "{broken}");
        }
    }
}
