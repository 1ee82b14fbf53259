//! The [stricter](crate::stricter) rules for a pod's status, after upstream's `ValidatePodStatusUpdate`.

use std::collections::{HashMap, HashSet};

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use serde_json::Value;

use super::security::check_id;
use crate::address::{ambiguous_ip, parse_ip};
use crate::device::pod_status;
use crate::field::Field;

/// The lists of a status, each with that of the spec.
const CONTAINER_LISTS: [(&str, &str); 3] = [
    ("containerStatuses", "containers"),
    ("initContainerStatuses", "initContainers"),
    ("ephemeralContainerStatuses", "ephemeralContainers"),
];

pub(super) fn rules(subresource: &str, new: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let ("status", Some(old)) = (subresource, old) else { return errors };
    let (status, was) = (Field::new(&new["status"], "status"), Field::new(&old["status"], "status"));
    let spec = Field::new(&old["spec"], "spec");
    let (generation, class) = (status.get("observedGeneration"), status.get("qosClass"));
    if generation.int().is_some_and(|generation| generation < 0) {
        errors.push(generation.invalid("must be a non-negative integer"));
    }
    if class.text() != was.get("qosClass").text() {
        errors.push(class.invalid("field is immutable"));
    }
    let restarts_all = may_restart_all(&spec);
    for (statuses, containers) in CONTAINER_LISTS {
        if !restarts_all || containers == "ephemeralContainers" {
            transitions(status.get(statuses).list(), &was.get(statuses), &spec, containers, &mut errors);
        }
    }
    claims(&status.get("resourceClaimStatuses"), spec.get("resourceClaims").list(), &mut errors);
    pod_status::extended_claim(&status, spec.value, &mut errors);
    addresses(&status, &mut errors);
    let is_windows = spec.get("os.name").text() == "windows";
    for (statuses, _) in CONTAINER_LISTS {
        for container in status.get(statuses).items() {
            user(&container.get("user.linux"), is_windows, &mut errors);
        }
    }
    pod_status::health(&status, spec.value, &mut errors);
    errors
}

fn name(item: &Value) -> &str {
    item["name"].as_str().unwrap_or_default()
}

fn may_restart_all(spec: &Field) -> bool {
    let mut found = false;
    for path in ["initContainers[].restartPolicyRules[].action", "containers[].restartPolicyRules[].action"] {
        spec.each(path, &mut |action| found |= action.text() == "RestartAllContainers");
    }
    found
}

/// A terminated container stays so unless it is to be restarted. Errors have its index in the old list.
fn transitions(new: &[Value], old: &Field, spec: &Field, containers: &str, errors: &mut ErrorList) {
    let is_terminated = |status: &Value| !status["state"]["terminated"].is_null();
    if !old.list().iter().any(is_terminated) {
        return;
    }
    let live: HashSet<&str> = new.iter().filter(|status| !is_terminated(status)).map(name).collect();
    let specified: HashMap<&str, &Value> = spec.get(containers).list().iter().map(|one| (name(one), one)).collect();
    for was in old.items().filter(|was| is_terminated(was.value) && live.contains(name(was.value))) {
        let code = was.get("state.terminated.exitCode").int().unwrap_or(0);
        let container = specified.get(name(was.value));
        let may_restart = containers != "ephemeralContainers"
            && container.is_some_and(|container| restarts(container, spec.get("restartPolicy").text(), code));
        if !may_restart {
            errors.push(was.get("state").forbidden("may not be transitioned to non-terminated state"));
        }
    }
}

/// Unlike the kubelet's decision, this lets a completed init container run again under `Always`, as it does in a new sandbox.
fn restarts(container: &Value, pod_policy: &str, code: i64) -> bool {
    let matches = |rule: &&Value| {
        let codes = Field::new(&rule["exitCodes"], "");
        let is_listed = codes.get("values").list().iter().any(|value| value.as_i64() == Some(code));
        codes.get("operator").text() == if is_listed { "In" } else { "NotIn" }
    };
    let rule = container["restartPolicyRules"].as_array().and_then(|rules| rules.iter().find(matches));
    rule.is_some_and(|rule| rule["action"] == "Restart")
        || match container["restartPolicy"].as_str().unwrap_or(pod_policy) {
            "Never" => false,
            "OnFailure" => code != 0,
            _ => true,
        }
}

fn claims(statuses: &Field, specified: &[Value], errors: &mut ErrorList) {
    let specified: HashSet<&str> = specified.iter().map(name).collect();
    let mut seen = HashSet::new();
    for status in statuses.items() {
        let (entry, claim) = (status.get("name"), status.get("resourceClaimName"));
        if !specified.contains(entry.text()) {
            errors.push(entry.invalid("must match the name of an entry in `spec.resourceClaims`"));
        }
        if !seen.insert(entry.text()) {
            errors.push(entry.duplicate());
        }
        if claim.is_set() {
            claim.check(errors, names::dns1123_subdomain);
        }
    }
}

