//! Errors of an apply, reworded for the author of a manifest. The API keeps upstream's texts, which name Go's types and print
//! values that may be secrets.

use coracle_apimachinery::redact::{mark, mark_key};

/// What upstream says before a value of the wrong type, and what we say instead of both.
const TYPES: [(&str, &str); 6] = [
    ("expected string, got ", "expected a string; put the value in quotes"),
    ("expected numeric (int or float), got ", "expected a number without quotes"),
    ("expected boolean, got ", "expected true or false without quotes"),
    ("expected any scalar, got ", "expected a single value"),
    ("expected list, got ", "expected a list"),
    ("expected map, got ", "expected a mapping"),
];

/// What upstream says after the path of an unknown field.
const UNDECLARED: &str = ": field not declared in schema";

/// The message on one line.
pub(super) fn plain_words(message: &str) -> String {
    let after = |start: &str, end: &str| Some(message.strip_prefix(start)?.split_once(end)?.1);
    if let Some(faults) = after("failed to create typed patch object (", "): ") {
        return of_schema(faults);
    }
    let converted = after("failed to convert new object (", ") to proper version: ").map(of_decoder);
    converted.as_deref().unwrap_or(message).split_whitespace().collect::<Vec<_>>().join(" ")
}

fn of_schema(faults: &str) -> String {
    let mut plain = Vec::new();
    for fault in faults.lines().map(str::trim).filter(|line| *line != "errors:") {
        match TYPES.iter().find_map(|(theirs, ours)| Some((fault.split_once(theirs)?.0, ours))) {
            Some((field, ours)) => {
                // The value may go on over the following lines.
                plain.push(format!("{field}{ours}"));
                break;
            }
            None => plain.push(match fault.strip_suffix(UNDECLARED) {
                Some(path) => marked_path(path) + UNDECLARED,
                None => fault.to_owned(),
            }),
        }
    }
    plain.join(", ")
}

fn of_decoder(fault: &str) -> String {
    let field = fault.split_once(" into Go struct field ").and_then(|(_, rest)| rest.split_once(" of type "));
    match field.map(|(path, expected)| (path.trim_start_matches(|letter| letter != '.'), expected)) {
        Some((path, "int32")) => format!("{path}: expected a whole number of at most {}", i32::MAX),
        Some((path, "int64")) => format!("{path}: expected a whole number of at most {}", i64::MAX),
        Some((path, _)) => format!("{path}: the value has the wrong type"),
        None if fault.starts_with("quantities must match") || fault.starts_with("unable to parse quantity") => {
            "a quantity is not valid; expected a form such as 500m, 128Mi or 1G".to_owned()
        }
        None if fault.starts_with("illegal base64") => format!("{fault}; stringData takes plain text"),
        None => mark(fault),
    }
}

/// The path of an unknown field, marked from the first key on that may be a value. Such a key may contain dots itself.
pub(super) fn marked_path(path: &str) -> String {
    let mut shown = 0;
    for part in path.split_inclusive('.') {
        let key = part.trim_end_matches(['.', ']']);
        let key = key.rsplit_once('[').filter(|(_, index)| index.parse::<usize>().is_ok()).map_or(key, |it| it.0);
        if mark_key(key) != key {
            return format!("{}{}", &path[..shown], mark(&path[shown..]));
        }
        shown += part.len();
    }
    path.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_has_become_a_field_is_marked() {
        assert_eq!(marked_path(".spec.containers[10].imag"), ".spec.containers[10].imag");
        assert_eq!(marked_path(".spec.env[0].value:a.b"), ".spec.env[0].«value:a.b»");
        let refusal =
            "failed to create typed patch object (/s; a/v1, Kind=B): .spec.key:a: field not declared in schema";
        assert_eq!(plain_words(refusal), ".spec.«key:a»: field not declared in schema");
    }

    #[test]
    fn messages_have_neither_types_of_go_nor_values() {
        let typed = "failed to create typed patch object (/s; /v1, Kind=Secret): ";
        let converted = "failed to convert new object (/s; /v1, Kind=Service) to proper version: ";
        for (prefix, theirs, ours) in [
            (
                typed,
                "errors:\n  .a: field not declared in schema\n  .data: expected map, got &{secret\nsecret}",
                ".a: field not declared in schema, .data: expected a mapping",
            ),
            (
                converted,
                "json: cannot unmarshal number 1.5 into Go struct field ServicePort.spec.ports.port of type int32",
                ".spec.ports.port: expected a whole number of at most 2147483647",
            ),
            (
                converted,
                "quantities must match the regular expression",
                "a quantity is not valid; expected a form such as 500m, 128Mi or 1G",
            ),
            ("", "denied by\na webhook", "denied by a webhook"),
        ] {
            assert_eq!(plain_words(&format!("{prefix}{theirs}")), ours);
        }
    }
}
