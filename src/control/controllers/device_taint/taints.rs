//! The NoExecute taints of ResourceSlices and the taints of DeviceTaintRules, and when they end an allocation.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::budget;
use coracle_apimachinery::client::Key;
use coracle_apimachinery::device_taint::{selects, tolerates};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRuleSpec, DeviceToleration, ResourcePool,
};
use serde::Deserialize;

pub(super) const NO_EXECUTE: &str = "NoExecute";

/// What matters here of a ResourceSlice.
#[derive(Deserialize)]
pub(super) struct Slice {
    spec: SliceSpec,
}

#[derive(Deserialize)]
struct SliceSpec {
    driver: String,
    pool: ResourcePool,
    #[serde(default)]
    devices: Vec<Device>,
    /// Whether one of them has a NoExecute taint.
    #[serde(skip)]
    is_tainted: bool,
}

#[derive(Deserialize)]
struct Device {
    name: String,
    #[serde(default)]
    taints: Vec<DeviceTaint>,
}

/// Driver and name.
type PoolId = (String, String);

struct Rule {
    uid: String,
    spec: DeviceTaintRuleSpec,
    /// Pods that were deleted for it in this term.
    evicted: usize,
}

/// The taints of all devices.
#[derive(Default)]
pub(super) struct Taints {
    pools: BTreeMap<PoolId, BTreeMap<Key, SliceSpec>>,
    pool_of_slice: BTreeMap<Key, PoolId>,
    rules: BTreeMap<Key, Rule>,
}

/// When the pods of a claim must go.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Eviction {
    pub due: Timestamp,
    /// Those that contribute a taint that is not tolerated for ever.
    pub rules: BTreeSet<Key>,
}

impl Taints {
    /// Stores or removes a slice. Returns whether an eviction may have changed.
    pub fn set_slice(&mut self, key: &Key, slice: Option<Slice>) -> bool {
        let mut is_tainted = false;
        if let Some(id) = self.pool_of_slice.remove(key)
            && let Some(pool) = self.pools.get_mut(&id)
        {
            is_tainted = has_taints(pool);
            pool.remove(key);
            if pool.is_empty() {
                self.pools.remove(&id);
            }
        }
        if let Some(Slice { mut spec }) = slice {
            spec.devices.iter_mut().for_each(|device| device.taints.retain(|taint| taint.effect == NO_EXECUTE));
            spec.is_tainted = spec.devices.iter().any(|device| !device.taints.is_empty());
            let id = (spec.driver.clone(), spec.pool.name.clone());
            self.pool_of_slice.insert(key.clone(), id.clone());
            let pool = self.pools.entry(id).or_default();
            pool.insert(key.clone(), spec);
            is_tainted |= has_taints(pool);
        }
        is_tainted
    }

    /// Stores or removes a rule. Returns false if only its status or metadata has changed.
    pub fn set_rule(&mut self, key: &Key, uid: &str, spec: Option<DeviceTaintRuleSpec>) -> bool {
        let old = self.rules.remove(key).filter(|old| old.uid == uid);
        let Some(spec) = spec else { return true };
        let has_changed = old.as_ref().is_none_or(|old| old.spec != spec);
        self.rules.insert(key.clone(), Rule { uid: uid.to_owned(), spec, evicted: old.map_or(0, |old| old.evicted) });
        has_changed
    }

    pub fn count_eviction(&mut self, rules: &BTreeSet<Key>) {
        for key in rules {
            if let Some(rule) = self.rules.get_mut(key) {
                rule.evicted += 1;
            }
        }
    }

    pub fn evicted_by(&self, rule: &Key) -> usize {
        self.rules.get(rule).map_or(0, |rule| rule.evicted)
    }

    /// The number of published devices that a rule selects.
    pub fn selected_by(&self, rule: &DeviceTaintRuleSpec) -> usize {
        let of_pool = |(id, pool): (&PoolId, &BTreeMap<Key, SliceSpec>)| {
            current(pool)
                .flat_map(|slice| &slice.devices)
                .filter(|device| selects(rule, &id.0, &id.1, &device.name))
                .count()
        };
        self.pools.iter().map(of_pool).sum()
    }

    /// None if the devices have no NoExecute taint, or tolerate each for ever.
    pub fn eviction(&self, devices: &[DeviceRequestAllocationResult]) -> Option<Eviction> {
        let (mut times, mut rules) = (BTreeSet::<Timestamp>::new(), BTreeSet::new());
        for allocated in devices {
            budget::checkpoint();
            let pool = self.pools.get(&(allocated.driver.clone(), allocated.pool.clone()));
            let tainted = pool.into_iter().flat_map(current).filter(|slice| slice.is_tainted);
            let published = tainted.flat_map(|slice| &slice.devices).find(|device| device.name == allocated.device);
            let own = published.iter().flat_map(|device| &device.taints);
            times.extend(own.filter_map(|taint| due(taint, tolerations(allocated))));
            for (key, rule) in self.rules.iter().filter(|(_, rule)| rule.spec.taint.effect == NO_EXECUTE) {
                if let Some(time) = due_by_rule(&rule.spec, allocated) {
                    times.insert(time);
                    rules.insert(key.clone());
                }
            }
        }
        Some(Eviction { due: times.pop_first()?, rules })
    }
}

