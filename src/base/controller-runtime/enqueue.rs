//! Which keys a change concerns.

use std::sync::Arc;

use coracle_apimachinery::client::{Informer, Key, Object, Resource, Subscription};

use crate::queue::Queue;

/// Enqueues the owner of kind `owner_resource` whenever one of `dependents` changes; for an orphan, every owner in its
/// namespace whose selector matches it.
pub fn enqueue_owner(
    queue: &Arc<Queue>,
    owner_resource: &Resource,
    owners: &Arc<Informer>,
    dependents: &Arc<Informer>,
) -> Subscription {
    let (queue, owners, kind) = (queue.clone(), owners.clone(), owner_resource.clone());
    dependents.subscribe(move |delta| {
        let mut owned = false;
        for object in delta.states() {
            let Some(controller) = object.controller() else { continue };
            owned = true;
            if controller.kind == kind.kind && same_group(&controller.api_version, &kind) {
                queue.add(Key::new(object.key.namespace(), &controller.name));
            }
        }
        let Some(orphan) = delta.new.as_ref().filter(|_| !owned) else { return };
        if orphan.deleting.is_some() {
            return;
        }
        for owner in owners.read().namespace(orphan.key.namespace()) {
            if owner.selector.as_ref().is_some_and(|selector| selector.matches(&orphan.labels)) {
                queue.add(owner.key.clone());
            }
        }
    })
}

/// Enqueues every object of an informer that changes.
pub fn enqueue_self(queue: &Arc<Queue>, informer: &Arc<Informer>) -> Subscription {
    let queue = queue.clone();
    informer.subscribe(move |delta| {
        if let Some(object) = delta.latest() {
            queue.add(object.key.clone());
        }
    })
}

/// As [`enqueue_self`], for cluster-scoped objects that take turns by an owner, such as their node.
pub fn enqueue_self_for(
    queue: &Arc<Queue>,
    informer: &Arc<Informer>,
    owner: fn(&Object) -> Option<String>,
) -> Subscription {
    let queue = queue.clone();
    informer.subscribe(move |delta| {
        if let Some(object) = delta.latest() {
            queue.add_for(&owner(object).unwrap_or_default(), object.key.clone());
        }
    })
}

/// Whether an `apiVersion` is of the resource's group.
pub fn same_group(api_version: &str, resource: &Resource) -> bool {
    api_version.rsplit_once('/').map_or("", |(group, _)| group) == resource.group
}
