//! Webhook configurations, admission policies and their bindings: `pkg/apis/admissionregistration/validation`.
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`rules`] | rules and selectors, which all of them have |
//! | [`webhooks`] | webhook configurations |
//! | [`policies`], [`bindings`] | policies, whose expressions are compiled here; their bindings |
//! | [`manifests`] | the same kinds in static manifests, and the names that are reserved for them |

pub mod bindings;
pub mod manifests;
pub mod policies;
pub mod rules;
pub mod webhooks;

use super::field::Field;
use super::{Context, Strategy, conditions};
use coracle_admission::policy::typecheck;
use serde_json::{Value, json};

const COMMON: Strategy = Strategy {
    stricter: |_, new, old| manifests::reserved_name(new, old),
    warnings: |new, old, warnings| manifests::warn_of_name(new.value, old, warnings),
    generation: true,
    unconditional_update: false,
    ..Strategy::DEFAULT
};

const WEBHOOKS: Strategy = Strategy {
    warnings: |new, old, warnings| {
        manifests::warn_of_name(new.value, old, warnings);
        webhooks::warn_of_reviews(new.value, warnings);
    },
    ..COMMON
};

/// MutatingWebhookConfigurations.
pub static MUTATING_WEBHOOKS: Strategy = Strategy {
    validate_create: |_, new| webhooks::validate(true, new, None),
    validate_update: |_, new, old| webhooks::validate(true, new, Some(old)),
    ..WEBHOOKS
};

/// ValidatingWebhookConfigurations.
pub static VALIDATING_WEBHOOKS: Strategy = Strategy {
    validate_create: |_, new| webhooks::validate(false, new, None),
    validate_update: |_, new, old| webhooks::validate(false, new, Some(old)),
    ..WEBHOOKS
};

/// MutatingAdmissionPolicies.
pub static MUTATING_POLICY: Strategy = Strategy {
    validate_create: |context, new| policies::validate(true, context.name, new, None),
    validate_update: |context, new, old| policies::validate(true, context.name, new, Some(old)),
    stricter: |_, new, old| {
        let mut errors = policies::patch_types(new);
        errors.extend(manifests::reserved_name(new, old));
        errors
    },
    ..COMMON
};

/// ValidatingAdmissionPolicies.
pub static VALIDATING_POLICY: Strategy = Strategy {
    status_keeps_metadata: true,
    prepare_create: |context, new| check_types(context, new, 1),
    prepare_update: |context, new, old| {
        if context.subresource.is_empty() && new["spec"] != old["spec"] {
            check_types(context, new, old["metadata"]["generation"].as_i64().unwrap_or(0) + 1);
        }
    },
    validate_create: |context, new| policies::validate(false, context.name, new, None),
    validate_update: |context, new, old| match context.subresource {
        "status" => policies::validate_status(new),
        _ => policies::validate(false, context.name, new, Some(old)),
    },
    stricter: |subresource, new, old| match subresource {
        "status" => conditions::validate(&Field::new(&new["status"]["conditions"], "status.conditions")),
        _ => manifests::reserved_name(new, old),
    },
    ..COMMON
};

/// MutatingAdmissionPolicyBindings.
pub static MUTATING_BINDING: Strategy = Strategy {
    validate_create: |_, new| bindings::validate(true, new),
    validate_update: |_, new, _| bindings::validate(true, new),
    ..COMMON
};

/// ValidatingAdmissionPolicyBindings.
pub static VALIDATING_BINDING: Strategy = Strategy {
    validate_create: |_, new| bindings::validate(false, new),
    validate_update: |_, new, _| bindings::validate(false, new),
    ..COMMON
};

/// Notes what is wrong with the expressions for the kinds that the policy names. A controller does that upstream.
fn check_types(context: &Context<'_>, new: &mut Value, generation: i64) {
    let warnings = typecheck::warnings(new, context.interfaces);
    let checked = if warnings.is_empty() { json!({}) } else { json!({ "expressionWarnings": warnings }) };
    if !new["status"].is_object() {
        new["status"] = json!({});
    }
    new["status"]["observedGeneration"] = json!(generation);
    new["status"]["typeChecking"] = checked;
}

/// The texts of a list of strings.
fn texts(value: &Value) -> Vec<&str> {
    value.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}
