//! One webhook of a configuration.

use super::conditions::Conditions;
use crate::matching::{Criteria, Rule};
use coracle_apimachinery::selector::Selector;
use coracle_webhook::{Client, ClientConfig};
use serde::Deserialize;
use serde_json::Value;
use std::time::Duration;

/// `MutatingWebhook` and `ValidatingWebhook`, as the store has them: defaults are filled in.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Configured {
    name: String,
    client_config: ClientConfig,
    rules: Vec<Rule>,
    failure_policy: String,
    match_policy: String,
    namespace_selector: Value,
    object_selector: Value,
    side_effects: String,
    timeout_seconds: Option<u64>,
    admission_review_versions: Vec<String>,
    match_conditions: Vec<Value>,
    reinvocation_policy: String,
}

/// What is needed to decide about a webhook and to call it.
pub struct Hook {
    /// The object that it is configured in.
    pub configuration: String,
    pub name: String,
    pub criteria: Criteria,
    pub conditions: Conditions,
    /// Requests go on when it cannot be called.
    pub ignores_failure: bool,
    /// Whether it may be called in a dry run; none when it does not say.
    pub allows_dry_run: Option<bool>,
    /// Whether it is called again when others have changed the object since.
    pub is_reinvoked: bool,
    pub timeout: Duration,
    /// `v1` or `v1beta1`; none when it understands neither.
    pub review_version: Option<&'static str>,
    pub client: Result<Client, String>,
}

/// What a call may take that says nothing.
const DEFAULT_TIMEOUT_SECONDS: u64 = 10;

impl Hook {
    /// Reads a webhook; none when it is no object.
    pub fn new(configuration: &str, webhook: &Value) -> Option<Hook> {
        let own: Configured = serde_json::from_value(without_nulls(webhook.clone())).ok()?;
        let ignores_failure = own.failure_policy == "Ignore";
        let known = |version: &String| match version.as_str() {
            "v1" => Some("v1"),
            "v1beta1" => Some("v1beta1"),
            _ => None,
        };
        Some(Hook {
            configuration: configuration.to_owned(),
            criteria: Criteria {
                rules: own.rules,
                excluded: Vec::new(),
                equivalent: own.match_policy != "Exact",
                namespaces: Selector::from_json(&own.namespace_selector),
                objects: Selector::from_json(&own.object_selector),
            },
            conditions: Conditions::new(&own.match_conditions, ignores_failure, false),
            ignores_failure,
            allows_dry_run: match own.side_effects.as_str() {
                "" => None,
                effects => Some(matches!(effects, "None" | "NoneOnDryRun")),
            },
            is_reinvoked: own.reinvocation_policy == "IfNeeded",
            timeout: Duration::from_secs(own.timeout_seconds.unwrap_or(DEFAULT_TIMEOUT_SECONDS).clamp(1, 30)),
            review_version: own.admission_review_versions.iter().find_map(known),
            client: Client::new(&own.client_config),
            name: own.name,
        })
    }
}

/// The value without fields that are null, which mean the same as absent ones.
pub fn without_nulls(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            for field in fields.values_mut() {
                *field = without_nulls(field.take());
            }
        }
        Value::Array(items) => {
            for item in items {
                *item = without_nulls(item.take());
            }
        }
        _ => {}
    }
    value
}
