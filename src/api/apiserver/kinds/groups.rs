//! The built-in API groups and their order in discovery.

/// API groups and upstream's priorities, which order `/apis`; the core group left out.
pub const GROUPS: [(&str, i64); 22] = [
    ("apiregistration.k8s.io", 20_001),
    ("apps", 17_800),
    ("events.k8s.io", 17_750),
    ("authentication.k8s.io", 17_700),
    ("authorization.k8s.io", 17_600),
    ("autoscaling", 17_500),
    ("batch", 17_400),
    ("certificates.k8s.io", 17_300),
    ("networking.k8s.io", 17_200),
    ("policy", 17_100),
    ("rbac.authorization.k8s.io", 17_000),
    ("storage.k8s.io", 16_800),
    ("admissionregistration.k8s.io", 16_700),
    ("apiextensions.k8s.io", 16_700),
    ("scheduling.k8s.io", 16_600),
    ("coordination.k8s.io", 16_500),
    ("node.k8s.io", 16_300),
    ("discovery.k8s.io", 16_200),
    ("resource.k8s.io", 16_200),
    ("flowcontrol.apiserver.k8s.io", 16_100),
    ("storagemigration.k8s.io", 15_800),
    ("metrics.k8s.io", 100),
];

/// Whether a group is one of ours.
pub fn is_builtin_group(group: &str) -> bool {
    group.is_empty() || GROUPS.iter().any(|(name, _)| *name == group)
}

/// The priorities of a group and of a version in it, as its APIService has them: upstream's for built-in ones, and those that
/// custom resources get.
pub fn priorities(group: &str, version: &str) -> (i64, i64) {
    let of_group = match group {
        "" => 18_000,
        _ => match GROUPS.iter().find(|(name, _)| *name == group) {
            Some((_, priority)) => *priority,
            None => return (1_000, 100),
        },
    };
    let of_version = match (group, version) {
        ("", _) => 1,
        ("autoscaling", "v2") => 30,
        ("flowcontrol.apiserver.k8s.io" | "resource.k8s.io", "v1") => 21,
        ("admissionregistration.k8s.io", "v1beta1") => 12,
        ("metrics.k8s.io", _) => 100,
        _ => 15,
    };
    (of_group, of_version)
}
