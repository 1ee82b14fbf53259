//! Kinds of `resource.k8s.io` (dynamic resource allocation).
//!
//! | module | what it holds |
//! | --- | --- |
//! | here | the strategies |
//! | `errors` | the order of errors, and the checks of lists |
//! | `formats` | names of drivers, pools, attributes and shares |
//! | `claim` | DeviceClasses, and the spec of a ResourceClaim |
//! | `status`, `rights` | the status of a ResourceClaim, and who may change which part |
//! | `slice`, `capacity` | ResourceSlices |
//! | `taint` | taints, tolerations, DeviceTaintRules |
//! | `pod_status` | what a pod's status says of devices |

mod capacity;
mod claim;
mod errors;
pub(crate) mod formats;
pub(crate) mod pod_status;
mod rights;
mod slice;
mod status;
mod taint;
#[cfg(test)]
mod tests;

use coracle_apimachinery::field::ErrorList;
use serde_json::Value;

use self::errors::Errors;
use super::field::Field;
use super::selector::template_metadata;
use super::{Strategy, declarative, fixed, warnings};

/// Requests, constraints, selectors and configurations; attributes and capacities of one device.
const ITEMS_MAX: usize = 32;

/// DeviceClasses.
pub static CLASS: Strategy = Strategy {
    validate_create: |_, new| Errors::of(|errors| claim::class(&Field::new(&new["spec"], "spec"), None, errors)),
    validate_update: |_, new, old| {
        Errors::of(|errors| claim::class(&Field::new(&new["spec"], "spec"), Some(&old["spec"]), errors))
    },
    stricter: |_, new, old| claim::stricter_class(new, old),
    generation: true,
    ..Strategy::DEFAULT
};

/// ResourceClaims.
pub static CLAIM: Strategy = Strategy {
    gated: &[claim::alpha("spec.devices"), status::ALPHA],
    validate_create: |context, new| {
        let spec = Field::new(&new["spec"], "spec");
        Errors::of(|errors| {
            errors.written.extend(rights::admin_request(context, &spec.get("devices")));
            claim::devices(&spec.get("devices"), errors);
        })
    },
    prepare_update: |_, new, old| status::drop_deallocated(new, old),
    validate_update: |context, new, old| match context.subresource {
        "status" => Errors::of(|errors| {
            errors.written.extend(rights::admin_allocation(context, new, old));
            status::validate(new, old, errors);
        }),
        _ if new["spec"] == old["spec"] => ErrorList::new(),
        _ => ErrorList::from([declarative::immutable("spec")]),
    },
    stricter: |subresource, new, old| match (subresource, old) {
        ("status", _) => status::stricter(new),
        (_, None) => claim::stricter(&Field::new(new, "").get("spec.devices")),
        _ => ErrorList::new(),
    },
    stricter_rights: rights::of_status,
    status_keeps_metadata: true,
    ..Strategy::DEFAULT
};

/// ResourceClaimTemplates.
pub static TEMPLATE: Strategy = Strategy {
    gated: &[claim::alpha("spec.spec.devices")],
    validate_create: |context, new| {
        let spec = Field::new(&new["spec"], "spec");
        Errors::of(|errors| {
            errors.written.extend(rights::admin_request(context, &spec.get("spec.devices")));
            errors.written.extend(template_metadata(&spec.get("metadata")));
            claim::devices(&spec.get("spec.devices"), errors);
        })
    },
    stricter: |_, new, old| match old {
        None => claim::stricter(&Field::new(new, "").get("spec.spec.devices")),
        Some(_) => ErrorList::new(),
    },
    ..Strategy::DEFAULT
};

/// ResourceSlices.
pub static SLICE: Strategy = Strategy {
    gated: slice::GATED,
    validate_create: |_, new| {
        Errors::of(|errors| slice::validate(&Field::new(&new["spec"], "spec"), &Value::Null, ErrorList::new(), errors))
    },
    validate_update: |context, new, old| {
        let changes = fixed::changes(context, new, old);
        Errors::of(|errors| slice::validate(&Field::new(&new["spec"], "spec"), &old["spec"], changes, errors))
    },
    stricter: |_, new, _| slice::stricter(&Field::new(&new["spec"], "spec")),
    warnings: warnings::cluster::resource_slice,
    generation: true,
    ..Strategy::DEFAULT
};

/// DeviceTaintRules.
pub static TAINT_RULE: Strategy = Strategy {
    validate_create: |_, new| Errors::of(|errors| taint::rule(&Field::new(&new["spec"], "spec"), errors)),
    prepare_update: |context, new, old| taint::restart_time(new, old, context.now),
    validate_update: |context, new, _| match context.subresource {
        "status" => taint::rule_status(&Field::new(&new["status"], "status")),
        _ => Errors::of(|errors| taint::rule(&Field::new(&new["spec"], "spec"), errors)),
    },
    generation: true,
    status_keeps_metadata: true,
    unconditional_update: false,
    ..Strategy::DEFAULT
};
