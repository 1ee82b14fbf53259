//! Who controls what: loops adopt orphans that their selector matches and release what it no longer matches.

use std::sync::Arc;

use coracle_apimachinery::client::{Api, ApiError, Informer, Object, PatchKind, Resource};
use coracle_apimachinery::selector::Selector;
use coracle_controller_runtime::ReconcileError;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde::Deserialize;
use serde_json::json;

use super::template::controller_reference;

/// What to do about one object.
#[derive(Debug, PartialEq, Eq)]
pub enum Claim {
    /// It is ours.
    Keep,
    /// It is nobody's and matches.
    Adopt,
    /// It is ours and does not match any more.
    Release,
    /// It is none of our business.
    Ignore,
}

/// Decides about an object that `owner` might control.
pub fn claim(owner: &Object, selector: &Selector, candidate: &Object) -> Claim {
    let matches = selector.matches(&candidate.labels);
    match candidate.controller() {
        Some(controller) if *controller.uid != *owner.uid => Claim::Ignore,
        Some(_) if matches || candidate.is_partial => Claim::Keep,
        Some(_) if owner.deleting.is_some() => Claim::Ignore,
        Some(_) => Claim::Release,
        None if owner.deleting.is_some() || !matches => Claim::Ignore,
        None if candidate.deleting.is_some() || candidate.is_partial => Claim::Ignore,
        None => Claim::Adopt,
    }
}

/// The objects of `informer` in the owner's namespace that it controls, after adopting and releasing.
/// Finished or deleted pods are among them; the caller filters.
pub async fn claim_all(
    api: &Api,
    owner_resource: &Resource,
    owner: &Object,
    selector: &Selector,
    informer: &Informer,
) -> Result<Vec<Arc<Object>>, ReconcileError> {
    let candidates = informer.read().claimable_by(owner);
    let mut owned = Vec::new();
    let mut may_adopt = None;
    for object in candidates {
        match claim(owner, selector, &object) {
            Claim::Keep => owned.push(object),
            Claim::Release => release(api, informer.resource(), owner, &object).await?,
            Claim::Adopt => {
                // The cached owner may be stale; ask once whether it still is the one and lives.
                if may_adopt.is_none() {
                    may_adopt = Some(lives(api, owner_resource, owner).await?);
                }
                if may_adopt == Some(true)
                    && let Some(adopted) = adopt(api, informer.resource(), owner_resource, owner, &object).await?
                {
                    owned.push(adopted);
                }
            }
            Claim::Ignore => {}
        }
    }
    Ok(owned)
}

#[derive(Deserialize)]
struct MetadataOnly {
    metadata: ObjectMeta,
}

async fn lives(api: &Api, resource: &Resource, owner: &Object) -> Result<bool, ApiError> {
    match api.get::<MetadataOnly>(resource, &owner.key).await {
        Ok(live) => Ok(live.metadata.uid.as_deref() == Some(&*owner.uid) && live.metadata.deletion_timestamp.is_none()),
        Err(error) if error.is_not_found() => Ok(false),
        Err(error) => Err(error),
    }
}

async fn adopt(
    api: &Api,
    resource: &Resource,
    owner_resource: &Resource,
    owner: &Object,
    object: &Object,
) -> Result<Option<Arc<Object>>, ApiError> {
    let mut owners = object.owners.to_vec();
    owners.push(controller_reference(owner_resource, owner));
    tolerate_gone(set_owners(api, resource, object, &owners).await)
}

async fn release(api: &Api, resource: &Resource, owner: &Object, object: &Object) -> Result<(), ApiError> {
    let owners: Vec<OwnerReference> =
        object.owners.iter().filter(|reference| *reference.uid != *owner.uid).cloned().collect();
    tolerate_gone(set_owners(api, resource, object, &owners).await).map(drop)
}

fn tolerate_gone(result: Result<Arc<Object>, ApiError>) -> Result<Option<Arc<Object>>, ApiError> {
    match result {
        Ok(object) => Ok(Some(object)),
        Err(error) if error.is_not_found() || error.is_invalid() => Ok(None),
        Err(error) => Err(error),
    }
}

async fn set_owners(
    api: &Api,
    resource: &Resource,
    object: &Object,
    owners: &[OwnerReference],
) -> Result<Arc<Object>, ApiError> {
    let patch = json!({"metadata": {
        "uid": &*object.uid,
        "resourceVersion": object.resource_version.to_string(),
        "ownerReferences": owners,
    }});
    api.patch(resource, &object.key, "", PatchKind::Merge, &patch).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_apimachinery::client::object::parse;
    use coracle_apimachinery::client::resource::{PODS, REPLICA_SETS};
    use coracle_apimachinery::selector::Labels;

    fn object(resource: &Resource, json: serde_json::Value) -> Object {
        parse(resource, json.to_string().as_bytes(), false).unwrap()
    }

    #[test]
    fn orphans_are_adopted_strays_released_and_others_left_alone() {
        let owner = object(&REPLICA_SETS, json!({"metadata": {"name": "r", "namespace": "n", "uid": "me"}}));
        let selector = Selector::of_map(
            &[("a".to_owned(), "1".to_owned())].into_iter().collect::<std::collections::BTreeMap<_, _>>(),
        );
        let pod = |label: &str, controller: Option<&str>, deleting: bool| {
            let owners = controller.map(|uid| json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": uid, "controller": true}]));
            object(
                &PODS,
                json!({"metadata": {"name": "p", "namespace": "n", "uid": "u", "labels": {"a": label},
                "ownerReferences": owners, "deletionTimestamp": deleting.then_some("2026-01-01T00:00:00Z")}}),
            )
        };
        assert_eq!(claim(&owner, &selector, &pod("1", Some("me"), false)), Claim::Keep);
        assert_eq!(claim(&owner, &selector, &pod("2", Some("me"), false)), Claim::Release);
        assert_eq!(claim(&owner, &selector, &pod("1", Some("you"), false)), Claim::Ignore);
        assert_eq!(claim(&owner, &selector, &pod("1", None, false)), Claim::Adopt);
        assert_eq!(claim(&owner, &selector, &pod("1", None, true)), Claim::Ignore);
        assert_eq!(claim(&owner, &selector, &pod("2", None, false)), Claim::Ignore);
        for (mut partial, expected) in
            [(pod("2", Some("me"), false), Claim::Keep), (pod("1", None, false), Claim::Ignore)]
        {
            partial.is_partial = true;
            assert_eq!(claim(&owner, &selector, &partial), expected);
        }
        assert!(!selector.matches(&Labels::default()));
    }
}
