//! YAML and diffs, with the reader and the writer of the API server.

use std::time::{Duration, Instant};

use coracle_apimachinery::json::{self, CONTAINERS_MAX};
use coracle_apimachinery::scan;
use coracle_apimachinery::status::Status;
use coracle_schema::yaml;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use similar::ChangeTag;
use similar::algorithms::{Capture, Compact, Replace, myers};

/// Each one takes several requests to the cluster.
const OBJECTS_MAX: usize = 500;
/// Keys and values of an object or a text, and lines of one side of a diff. Each takes about 100 bytes, but as few as two in a request.
const VALUES_MAX: usize = 400_000;
/// Bytes of an object's YAML, whose indentation grows with lines times depth.
const YAML_MAX: usize = 8 << 20;
/// Characters of an error, which may quote the whole request.
const MESSAGE_MAX: usize = 2000;
const CONTEXT_LINES: usize = 3;
/// After it, a diff is correct but no longer the shortest.
const DIFF_TIMEOUT: Duration = Duration::from_secs(1);

/// From the JSON of a request to that of its response.
pub(crate) type Conversion = fn(&[u8]) -> Result<Vec<u8>, Status>;

pub(crate) fn to_objects(text: &[u8]) -> Result<Vec<u8>, Status> {
    encode(&read(&parse::<String>(text)?)?)
}

pub(crate) fn to_yaml(object: &[u8]) -> Result<Vec<u8>, Status> {
    encode(&write(object)?)
}

/// Of two objects, which are decoded one after the other; null stands for one that does not exist.
pub(crate) fn to_diff(objects: &[u8]) -> Result<Vec<u8>, Status> {
    parse::<[IgnoredAny; 2]>(objects)?;
    let mut objects = scan::items(std::str::from_utf8(objects).map_err(|error| Status::bad_request(brief(&error)))?);
    let mut side = || {
        let text = match objects.next() {
            None | Some("null") => String::new(),
            Some(object) => write(object.as_bytes())?,
        };
        if text.lines().count() > VALUES_MAX {
            return Err(too_large(&format!("{VALUES_MAX} lines")));
        }
        Ok(text)
    };
    encode(&diff(&side()?, &side()?))
}

pub(crate) fn parse<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Status> {
    serde_json::from_slice(body)
        .map_err(|error| Status::bad_request(format!("invalid request body: {}", brief(&error))))
}

fn brief(error: &dyn std::error::Error) -> String {
    error.to_string().chars().take(MESSAGE_MAX).collect()
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>, Status> {
    serde_json::to_vec(value).map_err(Status::internal)
}

fn too_large(limit: &str) -> Status {
    Status::too_large(format!("the object has more than {limit}; use kubectl"))
}

/// The objects of a text, with those of a `List` in its place.
fn read(text: &str) -> Result<Value, Status> {
    let invalid = |error: coracle_schema::text::Error| Status::bad_request(brief(&error));
    let mut objects = Vec::new();
    for document in yaml::documents_within(text, VALUES_MAX).map_err(invalid)? {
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
fn write(object: &[u8]) -> Result<String, Status> {
    if !json::is_within(object, VALUES_MAX) {
        return Err(too_large(&format!("{VALUES_MAX} keys and values, or {CONTAINERS_MAX} mappings and lists")));
    }
    let text = yaml::to_string(&parse(object)?);
    if text.len() > YAML_MAX {
        return Err(too_large(&format!("{} MiB of YAML", YAML_MAX >> 20)));
    }
    Ok(text)
}

/// Hunks of lines, each a sign and its text.
fn diff<'a>(old: &'a str, new: &'a str) -> Vec<Vec<(char, &'a str)>> {
    let [old, new] = [old, new].map(|text| text.lines().collect::<Vec<_>>());
    let deadline = Some(Instant::now() + DIFF_TIMEOUT);
    // The functions that take an `Algorithm` instantiate all algorithms many times, which adds a MiB to the binary.
    let mut hook = Compact::new(Replace::new(Capture::new()), &old, &new);
    let Ok(()) = myers::diff_deadline_raw(&mut hook, &old, 0..old.len(), &new, 0..new.len(), deadline);
    let operations = hook.into_inner().into_inner().into_ops();
    let hunks = similar::group_diff_ops(operations, CONTEXT_LINES).into_iter().map(|operations| {
        let changes = operations.iter().flat_map(|operation| operation.iter_changes(&old, &new));
        let lines = changes.map(|change| {
            let sign = match change.tag() {
                ChangeTag::Equal => ' ',
                ChangeTag::Delete => '-',
                ChangeTag::Insert => '+',
            };
            (sign, change.value())
        });
        lines.collect::<Vec<_>>()
    });
    hunks.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn convert(conversion: Conversion, request: &Value) -> Result<Value, Status> {
        parse(&conversion(request.to_string().as_bytes())?)
    }

    #[test]
    fn documents_that_take_many_times_their_size_are_refused() {
        let deep = (0..100).fold(json!("a\n".repeat(50_000)), |inner, _| json!({ "a": inner }));
        let numbers = format!("[{}]", "0,".repeat(1000));
        let cases: [(Conversion, Value, &str); 8] = [
            (to_yaml, json!(vec![0; VALUES_MAX]), "keys and values"),
            (to_yaml, deep, "MiB of YAML"),
            (to_diff, json!([null, vec![[0]; CONTAINERS_MAX]]), "mappings and lists"),
            (to_diff, json!([null, "a\n".repeat(VALUES_MAX)]), "lines"),
            (to_objects, json!("--- [0]\n".repeat(CONTAINERS_MAX + 1)), "mappings and lists"),
            (to_objects, json!(format!("--- {numbers}\n").repeat(401)), "keys and values"),
            (to_objects, json!(format!("--- [&a {numbers}, *a, *a, *a]\n").repeat(101)), "keys and values"),
            (to_objects, json!(json!({ "a": vec![0; VALUES_MAX] }).to_string()), "keys and values"),
        ];
        for (conversion, request, expected) in cases {
            let error = convert(conversion, &request).map(drop).unwrap_err();
            assert!(error.message().contains(expected), "{expected}: {error}");
        }
    }

    #[test]
    fn an_object_of_the_largest_size_is_shown_read_and_compared() {
        let object =
            json!({ "apiVersion": "v1", "kind": "A", "spec": vec![json!({ "name": "abc", "port": 80 }); 63_000] });
        assert!(convert(to_objects, &convert(to_yaml, &object).unwrap()).unwrap()[0] == object);
        assert_eq!(convert(to_diff, &json!([object, object])).unwrap(), json!([]));
    }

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
        let diff = |old: &Value, new: &Value| convert(to_diff, &json!([old, new])).unwrap();
        let (old, new) = (json!({"a": 1, "b": 2}), json!({"a": 1, "b": 3}));
        assert_eq!(diff(&old, &new), json!([[[" ", "a: 1"], ["-", "b: 2"], ["+", "b: 3"]]]));
        assert_eq!(diff(&old, &old), json!([]));
        assert_eq!(diff(&Value::Null, &json!({"a": 1})), json!([[["+", "a: 1"]]]));
    }
}
