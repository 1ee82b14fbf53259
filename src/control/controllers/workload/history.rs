//! ControllerRevisions: the templates that a DaemonSet or StatefulSet has had.

use std::collections::HashSet;
use std::sync::Arc;

use coracle_apimachinery::client::resource::CONTROLLER_REVISIONS;
use coracle_apimachinery::client::{Api, ApiError, Informer, Key, Object, PatchKind, Resource};
use coracle_apimachinery::ordering::Order;
use coracle_controller_runtime::ReconcileError;
use coracle_schema::{default, typed};
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use super::hash;
use super::owner::claim_all;
use super::template::{controller_reference, without_empty};

/// Label of revisions and pods that names the revision.
pub const REVISION_HASH: &str = "controller-revision-hash";
/// The same on the revisions of a StatefulSet.
const STATEFUL_SET_HASH: &str = "controller.kubernetes.io/hash";
/// A hash that collides is changed this often before giving up.
const MAX_COLLISIONS: i32 = 20;

/// One revision.
#[derive(Clone, Debug, Default)]
pub struct Revision {
    /// Name of the ControllerRevision.
    pub name: String,
    /// Uid of the ControllerRevision.
    pub uid: String,
    /// Hash, part of the name.
    pub hash: String,
    /// Its number; the highest is the newest.
    pub number: i64,
    /// The template, as the owner's JSON had it.
    pub template: Value,
}

/// All revisions of an owner, and the one of its template.
#[derive(Debug)]
pub struct History {
    /// The revision of the present template.
    pub update: Revision,
    /// All others, oldest first.
    pub old: Vec<Revision>,
    /// `status.collisionCount` from now on.
    pub collisions: i32,
}

/// Reads or adopts the revisions and makes sure that the newest is that of the template.
pub async fn sync(
    api: &Api,
    resource: &Resource,
    owner: &Object,
    revisions: &Informer,
    mut collisions: i32,
) -> Result<History, ReconcileError> {
    let body: Value = serde_json::from_slice(&owner.json())?;
    let template = body.pointer("/spec/template").cloned().unwrap_or_default();
    let mut objects: Vec<Arc<Object>> = revisions.read().controlled_by(&owner.uid).cloned().collect();
    let mut all = read(&objects)?;
    // An orphan must not displace an equal revision that the pods already have.
    if position(resource, &all, &template).is_none()
        && let Some(selector) = owner.selector.as_deref()
    {
        claim_all(api, resource, owner, selector, revisions).await?;
        // An owner that is being deleted adopts nothing, and must not duplicate what it has orphaned.
        objects = revisions.read().claimable_by(owner);
        objects.retain(|object| selector.matches(&object.labels));
        all = read(&objects)?;
    }
    let newest = all.last().map_or(0, |revision| revision.number);
    if let Some(index) = position(resource, &all, &template) {
        let mut update = all.remove(index);
        if update.number < newest {
            update.number = newest + 1;
            let key = Key::new(owner.key.namespace(), &update.name);
            api.patch(&CONTROLLER_REVISIONS, &key, "", PatchKind::Merge, &json!({"revision": update.number})).await?;
        }
        return Ok(History { update, old: all, collisions });
    }
    loop {
        match create(api, resource, owner, &template, newest + 1, collisions).await {
            Ok(update) => return Ok(History { update, old: all, collisions }),
            Err(error) if error.is_already_exists() && collisions < MAX_COLLISIONS => collisions += 1,
            Err(error) => return Err(error.into()),
        }
    }
}

/// The newest of the revisions that have this template. The last one of a StatefulSet also counts if only defaults differ, which
/// the API has added to the set since.
fn position(resource: &Resource, all: &[Revision], template: &Value) -> Option<usize> {
    let wanted = without_empty(template.clone());
    all.iter().rposition(|revision| without_empty(revision.template.clone()) == wanted).or_else(|| {
        let last = all.last().filter(|_| resource.kind == "StatefulSet")?;
        (without_empty(with_defaults(&last.template)?) == wanted).then_some(all.len() - 1)
    })
}

/// None if it is no template: the API does not check the data of a revision.
fn with_defaults(template: &Value) -> Option<Value> {
    let schema = coracle_schema::builtin();
    let id = schema.by_name("io.k8s.api.core.v1.PodTemplateSpec")?;
    let mut template = typed::normalize(schema, id, template.clone()).ok()?;
    default::apply(schema, id, &mut template);
    Some(template)
}

