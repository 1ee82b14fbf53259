//! Workloads whose pods the API server refuses.

use std::collections::HashMap;

use coracle_common::findings::Code;

use super::extensions;
use crate::cluster::Cluster;
use crate::faults::{Fault, Faults};
use crate::kind::Kind;
use crate::model::condition;
use crate::model::other::{NamespacedName, Webhook};
use crate::model::workload::Workload;
use crate::reference::{Ref, kubectl};

/// Parts of the API server's message, and their remedies.
const REFUSALS: [(&str, &str); 6] = [
    ("failed quota", "set the requests and limits that the ResourceQuota demands in every container"),
    (
        "violates PodSecurity",
        "lower the namespace's label pod-security.kubernetes.io/enforce, or set these fields of securityContext",
    ),
    (" usage per ", "set requests and limits within the namespace's LimitRange"),
    ("PriorityClass", "create the PriorityClass, or correct priorityClassName"),
    ("RuntimeClass", "create the RuntimeClass, or correct runtimeClassName"),
    ("failed calling webhook", "start the add-on that serves this webhook, or have its configuration deleted"),
];

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    let mut webhooks: HashMap<&str, Vec<(Ref, &Webhook)>> = HashMap::new();
    for (kind, configuration) in &cluster.all.webhooks {
        for hook in &configuration.webhooks {
            webhooks.entry(&hook.name).or_default().push((kind.named("", &configuration.metadata.name), hook));
        }
    }
    for workload in cluster.all.workloads.iter().filter(|workload| !workload.metadata.is_deleted()) {
        let Some(message) = refusal(cluster, workload) else { continue };
        let owner = cluster.top(workload.id());
        let called = message.split_once("failed calling webhook \"").and_then(|(_, rest)| rest.split_once('"'));
        let fault = match called.and_then(|(name, why)| Some((called_one(webhooks.get(name)?, why)?, why))) {
            Some(((configuration, hook), why)) => {
                extensions::unavailable(cluster, *configuration, hook, why.trim_start_matches([':', ' ']))
            }
            None => refused(cluster, workload, owner, message),
        };
        let fault = faults.add(fault);
        faults.affect(fault, owner);
        faults.affect(fault, workload.id());
    }
}

/// Several configurations may have a webhook of one name, and the message also has the URL that failed.
fn called_one<'h, 'a>(hooks: &'h [(Ref<'a>, &'a Webhook)], message: &str) -> Option<&'h (Ref<'a>, &'a Webhook)> {
    let is_named = |it: &NamespacedName| message.contains(&format!("//{}.{}.svc", it.name, it.namespace));
    let mut called =
        hooks.iter().filter(|(_, hook)| hooks.len() == 1 || hook.client_config.service.as_ref().is_some_and(is_named));
    called.next().filter(|_| called.next().is_none())
}

fn refusal<'a>(cluster: &Cluster<'a>, workload: &'a Workload) -> Option<&'a str> {
    let lacks_pods = match workload.kind? {
        // Their ReplicaSets and Jobs have the message.
        Kind::Deployment | Kind::CronJob => false,
        Kind::Job => workload.active() == 0 && !workload.spec.suspend && workload.end().is_none(),
        _ => workload.status.replicas < workload.wanted(),
    };
    if !lacks_pods {
        return None;
    }
    let failure = condition(&workload.status.conditions, "ReplicaFailure", true).map(|one| &*one.message);
    failure.or_else(|| {
        cluster.warning(&workload.metadata).filter(|it| &*it.reason == "FailedCreate").map(|it| &*it.message)
    })
}

fn refused<'a>(cluster: &Cluster<'a>, workload: &'a Workload, owner: Ref<'a>, message: &'a str) -> Fault<'a> {
    let namespace = owner.namespace;
    let why = message.split_once(" is forbidden: ").map_or(message, |(_, why)| why);
    let what = format!("is missing pods: {why}");
    let account =
        Kind::ServiceAccount.named(namespace, workload.template().map_or("", |it| &it.spec.service_account_name));
    if why.contains("service account") && !account.name.is_empty() && cluster.is_missing(account) {
        let what = format!("is missing pods: the ServiceAccount {:?} does not exist", account.name);
        let fault = Fault::new(Code::ServiceAccountMissing, owner, what, "correct serviceAccountName, or create it");
        return fault.related(account).command(kubectl(namespace, "create serviceaccount {}", &[account.name]));
    }
    if let Some((_, rest)) = why.split_once("exceeded quota: ") {
        let quota = Ref::new("v1", "ResourceQuota", namespace, rest.split(',').next().unwrap_or_default());
        let fault = Fault::new(Code::QuotaExceeded, owner, what, "request less, or raise the quota");
        return fault.related(quota).command(quota.edit());
    }
    let remedy = REFUSALS.iter().find(|(part, _)| why.contains(part)).map(|(_, remedy)| *remedy);
    let fault = Fault::new(Code::PodsRefused, owner, what, remedy.unwrap_or("correct that in the pod's template"));
    if owner.is(Kind::Job) || why.contains("failed calling webhook") { fault } else { fault.edit() }
}
