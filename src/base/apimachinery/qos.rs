//! Quality of service: how a pod fares when its node runs short (upstream's `ComputePodQOS`).

use std::fmt;

use crate::resource::{PodResources, ResourceList, add};

/// `status.qosClass`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QosClass {
    /// Limited in CPU and memory, and given just that.
    Guaranteed,
    /// Requests or limits something.
    Burstable,
    /// Requests nothing: the first to go.
    BestEffort,
}

impl QosClass {
    /// The class of a pod with these resources.
    pub fn of(pod: &PodResources) -> QosClass {
        let (mut requests, mut limits) = (ResourceList::new(), ResourceList::new());
        let mut all_limited = true;
        for resources in pod.of_qos() {
            add(&mut requests, &compute(&resources.requests));
            let limited = compute(&resources.limits);
            all_limited &= limited.len() == COMPUTE.len();
            add(&mut limits, &limited);
        }
        if requests.is_empty() && limits.is_empty() {
            QosClass::BestEffort
        } else if all_limited && requests == limits {
            QosClass::Guaranteed
        } else {
            QosClass::Burstable
        }
    }

    /// The class of this name.
    pub fn parse(name: &str) -> Option<QosClass> {
        [QosClass::Guaranteed, QosClass::Burstable, QosClass::BestEffort]
            .into_iter()
            .find(|class| class.as_str() == name)
    }

    /// As the API spells it.
    pub fn as_str(self) -> &'static str {
        match self {
            QosClass::Guaranteed => "Guaranteed",
            QosClass::Burstable => "Burstable",
            QosClass::BestEffort => "BestEffort",
        }
    }
}

impl fmt::Display for QosClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

const COMPUTE: [&str; 2] = ["cpu", "memory"];

/// What of a list decides the class.
fn compute(list: &ResourceList) -> ResourceList {
    let amounts = COMPUTE.iter().filter_map(|name| Some(((*name).to_owned(), *list.get(*name)?)));
    amounts.filter(|(_, amount)| amount.nanos() > 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn class(spec: Value) -> &'static str {
        QosClass::of(&PodResources::from_json_spec(spec.as_object().unwrap())).as_str()
    }

    #[test]
    fn a_pod_is_guaranteed_when_every_container_gets_just_what_it_is_limited_to() {
        let both = json!({"cpu": "1", "memory": "1Gi"});
        let one = |resources: Value| class(json!({"containers": [{"resources": resources}]}));
        assert_eq!(one(json!({})), "BestEffort");
        assert_eq!(one(json!({"requests": {"cpu": "0"}})), "BestEffort");
        assert_eq!(one(json!({"requests": {"example.com/gpu": "1"}})), "BestEffort");
        assert_eq!(one(json!({"requests": both, "limits": {"cpu": "1000m", "memory": "1024Mi"}})), "Guaranteed");
        assert_eq!(one(json!({"requests": {"cpu": "1"}, "limits": {"cpu": "1"}})), "Burstable");
        let full = json!({"resources": {"limits": both, "requests": both}});
        assert_eq!(class(json!({"containers": [full, {}]})), "Burstable");
        assert_eq!(class(json!({"containers": [full], "initContainers": [{}]})), "Burstable");
    }

    #[test]
    fn the_pods_own_resources_go_before_those_of_its_containers() {
        let both = json!({"cpu": "1", "memory": "1Gi"});
        let pod =
            |own: Value, container: Value| class(json!({"resources": own, "containers": [{"resources": container}]}));
        assert_eq!(pod(json!({"requests": both, "limits": both}), json!({})), "Guaranteed");
        assert_eq!(pod(json!({"requests": both, "limits": both}), json!({"requests": {"cpu": "1m"}})), "Guaranteed");
        assert_eq!(pod(json!({"requests": both}), json!({"requests": both, "limits": both})), "Burstable");
        assert_eq!(pod(json!({"limits": {"memory": "1Gi"}}), json!({})), "Burstable");
    }
}
