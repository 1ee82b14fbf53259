//! The keys of `registries.yaml`, read as leniently as k3s reads them: null and empty mean unset and any scalar is a string.
//! Unknown keys, which k3s ignores silently, become warnings.

use coracle_schema::text::Error;
use coracle_schema::yaml::{self, Content, Entry, Node};
use serde_json::{Map, Value};

/// What a place in the file holds.
enum Shape {
    Text,
    List,
    /// A mapping with keys of the user's choice.
    Map(&'static Shape),
    Fields(&'static [(&'static str, Shape)]),
}

const MIRROR: Shape = Shape::Fields(&[("endpoint", Shape::List), ("rewrite", Shape::Map(&Shape::Text))]);
const AUTH: Shape = Shape::Fields(&[
    ("username", Shape::Text),
    ("password", Shape::Text),
    ("auth", Shape::Text),
    ("identity_token", Shape::Text),
]);
const TLS: Shape = Shape::Fields(&[
    ("ca_file", Shape::Text),
    ("cert_file", Shape::Text),
    ("key_file", Shape::Text),
    ("insecure_skip_verify", Shape::Text),
]);
const HOST: Shape = Shape::Fields(&[("auth", AUTH), ("tls", TLS)]);
const FILE: Shape = Shape::Fields(&[("mirrors", Shape::Map(&MIRROR)), ("configs", Shape::Map(&HOST))]);

/// The known keys of the file, with strings as leaves, and a warning for each other key.
///
/// # Errors
/// When the reader of YAML refuses it or a value has the wrong type. The text shows no values.
pub(super) fn parse(text: &str) -> Result<(Value, Vec<String>), Error> {
    let mut warnings = Vec::new();
    let file = read(&yaml::parse(text)?, &FILE, "", &mut warnings)?;
    Ok((file, warnings))
}

/// `path` has the keys that lead to `node`, each followed by a dot.
fn read(node: &Node, shape: &Shape, path: &str, warnings: &mut Vec<String>) -> Result<Value, Error> {
    let entries = match (shape, &node.content) {
        _ if node.is_null() => return Ok(Value::Null),
        // A scalar keeps its spelling: the password 007 is not the number 7.
        (Shape::Text, _) => return Ok(node.deserialize::<String>()?.into()),
        (Shape::List, _) => return Ok(node.deserialize::<Vec<String>>()?.into()),
        (_, Content::Mapping(entries)) => entries,
        _ => return Err(node.expected("a mapping")),
    };
    let mut map = Map::new();
    for Entry { key, line, value } in entries {
        let (shape, name) = match shape {
            Shape::Fields(fields) => match fields.iter().find(|(name, _)| name == key) {
                Some((_, shape)) => (shape, key.clone()),
                None => {
                    warnings.push(format!("line {line}: {}", unknown_key(path, key, fields)));
                    continue;
                }
            },
            Shape::Map(shape) => (*shape, format!("{key:?}")),
            Shape::Text | Shape::List => continue,
        };
        let value = read(value, shape, &format!("{path}{name}."), warnings);
        // A host may have been written with its user and password.
        map.insert(key.clone(), value.map_err(|error| error.below(key.rsplit('@').next().unwrap_or_default()))?);
    }
    Ok(map.into())
}

fn unknown_key(path: &str, key: &str, fields: &[(&str, Shape)]) -> String {
    // A forgotten space after the colon makes the password a part of the key.
    let key: String = key.chars().take_while(|letter| !matches!(letter, ':' | ' ' | '=')).take(60).collect();
    let known = fields.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    format!("unknown key {path}{key} is ignored (known: {known})")
}
