//! YAML and diffs, with the reader and the writer of the API server.

use std::time::Duration;

use coracle_apimachinery::status::Status;
use coracle_schema::yaml;
use serde_json::{Value, json};
use similar::{ChangeTag, TextDiff};

/// Each one takes several requests to the cluster.
const OBJECTS_MAX: usize = 500;
const CONTEXT_LINES: usize = 3;
/// After it, a diff is correct but no longer the shortest.
const DIFF_TIMEOUT: Duration = Duration::from_secs(1);

/// The objects of a text, with those of a `List` in its place.
pub(crate) fn read(text: &str) -> Result<Value, Status> {
    let invalid = |error: coracle_schema::text::Error| Status::bad_request(error.to_string());
    let mut objects = Vec::new();
    for document in yaml::documents(text.trim_start_matches('\u{feff}')).map_err(invalid)? {
        document.refuse_duplicates().map_err(invalid)?;
        let mut value = document.to_value();
        let is_list = value["kind"].as_str().is_some_and(|kind| kind.ends_with("List"));
        let found = match value.get_mut("items").filter(|_| is_list).and_then(Value::as_array_mut) {
            Some(items) => std::mem::take(items),
            None => vec![value],
        };
        for object in found {
            if let Some(key) = ["apiVersion", "kind"].into_iter().find(|key| !object[key].is_string()) {
                return Err(Status::bad_request(format!("line {}: the object has no {key}", document.line)));
            }
            objects.push(object);
        }
    }
    if objects.len() > OBJECTS_MAX {
        let message =
            format!("the text has {} objects; apply at most {OBJECTS_MAX} at once, or use kubectl", objects.len());
        return Err(Status::bad_request(message));
    }
    Ok(objects.into())
}

/// The text of an object.
pub(crate) fn write(object: &Value) -> String {
    yaml::to_string(object)
}

/// Hunks of lines, each a sign and its text; null stands for an object that does not exist.
pub(crate) fn diff(old: &Value, new: &Value) -> Value {
    let [old, new] = [old, new].map(|object| if object.is_null() { String::new() } else { yaml::to_string(object) });
    let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(old.as_str(), new.as_str());
    let hunks = diff.grouped_ops(CONTEXT_LINES).into_iter().map(|operations| {
        let changes = operations.iter().flat_map(|operation| diff.iter_changes(operation));
        let lines = changes.map(|change| {
            let sign = match change.tag() {
                ChangeTag::Equal => " ",
                ChangeTag::Delete => "-",
                ChangeTag::Insert => "+",
            };
            json!([sign, change.value().trim_end_matches('\n')])
        });
        lines.collect::<Value>()
    });
    hunks.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_and_lists_become_objects() {
        let text = "\u{feff}apiVersion: v1\r\nkind: A\r\n---\n# nothing\n---\nkind: List\nitems: [{apiVersion: v1, kind: B}]\n";
        assert_eq!(read(text).unwrap(), json!([{"apiVersion": "v1", "kind": "A"}, {"apiVersion": "v1", "kind": "B"}]));
    }

    #[test]
    fn errors_name_the_line() {
        for (text, expected) in [
            ("apiVersion: v1\nkind: A\n---\nkind: B\n", "line 4: the object has no apiVersion"),
            ("apiVersion: v1\nkind: A\nkind: B\n", "duplicate key \"kind\", first set on line 2"),
            ("just text", "line 1: the object has no apiVersion"),
            ("a:\n\tb: 1\n", "line 2"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.message().contains(expected), "{error}");
        }
    }

    #[test]
    fn a_diff_has_the_changed_lines_in_their_context() {
        let (old, new) = (json!({"a": 1, "b": 2}), json!({"a": 1, "b": 3}));
        assert_eq!(diff(&old, &new), json!([[[" ", "a: 1"], ["-", "b: 2"], ["+", "b: 3"]]]));
        assert_eq!(diff(&old, &old), json!([]));
        assert_eq!(diff(&Value::Null, &json!({"a": 1})), json!([[["+", "a: 1"]]]));
    }
}
