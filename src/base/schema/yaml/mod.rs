//! YAML as `sigs.k8s.io/yaml` reads it, for request bodies and for every file that people write (`docs/files.md`).
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `compose` | the parser's events to trees; aliases, merge keys, duplicates, bounds on cost |
//! | `scalar` | which scalars are null, booleans and numbers |
//! | `slip` | [`Slip`]: valid YAML that does not mean what it shows |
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
mod slip;
#[cfg(test)]
mod tests;

use std::path::Path;

use coracle_apimachinery::field::quote;
use coracle_apimachinery::json;
use coracle_apimachinery::ordering::Order;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::compose::{Extent, Fault};
pub use self::emit::to_string;
pub use self::node::{Content, Entry, Node};
pub use self::slip::{Slip, SlipKind};
use crate::generic;
use crate::text::{self, Error};

/// Collections within collections; the same as in JSON bodies.
pub const MAX_DEPTH: usize = 127;
/// Mappings and lists that are not empty in one document, with aliases expanded; the same as in JSON bodies.
const MAX_COLLECTIONS: usize = json::CONTAINERS_MAX;

/// The documents of a file that are not empty, as upstream reads them, and where that is not what the file shows.
#[derive(Debug, Default)]
pub struct File {
    pub documents: Vec<Node>,
    /// In the order of their lines.
    pub slips: Vec<Slip>,
}

impl File {
    /// The documents.
    ///
    /// # Errors
    /// The first slip.
    pub fn checked(self) -> Result<Vec<Node>, Error> {
        self.slips.into_iter().next().map_or(Ok(self.documents), |slip| Err(slip.into()))
    }

    /// The same for a format that has only one document, in which a second one is a slip.
    #[must_use]
    pub fn single(mut self) -> File {
        let second = self.documents.get(1).map(|second| second.line);
        self.slips.extend(second.map(|line| Slip { line, key: None, kind: SlipKind::SecondDocument }));
        self.documents.truncate(1);
        self
    }
}

/// The first document of a request body, and what a strict reader reports about duplicate keys (none when there are none).
///
/// # Errors
/// go-yaml's text, `yaml: ...`.
pub fn to_json(body: &[u8]) -> Result<(Value, Option<String>), String> {
    let text = text::decode(body).map_err(|_| match std::str::from_utf8(body) {
        Ok(_) => "yaml: control characters are not allowed".to_owned(),
        Err(_) => "yaml: invalid leading UTF-8 octet".to_owned(),
    })?;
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

/// Reads a file for a caller that decides itself what its slips lead to. JSON objects may follow each other without `---`.
///
/// # Errors
/// It is not YAML.
pub fn scan(text: &str) -> Result<File, Error> {
    nodes(text, Extent::All)
}

/// The only document of a text; null when there is none.
///
/// # Errors
/// It is not YAML, or has a [`Slip`] or a second document.
pub fn parse(text: &str) -> Result<Node, Error> {
    Ok(scan(text)?.single().checked()?.pop().unwrap_or_else(|| Node::from_value(1, Value::Null)))
}

/// As [`parse`], for the files that upstream decodes strictly.
///
/// # Errors
/// Also for a key that stands twice with the same value.
pub fn parse_strict(text: &str) -> Result<Node, Error> {
    let document = parse(text)?;
    document.refuse_duplicates()?;
    Ok(document)
}

/// All documents that are not empty.
///
/// # Errors
/// One of them is not YAML or has a [`Slip`].
pub fn documents(text: &str) -> Result<Vec<Node>, Error> {
    scan(text)?.checked()
}

/// As [`documents`], for untrusted text: the limit on collections, and `values_max` keys and values, apply to all documents together.
///
/// # Errors
/// Also when they exceed these limits.
pub fn documents_within(text: &str, values_max: usize) -> Result<Vec<Node>, Error> {
    nodes(text, Extent::AllWithin(values_max))?.checked()
}

/// The only document of a file as a type; see [`Node::deserialize`].
///
/// # Errors
/// As [`from_str`], and when the file cannot be read.
pub fn from_file<T: DeserializeOwned>(path: &Path) -> Result<T, Error> {
    from_str(&text::read(path)?).map_err(|error| error.in_file(path))
}

/// As [`from_file`], from a text.
///
/// # Errors
/// As [`parse`], and when it does not suit the type.
pub fn from_str<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    parse(text)?.deserialize()
}

/// The error for a file in a folder of manifests that is not read by its name, but holds one.
pub fn misnamed_manifest(path: &Path) -> Option<Error> {
    let is_meant = text::is_misnamed(path) && text::read_lossy(path).is_ok_and(|text| text.contains("metadata"));
    is_meant.then(|| Error::new("its name does not end in .yaml, .yml or .json; rename it"))
}

