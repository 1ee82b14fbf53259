//! Removes secrets from free text: the values that are known to be secret, and all that [`redact`] finds.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use coracle_apimachinery::redact;
use coracle_common::findings::Reference;
use serde_json::Value;

/// Bytes of the shortest value that is searched for; the index is keyed by as many.
const MIN_SECRET: usize = 4;
/// A shorter value is hidden only as a whole word, because it also occurs in other words.
const MIN_UNIQUE: usize = 8;
/// Bytes of all values together.
const MAX_KNOWN: usize = 16 << 20;
/// A longer value is stored in pieces of about this many bytes, which bounds the time of a comparison.
const PIECE: usize = 128;
/// Lookups at one position of a text. What still begins like a secret after as many is hidden.
const MAX_LOOKUPS: usize = 16;
const BUCKETS: usize = 1 << 16;

/// The secret values of a machine and its cluster.
pub(super) struct Scrubber {
    /// By a hash of their first bytes, so that the time for a text does not grow with their number.
    known: Vec<BTreeSet<Vec<u8>>>,
    size: usize,
}

impl Default for Scrubber {
    fn default() -> Self {
        Self { known: vec![BTreeSet::new(); BUCKETS], size: 0 }
    }
}

impl Scrubber {
    /// Adds a value, in the forms in which logs and messages quote it.
    pub fn learn(&mut self, secret: &str) {
        let secret = secret.trim();
        if secret.len() < MIN_SECRET {
            return;
        }
        let unquoted = |quoted: String| quoted[1..quoted.len() - 1].to_owned();
        let (debug, json) = (unquoted(format!("{secret:?}")), unquoted(Value::from(secret).to_string()));
        let twice = unquoted(Value::from(debug.as_str()).to_string());
        let encoded = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        };
        let forms = [debug, json, twice, secret.bytes().map(encoded).collect(), STANDARD_NO_PAD.encode(secret)];
        let lines = secret.lines().map(str::trim).filter(|line| line.len() >= 2 * MIN_UNIQUE);
        for form in lines.chain([secret]).map(str::to_owned).chain(forms) {
            let (mut done, last) = (0, form.floor_char_boundary(form.len().saturating_sub(PIECE)));
            while done < form.len() && !self.is_full() {
                let start = done.min(last);
                done = form.ceil_char_boundary((done + PIECE).min(form.len()));
                let piece = &form.as_bytes()[start..done];
                if self.known[bucket(piece)].insert(piece.to_vec()) {
                    self.size += piece.len();
                }
            }
        }
    }

    /// Whether further values are ignored.
    pub fn is_full(&self) -> bool {
        self.size >= MAX_KNOWN
    }

    /// Scrubs a text in which each line is a message.
    pub fn scrub(&self, text: &str) -> String {
        let (mut values, mut start) = (Vec::new(), 0);
        for line in text.split('\n') {
            values.extend(redact::values(line).into_iter().map(|value| start + value.start..start + value.end));
            start += line.len() + 1;
        }
        self.hide(text, values)
    }

    fn hide(&self, text: &str, mut secrets: Vec<Range<usize>>) -> String {
        secrets.extend(redact::credentials(text));
        self.find_known(text, &mut secrets);
        redact::replace(text, secrets)
    }

    /// Scrubs each string, so that the document stays valid.
    pub fn scrub_json(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.hide(text, redact::values(text)),
            Value::Array(items) => items.iter_mut().for_each(|item| self.scrub_json(item)),
            Value::Object(members) => {
                for (key, member) in members {
                    hide_invalid_reference(key, member);
                    self.scrub_json(member);
                }
            }
            _ => {}
        }
    }

    fn find_known(&self, text: &str, secrets: &mut Vec<Range<usize>>) {
        for start in 0..text.len().saturating_sub(MIN_SECRET - 1) {
            secrets.extend(self.end_of_known(text, start).map(|end| start..end));
        }
    }

    /// The end of the longest known value at `start`.
    fn end_of_known(&self, text: &str, start: usize) -> Option<usize> {
        let bytes = text.as_bytes();
        let is_in_word = |position: usize| bytes.get(position).is_some_and(u8::is_ascii_alphanumeric);
        let mut rest = &bytes[start..];
        let known = &self.known[bucket(rest)];
        for _ in 0..MAX_LOOKUPS {
            // Any value that `rest` begins with is also a prefix of its predecessor.
            let before = known.range::<[u8], _>((Bound::Unbounded, Bound::Included(rest))).next_back()?;
            let mut common = before.iter().zip(rest).take_while(|(one, other)| one == other).count();
            if common == before.len() {
                if common >= MIN_UNIQUE || !(is_in_word(start.wrapping_sub(1)) || is_in_word(start + common)) {
                    return Some(start + common);
                }
                common -= 1;
            }
            if common < MIN_SECRET {
                return None;
            }
            rest = &rest[..common];
        }
        Some(text.ceil_char_boundary(start + rest.len()))
    }
}

