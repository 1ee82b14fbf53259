//! Values as upstream's errors show them: as JSON of its internal Go structs, with their field names, order and zero values.
//!
//! `internal.txt.gz` has a section for each struct (`core.PodSpec`) and a line for each field: `NAME PATH ZERO [STRUCT]`. `PATH` leads
//! to the value in the served version. `ZERO` stands for an absent value: JSON, `{}` for a struct
//! of zero values, `-` for nothing. The table is unpacked when it is first needed.
//!
//! The annotations of `autoscaling/v1` hold such JSON too; the paths of the structs `autoscalingv1.*` lead into `autoscaling/v2`.

use coracle_apimachinery::budget::Lazy;
use coracle_apimachinery::field::{ErrorList, ErrorType, FieldError};
use serde_json::{Value, json};

use crate::catalog::Catalog;

static STRUCTS: Lazy<Catalog> = Lazy::new(|| Catalog::unpack(include_bytes!("internal.txt.gz")));
/// Bytes after which a value is cut short: zero values make it many times larger than it was sent.
const TEXT_MAX: usize = 256 * 1024;
/// Errors of one write that are rewritten.
const ERRORS_MAX: usize = 32;

/// A line of the table.
#[derive(Clone, Copy, Default)]
struct Member<'t> {
    name: &'t str,
    path: &'t str,
    zero: &'t str,
    /// The struct of the value or of its items; empty for anything else.
    of: &'t str,
}

fn members(of: &str) -> impl Iterator<Item = Member<'static>> + use<> {
    STRUCTS.entries(of).map(|(name, rest)| {
        let mut words = rest.split(' ');
        let mut word = || words.next().unwrap_or_default();
        Member { name, path: word(), zero: word(), of: word() }
    })
}

/// Writes JSON as Go's encoder does.
struct Encoder {
    text: String,
    indented: bool,
    /// Writes the versioned struct, which has the same order, the names of the API and no unset fields.
    is_versioned: bool,
}

impl Encoder {
    fn value(&mut self, member: Member, value: &Value, depth: usize) {
        let item = Member { name: "", zero: "null", ..member };
        let children: Vec<(Member, &Value)> = match value {
            Value::Array(items) => items.iter().map(|value| (item, value)).collect(),
            Value::Object(map) if member.of.is_empty() => {
                map.iter().map(|(name, value)| (Member { name, ..item }, value)).collect()
            }
            Value::Null if member.zero != "{}" => return self.text.push_str(member.zero),
            Value::Object(_) | Value::Null => {
                let find = |path: &str| path.split('/').fold(value, |at, key| &at[key]);
                let all = members(member.of).map(|member| (member, find(member.path)));
                let is_versioned = self.is_versioned;
                all.filter(|(member, value)| (member.zero != "-" && !is_versioned) || !value.is_null())
                    .map(|(member, value)| {
                        (if is_versioned { Member { name: member.path, ..member } } else { member }, value)
                    })
                    .collect()
            }
            scalar => return self.scalar(scalar),
        };
        self.text.push(if value.is_array() { '[' } else { '{' });
        for (index, (member, child)) in children.iter().enumerate() {
            if self.text.len() > TEXT_MAX {
                break;
            }
            self.text.push_str(if index > 0 { "," } else { "" });
            self.new_line(depth + 1);
            if !value.is_array() {
                self.scalar(&member.name.into());
                self.text.push_str(if self.indented { ": " } else { ":" });
            }
            self.value(*member, child, depth + 1);
        }
        if !children.is_empty() {
            self.new_line(depth);
        }
        self.text.push(if value.is_array() { ']' } else { '}' });
    }

    fn scalar(&mut self, value: &Value) {
        self.text += &value.to_string().replace('&', "\\u0026").replace('<', "\\u003c").replace('>', "\\u003e");
    }

    fn new_line(&mut self, depth: usize) {
        if self.indented {
            self.text.extend(["\n", &" ".repeat(depth)]);
        }
    }
}

