//! Webhooks and aggregated APIs that do not respond, and custom resources that report a failure.

use coracle_common::findings::Code;

use super::{OVERDUE, STUCK, detail};
use crate::cluster::Cluster;
use crate::faults::{Fault, Faults};
use crate::kind::Kind;
use crate::model::condition;
use crate::model::other::{Conventional, NamespacedName, Webhook};
use crate::reference::Ref;

const REINSTALL: &str = "start or reinstall the add-on that it belongs to; if that was removed";

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    for (kind, configuration) in &cluster.all.webhooks {
        let id = kind.named("", &configuration.metadata.name);
        for hook in configuration.webhooks.iter().filter(|hook| &*hook.failure_policy != "Ignore") {
            let Some(service) = hook.client_config.service.as_ref().map(NamespacedName::service) else { continue };
            let is_known = faults.has(&[Code::WebhookUnavailable], id, service);
            let cause = faults.of_backend(service);
            let is_settled = cluster.age(&configuration.metadata) > OVERDUE;
            if is_known || cause.is_some() || (is_settled && absence(cluster, service).is_some()) {
                let fault = faults.add(unavailable(cluster, id, hook, "its service does not work"));
                cause.into_iter().for_each(|cause| faults.explain(fault, cause));
            }
        }
    }
    for object in cluster.all.conventional.iter().filter(|one| !one.metadata.is_deleted() && !one.is(Kind::Namespace)) {
        let fault = if object.is(Kind::APIService) { api_service(cluster, object) } else { custom(cluster, object) };
        if let Some(fault) = fault {
            let cause = fault.related.and_then(|service| faults.of_backend(service));
            let fault = faults.add(fault);
            cause.into_iter().for_each(|cause| faults.explain(fault, cause));
        }
    }
}

impl NamespacedName {
    pub(super) fn service(&self) -> Ref<'_> {
        Kind::Service.named(&self.namespace, &self.name)
    }
}

/// Why a Service without a fault cannot respond.
fn absence<'a>(cluster: &Cluster<'a>, service: Ref<'a>) -> Option<String> {
    let Some(found) = cluster.services.get(&service) else {
        return cluster.is_missing(service).then(|| format!("the {service} does not exist"));
    };
    let selection = cluster.select(found)?;
    let idle = selection
        .workloads
        .first()
        .filter(|_| selection.pods.is_empty() && selection.workloads.iter().all(|it| it.wanted() == 0));
    idle.map(|workload| format!("the {service} has no pods: {} is scaled to zero", workload.id()))
}

/// `otherwise` is the cause unless the objects show one.
pub(super) fn unavailable<'a>(
    cluster: &Cluster<'a>,
    configuration: Ref<'a>,
    hook: &'a Webhook,
    otherwise: &str,
) -> Fault<'a> {
    let service = hook.client_config.service.as_ref().map(NamespacedName::service);
    let why = service.and_then(|service| absence(cluster, service)).unwrap_or_else(|| otherwise.to_owned());
    let what = format!("fails the requests that its webhook {} matches: {why}", hook.name);
    let fault = Fault::new(Code::WebhookUnavailable, configuration, what, REINSTALL).critical();
    service.into_iter().fold(fault, Fault::related).command(configuration.command("delete", ""))
}

fn api_service<'a>(cluster: &Cluster<'a>, object: &'a Conventional) -> Option<Fault<'a>> {
    let failed = condition(&object.status.conditions, "Available", false)?;
    (cluster.since(failed.last_transition_time) > OVERDUE).then(|| {
        let what = format!("is not available{}", detail(&failed.message));
        let fault = Fault::new(Code::ApiServiceUnavailable, object.id(), what, REINSTALL);
        object
            .spec
            .service
            .iter()
            .map(NamespacedName::service)
            .fold(fault, Fault::related)
            .command(object.id().command("delete", ""))
    })
}

fn custom<'a>(cluster: &Cluster<'a>, object: &'a Conventional) -> Option<Fault<'a>> {
    let failed = condition(&object.status.conditions, "Ready", false).filter(|_| !object.spec.suspend)?;
    // A certificate is not ready while it is issued.
    (cluster.since(failed.last_transition_time) > if object.is(Kind::Certificate) { STUCK } else { OVERDUE }).then(
        || {
            let what = format!("is not ready ({}){}", failed.reason, detail(&failed.message));
            Fault::new(Code::ResourceNotReady, object.id(), what, "correct that in its source, or in the object")
                .edit()
                .advice_if(&*failed.reason == "DependencyNotReady")
        },
    )
}