/// The API validates neither a container's image nor every name that a finding relates to. An invalid one may contain a password.
fn hide_invalid_reference(key: &str, member: &mut Value) {
    let is_invalid_image = |image: &str| !image.is_empty() && coracle_image_format::Reference::parse(image).is_err();
    if key == "image" && member.as_str().is_some_and(is_invalid_image) {
        *member = redact::HIDDEN.into();
    } else if key == "related" {
        let field = |name: &str| member[name].as_str().unwrap_or_default();
        if Reference::new(field("apiVersion"), "", "", field("name")).has_invalid_name() {
            member["name"] = redact::HIDDEN.into();
        }
    }
}

fn bucket(bytes: &[u8]) -> usize {
    let first = bytes.first_chunk().map_or(0, |first| u32::from_le_bytes(*first));
    (first.wrapping_mul(0x9e37_79b1) >> 16) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_values_are_hidden_however_they_are_quoted() {
        let mut scrubber = Scrubber::default();
        ["say \"open\" é/1\n", "open", "abc", "overlap-one", "one-overlap"]
            .iter()
            .for_each(|value| scrubber.learn(value));
        for (text, expected) in [
            ("a say \"open\" é/1 b", "a <hidden> b"),
            (r#"x="say \"open\" é/1""#, r#"x="<hidden>""#),
            ("/say%20%22open%22%20%C3%A9%2F1/", "/<hidden>/"),
            ("b3ZlcmxhcC1vbmU=", "<hidden>="),
            ("open, opened, abc", "<hidden>, opened, abc"),
            ("xoverlap-one-overlapx", "x<hidden>x"),
        ] {
            assert_eq!(scrubber.scrub(text), expected);
        }
    }

    #[test]
    fn a_message_is_a_line_of_a_text_or_a_string_of_a_document() {
        let (scrubber, text) = (Scrubber::default(), "é\nLiveness probe failed: a\nb password=c");
        assert_eq!(scrubber.scrub(text), "é\nLiveness probe failed: <hidden>\nb password=<hidden>");
        let mut document = Value::from(text);
        scrubber.scrub_json(&mut document);
        assert_eq!(document, "é\nLiveness probe failed: <hidden>");
    }

    #[test]
    fn values_that_are_long_or_begin_alike_are_hidden() {
        let (mut scrubber, long) =
            (Scrubber::default(), (0..200).map(|n| format!("é{n}")).collect::<Vec<_>>().concat());
        (0..5000).for_each(|n| scrubber.learn(&format!("same-start-{n}-end")));
        ["same-start", &long].into_iter().for_each(|value| scrubber.learn(value));
        assert_eq!(scrubber.scrub("same-start-77-end same-start-77-x same-"), "<hidden> <hidden>-77-x same-");
        assert_eq!(scrubber.scrub(&format!("a {long} b")), "a <hidden> b");
    }

    #[test]
    fn invalid_images_and_related_names_are_hidden() {
        let document = |image: &str, name: &str| {
            serde_json::json!([
                {"image": image, "related": {"apiVersion": "v1", "name": name}},
                {"image": "host:5000/app:1", "related": {"apiVersion": "v1", "name": "db"}},
                {"related": {"apiVersion": "rbac.authorization.k8s.io/v1", "name": "system:node"}},
            ])
        };
        let mut scrubbed = document("bob:abc@host/app:1", "bob:abc");
        Scrubber::default().scrub_json(&mut scrubbed);
        assert_eq!(scrubbed, document(redact::HIDDEN, redact::HIDDEN));
    }
}