fn encode(of: &str, zero: &str, value: &Value, indented: bool) -> String {
    let mut encoder = Encoder { text: String::new(), indented, is_versioned: false };
    encoder.value(Member { of, zero, ..Member::default() }, value, 0);
    encoder.text
}

/// A value, or a list of them, as JSON of the struct `of`.
pub fn to_json(of: &str, value: &Value) -> String {
    encode(of, "null", value, false)
}

/// A value as declared rules show it: in the order of the struct `of`, which must have the same shape as its version.
pub fn versioned(of: &str, value: &Value) -> String {
    let mut encoder = Encoder { text: String::new(), indented: false, is_versioned: true };
    encoder.value(Member { of, zero: "null", ..Member::default() }, value, 0);
    encoder.text
}

/// The reverse of [`to_json`]. As in Go, the case of names does not matter and unknown ones are ignored.
pub fn from_json(of: &str, shown: &Value) -> Value {
    match shown {
        Value::Array(items) => items.iter().map(|item| from_json(of, item)).collect(),
        Value::Object(fields) if !of.is_empty() => {
            let mut value = json!({});
            for (name, field) in fields.iter().filter(|(_, field)| !field.is_null()) {
                if let Some(member) = members(of).find(|member| member.name.eq_ignore_ascii_case(name)) {
                    // No path leads through another member, so each step meets an object or nothing.
                    *member.path.split('/').fold(&mut value, |at, key| &mut at[key]) = from_json(member.of, field);
                }
            }
            value
        }
        other => other.clone(),
    }
}

/// What changed between two values of the struct `of`.
pub fn diff(of: &str, old: &Value, new: &Value) -> String {
    super::diff::unified(&encode(of, "null", old, true), &encode(of, "null", new, true))
}

/// The error with its value shown as the struct `of`; for errors whose path does not lead to their value.
pub fn shown_as(of: &str, mut error: FieldError) -> FieldError {
    if let Some(value) = error.value.as_deref().and_then(|text| serde_json::from_str(text).ok()) {
        error.value = Some(to_json(of, &value));
    }
    error
}

/// `core.Pod`, `networking.Ingress`.
pub fn struct_name(group: &str, kind: &str) -> String {
    let package = group.split('.').next().filter(|name| !name.is_empty()).unwrap_or("core");
    format!("{package}.{kind}")
}

/// Rewrites the values of errors about an object of a built-in kind, where they are what their path leads to.
pub fn restate(group: &str, kind: &str, object: &Value, errors: &mut ErrorList) {
    let root = struct_name(group, kind);
    let is_composite = |text: &String| text.starts_with(['{', '[', 'n']);
    for error in errors.iter_mut().filter(|error| error.value.as_ref().is_some_and(is_composite)).take(ERRORS_MAX) {
        let is_versioned = group == "resource.k8s.io" && error.kind == ErrorType::Duplicate;
        if let Some(text) = error.value.as_mut().filter(|_| !is_versioned)
            && let Some((member, value)) = resolve(&root, object, &error.field)
            && member.zero != "-"
            && serde_json::from_str::<Value>(text).is_ok_and(|shown| shown == *value)
        {
            *text = encode(member.of, member.zero, value, false);
        }
    }
}

/// Follows a path such as `spec.containers[0].env` through the table and the object.
fn resolve<'a>(root: &'a str, mut value: &'a Value, path: &str) -> Option<(Member<'a>, &'a Value)> {
    let mut member = Member { of: root, ..Member::default() };
    for step in path.split(['.', '[']) {
        if let Some(index) = step.strip_suffix(']') {
            value = &value[index.parse::<usize>().ok()?];
        } else {
            member = members(member.of).find(|member| member.path == step)?;
            value = &value[step];
        }
    }
    Some((member, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_small_items_do_not_make_a_huge_message() {
        let spec = json!({"volumes": vec![json!({"name": "v"}); 20_000]});
        assert!(diff("core.PodSpec", &json!({}), &spec).len() < 2 * TEXT_MAX);
    }
}
