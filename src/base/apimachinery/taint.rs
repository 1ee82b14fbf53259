//! Taints of nodes and the tolerations of pods (upstream's `ToleratesTaint` and `FindMatchingUntoleratedTaint`).

use k8s_openapi::api::core::v1::{Taint, Toleration};

/// The effects that keep new pods off a node.
pub const SCHEDULING: [&str; 2] = ["NoSchedule", "NoExecute"];
/// On a node that reports that it is not ready.
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// On a node that has stopped reporting.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// On a cordoned node.
pub const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";

/// Whether a toleration is for the taint. An empty effect or key is for all of them.
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let applies = |own: &Option<String>, to: &str| own.as_deref().is_none_or(|own| own.is_empty() || own == to);
    let value = |value: &Option<String>| value.clone().unwrap_or_default();
    applies(&toleration.effect, &taint.effect)
        && applies(&toleration.key, &taint.key)
        && match toleration.operator.as_deref() {
            Some("Exists") => true,
            None | Some("" | "Equal") => value(&toleration.value) == value(&taint.value),
            Some(_) => false,
        }
}

/// Whether one of the tolerations is for the taint.
pub fn is_tolerated(tolerations: &[Toleration], taint: &Taint) -> bool {
    tolerations.iter().any(|toleration| tolerates(toleration, taint))
}

/// The first taint that keeps a pod off a node: one of these effects without a toleration.
pub fn find_untolerated<'a>(taints: &'a [Taint], tolerations: &[Toleration], effects: &[&str]) -> Option<&'a Taint> {
    taints.iter().find(|taint| effects.contains(&taint.effect.as_str()) && !is_tolerated(tolerations, taint))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn tolerations_match_by_key_value_and_effect() {
        let taint = Taint { key: "k".into(), value: Some("v".into()), effect: "NoExecute".into(), time_added: None };
        for (toleration, expected) in [
            (json!({"operator": "Exists"}), true),
            (json!({"key": "k", "value": "v"}), true),
            (json!({"key": "k", "operator": "Equal", "value": "v", "effect": ""}), true),
            (json!({"key": "k", "operator": "Exists", "effect": "NoExecute"}), true),
            (json!({"key": "k", "operator": "Exists", "effect": "NoSchedule"}), false),
            (json!({"key": "k", "value": "w"}), false),
            (json!({"key": "l", "operator": "Exists"}), false),
            (json!({"key": "k", "operator": "Lt", "value": "v"}), false),
        ] {
            assert_eq!(
                tolerates(&serde_json::from_value(toleration.clone()).unwrap(), &taint),
                expected,
                "{toleration}"
            );
        }
    }

    #[test]
    fn only_the_named_effects_keep_a_pod_away() {
        let taints = |effects: &[&str]| -> Vec<Taint> {
            let taint = |effect: &&str| json!({"key": effect, "effect": effect});
            serde_json::from_value(Value::Array(effects.iter().map(taint).collect())).unwrap()
        };
        let taints = taints(&["PreferNoSchedule", "NoExecute", "NoSchedule"]);
        let found = |effects: &[&str]| find_untolerated(&taints, &[], effects).map(|taint| taint.key.as_str());
        assert_eq!(found(&["NoSchedule", "NoExecute"]), Some("NoExecute"));
        assert_eq!(found(&[]), None);
    }
}