fn addresses(status: &Field, errors: &mut ErrorList) {
    let is_v4 = |entry: &Value| entry["ip"].as_str().and_then(parse_ip).map(|ip| ip.to_canonical().is_ipv4());
    let families = |list: &Field| {
        let is_valid = match list.list() {
            [] | [_] => true,
            [first, second] => is_v4(first) != is_v4(second),
            _ => false,
        };
        (!is_valid).then(|| list.invalid("may specify no more than one IP for each IP family"))
    };
    for list in ["podIPs[]", "hostIPs[]"] {
        status.each(list, &mut |entry| entry.with(&entry.value["ip"]).check(errors, ambiguous_ip));
    }
    errors.extend(families(&status.get("podIPs")));
    let host = status.get("hostIPs");
    if let Some(first) = host.list().first().map(|entry| entry["ip"].as_str().unwrap_or_default())
        && first != status.get("hostIP").text()
    {
        errors.push(FieldError::invalid("status.hostIPs[0].ip", first, "must be equal to `hostIP`"));
    }
    errors.extend(families(&host));
}

fn user(linux: &Field, is_windows: bool, errors: &mut ErrorList) {
    if is_windows {
        errors.extend(linux.is_set().then(|| linux.forbidden("cannot be set for a windows pod")));
        return;
    }
    // An image can name any user.
    let uid = linux.get("uid");
    if uid.int().is_some_and(|number| u32::try_from(number).is_err()) {
        errors.push(uid.invalid("must be between 0 and 4294967295, inclusive"));
    }
    check_id(&linux.get("gid"), errors);
    linux.get("supplementalGroups").items().for_each(|group| check_id(&group, errors));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stricter;
    use serde_json::json;

    fn texts(spec: &Value, old: &Value, new: &Value) -> String {
        let [old, new] = [old, new].map(|status| json!({"spec": spec, "status": status}));
        let errors = stricter::errors(rules, "status", &new, Some(&old));
        errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn a_terminated_container_runs_again_only_by_its_policy() {
        let rule = |operator: &str| {
            json!({"name": "c", "restartPolicy": "Never",
                "restartPolicyRules": [{"action": "Restart", "exitCodes": {"operator": operator, "values": [42]}}]})
        };
        let all = json!({"name": "other", "restartPolicyRules": [{"action": "RestartAllContainers"}]});
        let [regular, init, ephemeral] = CONTAINER_LISTS;
        for ((statuses, containers), policy, container, code, is_allowed) in [
            (regular, "Always", json!({"name": "c"}), 0, true),
            (regular, "Always", json!({"name": "other"}), 0, false),
            (regular, "OnFailure", json!({"name": "c"}), 1, true),
            (regular, "OnFailure", json!({"name": "c"}), 0, false),
            (regular, "Never", json!({"name": "c"}), 1, false),
            (regular, "Never", rule("In"), 42, true),
            (regular, "Never", rule("NotIn"), 1, true),
            (regular, "Always", rule("In"), 1, false),
            (regular, "Never", all, 0, true),
            (init, "Always", json!({"name": "c"}), 0, true),
            (init, "OnFailure", json!({"name": "c"}), 0, false),
            (init, "Never", json!({"name": "c", "restartPolicy": "Always"}), 0, true),
            (ephemeral, "Always", json!({"name": "c"}), 1, false),
        ] {
            let spec = json!({"restartPolicy": policy, containers: [container]});
            let old = json!({statuses: [{"name": "c", "state": {"terminated": {"exitCode": code}}}]});
            let new = json!({statuses: [{"name": "c", "state": {"running": {}}}]});
            let refusal =
                format!("status.{statuses}[0].state: Forbidden: may not be transitioned to non-terminated state");
            assert_eq!(texts(&spec, &old, &new), if is_allowed { "" } else { refusal.as_str() }, "{spec} {code}");
        }
    }

    #[test]
    fn invalid_values_are_errors_unless_they_are_stored() {
        let spec = json!({"resourceClaims": [{"name": "a"}]});
        let ips = |first: &str, second: &str| json!([{"ip": first}, {"ip": second}]);
        assert_eq!(texts(&spec, &json!({}), &json!({"podIPs": ips("10.0.0.1", "fd00::1")})), "");
        for (status, expected) in [
            (json!({"observedGeneration": -1}), "status.observedGeneration: Invalid value: -1: must be a non-negative"),
            (json!({"qosClass": "Burstable"}), r#"status.qosClass: Invalid value: "Burstable": field is immutable"#),
            (json!({"podIPs": ips("10.0.0.1", "10.0.0.2")}), "no more than one IP for each IP family"),
            (json!({"hostIP": "fd00::1", "hostIPs": ips("fd00::1", "fd00::2")}), "no more than one IP"),
            (json!({"podIPs": [{"ip": "010.0.0.1"}]}), "must not have leading 0s"),
            (json!({"hostIPs": [{"ip": "10.0.0.1"}]}), "must be equal to `hostIP`"),
            (json!({"resourceClaimStatuses": [{"name": "b"}]}), "must match the name of an entry"),
            (json!({"resourceClaimStatuses": [{"name": "a"}, {"name": "a"}]}), "[1].name: Duplicate value"),
            (
                json!({"resourceClaimStatuses": [{"name": "a", "resourceClaimName": "_"}]}),
                r#".resourceClaimName: Invalid value: "_""#,
            ),
            (json!({"containerStatuses": [{"user": {"linux": {"uid": -1}}}]}), "[0].user.linux.uid: Invalid value: -1"),
        ] {
            let found = texts(&spec, &json!({}), &status);
            assert!(found.contains(expected), "{status}: {found}");
            assert_eq!(texts(&spec, &status, &status), "");
        }
    }
}
