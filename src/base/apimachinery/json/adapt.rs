//! Adapts values that the API accepts and Rust's types do not. It runs only on a copy of a document that has failed to decode.
//!
//! | stored | read as |
//! | --- | --- |
//! | a time outside the range of `jiff` | the nearest one within it |
//! | `null` or nothing for a required time | Go's zero time |
//! | any other member that is `null` | absent, as in Go |
//! | base64 whose unused bits are set | the same bytes as in Go |
//! | `apiVersion` and `kind` of a StatefulSet's claim templates | absent |
//!
//! This crate lies below the schema, so fields are recognized by name. `tests/fuzz/readers` checks the names against the schema.

use std::borrow::Cow;

use serde_json::{Map, Value};

use crate::time;

/// In the order in which they are tried. Each returns whether it has changed the document.
pub(super) const STAGES: [fn(&mut Value) -> bool; 2] =
    [|document| each_struct(document, adapt_members), |document| each_struct(document, fill_required_times)];

/// Fields whose keys and values are the user's. They must reach containers and drivers unchanged.
const OPAQUE: [&str; 11] = [
    "annotations",
    "attachmentMetadata",
    "binaryData",
    "data",
    "fieldsV1",
    "labels",
    "options",
    "parameters",
    "unverifiedUserAnnotations",
    "userAnnotations",
    "volumeAttributes",
];

fn each_struct(value: &mut Value, adapt: fn(&mut Map<String, Value>) -> bool) -> bool {
    match value {
        Value::Array(_) => each_child(value, &|item| each_struct(item, adapt)),
        Value::Object(members) => {
            let mut is_changed = adapt(members);
            for (_, member) in members.iter_mut().filter(|(name, _)| !OPAQUE.contains(&name.as_str())) {
                is_changed |= each_struct(member, adapt);
            }
            is_changed
        }
        _ => false,
    }
}

fn each_child(value: &mut Value, adapt: &dyn Fn(&mut Value) -> bool) -> bool {
    let visit = |is_changed: bool, child: &mut Value| adapt(child) | is_changed;
    match value {
        Value::Array(items) => items.iter_mut().fold(false, visit),
        Value::Object(members) => members.values_mut().fold(false, visit),
        _ => false,
    }
}

fn adapt_members(members: &mut Map<String, Value>) -> bool {
    let mut is_changed = remove(members, |_, member| member.is_null());
    // The items of a list may lack their kind. A ConfigMap, whose `data` is text, has no `type`.
    let is_secret = members.contains_key("type");
    for (name, member) in members {
        is_changed |= match name.as_str() {
            "binaryData" => each_child(member, &adapt_bytes),
            "data" if is_secret => each_child(member, &adapt_bytes),
            "caBundle" | "certificate" | "pkixPublicKey" | "proofOfPossession" | "request" | "stubPKCS10Request" => {
                adapt_bytes(member)
            }
            "disruptedPods" => each_child(member, &adapt_time),
            "volumeClaimTemplates" => each_child(member, &remove_type),
            "notAfter" | "notBefore" | "time" | "timeAdded" => adapt_time(member),
            name if ["At", "Time", "Timestamp"].iter().any(|suffix| name.ends_with(suffix)) => adapt_time(member),
            _ => false,
        };
    }
    is_changed
}

fn remove(members: &mut Map<String, Value>, is_unwanted: fn(&str, &Value) -> bool) -> bool {
    let count = members.len();
    members.retain(|name, member| !is_unwanted(name, member));
    members.len() < count
}

fn remove_type(object: &mut Value) -> bool {
    object.as_object_mut().is_some_and(|members| remove(members, |name, _| matches!(name, "apiVersion" | "kind")))
}

fn adapt_time(value: &mut Value) -> bool {
    let Some(substitute) = substitute_time(value) else { return false };
    *value = substitute.into();
    true
}

fn substitute_time(stored: &Value) -> Option<&'static str> {
    if stored.is_null() { Some(time::ZERO) } else { time::clamp(stored.as_str()?) }
}

fn adapt_bytes(value: &mut Value) -> bool {
    let Some(Cow::Owned(canonical)) = value.as_str().map(canonical_base64) else { return false };
    *value = canonical.into();
    true
}

/// A stage of its own, because the same fields are optional in the conditions of other kinds, and must stay unset there.
fn fill_required_times(members: &mut Map<String, Value>) -> bool {
    let fill = |object: &mut Value, name: &str| object.is_object() && adapt_time(&mut object[name]);
    let mut is_changed = members.get_mut("series").is_some_and(|series| fill(series, "lastObservedTime"));
    if let Some(conditions) = members.get_mut("conditions") {
        is_changed |= each_child(conditions, &|condition| fill(condition, "lastTransitionTime"));
    }
    is_changed
}

