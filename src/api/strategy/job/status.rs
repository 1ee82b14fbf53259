//! The [stricter](crate::stricter) rules for a Job's status, after upstream's `ValidateJobUpdateStatus`.
//!
//! Upstream checks a rule only when its fields change; here the errors of the stored status are omitted instead.

use std::collections::HashSet;

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::time;
use serde_json::Value;

use super::{IMMUTABLE, index_ranges};
use crate::field::Field;

const SUCCESS: &str = "SuccessCriteriaMet";

pub(super) fn rules(subresource: &str, new: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let ("status", Some(old)) = (subresource, old) else { return errors };
    let (status, was) = (Field::new(&new["status"], "status"), Field::new(&old["status"], "status"));
    let spec = Field::new(&old["spec"], "spec");
    pods(&status, &mut errors);
    conditions(&status, &was, &spec, &mut errors);
    times(&status, &was, &spec, &mut errors);
    indexes(&status, &spec, &mut errors);
    // Such a Job can be scaled down.
    let is_elastic = is_indexed(&spec) && spec.get("completions").int() == spec.get("parallelism").int();
    for key in ["failed", "succeeded"] {
        let now = count(&status, key);
        if now < count(&was, key) && !(is_elastic && key == "succeeded") {
            errors.push(FieldError::invalid(
                format!("status.{key}"),
                now,
                format!("cannot decrease the {key} counter"),
            ));
        }
    }
    errors
}

fn count(status: &Field, key: &str) -> i64 {
    status.get(key).int().unwrap_or(0)
}

fn has(status: &Field, kind: &str, value: &str) -> bool {
    status.get("conditions").list().iter().any(|condition| condition["type"] == kind && condition["status"] == value)
}

fn is_finished(status: &Field) -> bool {
    has(status, "Complete", "True") || has(status, "Failed", "True")
}

fn is_indexed(spec: &Field) -> bool {
    spec.get("completionMode").text() == "Indexed"
}

fn pods(status: &Field, errors: &mut ErrorList) {
    let (uncounted, mut seen) = (status.get("uncountedTerminatedPods"), HashSet::new());
    for key in ["succeeded", "failed"] {
        for uid in uncounted.get(key).items() {
            if !seen.insert(uid.text()) && !uid.is_empty() {
                errors.push(uid.duplicate());
            } else if uid.is_empty() {
                errors.push(uid.invalid("must not be empty"));
            }
        }
    }
    if is_finished(status) {
        for key in ["active", "terminating"].into_iter().filter(|key| count(status, key) > 0) {
            errors.push(status.get(key).invalid(format!("{key}>0 is invalid for finished job")));
        }
        if !seen.is_empty() {
            errors.push(uncounted.invalid("must be empty for finished job"));
        }
    }
    let ready = status.get("ready");
    if ready.int().is_some_and(|ready| ready > count(status, "active")) {
        errors.push(ready.invalid("cannot set more ready pods than active"));
    }
}

fn conditions(status: &Field, was: &Field, spec: &Field, errors: &mut ErrorList) {
    let [complete, failed, target, success] =
        ["Complete", "Failed", "FailureTarget", SUCCESS].map(|kind| has(status, kind, "True"));
    let [was_complete, was_success] = ["Complete", SUCCESS].map(|kind| has(was, kind, "True"));
    let has_policy = spec.get("successPolicy").is_set();
    let rules = [
        (complete && target, "cannot set Complete=True and FailureTarget=true conditions"),
        (failed && !target, "cannot set Failed=True condition without the FailureTarget=true condition"),
        (complete && !success, "cannot set Complete=True condition without the SuccessCriteriaMet=true condition"),
        (success && failed, "cannot set SuccessCriteriaMet=True and Failed=true conditions"),
        (success && target, "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions"),
        (
            has_policy && complete && !success,
            "cannot set Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True",
        ),
        (was_success && !success, "cannot disable the SuccessCriteriaMet=True condition"),
        (
            was_complete && !was_success && success,
            "cannot set SuccessCriteriaMet=True for Job already has Complete=true conditions",
        ),
    ];
    let broken = rules.into_iter().filter(|(is_broken, _)| *is_broken);
    errors.extend(broken.map(|(_, why)| FieldError::invalid_without_value("status.conditions", why)));
}

fn times(status: &Field, was: &Field, spec: &Field, errors: &mut ErrorList) {
    let (start, end) = (status.get("startTime"), status.get("completionTime"));
    match (end.is_set(), has(status, "Complete", "True")) {
        (true, false) => errors.push(end.invalid("cannot set completionTime when there is no Complete=True condition")),
        (false, true) => errors.push(end.required("completionTime is required for Complete jobs")),
        _ => {}
    }
    if time::epoch(start.text()).zip(time::epoch(end.text())).is_some_and(|(start, end)| end < start) {
        errors.push(end.invalid("must be equal to or after `startTime`"));
    }
    let is_suspended = spec.get("suspend").truth();
    let needs_no_start = is_suspended && spec.get("completions").int() == Some(0);
    if is_finished(status) && !start.is_set() && !needs_no_start {
        errors.push(start.required("startTime is required for finished job"));
    }
    let is_changed = |key: &str| was.get(key).is_set() && was.get(key).text() != status.get(key).text();
    if end.is_set() && is_changed("completionTime") {
        errors.push(end.invalid(IMMUTABLE));
    }
    let is_resuming = has(was, "Suspended", "True") && has(status, "Suspended", "False");
    if is_changed("startTime") && !is_suspended && !is_resuming {
        errors.push(start.invalid("field is immutable for unsuspended job once set"));
    }
}

