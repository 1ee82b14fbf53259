//! A HelmChart runs helm as a cluster administrator, so writing one, or its HelmChartConfig, requires the same rights.

use super::{Operation, Request, World};
use coracle_apimachinery::helm::{CHARTS, CONFIGS, JOB_NAMESPACE};
use coracle_apimachinery::status::Status;
use coracle_auth::Attributes;

pub async fn check(world: &World, request: &Request<'_>) -> Result<(), Status> {
    let is_kind =
        request.group == CHARTS.group && (request.resource == CHARTS.plural || request.resource == CONFIGS.plural);
    // The creator of a namespace often receives rights in it, which would include the Jobs' service account.
    let is_namespace = request.is("", "namespaces") && request.creates() && request.display_name() == JOB_NAMESPACE;
    if !is_kind && !is_namespace {
        return Ok(());
    }
    // The namespace controller and the garbage collector may delete everything, but have no other rights.
    let collects = request.operation == Operation::Delete || request.only_collects();
    // The storage version migrator may patch everything, and changes nothing.
    let verb = match request.old {
        Some(old) if request.updates() && *old == *request.object => "patch",
        _ if collects => "delete",
        _ => "*",
    };
    let everything =
        Attributes { verb, group: "*", version: "*", resource: "*", is_resource: true, ..Attributes::default() };
    if Box::pin(world.authorizer.decide(request.identity.user(), &everything)).await.allowed {
        return Ok(());
    }
    Err(request.forbidden(format_args!(
        "Helm charts are installed with the rights of cluster-admin, so only a cluster administrator may write this object; \
         user {:?} can run helm with their own rights instead",
        request.identity.user().name
    )))
}