/// Clears the unused bits of the last symbol, which Go ignores and the crate `base64` refuses.
pub fn canonical_base64(text: &str) -> Cow<'_, str> {
    const ALPHABET: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let (symbols, padding) = text.split_at(text.trim_end_matches('=').len());
    let unused: usize = match padding.len() {
        1 => 0b11,
        2 => 0b1111,
        _ => return Cow::Borrowed(text),
    };
    match symbols.chars().next_back().and_then(|last| ALPHABET.find(last)) {
        Some(bits) if bits & unused != 0 => {
            let cleared = bits & !unused;
            Cow::Owned([&symbols[..symbols.len() - 1], &ALPHABET[cleared..=cleared], padding].concat())
        }
        _ => Cow::Borrowed(text),
    }
}

/// Whether an encoded object may contain a time that decoding has substituted.
pub fn has_substitutes(json: &[u8]) -> bool {
    // JSON within an annotation often has the zero time, but behind an escaped quote.
    let is_member = |at: usize| json[..at].ends_with(b":\"");
    [time::LATEST, time::ZERO].iter().any(|time| memchr::memmem::find_iter(json, whole_seconds(time)).any(is_member))
}

/// Puts the stored times back where a decoded object still has their substitutes, so that writing it changes none of them.
pub fn restore_times(written: &mut Value, stored: &Value) {
    match written {
        Value::String(text) if substitute_time(stored).is_some_and(|time| text.starts_with(whole_seconds(time))) => {
            *written = stored.clone();
        }
        Value::Array(items) => {
            items.iter_mut().zip(super::items(stored)).for_each(|(item, stored)| restore_times(item, stored));
        }
        Value::Object(members) => {
            for (name, member) in members {
                // A key of `disruptedPods` may have the name of an opaque field.
                let is_opaque = !member.is_string() && OPAQUE.contains(&name.as_str());
                if !is_opaque && let Some(stored) = stored.get(name) {
                    restore_times(member, stored);
                }
            }
        }
        _ => {}
    }
}

/// The part that `Time` and `MicroTime` spell alike.
fn whole_seconds(time: &str) -> &str {
    time.trim_end_matches('Z')
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
    use serde_json::json;

    use super::*;
    use crate::json::from_value;

    const LAST_DAY: &str = "9999-12-31T23:59:59Z";

    #[test]
    fn only_the_time_changes_and_a_write_restores_it() {
        let stored = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"annotations": {"startTime": LAST_DAY}},
            "status": {"message": LAST_DAY, "startTime": LAST_DAY, "conditions": [{"type": "a", "status": "True"}]}});
        let mut written = json!(from_value::<Pod>(&stored).unwrap());
        let mut expected = stored.clone();
        expected["status"]["startTime"] = time::LATEST.into();
        assert_eq!(written, expected);
        assert!(has_substitutes(written.to_string().as_bytes()));
        restore_times(&mut written, &stored);
        assert_eq!(written, stored);
    }

    #[test]
    fn unused_bits_of_base64_are_ignored_and_text_is_left_alone() {
        let secret: Secret = from_value(&json!({"type": "Opaque", "data": {"a": "QR==", "b": "QUL="}})).unwrap();
        assert_eq!(json!(secret.data), json!({"a": "QQ==", "b": "QUI="}));
        let map: ConfigMap = from_value(&json!({"data": {"a": "QR=="}, "binaryData": {"b": "QR=="}})).unwrap();
        assert_eq!(json!([map.data, map.binary_data]), json!([{"a": "QR=="}, {"b": "QQ=="}]));
    }

    #[test]
    fn what_is_no_time_stays_an_error() {
        for time in [json!("9999-13-01T00:00:00Z"), json!("soon"), json!(1)] {
            assert!(from_value::<Pod>(&json!({"status": {"startTime": time}})).is_err(), "{time}");
        }
    }

    #[test]
    fn a_write_restores_the_time_of_a_disrupted_pod_that_is_named_like_an_opaque_field() {
        let budget = |pod: &str, note: &str| json!({"annotations": {"a": note}, "disruptedPods": {"data": pod}});
        let mut written = budget(time::LATEST, time::LATEST);
        restore_times(&mut written, &budget(LAST_DAY, LAST_DAY));
        assert_eq!(written, budget(LAST_DAY, time::LATEST));
    }
}
