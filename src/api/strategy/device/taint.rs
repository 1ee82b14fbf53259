//! Taints of devices (KEP-5055): in ResourceSlices and DeviceTaintRules, and the tolerations of claims.

use coracle_apimachinery::field::ErrorList;
use coracle_apimachinery::names;
use serde_json::Value;

use super::errors::{Errors, fits};
use super::formats;
use crate::conditions;
use crate::field::Field;
use crate::value::object_mut;
use crate::volume::source::driver_name;

const EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];
/// Upstream documents it without checking it. Each toleration is copied to every allocated device, and compared with every taint.
const TOLERATIONS_MAX: usize = 16;
const CONDITIONS_MAX: usize = 8;

pub(super) fn taint(taint: &Field, errors: &mut Errors) {
    taint.get("key").check(&mut errors.written, names::qualified_name);
    taint.get("value").check(&mut errors.written, names::label_value);
    taint.get("effect").check_required_one_of(&mut errors.declared, &EFFECTS);
}

pub(super) fn tolerations(tolerations: &Field, errors: &mut Errors) {
    errors.items(tolerations, TOLERATIONS_MAX, &|toleration, errors| {
        let (operator, value) = (toleration.get("operator"), toleration.get("value"));
        toleration.get("key").check_set(&mut errors.declared, names::qualified_name);
        match operator.text() {
            "Exists" if value.is_empty() => {}
            "Exists" => errors.written.push(value.invalid("must be empty for operator `Exists`")),
            "Equal" => value.check(&mut errors.written, names::label_value),
            _ => operator.check_required_one_of(&mut errors.declared, &["Equal", "Exists"]),
        }
        toleration.get("effect").check_one_of(&mut errors.declared, &EFFECTS);
    });
}

pub(super) fn rule(spec: &Field, errors: &mut Errors) {
    spec.each("deviceSelector.driver", &mut |driver| driver_name(driver, &mut errors.written));
    spec.each("deviceSelector.pool", &mut |pool| formats::pool(pool, &mut errors.written));
    spec.each("deviceSelector.device", &mut |device| device.check(&mut errors.written, names::dns1123_label));
    taint(&spec.get("taint"), errors);
}

pub(super) fn rule_status(status: &Field) -> ErrorList {
    let list = status.get("conditions");
    let mut errors = conditions::validate(&list);
    fits(&list, CONDITIONS_MAX, &mut errors);
    errors
}

/// Tolerations count from `timeAdded`, so a new effect gets a new time unless the client has chosen one.
pub(super) fn restart_time(new: &mut Value, old: &Value, now: &str) {
    let is_same = |key: &str| new["spec"]["taint"][key] == old["spec"]["taint"][key];
    if !is_same("effect")
        && is_same("timeAdded")
        && let Some(spec) = new.get_mut("spec")
    {
        object_mut(spec, "taint").insert("timeAdded".to_owned(), now.into());
    }
}
