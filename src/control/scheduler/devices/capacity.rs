//! What a request consumes of a device that several allocations share (KEP-5075).

use std::collections::BTreeMap;

use coracle_apimachinery::quantity::Quantity;
use k8s_openapi::api::resource::v1::{CapacityRequestPolicy, CapacityRequestPolicyRange};

use super::slice::Device;

/// A part of one capacity.
pub struct Portion<'a> {
    /// The name of the capacity.
    pub name: &'a str,
    /// What the request consumes.
    pub amount: Quantity,
    /// What the device has.
    pub total: Quantity,
}

/// What a request consumes of each capacity of a shared device, and nothing of another one. None if even the unused device
/// cannot satisfy it.
pub fn portions<'a>(requested: &BTreeMap<String, Quantity>, device: &'a Device) -> Option<Vec<Portion<'a>>> {
    for (name, amount) in requested {
        if *amount > Quantity::from(&device.capacity.get(name)?.value) {
            return None;
        }
    }
    let mut portions = Vec::new();
    for (name, capacity) in device.capacity.iter().filter(|_| device.is_shared) {
        let (total, policy) = (Quantity::from(&capacity.value), capacity.request_policy.as_ref());
        let amount = match (requested.get(name), policy) {
            (Some(amount), Some(policy)) => round_up(*amount, policy)?,
            (Some(amount), None) => *amount,
            (None, _) => policy.and_then(|policy| policy.default.as_ref()).map_or(total, Quantity::from),
        };
        if amount.nanos() < 0 || amount > total {
            return None;
        }
        portions.push(Portion { name, amount, total });
    }
    Some(portions)
}

/// The least amount that the policy allows and that covers the request.
fn round_up(amount: Quantity, policy: &CapacityRequestPolicy) -> Option<Quantity> {
    match (&policy.valid_range, policy.valid_values.as_deref().unwrap_or_default()) {
        (Some(range), _) => round_into(amount, range),
        (None, []) => Some(amount),
        (None, values) => values.iter().map(Quantity::from).filter(|value| *value >= amount).min(),
    }
}

fn round_into(amount: Quantity, range: &CapacityRequestPolicyRange) -> Option<Quantity> {
    let least = Quantity::from(&range.min);
    let rounded = match range.step.as_ref().map(Quantity::from).filter(|step| step.nanos() > 0) {
        _ if amount < least => least,
        None => amount,
        Some(step) => {
            let past = amount.nanos().checked_sub(least.nanos())? % step.nanos();
            let nanos = amount.nanos().checked_add((step.nanos() - past) % step.nanos())?;
            Quantity::from_nanos(nanos, step.notation)
        }
    };
    range.max.as_ref().is_none_or(|most| rounded <= Quantity::from(most)).then_some(rounded)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_request_is_rounded_up_to_what_the_policy_allows() {
        let stepped = json!({"validRange": {"min": "1Gi", "max": "7Gi", "step": "2Gi"}});
        let listed = json!({"validValues": ["1", "4"]});
        for (policy, requested, expected) in [
            (&stepped, "1", Some("1Gi")),
            (&stepped, "3Gi", Some("3Gi")),
            (&stepped, "3073Mi", Some("5Gi")),
            (&stepped, "7169Mi", None),
            (&json!({"validRange": {"min": "100m", "step": "200m"}}), "400m", Some("500m")),
            (&json!({"validRange": {"min": "1"}}), "1500m", Some("1500m")),
            (&listed, "2", Some("4")),
            (&listed, "5", None),
            (&json!({"default": "1"}), "2", Some("2")),
        ] {
            let rounded = round_up(Quantity::parse(requested).unwrap(), &from_value(policy.clone()).unwrap());
            assert_eq!(rounded.map(|amount| amount.to_string()).as_deref(), expected, "{requested} of {policy}");
        }
    }
}
