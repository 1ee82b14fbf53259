//! Events. Both groups store the same objects, under the core group's field names; `events.k8s.io` is stricter.

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use serde_json::Value;

use super::field::Field;
use super::{NameRule, Strategy};

/// Longest reason, action and instance, and longest message, of an event that has an `eventTime`.
const WORD_MAX: usize = 128;
const MESSAGE_MAX: usize = 1024;
const CONTROLLER: &str = "reportingController";
const COMPONENT: &str = "reportingComponent";
/// All but the series.
const FIXED: [&str; 13] = [
    "involvedObject",
    "reason",
    "message",
    "source",
    "firstTimestamp",
    "lastTimestamp",
    "count",
    "type",
    "eventTime",
    "action",
    "related",
    COMPONENT,
    "reportingInstance",
];

/// Events of the core group. They are named after objects of any kind, so any path segment is a name.
pub static CORE: Strategy = Strategy {
    validate_create: |_, new| common(&Field::new(new, ""), COMPONENT),
    validate_update: |_, new, _| common(&Field::new(new, ""), COMPONENT),
    names: NameRule::PathSegment,
    create_on_update: true,
    ..Strategy::DEFAULT
};

/// Events of `events.k8s.io`.
pub static EVENTS: Strategy = Strategy {
    validate_create: |_, new| create(&Field::new(new, "")),
    validate_update: |_, new, old| update(&Field::new(new, ""), old),
    create_on_update: true,
    ..Strategy::DEFAULT
};

/// `reporter`: what the group calls the reporting component.
fn common(event: &Field, reporter: &str) -> ErrorList {
    let mut errors = ErrorList::new();
    let (about, namespace) = (event.get("involvedObject.namespace"), event.get("metadata.namespace").text());
    let has_time = event.get("eventTime").is_set();
    let is_in_place = match about.text() {
        "" => namespace == "default" || (has_time && namespace == "kube-system"),
        about => has_time || about == namespace,
    };
    if !is_in_place {
        errors.push(about.invalid("does not match event.namespace"));
    }
    if !has_time {
        return errors;
    }
    let reporter = Field::new(&event.value[COMPONENT], reporter);
    if reporter.is_empty() {
        errors.push(reporter.required(""));
    }
    reporter.check(&mut errors, names::qualified_name);
    for (key, most) in
        [("reportingInstance", WORD_MAX), ("action", WORD_MAX), ("reason", WORD_MAX), ("message", MESSAGE_MAX)]
    {
        match event.get(key).text().len() {
            0 if key != "message" => errors.push(FieldError::required(key, "")),
            length if length > most => {
                errors.push(FieldError::invalid(key, "", format!("can have at most {most} characters")))
            }
            _ => {}
        }
    }
    errors
}

fn series(event: &Field, errors: &mut ErrorList) {
    event.each("series", &mut |series| {
        if series.get("count").int() < Some(2) {
            errors.push(FieldError::invalid("series.count", "", "should be at least 2"));
        }
        if !series.get("lastObservedTime").is_set() {
            errors.push(series.get("lastObservedTime").required(""));
        }
    });
}

fn create(event: &Field) -> ErrorList {
    let mut errors = common(event, CONTROLLER);
    series(event, &mut errors);
    if !event.get("eventTime").is_set() {
        errors.push(FieldError::required("eventTime", ""));
    }
    let kind = event.get("type").text();
    if !["Normal", "Warning"].contains(&kind) {
        errors.push(FieldError::invalid("type", "", format!("has invalid value: {kind}")));
    }
    let deprecated =
        ["firstTimestamp", "lastTimestamp", "count", "source"].into_iter().filter(|key| !event.get(key).is_empty());
    errors.extend(deprecated.map(|key| FieldError::invalid(key, "", "needs to be unset")));
    errors
}

fn update(event: &Field, old: &Value) -> ErrorList {
    let mut errors = common(event, CONTROLLER);
    if event.value["series"] != old["series"] {
        series(event, &mut errors);
    }
    for key in FIXED.into_iter().filter(|key| event.value[key] != old[key]) {
        let name = if key == COMPONENT { CONTROLLER } else { key };
        errors.push(Field::new(&event.value[key], name).invalid("field is immutable"));
    }
    errors
}
