//! A document with the line of each value and the spelling of each scalar.

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::compose::{Parts, Tree};
use super::scalar::Meaning;
use super::slip;
use crate::text::Error;

/// A value and where it begins.
#[derive(Debug, Clone, PartialEq)]
pub struct Node {
    /// Counted from 1.
    pub line: usize,
    pub content: Content,
}

/// What a [`Node`] holds.
#[derive(Debug, Clone, PartialEq)]
pub enum Content {
    Scalar {
        /// As it is spelled, without quotes: `0644`, `no`.
        text: String,
        /// What it means: `420`, `false`.
        value: Value,
    },
    Sequence(Vec<Node>),
    /// In the order of the file. A key that was written twice is here twice, and the last one counts.
    Mapping(Vec<Entry>),
}

/// A key of a mapping and its value.
#[derive(Debug, Clone, PartialEq)]
pub struct Entry {
    pub key: String,
    /// The line of the key.
    pub line: usize,
    pub value: Node,
}

impl Node {
    /// A JSON value, all of which is attributed to one line.
    pub fn from_value(line: usize, value: Value) -> Node {
        match value {
            Value::Array(items) => {
                Node::sequence(line, items.into_iter().map(|item| Node::from_value(line, item)).collect())
            }
            Value::Object(map) => {
                Node::mapping(line, map.into_iter().map(|(key, value)| (key, line, Node::from_value(line, value))))
            }
            value => {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                Node { line, content: Content::Scalar { text, value } }
            }
        }
    }

    /// Whether it is empty, `~` or `null`.
    pub fn is_null(&self) -> bool {
        matches!(self.content, Content::Scalar { value: Value::Null, .. })
    }

    /// The spelling of a scalar that is not null.
    pub fn text(&self) -> Option<&str> {
        match &self.content {
            Content::Scalar { value: Value::String(text), .. } => Some(text),
            Content::Scalar { text, .. } if !self.is_null() => Some(text),
            _ => None,
        }
    }

    /// The value of a key of a mapping.
    pub fn get(&self, key: &str) -> Option<&Node> {
        let Content::Mapping(entries) = &self.content else { return None };
        entries.iter().rfind(|entry| entry.key == key).map(|entry| &entry.value)
    }

    /// The JSON that upstream makes of it.
    pub fn to_value(&self) -> Value {
        match &self.content {
            Content::Scalar { value, .. } => value.clone(),
            Content::Sequence(items) => items.iter().map(Node::to_value).collect(),
            Content::Mapping(entries) => {
                entries.iter().map(|entry| (entry.key.clone(), entry.value.to_value())).collect()
            }
        }
    }

    /// Its type, for messages. They do not show values, which may be secrets.
    pub fn describe(&self) -> &'static str {
        match &self.content {
            Content::Scalar { value: Value::Null, .. } => "nothing",
            Content::Scalar { value: Value::Bool(_), .. } => "a boolean",
            Content::Scalar { value: Value::Number(_), .. } => "a number",
            Content::Scalar { .. } => "a string",
            Content::Sequence(_) => "a list",
            Content::Mapping(_) => "a mapping",
        }
    }

    /// The error for a value that should be something else, such as "a list".
    pub fn expected(&self, what: &str) -> Error {
        Error::new(format!("expected {what}, found {}", self.describe())).at_line(self.line)
    }

    /// Reads it into a type. Any scalar is a string, with its spelling; a field that is null counts as absent.
    ///
    /// # Errors
    /// Line, key and what would do.
    pub fn deserialize<T: DeserializeOwned>(&self) -> Result<T, Error> {
        T::deserialize(self).map_err(|error| error.at_line(self.line))
    }

    /// # Errors
    /// A mapping has a key twice, even with the same value.
    pub fn refuse_duplicates(&self) -> Result<(), Error> {
        let mut slips = Vec::new();
        slip::find_duplicates(self, |_, _| true, &mut slips);
        slips.into_iter().next().map_or(Ok(()), |slip| Err(slip.into()))
    }
}

impl Tree for Node {
    fn scalar(line: usize, text: String, meaning: Meaning) -> Option<Self> {
        let value = match meaning {
            Meaning::Text | Meaning::NotFinite => text.clone().into(),
            Meaning::Value(value) => value,
        };
        Some(Node { line, content: Content::Scalar { text, value } })
    }

    fn sequence(line: usize, items: Vec<Self>) -> Self {
        Node { line, content: Content::Sequence(items) }
    }

    fn mapping(line: usize, entries: impl Iterator<Item = (String, usize, Self)>) -> Self {
        Node { line, content: Content::Mapping(entries.map(|(key, line, value)| Entry { key, line, value }).collect()) }
    }

    fn into_parts(self) -> Parts<Self> {
        match self.content {
            Content::Scalar { value, .. } => Parts::Scalar(value),
            Content::Sequence(items) => Parts::Sequence(items),
            Content::Mapping(entries) => {
                Parts::Mapping(entries.into_iter().map(|entry| (entry.key, Some(entry.line), entry.value)).collect())
            }
        }
    }

    fn is_null(&self) -> bool {
        Node::is_null(self)
    }
}
