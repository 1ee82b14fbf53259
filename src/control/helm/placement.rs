//! Where the Jobs run. A node can obtain the token of each of its pods, so only a server may have the pod of a cluster administrator.

use std::collections::BTreeSet;

use coracle_apimachinery::json::{items, text};
use serde_json::{Value, json};

/// NodeRestriction keeps agents from setting it.
pub const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// Taints with these prefixes report the state of a node, whereas the others only reserve it.
const STATE_PREFIXES: [&str; 2] = ["node.kubernetes.io/", "node.cloudprovider.kubernetes.io/"];
const CORDON: &str = "node.kubernetes.io/unschedulable";

/// The keys of the taints that a Job tolerates in order to run on a server; none if no server runs pods.
///
/// `own_taints` is [`crate::Settings::own_taints`], which covers the time before this server's Node has its label.
pub fn on_servers(servers: &[Value], own_taints: Option<&[String]>) -> Option<BTreeSet<String>> {
    if servers.is_empty() && own_taints.is_none() {
        return None;
    }
    let present = servers.iter().flat_map(|node| items(&node["spec"]["taints"])).map(|taint| text(taint, "key"));
    let mut keys: BTreeSet<String> = present
        .chain(own_taints.into_iter().flatten().map(String::as_str))
        .filter(|key| !STATE_PREFIXES.iter().any(|prefix| key.starts_with(prefix)))
        .map(str::to_owned)
        .collect();
    if !servers.is_empty() && servers.iter().all(|node| node["spec"]["unschedulable"] == true) {
        keys.insert(CORDON.to_owned());
    }
    Some(keys)
}

/// The affinity of a pod that only servers may run. The label's value differs between distributions.
pub fn affinity() -> Value {
    let term = json!({ "matchExpressions": [{ "key": SERVER_LABEL, "operator": "Exists" }] });
    json!({ "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [term] } } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_tolerates_what_reserves_a_server_but_not_what_breaks_it() {
        let keys = |servers: &[Value], own: Option<&[String]>| on_servers(servers, own).map(|keys| json!(keys));
        let dead = json!({"spec": {"taints": [{"key": "dedicated"}, {"key": "node.kubernetes.io/unreachable"}]}});
        let cordoned = json!({"spec": {"unschedulable": true, "taints": [{"key": CORDON}]}});
        assert_eq!(keys(&[dead, cordoned.clone()], None), Some(json!(["dedicated"])));
        assert_eq!(keys(&[cordoned], None), Some(json!([CORDON])));
        assert_eq!(keys(&[], Some(&["own".to_owned()])), Some(json!(["own"])));
        assert_eq!(keys(&[], None), None);
    }
}