/// Oldest first.
fn read(objects: &[Arc<Object>]) -> Result<Vec<Revision>, serde_json::Error> {
    let mut all = objects
        .iter()
        .map(|object| {
            let revision: ControllerRevision = object.decode()?;
            let mut template = revision.data.0.pointer("/spec/template").cloned().unwrap_or_default();
            if let Some(fields) = template.as_object_mut() {
                fields.remove("$patch");
            }
            let hash = object.labels.get(REVISION_HASH).or_else(|| object.labels.get(STATEFUL_SET_HASH));
            Ok(Revision {
                name: object.key.name().to_owned(),
                uid: object.uid.to_string(),
                hash: hash.unwrap_or(object.key.name()).to_owned(),
                number: revision.revision.unwrap_or(0),
                template,
            })
        })
        .collect::<Result<Vec<Revision>, serde_json::Error>>()?;
    all.order_by_key(|revision| revision.number);
    Ok(all)
}

async fn create(
    api: &Api,
    resource: &Resource,
    owner: &Object,
    template: &Value,
    number: i64,
    collisions: i32,
) -> Result<Revision, ApiError> {
    let mut data = template.clone();
    if let Some(fields) = data.as_object_mut() {
        fields.insert("$patch".to_owned(), json!("replace"));
    }
    let data = json!({"spec": {"template": data}});
    let (label, hash) = if resource.kind == "StatefulSet" {
        (STATEFUL_SET_HASH, hash::of_revision(&data, collisions))
    } else {
        (REVISION_HASH, hash::of_template(template, (collisions > 0).then_some(collisions)))
    };
    let mut labels = template.pointer("/metadata/labels").cloned().unwrap_or_else(|| json!({}));
    labels[label] = json!(hash);
    let body: Value = serde_json::from_slice(&owner.json())?;
    let name = format!("{}-{hash}", owner.key.name());
    let revision = ControllerRevision {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            namespace: Some(owner.key.namespace().to_owned()),
            labels: serde_json::from_value(labels)?,
            // `kubectl rollout history` reads the cause of a change here.
            annotations: serde_json::from_value(body["metadata"]["annotations"].clone())?,
            owner_references: Some(vec![controller_reference(resource, owner)]),
            ..ObjectMeta::default()
        },
        data: k8s_openapi::apimachinery::pkg::runtime::RawExtension(data),
        revision: Some(number),
    };
    let created = api.create(&CONTROLLER_REVISIONS, owner.key.namespace(), &revision).await?;
    Ok(Revision { name, uid: created.uid.to_string(), hash, number, template: template.clone() })
}

/// Deletes the oldest revisions that nothing uses, beyond the limit.
pub async fn clean_up(
    api: &Api,
    namespace: &str,
    old: &[Revision],
    live: &HashSet<String>,
    limit: i32,
) -> Result<(), ApiError> {
    let unused: Vec<&Revision> =
        old.iter().filter(|revision| !live.contains(&revision.hash) && !live.contains(&revision.name)).collect();
    let excess = unused.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
    for revision in unused.into_iter().take(excess) {
        api.delete(&CONTROLLER_REVISIONS, &Key::new(namespace, &revision.name), &revision.uid).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_apimachinery::client::resource::{DAEMON_SETS, STATEFUL_SETS};

    /// With the parts that have new fields in 1.37.
    fn manifest(image: &str) -> Value {
        let container = json!({"name": "c", "image": image, "volumeMounts": [{"name": "a", "mountPath": "/a"}],
            "livenessProbe": {"httpGet": {"port": 80}}, "readinessProbe": {"grpc": {"port": 81}}});
        let volumes = json!([{"name": "a"}, {"name": "b", "configMap": {"name": "b", "items": [{"key": "k", "path": "p"}]}},
            {"name": "c", "secret": {"secretName": "c"}},
            {"name": "d", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}]);
        json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [container], "volumes": volumes}})
    }

    fn revision(template: Value) -> Revision {
        Revision { template, hash: "any".to_owned(), ..Revision::default() }
    }

    #[test]
    fn a_template_keeps_its_revision_whatever_its_hash() {
        let before = with_defaults(&manifest("a:1")).unwrap();
        let after = with_defaults(&before).unwrap();
        assert_eq!(after, before, "the defaults are applied again");
        let all = [revision(before), revision(manifest("a:2"))];
        for resource in [&DAEMON_SETS, &STATEFUL_SETS] {
            assert_eq!(position(resource, &all, &after), Some(0));
        }
    }

    #[test]
    fn the_last_revision_of_a_stateful_set_is_compared_after_defaulting() {
        let all = [revision(manifest("a:1")), revision(manifest("a:2"))];
        let found =
            |resource: &Resource, image: &str| position(resource, &all, &with_defaults(&manifest(image)).unwrap());
        assert_eq!(["a:1", "a:2", "a:3"].map(|image| found(&STATEFUL_SETS, image)), [None, Some(1), None]);
        assert_eq!(found(&DAEMON_SETS, "a:2"), None);
        assert_eq!(position(&STATEFUL_SETS, &[revision(json!({"spec": 1}))], &manifest("a:1")), None);
    }
}
