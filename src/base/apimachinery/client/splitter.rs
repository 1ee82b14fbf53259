//! Splits the JSON of a list into its items as it arrives, so that the length of the response does not matter.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::Deserialize;
use serde::de::Error as _;

use super::versions::Digest;
use crate::scan;

/// The longest item or watch event. No API server stores an object that comes close.
pub(super) const OBJECT_MAX: usize = 16 << 20;

/// `metav1.ListMeta`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListMeta {
    pub resource_version: String,
    #[serde(rename = "continue")]
    pub token: Option<String>,
    pub remaining_item_count: Option<u64>,
    /// Coracle sends it after the items; see [`super::versions`].
    #[serde(skip)]
    pub omitted: Digest,
}

#[derive(Deserialize)]
struct Envelope {
    #[serde(default)]
    metadata: ListMeta,
    #[serde(default)]
    omitted: Digest,
}

/// The state between two chunks of one response.
#[derive(Default)]
pub(super) struct Splitter {
    /// The document without its items. Upstream sends the metadata of custom resources after them.
    envelope: Vec<u8>,
    /// The beginning of an item that a later chunk ends.
    item: Vec<u8>,
    place: Place,
    nesting: Nesting,
}

#[derive(Clone, Copy, Default)]
enum Place {
    #[default]
    Envelope,
    BetweenItems,
    Item,
}

#[derive(Default)]
struct Nesting {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl Nesting {
    /// The depth inside the list of items.
    const ITEMS: usize = 2;

    /// Advances to the next bracket that leads to the depth of the items, and returns the position after it.
    fn advance(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut at = 0;
        loop {
            if self.is_in_string && !self.is_escaped {
                at += memchr::memchr2(b'"', b'\\', &bytes[at..])?;
            }
            let byte = *bytes.get(at)?;
            at += 1;
            let before = self.depth;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' => self.is_escaped = true,
                b'"' => self.is_in_string = !self.is_in_string,
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
            if self.depth != before && self.depth == Self::ITEMS {
                return Some(at);
            }
        }
    }
}

impl Splitter {
    /// Appends the items that end in `chunk`. Each is a copy, so that keeping it does not keep the chunk.
    pub fn feed(&mut self, mut chunk: &[u8], items: &mut VecDeque<Bytes>) -> serde_json::Result<()> {
        while !chunk.is_empty() {
            let taken = match self.place {
                Place::Envelope => self.in_envelope(chunk),
                Place::BetweenItems => self.between_items(chunk, items)?,
                Place::Item => self.in_item(chunk, items),
            };
            chunk = &chunk[taken..];
            if self.item.len().max(self.envelope.len()) > OBJECT_MAX {
                return Err(serde_json::Error::custom(format!("an object of more than {OBJECT_MAX} bytes")));
            }
        }
        Ok(())
    }

    /// The metadata, after the last chunk. A response that was cut short is an error.
    pub fn finish(&self) -> serde_json::Result<ListMeta> {
        let Envelope { metadata, omitted } = crate::json::from_slice(&self.envelope)?;
        // Another document must not pass for an empty collection.
        if metadata.resource_version.is_empty() && scan::find(&self.envelope, &["items"]).is_none() {
            return Err(serde_json::Error::missing_field("items"));
        }
        Ok(ListMeta { omitted, ..metadata })
    }

    fn in_envelope(&mut self, chunk: &[u8]) -> usize {
        let end = self.nesting.advance(chunk);
        let taken = end.unwrap_or(chunk.len());
        self.envelope.extend_from_slice(&chunk[..taken]);
        if end.is_some()
            && let Some(member) = self.envelope.strip_suffix(b"[")
            && let Some(name) = member.trim_ascii_end().strip_suffix(b":")
            && name.trim_ascii_end().ends_with(br#""items""#)
        {
            self.place = Place::BetweenItems;
        }
        taken
    }

    fn between_items(&mut self, chunk: &[u8], items: &mut VecDeque<Bytes>) -> serde_json::Result<usize> {
        match chunk[0] {
            b',' | b' ' | b'\n' | b'\r' | b'\t' => return Ok(1),
            b']' => self.place = Place::Envelope,
            b'{' => match scan::skip_value(chunk, 0) {
                Some(end) => {
                    items.push_back(Bytes::copy_from_slice(&chunk[..end]));
                    return Ok(end);
                }
                None => self.place = Place::Item,
            },
            _ => return Err(serde_json::Error::custom("an item of the list is not an object")),
        }
        Ok(0)
    }

    fn in_item(&mut self, chunk: &[u8], items: &mut VecDeque<Bytes>) -> usize {
        let end = self.nesting.advance(chunk);
        let taken = end.unwrap_or(chunk.len());
        self.item.extend_from_slice(&chunk[..taken]);
        if end.is_some() {
            items.push_back(std::mem::take(&mut self.item).into_boxed_slice().into());
            self.place = Place::BetweenItems;
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ITEMS: [&str; 3] = [r#"{"a":"}\"]\\","items":[{}]}"#, "{}", r#"{ "b": [[1], {"c": "é"}] }"#];

    fn split(text: &[u8], size: usize) -> serde_json::Result<(Vec<Bytes>, ListMeta)> {
        let mut splitter = Splitter::default();
        let mut items = VecDeque::new();
        text.chunks(size).try_for_each(|chunk| splitter.feed(chunk, &mut items))?;
        Ok((items.into(), splitter.finish()?))
    }

    #[test]
    fn any_layout_is_split_at_any_chunk_size_and_no_prefix_passes_for_a_list() {
        for layout in [
            r#"{"kind":"\"items\":[","metadata":{"continue":"t","items":[{}]},"items":[@]}"#,
            r#"{ "other": [{}], "items" : [ @ ], "metadata": {"continue": "t"} }"#,
        ] {
            let text = layout.replace('@', &ITEMS.join(",\n")).into_bytes();
            for size in 1..=text.len() {
                let (items, metadata) = split(&text, size).unwrap();
                assert_eq!(items, ITEMS, "{size}");
                assert_eq!(metadata.token.as_deref(), Some("t"));
                assert!(split(&text[..size - 1], 7).is_err(), "{size}");
            }
        }
    }

    #[test]
    fn another_document_is_no_empty_list() {
        assert!(split(b"{}", 1).is_err());
        assert!(split(br#"{"items":null}"#, 1).unwrap().0.is_empty());
    }

    #[test]
    fn an_endless_item_is_refused() {
        let text = format!(r#"{{"items":[{{"a":"{}"#, "x".repeat(OBJECT_MAX));
        assert!(split(text.as_bytes(), 1 << 16).unwrap_err().to_string().contains("more than"));
    }
}
