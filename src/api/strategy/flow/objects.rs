//! The objects that every cluster has: mandatory ones, which stay as they are here, and suggested ones, which an administrator may
//! change (`apf.kubernetes.io/autoupdate-spec: "false"` keeps the change).

use coracle_apimachinery::budget::Lazy;
use serde_json::{Value, json};

/// Name of the FlowSchema and of the priority level without a limit.
pub const EXEMPT: &str = "exempt";
/// Name of the last FlowSchema and its priority level.
pub const CATCH_ALL: &str = "catch-all";
/// Whether the server keeps the spec up to date.
pub const AUTOUPDATE: &str = "apf.kubernetes.io/autoupdate-spec";

/// Everybody, with or without credentials.
const EVERYBODY: [&str; 2] = ["system:unauthenticated", "system:authenticated"];

fn object(kind: &str, name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": "flowcontrol.apiserver.k8s.io/v1",
        "kind": kind,
        "metadata": { "name": name, "annotations": { AUTOUPDATE: "true" } },
        "spec": spec,
    })
}

/// A level that queues: shares, what it lends in percent, queues and how many of them a flow may use.
fn level(name: &str, shares: u32, lendable: u32, queues: u32, hand: u32) -> Value {
    let queuing = json!({ "queues": queues, "handSize": hand, "queueLengthLimit": 50 });
    let response = json!({ "type": "Queue", "queuing": queuing });
    let limited = json!({ "nominalConcurrencyShares": shares, "lendablePercent": lendable, "limitResponse": response });
    object("PriorityLevelConfiguration", name, json!({ "type": "Limited", "limited": limited }))
}

fn schema(name: &str, level: &str, precedence: u32, distinguisher: &str, rule: Value) -> Value {
    let mut spec = json!({
        "priorityLevelConfiguration": { "name": level }, "matchingPrecedence": precedence, "rules": [rule],
    });
    if !distinguisher.is_empty() {
        spec["distinguisherMethod"] = json!({ "type": distinguisher });
    }
    object("FlowSchema", name, spec)
}

fn groups(names: &[&str]) -> Vec<Value> {
    names.iter().map(|name| json!({ "kind": "Group", "group": { "name": name } })).collect()
}

fn users(names: &[&str]) -> Vec<Value> {
    names.iter().map(|name| json!({ "kind": "User", "user": { "name": name } })).collect()
}

fn system_accounts() -> Vec<Value> {
    vec![json!({ "kind": "ServiceAccount", "serviceAccount": { "namespace": "kube-system", "name": "*" } })]
}

/// A rule for everything that the subjects do.
fn everything(subjects: Vec<Value>) -> Value {
    json!({
        "subjects": subjects,
        "resourceRules": [
            { "verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"], "clusterScope": true },
        ],
        "nonResourceRules": [{ "verbs": ["*"], "nonResourceURLs": ["*"] }],
    })
}

fn leases(verbs: &[&str]) -> Value {
    json!({ "verbs": verbs, "apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "namespaces": ["*"] })
}

/// Mandatory PriorityLevelConfigurations.
pub fn mandatory_levels() -> &'static [Value] {
    static LEVELS: Lazy<[Value; 2]> = Lazy::new(|| {
        let limited = json!({
            "nominalConcurrencyShares": 5, "lendablePercent": 0, "limitResponse": { "type": "Reject" },
        });
        let exempt = json!({ "nominalConcurrencyShares": 0, "lendablePercent": 0 });
        let kind = "PriorityLevelConfiguration";
        [
            object(kind, CATCH_ALL, json!({ "type": "Limited", "limited": limited })),
            object(kind, EXEMPT, json!({ "type": "Exempt", "exempt": exempt })),
        ]
    });
    &*LEVELS
}

/// Mandatory FlowSchemas.
pub fn mandatory_schemas() -> &'static [Value] {
    static SCHEMAS: Lazy<[Value; 2]> = Lazy::new(|| {
        [
            schema(EXEMPT, EXEMPT, 1, "", everything(groups(&["system:masters"]))),
            schema(CATCH_ALL, CATCH_ALL, 10_000, "ByUser", everything(groups(&EVERYBODY))),
        ]
    });
    &*SCHEMAS
}

/// Suggested PriorityLevelConfigurations.
pub fn suggested_levels() -> &'static [Value] {
    static LEVELS: Lazy<[Value; 6]> = Lazy::new(|| {
        [
            level("system", 30, 33, 64, 6),
            level("node-high", 40, 25, 64, 6),
            level("leader-election", 10, 0, 16, 4),
            level("workload-high", 40, 50, 128, 6),
            level("workload-low", 100, 90, 128, 6),
            level("global-default", 20, 50, 128, 6),
        ]
    });
    &*LEVELS
}

/// Suggested FlowSchemas.
pub fn suggested_schemas() -> &'static [Value] {
    static SCHEMAS: Lazy<[Value; 9]> = Lazy::new(|| {
        let probes = json!({
            "subjects": groups(&EVERYBODY),
            "nonResourceRules": [{ "verbs": ["get"], "nonResourceURLs": ["/healthz", "/readyz", "/livez"] }],
        });
        let node_health = json!({
            "subjects": groups(&["system:nodes"]),
            "resourceRules": [
                {
                    "verbs": ["*"], "apiGroups": [""], "resources": ["nodes", "nodes/status"], "namespaces": ["*"],
                    "clusterScope": true,
                },
                leases(&["*"]),
            ],
        });
        let mut electors = users(&["system:kube-controller-manager", "system:kube-scheduler"]);
        electors.extend(system_accounts());
        let election = json!({ "subjects": electors, "resourceRules": [leases(&["get", "create", "update"])] });
        let (user, namespace) = ("ByUser", "ByNamespace");
        let manager = everything(users(&["system:kube-controller-manager"]));
        let scheduler = everything(users(&["system:kube-scheduler"]));
        [
            schema("probes", EXEMPT, 2, "", probes),
            schema("system-leader-election", "leader-election", 100, user, election),
            schema("system-node-high", "node-high", 400, user, node_health),
            schema("system-nodes", "system", 500, user, everything(groups(&["system:nodes"]))),
            schema("kube-controller-manager", "workload-high", 800, namespace, manager),
            schema("kube-scheduler", "workload-high", 800, namespace, scheduler),
            schema("kube-system-service-accounts", "workload-high", 900, namespace, everything(system_accounts())),
            schema("service-accounts", "workload-low", 9000, user, everything(groups(&["system:serviceaccounts"]))),
            schema("global-default", "global-default", 9900, user, everything(groups(&EVERYBODY))),
        ]
    });
    &*SCHEMAS
}