fn indexes(status: &Field, spec: &Field, errors: &mut ErrorList) {
    let (completed, failed) = (status.get("completedIndexes"), status.get("failedIndexes"));
    let (completions, is_per_index) = (spec.get("completions").int(), spec.get("backoffLimitPerIndex").is_set());
    let mut parse = |key: &str| {
        let list = status.get(key);
        let ranges = index_ranges(list.text(), completions?);
        ranges.inspect_err(|why| errors.push(list.invalid(format!("error parsing {key}: {why}")))).ok()
    };
    let (done, lost) = (parse("completedIndexes"), if is_per_index { parse("failedIndexes") } else { None });
    if !completed.is_empty() && !is_indexed(spec) {
        errors.push(completed.invalid("cannot set non-empty completedIndexes when non-indexed completion mode"));
    }
    if failed.is_set() && !is_per_index {
        errors.push(failed.invalid("cannot set non-null failedIndexes when backoffLimitPerIndex is null"));
    }
    if let Some(index) = done.zip(lost).and_then(|(done, lost)| first_common(&done, &lost)) {
        errors.push(failed.invalid(format!("failedIndexes and completedIndexes overlap at index: {index}")));
    }
}

/// The lowest index in both lists of ascending ranges.
fn first_common(one: &[(i64, i64)], other: &[(i64, i64)]) -> Option<i64> {
    one.iter().find_map(|&(first, last)| {
        let &(start, _) = other.get(other.partition_point(|&(_, end)| end < first))?;
        (start <= last).then_some(start.max(first))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stricter;
    use serde_json::json;

    const EARLY: &str = "2026-01-01T00:00:00Z";
    const LATE: &str = "2026-01-01T01:00:00Z";

    /// A status with these true conditions.
    fn with(kinds: &[&str], mut status: Value) -> Value {
        status["conditions"] = kinds.iter().map(|kind| json!({"type": kind, "status": "True"})).collect();
        status
    }

    #[test]
    fn a_status_is_consistent_and_only_advances() {
        let (plain, none) = (json!({"completions": 9, "parallelism": 9}), json!({}));
        let indexed =
            json!({"completions": 9, "parallelism": 9, "completionMode": "Indexed", "backoffLimitPerIndex": 1});
        let (suspended, empty) = (json!({"suspend": true}), json!({"suspend": true, "completions": 0}));
        let (started, two) = (json!({"startTime": EARLY}), json!({"succeeded": 2, "failed": 2}));
        let complete = |status: Value| with(&[SUCCESS, "Complete"], status);
        let failed = |status: Value| with(&["FailureTarget", "Failed"], status);
        let done = complete(json!({"startTime": EARLY, "completionTime": EARLY}));
        let (paused, met) = (with(&["Suspended"], started.clone()), with(&[SUCCESS], json!({})));
        let resumed = json!({"startTime": LATE, "conditions": [{"type": "Suspended", "status": "False"}]});
        let uncounted = json!({"uncountedTerminatedPods": {"succeeded": ["a"], "failed": ["a"]}});
        for (spec, old, new, expected) in [
            (&plain, &started, done.clone(), ""),
            (&plain, &started, failed(started.clone()), ""),
            (&plain, &paused, resumed, ""),
            (&suspended, &started, json!({}), ""),
            (&empty, &none, complete(json!({"completionTime": LATE})), ""),
            (&indexed, &two, json!({"failed": 2, "completedIndexes": "0-2,5", "failedIndexes": "3,4,6-8"}), ""),
            (&plain, &two, json!({"failed": 2}), "status.succeeded: Invalid value: 0: cannot decrease"),
            (&indexed, &two, json!({}), "cannot decrease the failed counter"),
            (&plain, &none, json!({"ready": 1}), "cannot set more ready pods than active"),
            (&plain, &none, uncounted.clone(), r#"uncountedTerminatedPods.failed[0]: Duplicate value: "a""#),
            (&plain, &none, failed(uncounted), "must be empty for finished job"),
            (&plain, &none, failed(json!({"terminating": 1})), "terminating>0 is invalid for finished job"),
            (&suspended, &none, failed(json!({})), "startTime is required for finished job"),
            (&plain, &started, json!({"startTime": LATE}), "immutable for unsuspended job once set"),
            (&plain, &none, with(&["Failed"], json!({})), "without the FailureTarget=true condition"),
            (&plain, &none, with(&["Complete"], json!({})), "without the SuccessCriteriaMet=true condition"),
            (&plain, &none, with(&[SUCCESS, "FailureTarget"], json!({})), "and FailureTarget=true conditions"),
            (&plain, &met, json!({}), "cannot disable the SuccessCriteriaMet=True condition"),
            (&plain, &none, complete(started.clone()), "completionTime is required for Complete jobs"),
            (&plain, &none, json!({"completionTime": LATE}), "when there is no Complete=True condition"),
            (&plain, &none, complete(json!({"startTime": LATE, "completionTime": EARLY})), "or after `startTime`"),
            (&plain, &done, complete(json!({"startTime": EARLY, "completionTime": LATE})), IMMUTABLE),
            (&plain, &none, json!({"completedIndexes": "1"}), "when non-indexed completion mode"),
            (&plain, &none, json!({"failedIndexes": ""}), "when backoffLimitPerIndex is null"),
            (&indexed, &none, json!({"completedIndexes": "9"}), r#"parsing completedIndexes: too large index: "9""#),
            (&indexed, &none, json!({"completedIndexes": "0,4-6", "failedIndexes": "1,5-8"}), "overlap at index: 5"),
        ] {
            let [old, new] = [old, &new].map(|status| json!({"spec": spec, "status": status}));
            let errors = stricter::errors(rules, "status", &new, Some(&old));
            let found: String = errors.iter().map(ToString::to_string).collect();
            assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{new}: {found}");
            assert!(stricter::errors(rules, "status", &new, Some(&new)).is_empty(), "{new}");
        }
    }
}
