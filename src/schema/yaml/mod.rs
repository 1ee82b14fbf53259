//! YAML as `sigs.k8s.io/yaml` reads it, for request bodies and for every file that people write (`docs/files.md`).
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `compose` | the parser's events to trees; aliases, merge keys, duplicates, bounds on cost |
//! | `scalar` | which scalars are null, booleans and numbers |
//! | `node` | [`Node`]: a tree with lines and spellings |
//! | `deserializer` | a [`Node`] to a type, with errors for people |
//! | `emit` | [`to_string`]: a value to a document, for responses and the dashboard |

mod compose;
mod deserializer;
mod emit;
#[cfg(test)]
mod emit_tests;
mod node;
mod scalar;
#[cfg(test)]
mod tests;

use std::path::Path;

use coracle_apimachinery::field::quote;
use coracle_apimachinery::json;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::compose::{Extent, Fault};
pub use self::emit::to_string;
pub use self::node::{Content, Entry, Node};
use crate::generic;
use crate::text::{self, Error};

/// Collections within collections; the same as in JSON bodies.
pub const MAX_DEPTH: usize = 127;
/// Mappings and lists that are not empty in one document, with aliases expanded; the same as in JSON bodies.
const MAX_COLLECTIONS: usize = json::CONTAINERS_MAX;

/// The first document of a request body, and what a strict reader reports about duplicate keys (none when there are none).
///
/// # Errors
/// go-yaml's text, `yaml: ...`.
pub fn to_json(body: &[u8]) -> Result<(Value, Option<String>), String> {
    let text = text::decode(body).map_err(|_| "yaml: invalid leading UTF-8 octet".to_owned())?;
    // Most clients that may send YAML send JSON.
    if is_json(&text)
        && let Ok((value, duplicates)) = generic::parse(text.as_bytes())
        && duplicates.is_empty()
    {
        return Ok((value, None));
    }
    let mut stream = compose::read(&text, Extent::First).map_err(|fault| match fault.upstream_line {
        0 => format!("yaml: {}", fault.problem),
        line => format!("yaml: line {line}: {}", fault.problem),
    })?;
    let describe = |(line, key): &(usize, String)| format!("\n  line {line}: key {} already set in map", quote(key));
    let duplicates: String = stream.duplicates.iter().map(describe).collect();
    let value = stream.documents.pop().unwrap_or_default();
    Ok((value, (!duplicates.is_empty()).then(|| format!("yaml: unmarshal errors:{duplicates}"))))
}

/// The first document of a file that is not empty; null when there is none.
///
/// # Errors
/// The file cannot be read or is not YAML.
pub fn read(path: &Path) -> Result<Node, Error> {
    parse(&text::read(path)?).map_err(|error| error.in_file(path))
}

/// As [`read`], from a text.
///
/// # Errors
/// It is not YAML.
pub fn parse(text: &str) -> Result<Node, Error> {
    Ok(first(nodes(text, Extent::FirstNonEmpty)?))
}

/// As [`parse`], for files in which nothing may go unread.
///
/// # Errors
/// Also for a second document and for a key that stands twice.
pub fn parse_strict(text: &str) -> Result<Node, Error> {
    let documents = documents(text)?;
    if let Some(second) = documents.get(1) {
        return Err(Error::new("found a second document; this file must contain only one").at_line(second.line));
    }
    let document = first(documents);
    document.refuse_duplicates()?;
    Ok(document)
}

/// All documents that are not empty. JSON objects may follow each other without `---`.
///
/// # Errors
/// One of them is not YAML.
pub fn documents(text: &str) -> Result<Vec<Node>, Error> {
    nodes(text, Extent::All)
}

/// As [`documents`], for untrusted text: the limit on collections, and `values_max` keys and values, apply to all documents together.
///
/// # Errors
/// Also when they exceed these limits.
pub fn documents_within(text: &str, values_max: usize) -> Result<Vec<Node>, Error> {
    nodes(text, Extent::AllWithin(values_max))
}

/// [`read`] into a type; see [`Node::deserialize`].
///
/// # Errors
/// Also when the document does not suit the type.
pub fn from_file<T: DeserializeOwned>(path: &Path) -> Result<T, Error> {
    read(path)?.deserialize().map_err(|error| error.in_file(path))
}

/// As [`from_file`], from a text.
///
/// # Errors
/// It is not YAML or does not suit the type.
pub fn from_str<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    parse(text)?.deserialize()
}

fn first(documents: Vec<Node>) -> Node {
    documents.into_iter().next().unwrap_or_else(|| Node::from_value(1, Value::Null))
}

fn is_json(text: &str) -> bool {
    text.trim_start().starts_with('{')
}

fn nodes(text: &str, extent: Extent) -> Result<Vec<Node>, Error> {
    let text = text::decode(text.as_bytes())?;
    match compose::read(&text, extent) {
        Ok(stream) => Ok(stream.documents),
        Err(fault) if matches!(extent, Extent::AllWithin(most) if !json::is_within(text.as_bytes(), most)) => {
            Err(explain(&fault, &text))
        }
        Err(fault) => json_stream(&text).ok_or_else(|| explain(&fault, &text)),
    }
}

/// JSON that is not YAML: several objects in a row, or surrogate pairs in strings.
fn json_stream(text: &str) -> Option<Vec<Node>> {
    let mut stream = is_json(text).then(|| serde_json::Deserializer::from_str(text).into_iter::<Value>())?;
    let (mut nodes, mut line, mut counted) = (Vec::new(), 1, 0);
    loop {
        let start = text.len() - text.get(stream.byte_offset()..)?.trim_start().len();
        line += text.get(counted..start)?.matches('\n').count();
        counted = start;
        match stream.next() {
            Some(value) => nodes.push(Node::from_value(line, value.ok()?)),
            None => return Some(nodes),
        }
    }
}

/// The parser's words with the true line, and the usual remedy.
fn explain(fault: &Fault, text: &str) -> Error {
    let rest = fault.offset.and_then(|offset| text.get(offset..)).unwrap_or_default();
    let remedy = match fault.problem.as_str() {
        _ if rest.starts_with('\t') => "; indent with spaces, not tabs",
        "found character that cannot start any token" | "found unexpected ':'" => "; put the value in quotes",
        "mapping values are not allowed in this context" => {
            "; check the indentation, and put a value that contains \": \" in quotes"
        }
        "could not find expected ':'" => "; a key ends with a colon and a space",
        "did not find expected key" | "did not find expected '-' indicator" => "; check the indentation and the quotes",
        _ if fault.kind == compose::FaultKind::UnknownEscape => "; put a value with backslashes in single quotes",
        _ if fault.kind == compose::FaultKind::UnknownAnchor => "; put a value that begins with * in quotes",
        _ => "",
    };
    let context = fault.context.filter(|(_, line)| *line < fault.line);
    let context = context.map(|(what, line)| format!(" {what} that begins on line {line}")).unwrap_or_default();
    Error::new(format!("invalid YAML: {}{context}{remedy}", fault.problem)).at_line(fault.line)
}
