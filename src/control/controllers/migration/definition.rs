//! What a migration writes to the CustomResourceDefinition of its resource. The condition `StorageMigrating` records the generation
//! at the checkpoint; only if that is still current is every object in the storage version.

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::CUSTOM_RESOURCE_DEFINITIONS;
use coracle_apimachinery::client::{Api, ApiError, Key, PatchKind};
use coracle_apimachinery::conditions::{find_json, set_json};
use coracle_apimachinery::json::items;
use serde_json::{Value, json};

const CONDITION: &str = "StorageMigrating";

/// What has become of a migration.
#[derive(Clone, Copy)]
pub enum Event<'a> {
    /// With the migration's name.
    Started(&'a str),
    Succeeded,
    Failed,
}

/// Updates the definition of `plural.group`, if there is one.
pub async fn record(api: &Api, resource: &str, event: Event<'_>) -> Result<(), ApiError> {
    let key = Key::new("", resource);
    let definition = optional(api.get::<Value>(&CUSTOM_RESOURCE_DEFINITIONS, &key).await)?;
    let Some(patch) = definition.and_then(|definition| patch(definition, event)) else { return Ok(()) };
    api.patch(&CUSTOM_RESOURCE_DEFINITIONS, &key, "status", PatchKind::Merge, &patch).await?;
    Ok(())
}

/// The merge patch of the status; none for the end of a migration that the definition does not show as running.
fn patch(mut definition: Value, event: Event<'_>) -> Option<Value> {
    let generation = definition["metadata"]["generation"].clone();
    let running = find_json(&definition, CONDITION).filter(|condition| condition["status"] == "True");
    let is_unchanged = running.map(|condition| condition["observedGeneration"] == generation);
    let mut status = json!({});
    let (reason, message) = match (event, is_unchanged) {
        (Event::Started(name), _) => ("MigrationRunning", format!("Migration {name} is running")),
        (_, None) => return None,
        (Event::Failed, _) => ("MigrationFailed", "The migration has failed".to_owned()),
        (Event::Succeeded, Some(true)) => {
            let storage = items(&definition["spec"]["versions"]).find(|version| version["storage"] == true)?;
            status["storedVersions"] = json!([storage["name"]]);
            ("MigrationSucceeded", "The migration has succeeded and the stored versions have been updated".to_owned())
        }
        (Event::Succeeded, Some(false)) => {
            let rest = "the stored versions have not been updated due to a generation mismatch";
            ("MigrationSucceeded", format!("The migration has succeeded but {rest}"))
        }
    };
    set_json(&mut definition, CONDITION, matches!(event, Event::Started(_)), reason, &message);
    let mut conditions = definition["status"]["conditions"].take();
    if let Some(own) = conditions.as_array_mut()?.iter_mut().find(|condition| condition["type"] == CONDITION) {
        own["observedGeneration"] = generation;
    }
    status["conditions"] = conditions;
    Some(json!({"metadata": {"resourceVersion": definition["metadata"]["resourceVersion"]}, "status": status}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_versions_shrink_only_after_a_success_under_the_same_generation() {
        let mut definition = json!({"metadata": {"generation": 2},
            "spec": {"versions": [{"name": "v1"}, {"name": "v2", "storage": true}]}});
        assert!(patch(definition.clone(), Event::Succeeded).is_none());
        definition["status"] = patch(definition.clone(), Event::Started("m")).unwrap()["status"].take();
        let stored =
            |definition: &Value, event| patch(definition.clone(), event).unwrap()["status"]["storedVersions"].clone();
        assert_eq!(stored(&definition, Event::Succeeded), json!(["v2"]));
        assert!(stored(&definition, Event::Failed).is_null());
        definition["metadata"]["generation"] = json!(3);
        assert!(stored(&definition, Event::Succeeded).is_null());
    }
}
