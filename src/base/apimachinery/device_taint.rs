//! Taints of devices (KEP-5055), for the scheduler and the eviction controller.

use k8s_openapi::api::resource::v1::{DeviceTaint, DeviceTaintRuleSpec, DeviceToleration};

/// Whether a request with this toleration may use a device with this taint.
pub fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let matches = |own: &Option<String>, other: &str| own.as_deref().is_none_or(|own| own.is_empty() || own == other);
    let [own, other] = [&toleration.value, &taint.value].map(|value| value.as_deref().unwrap_or_default());
    let has_value = match toleration.operator.as_deref().unwrap_or_default() {
        "" | "Equal" => own == other,
        operator => operator == "Exists",
    };
    has_value && matches(&toleration.key, &taint.key) && matches(&toleration.effect, &taint.effect)
}

/// Whether a DeviceTaintRule taints a device. A rule without a selector taints none, and one with an empty selector all.
pub fn selects(rule: &DeviceTaintRuleSpec, driver: &str, pool: &str, device: &str) -> bool {
    rule.device_selector.as_ref().is_some_and(|selector| {
        let terms = [(&selector.driver, driver), (&selector.pool, pool), (&selector.device, device)];
        terms.into_iter().all(|(wanted, name)| wanted.as_deref().is_none_or(|wanted| wanted == name))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn tolerations_and_selectors_match_what_they_leave_out() {
        let taint = json!({"key": "k", "value": "v", "effect": "NoExecute"});
        for (toleration, expected) in [
            (json!({"operator": "Exists"}), true),
            (json!({"key": "k", "value": "v", "effect": "NoExecute"}), true),
            (json!({"key": "k"}), false),
            (json!({"key": "other", "operator": "Exists"}), false),
            (json!({"operator": "Exists", "effect": "NoSchedule"}), false),
        ] {
            let found = tolerates(&from_value(toleration.clone()).unwrap(), &from_value(taint.clone()).unwrap());
            assert_eq!(found, expected, "{toleration}");
        }
        for (selector, expected) in [
            (json!(null), false),
            (json!({}), true),
            (json!({"driver": "gpu.org", "device": "a"}), true),
            (json!({"driver": "gpu.org", "pool": "other"}), false),
        ] {
            let rule = from_value(json!({"deviceSelector": selector, "taint": taint})).unwrap();
            assert_eq!(selects(&rule, "gpu.org", "p", "a"), expected, "{selector}");
        }
    }
}
