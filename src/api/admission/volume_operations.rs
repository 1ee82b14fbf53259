//! The ConfigMaps of the volume operations' namespace order restores and grant backups, so only administrators write them.

use coracle_apimachinery::status::Status;
use coracle_apimachinery::volume::OPERATIONS_NAMESPACE;

use super::{Operation, Request, World};

/// What the cluster publishes in every namespace.
const ROOT_CA: &str = "kube-root-ca.crt";

pub async fn check(world: &World, request: &Request<'_>) -> Result<(), Status> {
    // The creator of a namespace often receives rights in it, which would include the repository's credentials.
    let is_namespace =
        request.is("", "namespaces") && request.creates() && request.display_name() == OPERATIONS_NAMESPACE;
    let is_record = request.is("", "configmaps")
        && request.namespace == OPERATIONS_NAMESPACE
        && request.display_name() != ROOT_CA
        && request.operation != Operation::Delete
        && !request.only_collects();
    if !(is_namespace || is_record) || Box::pin(world.authorizer.is_administrator(request.identity.user())).await {
        return Ok(());
    }
    Err(request.forbidden(format_args!(
        "the namespace {OPERATIONS_NAMESPACE} controls the backups of all volumes, so only a cluster administrator may write this object"
    )))
}
