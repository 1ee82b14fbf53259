//! Keeps a finding for each object that a reader in this process could not decode, until it changes or is deleted.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_apimachinery::reading::{Unreadable, unreadable};
use coracle_apiserver::ApiServer;
use coracle_common::findings::{Code, Finding, Findings, Reference};
use coracle_storage::objects::Objects;

/// How often the recorded objects are compared with the store, while there are any.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Runs for as long as the server does.
pub(crate) async fn run(api: ApiServer, findings: Findings) {
    let reference = |object: &Unreadable| {
        let (group, plural) = object.group_and_plural();
        let kinds = api.registry().snapshot();
        let kind = kinds.find_group(group)?.resources.iter().find(|kind| kind.plural == plural)?;
        Some(Reference::new(&kind.api_version(kind.versions.first()?), &kind.kind, &object.namespace, &object.name))
    };
    loop {
        if update(api.authorizer().objects(), &findings, &reference) {
            tokio::time::sleep(POLL_INTERVAL).await;
        } else {
            unreadable::reported().await;
        }
    }
}

/// Returns whether any object was recorded.
fn update(objects: &Objects, findings: &Findings, reference: &dyn Fn(&Unreadable) -> Option<Reference>) -> bool {
    let recorded = unreadable::recorded();
    for object in &recorded {
        let (group, plural) = object.group_and_plural();
        let Ok(row) = objects.row(group, plural, &object.namespace, &object.name) else { continue };
        let subject = format!("{}/{}/{}", object.resource, object.namespace, object.name);
        if row.is_some_and(|row| row.mod_revision <= object.revision) {
            let finding = Finding::new(object.to_string(), "correct or delete that object");
            let finding = Finding { object: reference(object).map(Box::new), ..finding };
            findings.set_for(Code::ObjectUndecodable, subject, Some(finding));
        } else {
            findings.set_for(Code::ObjectUndecodable, subject, None);
            object.withdraw();
        }
    }
    !recorded.is_empty()
}

/// Every server may report the same object. Removes those of `published` that repeat an earlier finding or one of `own`.
pub(crate) fn remove_repeats(own: &[Finding], published: &mut Vec<Finding>) {
    let subject = |finding: &Finding| match &finding.related {
        Some(object) if finding.code == Code::ObjectUndecodable => Some(object.to_string()),
        _ => None,
    };
    let mut seen: BTreeSet<String> = own.iter().filter_map(subject).collect();
    published.retain(|finding| subject(finding).is_none_or(|object| seen.insert(object)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_storage::objects::testing::World;
    use serde_json::{Value, json};

    #[derive(serde::Deserialize)]
    struct Boat {
        masts: u8,
    }

    #[test]
    fn a_finding_names_the_object_until_it_is_corrected_or_deleted() {
        let boat = |name: &str, masts: Value| json!({"metadata": {"namespace": "bay", "name": name}, "masts": masts});
        let findings = Findings::default();
        let named = |world: &World| {
            world.objects.scan("sea.io", "boats", "").project(|boat: Boat| Some(boat.masts)).unwrap().skip_unreadable();
            update(&world.objects, &findings, &|_| None);
            let texts = findings.list().into_iter().map(|finding| finding.what);
            texts.map(|what| what.split(" cannot").next().unwrap().to_owned()).collect::<Vec<_>>()
        };
        let mut world = World::new();
        world.put("sea.io", "boats", boat("a", json!("two"))).put("sea.io", "boats", boat("b", json!(-1)));
        assert_eq!(named(&world), ["boats.sea.io bay/a", "boats.sea.io bay/b"]);
        world.put("sea.io", "boats", boat("a", json!(2))).put("sea.io", "boats", boat("b", json!(-2)));
        assert_eq!(named(&world), ["boats.sea.io bay/b"]);
        world.delete("sea.io", "boats", "bay", "b");
        assert_eq!(named(&world), [""; 0]);
    }

    #[test]
    fn an_object_that_three_servers_report_is_one_finding() {
        let about = |name| {
            let finding = Finding::coded(Code::ObjectUndecodable, "", "").about(Reference::new("v1", "Pod", "n", name));
            coracle_status::checks::on_node(finding, "s1")
        };
        let mut published = vec![about("a"), about("b"), about("b"), Finding::new("other", "")];
        remove_repeats(&[about("a")], &mut published);
        assert_eq!(published, [about("b"), Finding::new("other", "")]);
    }
}
