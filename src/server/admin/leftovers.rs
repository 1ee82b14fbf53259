//! The part of `coracle status` about objects that depend on an add-on which is missing, as its removal leaves them.

use coracle_apimachinery::conditions::find_json;
use coracle_apimachinery::json::text_at;
use coracle_common::problem::Problem;
use coracle_storage::objects::{ObjectError, Objects, decode, prefix};
use serde_json::Value;

use super::status::problem;
use super::workloads::since;

/// Seconds that an installation may take to create and start all its parts.
const SETTLED: i64 = 60;
/// Seconds that the deletion of a namespace may take.
const DELETION: i64 = 300;
/// Objects of one kind that are shown.
const SHOWN: usize = 5;

/// What is wrong with an object, after its name.
type Judge = fn(&Value, &Objects, i64) -> Result<Option<String>, ObjectError>;

/// Group, plural, judge, and the remedy.
const KINDS: [(&str, &str, Judge, &str); 4] = [
    ("admissionregistration.k8s.io", "validatingwebhookconfigurations", of_webhooks, REINSTALL),
    ("admissionregistration.k8s.io", "mutatingwebhookconfigurations", of_webhooks, REINSTALL),
    ("apiregistration.k8s.io", "apiservices", of_api_service, REINSTALL),
    ("", "namespaces", of_namespace, "start the controller that owns the finalizers, or remove them from the objects"),
];
const REINSTALL: &str = "start or reinstall the add-on that it belongs to; if that was removed, delete this object too";

/// # Errors
/// The store cannot be read.
pub(super) fn problems(objects: &Objects, now: i64) -> Result<Vec<Problem>, ObjectError> {
    let mut problems = Vec::new();
    for (group, plural, judge, remedy) in KINDS {
        let before = problems.len();
        for row in objects.rows(&prefix(group, plural, ""))? {
            let object: Value = decode(&row)?;
            if since(&object, "/metadata/creationTimestamp", now) <= SETTLED {
                continue;
            }
            let Some(why) = judge(&object, objects, now)? else { continue };
            if problems.len() == before + SHOWN {
                problems
                    .push(problem(format!("more {plural} have problems"), format!("coracle kubectl get {plural} -A")));
                break;
            }
            let name = format!("{}/{}", text_at(&object, "/metadata/namespace"), text_at(&object, "/metadata/name"));
            problems.push(problem(format!("{plural} {}: {why}", name.trim_start_matches('/')), remedy));
        }
    }
    Ok(problems)
}

/// A Service that exists and has no endpoints is reported as such.
fn of_webhooks(configuration: &Value, objects: &Objects, _: i64) -> Result<Option<String>, ObjectError> {
    for webhook in configuration["webhooks"].as_array().into_iter().flatten() {
        let (namespace, name) =
            (text_at(webhook, "/clientConfig/service/namespace"), text_at(webhook, "/clientConfig/service/name"));
        if !name.is_empty()
            && webhook["failurePolicy"] != "Ignore"
            && objects.row("", "services", namespace, name)?.is_none()
        {
            return Ok(Some(format!(
                "the requests that it matches fail, since the service {namespace}/{name} does not exist"
            )));
        }
    }
    Ok(None)
}

fn of_api_service(service: &Value, _: &Objects, now: i64) -> Result<Option<String>, ObjectError> {
    let failed = find_json(service, "Available").filter(|available| available["status"] == "False");
    let lasting = failed.filter(|available| since(available, "/lastTransitionTime", now) > SETTLED);
    Ok(lasting.map(|available| format!("not available: {}", text_at(available, "/message"))))
}

fn of_namespace(namespace: &Value, _: &Objects, now: i64) -> Result<Option<String>, ObjectError> {
    let waited = since(namespace, "/metadata/deletionTimestamp", now);
    let conditions = namespace["status"]["conditions"].as_array().into_iter().flatten();
    let causes: Vec<_> = conditions.filter(|one| one["status"] == "True").map(|one| text_at(one, "/message")).collect();
    Ok((waited > DELETION).then(|| format!("terminating for {waited} s: {}", causes.join("; "))))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use coracle_storage::objects::testing::World;

    #[test]
    fn objects_without_their_add_on_are_reported_once_they_have_settled() {
        let then = "2026-01-01T00:00:00Z";
        let metadata = |namespace: &str| json!({"name": "a", "namespace": namespace, "creationTimestamp": then});
        let mut world = World::new();
        let webhooks = json!([{"clientConfig": {"service": {"namespace": "n", "name": "a"}}}]);
        world.put(KINDS[0].0, KINDS[0].1, json!({"metadata": metadata(""), "webhooks": webhooks}));
        let conditions =
            json!([{"type": "Available", "status": "False", "message": "gone", "lastTransitionTime": then}]);
        world.put(KINDS[2].0, KINDS[2].1, json!({"metadata": metadata(""), "status": {"conditions": conditions}}));
        let deleted = json!({"name": "n", "creationTimestamp": then, "deletionTimestamp": then});
        let held = json!({"conditions": [{"status": "True", "message": "finalizers remain"}]});
        world.put("", "namespaces", json!({"metadata": deleted, "status": held}));
        let found = |world: &World, age: i64| -> Vec<String> {
            let now = coracle_apimachinery::time::epoch(then).unwrap().0 + age;
            problems(&world.objects, now).unwrap().into_iter().map(|problem| problem.what).collect()
        };
        assert!(found(&world, SETTLED).is_empty());
        let expected = [
            "validatingwebhookconfigurations a: the requests that it matches fail, since the service n/a does not exist",
            "apiservices a: not available: gone",
            "namespaces n: terminating for 301 s: finalizers remain",
        ];
        assert_eq!(found(&world, 301), expected);
        world.put("", "services", json!({"metadata": metadata("n")}));
        assert_eq!(found(&world, 300), [expected[1]]);
    }
}
