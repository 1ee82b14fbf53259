//! JSON that a process holds once, however many of its caches have it.
//!
//! A certificate appears in the leader's objects, in those of the feed, in the feed's lines, in the node's copy of them, and in each
//! compiled table. All of them refer to one decoded value.

use std::borrow::Cow;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_apimachinery::intern::Interned;

/// Sharing a shorter string would cost more than it saves.
const VALUE_MIN: usize = 128;

/// Text whose long strings in base64 are kept decoded. Equal texts are shared, and so are equal strings of different texts.
#[derive(Clone, Default, PartialEq)]
pub struct Packed(Interned<Parts>);

#[derive(Default, Hash, PartialEq)]
struct Parts {
    /// The text without its values.
    rest: Box<[u8]>,
    /// Each value, with its place in `rest`.
    values: Box<[(usize, Interned<[u8]>)]>,
}

impl<T: AsRef<[u8]>> From<T> for Packed {
    fn from(text: T) -> Self {
        let (mut rest, mut values) = (Vec::new(), Vec::new());
        for piece in text.as_ref().split_inclusive(|byte| *byte == b'"') {
            // The decoder accepts only the canonical form, so encoding restores the same text.
            let string = piece.strip_suffix(b"\"").filter(|string| string.len() >= VALUE_MIN);
            if let Some(value) = string.and_then(|string| BASE64_STANDARD.decode(string).ok()) {
                values.push((rest.len(), Interned::<[u8]>::new(value)));
                rest.push(b'"');
            } else {
                rest.extend_from_slice(piece);
            }
        }
        Self(Interned::by_key(&rest, Parts { rest: rest.as_slice().into(), values: values.into() }))
    }
}

impl Packed {
    /// The text as it was given.
    pub fn text(&self) -> Cow<'_, [u8]> {
        let Parts { rest, values } = &*self.0;
        if values.is_empty() {
            return Cow::Borrowed(&rest[..]);
        }
        let (mut text, mut start) = (Vec::with_capacity(self.len()), 0);
        for (place, value) in values.iter() {
            text.extend_from_slice(&rest[start..*place]);
            text.extend_from_slice(BASE64_STANDARD.encode(&value[..]).as_bytes());
            start = *place;
        }
        text.extend_from_slice(&rest[start..]);
        Cow::Owned(text)
    }

    /// The length of [`Self::text`].
    pub fn len(&self) -> usize {
        self.0.rest.len() + self.0.values.iter().map(|(_, value)| value.len().div_ceil(3) * 4).sum::<usize>()
    }

    /// Whether it has no text.
    pub fn is_empty(&self) -> bool {
        self.0.rest.is_empty()
    }
}

/// It shows no text, which may contain a key.
impl std::fmt::Debug for Packed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Packed").field("len", &self.len()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_reads_back_unchanged() {
        let long = "A".repeat(VALUE_MIN);
        for end in ["", "A", "AA", "AA==", "AB==", "AAA=", "AAB=", "=", "\\n", "\\", "\u{e9}"] {
            for layout in [r#"{"a":"@","@":["@"]}"#, r#"@""@"#, r#""@"#, ""] {
                let text = layout.replace('@', &format!("{long}{end}"));
                let packed = Packed::from(&text);
                assert_eq!(&*packed.text(), text.as_bytes(), "{text}");
                assert_eq!(packed.len(), text.len(), "{text}");
            }
        }
    }

    #[test]
    fn different_texts_share_a_value_with_its_decoded_form() {
        let value = Interned::<[u8]>::new(vec![7_u8; 1000]);
        for name in ["object", "line"] {
            let packed = Packed::from(format!(r#"{{"{name}":"{}"}}"#, BASE64_STANDARD.encode(&value[..])));
            assert_eq!(packed.0.values[0].1.as_ptr(), value.as_ptr());
            assert_eq!(packed.0.rest.len(), name.len() + 7);
        }
    }
}
