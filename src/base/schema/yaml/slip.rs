//! Valid YAML that does not mean what it shows. Requests keep upstream's meaning, and files are refused.

use std::collections::HashMap;

use coracle_apimachinery::redact::mark_key;

use super::node::{Content, Node};
use crate::text::Error;

/// Slips of one text that are kept.
pub(super) const MAX_SLIPS: usize = 100;
/// Programs that write YAML fold a line only beyond this column.
const FOLDING_COLUMN: usize = 80;
/// What follows `!!` in the tags that YAML 1.1 defines.
const CORE_TYPES: &str = "binary bool float int map merge null omap pairs seq set str timestamp value";

/// A place where the text and its meaning differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slip {
    pub line: usize,
    /// The nearest key, marked if it may be a value.
    pub key: Option<String>,
    pub kind: SlipKind,
}

/// No message shows a value, which may be a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SlipKind {
    #[error("duplicate key {key:?}, first set on line {first}; {}", duplicate_remedy(key))]
    Duplicate { key: String, first: usize },
    #[error("the JSON object that begins here has a duplicate key; remove one")]
    DuplicateInJson,
    #[error("<< replaces a key that stands above it; move << to the top of its mapping")]
    OverriddenByMerge,
    #[error("YAML drops a word that begins with !, because it is a tag; put the value in quotes")]
    Tag,
    #[error("it has no value, because a leading & is YAML syntax; put the value in quotes")]
    Anchor,
    #[error("it has no value, because a leading # starts a comment; put the value in quotes, or a space after the #")]
    Comment,
    #[error("YAML reads a key as a number or a boolean, which changes its spelling; put the key in quotes")]
    RetypedKey,
    #[error("typographic quotation marks are part of the value; replace them with straight ones, or add those")]
    TypographicQuotes,
    #[error("a no-break space or an invisible character is part of the text; type the line again")]
    InvisibleCharacter,
    #[error("the item of a list on the next line is a part of this value; check its indentation")]
    SwallowedItem,
    #[error("{0}")]
    InHelmValues(Box<Error>),
    #[error("found a second document; this file must contain only one")]
    SecondDocument,
}

impl From<Slip> for Error {
    fn from(slip: Slip) -> Error {
        Error::new(slip.kind.to_string()).at_line(slip.line).below(&slip.key.unwrap_or_default())
    }
}

fn duplicate_remedy(key: &str) -> &'static str {
    match key {
        "apiVersion" | "kind" | "metadata" => "put a line --- between two objects, or remove one",
        _ => "remove one",
    }
}

pub(super) fn is_core_tag(tag: &str) -> bool {
    tag.strip_prefix(super::scalar::CORE_TAGS).is_some_and(|name| CORE_TYPES.split(' ').any(|known| known == name))
}

/// What a word processor or a web page has left in a scalar without quotes.
pub(super) fn of_plain(text: &str) -> Option<SlipKind> {
    let is_invisible = |letter: char| letter.is_whitespace() || matches!(letter, '\u{200b}' | '\u{2060}' | '\u{feff}');
    let is_quote = |letter: char| ('\u{2018}'..='\u{201f}').contains(&letter);
    // A key or an item of a list whose separating space is a no-break one is a part of a scalar.
    let is_joined =
        text.split_once('\u{a0}').is_some_and(|(word, _)| word == "-" || (word.ends_with(':') && !word.contains(' ')));
    if is_joined || text.starts_with(is_invisible) || text.ends_with(is_invisible) {
        return Some(SlipKind::InvisibleCharacter);
    }
    (text.starts_with(is_quote) && text.ends_with(is_quote)).then_some(SlipKind::TypographicQuotes)
}

/// Whether a scalar without quotes, which is written as `source` from `column` on, is one word above an item of a list.
pub(super) fn swallows_item(source: &str, column: usize) -> bool {
    source.split_once('\n').is_some_and(|(first, rest)| {
        column + first.len() < FOLDING_COLUMN && !first.trim_end().contains(' ') && rest.trim_start().starts_with("- ")
    })
}

/// Whether the text behind an empty value is a comment that looks like the value.
pub(super) fn is_commented_value(rest: &str) -> bool {
    let comment = rest.trim_start_matches([' ', '\t']).strip_prefix('#');
    comment.is_some_and(|comment| comment.trim_start_matches('#').starts_with(|letter: char| !letter.is_whitespace()))
}

/// Adds the keys that stand twice in a mapping, if `counts` says so for their two values.
pub(super) fn find_duplicates(node: &Node, counts: fn(&Node, &Node) -> bool, slips: &mut Vec<Slip>) {
    match &node.content {
        Content::Scalar { .. } => {}
        Content::Sequence(items) => items.iter().for_each(|item| find_duplicates(item, counts, slips)),
        Content::Mapping(entries) => {
            let mut seen = HashMap::new();
            for entry in entries {
                if let Some(earlier) = seen.insert(&entry.key, entry)
                    && slips.len() < MAX_SLIPS
                    && counts(&earlier.value, &entry.value)
                {
                    let kind = SlipKind::Duplicate { key: mark_key(&entry.key).into_owned(), first: earlier.line };
                    slips.push(Slip { line: entry.line, key: None, kind });
                }
                find_duplicates(&entry.value, counts, slips);
            }
        }
    }
}

/// A key that is repeated with the same value loses nothing, and charts often repeat labels.
pub(super) fn differ(one: &Node, other: &Node) -> bool {
    one.text() != other.text() || one.to_value() != other.to_value()
}