fn is_json(text: &str) -> bool {
    text.trim_start().starts_with('{')
}

fn nodes(text: &str, extent: Extent) -> Result<File, Error> {
    let mut file = outer_nodes(text, extent)?;
    file.slips.extend(file.documents.iter().filter_map(|document| slip_in_helm_values(document, extent)));
    file.slips.order_by_key(|slip| slip.line);
    Ok(file)
}

/// The values of a HelmChart or HelmChartConfig are YAML in a string. helm itself reports their errors of syntax.
fn slip_in_helm_values(document: &Node, extent: Extent) -> Option<Slip> {
    if !document.get("apiVersion")?.text()?.starts_with("helm.cattle.io/") {
        return None;
    }
    let values = document.get("spec")?.get("valuesContent")?;
    let slip = outer_nodes(values.text()?, extent).ok()?.slips.into_iter().min_by_key(|slip| slip.line)?;
    let kind = SlipKind::InHelmValues(Box::new(slip.into()));
    Some(Slip { line: values.line, key: Some("valuesContent".to_owned()), kind })
}

fn outer_nodes(text: &str, extent: Extent) -> Result<File, Error> {
    let text = text::decode(text.as_bytes())?;
    let mut file = match compose::read(&text, extent) {
        Ok(stream) => File { documents: stream.documents, slips: stream.slips },
        Err(fault) if matches!(extent, Extent::AllWithin(most) if !json::is_within(text.as_bytes(), most)) => {
            return Err(explain(&fault, &text));
        }
        Err(fault) => json_stream(&text).ok_or_else(|| explain(&fault, &text))?,
    };
    file.documents.iter().for_each(|document| slip::find_duplicates(document, slip::differ, &mut file.slips));
    Ok(file)
}

/// JSON that is not YAML: several objects in a row, or surrogate pairs in strings.
fn json_stream(text: &str) -> Option<File> {
    let mut stream = is_json(text).then(|| serde_json::Deserializer::from_str(text).into_iter::<Value>())?;
    let (mut file, mut line, mut counted) = (File::default(), 1, 0);
    loop {
        let start = text.len() - text.get(stream.byte_offset()..)?.trim_start().len();
        line += text.get(counted..start)?.matches('\n').count();
        counted = start;
        let Some(value) = stream.next() else { return Some(file) };
        file.documents.push(Node::from_value(line, value.ok()?));
        let (_, duplicates) = generic::parse(text.get(start..stream.byte_offset())?.as_bytes()).ok()?;
        if !duplicates.is_empty() && file.slips.is_empty() {
            file.slips.push(Slip { line, key: None, kind: SlipKind::DuplicateInJson });
        }
    }
}

/// The parser's words with the true line, and the usual remedy.
fn explain(fault: &Fault, text: &str) -> Error {
    let rest = fault.offset.and_then(|offset| text.get(offset..)).unwrap_or_default();
    // A key that does not end with a colon and a space fails only on the next line.
    let has_no_break_space = text.lines().skip(fault.line.saturating_sub(2)).take(2).any(|it| it.contains('\u{a0}'));
    let is_in_property =
        fault.context.is_some_and(|(what, _)| [" tag", " anchor", " alias"].iter().any(|it| what.ends_with(it)));
    let remedy = match fault.problem.as_str() {
        _ if has_no_break_space => "; this line or the one above has a no-break space, so type it again",
        _ if rest.starts_with("```") => "; remove the lines with ```",
        _ if rest.starts_with('\t') => "; indent with spaces, not tabs",
        "found character that cannot start any token" | "found unexpected ':'" => "; put the value in quotes",
        "mapping values are not allowed in this context" => {
            "; check the indentation, and put a value that contains \": \" in quotes"
        }
        "could not find expected ':'" => "; a key ends with a colon and a space",
        "did not find expected key" | "did not find expected '-' indicator" => "; check the indentation and the quotes",
        _ if is_in_property => "; put a value that begins with !, & or * in quotes",
        _ if fault.kind == compose::FaultKind::UnknownEscape => "; put a value with backslashes in single quotes",
        _ if fault.kind == compose::FaultKind::UnknownAnchor => "; put a value that begins with * in quotes",
        _ => "",
    };
    let context = fault.context.filter(|(_, line)| *line < fault.line);
    let context = context.map(|(what, line)| format!(" {what} that begins on line {line}")).unwrap_or_default();
    Error::new(format!("invalid YAML: {}{context}{remedy}", fault.problem)).at_line(fault.line)
}