fn has_taints(pool: &BTreeMap<Key, SliceSpec>) -> bool {
    pool.values().any(|slice| slice.is_tainted)
}

/// The slices of a pool's newest generation.
fn current(pool: &BTreeMap<Key, SliceSpec>) -> impl Iterator<Item = &SliceSpec> {
    let newest = pool.values().map(|slice| slice.pool.generation).max();
    pool.values().filter(move |slice| Some(slice.pool.generation) == newest)
}

fn tolerations(device: &DeviceRequestAllocationResult) -> &[DeviceToleration] {
    device.tolerations.as_deref().unwrap_or_default()
}

/// When a rule ends the use of a device, which need not be published any more.
pub(super) fn due_by_rule(rule: &DeviceTaintRuleSpec, device: &DeviceRequestAllocationResult) -> Option<Timestamp> {
    let is_selected = selects(rule, &device.driver, &device.pool, &device.device);
    is_selected.then(|| due(&rule.taint, tolerations(device))).flatten()
}

/// A toleration without a time holds for ever; of several times, the shortest counts.
fn due(taint: &DeviceTaint, tolerations: &[DeviceToleration]) -> Option<Timestamp> {
    let matching = tolerations.iter().filter(|toleration| tolerates(toleration, taint));
    let seconds = matching.map(|toleration| toleration.toleration_seconds).min().unwrap_or(Some(0))?;
    let added = taint.time_added.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    added.checked_add(SignedDuration::from_secs(seconds.max(0))).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn taint(effect: &str) -> Value {
        json!({"key": "k", "effect": effect, "timeAdded": "1970-01-01T00:01:40Z"})
    }

    fn slice(generation: i64, taints: &[Value]) -> Option<Slice> {
        let pool = json!({"name": "p", "generation": generation, "resourceSliceCount": 1});
        from_value(json!({"spec": {"driver": "gpu.org", "pool": pool, "devices": [{"name": "d", "taints": taints}]}}))
            .ok()
    }

    fn due_second(taints: &Taints, tolerations: Value) -> Option<i64> {
        let device =
            json!({"request": "r", "driver": "gpu.org", "pool": "p", "device": "d", "tolerations": tolerations});
        taints.eviction(&[from_value(device).unwrap()]).map(|eviction| eviction.due.as_second())
    }

    #[test]
    fn tolerations_delay_or_prevent_an_eviction() {
        let mut taints = Taints::default();
        assert!(!taints.set_slice(&Key::new("", "a"), slice(1, &[taint("NoSchedule")])));
        assert_eq!(due_second(&taints, json!([])), None);
        assert!(taints.set_slice(&Key::new("", "a"), slice(1, &[taint(NO_EXECUTE)])));
        let lasting = |seconds: Option<i64>| json!({"operator": "Exists", "tolerationSeconds": seconds});
        for (tolerations, expected) in [
            (json!([]), Some(100)),
            (json!([{"key": "other", "operator": "Exists"}]), Some(100)),
            (json!([lasting(Some(60)), lasting(Some(30))]), Some(130)),
            (json!([lasting(Some(-5))]), Some(100)),
            (json!([lasting(Some(30)), lasting(None)]), None),
            (json!([lasting(Some(i64::MAX))]), None),
        ] {
            assert_eq!(due_second(&taints, tolerations.clone()), expected, "{tolerations}");
        }
    }

    #[test]
    fn only_the_newest_generation_of_a_pool_counts() {
        let mut taints = Taints::default();
        taints.set_slice(&Key::new("", "old"), slice(1, &[taint(NO_EXECUTE)]));
        assert!(taints.set_slice(&Key::new("", "new"), slice(2, &[])));
        assert_eq!(due_second(&taints, json!([])), None);
        assert!(taints.set_slice(&Key::new("", "new"), None));
        assert_eq!(due_second(&taints, json!([])), Some(100));
    }

    #[test]
    fn a_rule_evicts_only_with_its_effect_and_needs_no_slice() {
        let (mut taints, key) = (Taints::default(), Key::new("", "r"));
        let rule = |effect: &str| from_value(json!({"deviceSelector": {"pool": "p"}, "taint": taint(effect)})).ok();
        assert!(taints.set_rule(&key, "u", rule("None")));
        assert_eq!(due_second(&taints, json!([])), None);
        assert!(taints.set_rule(&key, "u", rule(NO_EXECUTE)) && !taints.set_rule(&key, "u", rule(NO_EXECUTE)));
        assert_eq!(due_second(&taints, json!([])), Some(100));
        assert!(taints.set_rule(&key, "u", None));
        assert_eq!(due_second(&taints, json!([])), None);
    }
}
