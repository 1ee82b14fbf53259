//! The part of `coracle status` about pods that are not behind the fence they request.

use std::collections::BTreeMap;

use coracle_apimachinery::failover::{FENCE, FencedPods, LEASE_NAMESPACE, wants_fence};
use coracle_apimachinery::reading::Item;
use coracle_apimachinery::scan;
use coracle_common::findings::{Code, Finding, Reference};
use coracle_storage::objects::{ObjectError, Objects};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;

/// The running pods that request a fence, by node.
#[derive(Default)]
pub(crate) struct Fences(BTreeMap<String, Vec<Request>>);

struct Request {
    pod: Reference,
    uid: String,
    /// These two apply if the node has not fenced the pod.
    cause: &'static str,
    remedy: &'static str,
}

impl Fences {
    /// Keeps a pod if it requests a fence.
    pub(crate) fn add(&mut self, item: Item<'_>) -> serde_json::Result<()> {
        let value = scan::text(item.json, &["metadata", "annotations", FENCE]);
        let Some(value) = value.filter(|value| value != "false") else { return Ok(()) };
        let pod: Pod = item.decode()?;
        let Some(node) = pod.spec.as_ref().and_then(|spec| spec.node_name.clone()) else { return Ok(()) };
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        if phase != Some("Running") || pod.metadata.deletion_timestamp.is_some() {
            return Ok(());
        }
        let (cause, remedy) = if value != "true" {
            ("its annotation is neither \"true\" nor \"false\"", "correct it in the template")
        } else if !wants_fence(&pod) {
            ("no controller would replace it elsewhere", "use a StatefulSet or a Deployment")
        } else {
            (
                "its node had no usable watchdog when it started, or the annotation came later",
                "start that node with --fence-watchdog, or select other nodes; then recreate the pod",
            )
        };
        let uid = pod.metadata.uid.unwrap_or_default();
        let pod = Reference::new("v1", "Pod", item.namespace, item.name);
        self.0.entry(node).or_default().push(Request { pod, uid, cause, remedy });
        Ok(())
    }

    /// One finding for each node, namespace and cause.
    pub(crate) fn problems(self, objects: &Objects) -> Result<Vec<Finding>, ObjectError> {
        let mut findings = Vec::new();
        for (node, requests) in self.0 {
            let lease: Option<Lease> = match objects.get("coordination.k8s.io", "leases", LEASE_NAMESPACE, &node) {
                // Failover could not rely on that lease either.
                Err(ObjectError::Damaged { .. } | ObjectError::Unreadable(_)) => None,
                lease => lease?,
            };
            let fenced = lease.as_ref().and_then(FencedPods::of);
            let mut groups = BTreeMap::<_, Vec<Reference>>::new();
            for Request { pod, uid, cause, remedy } in requests {
                if fenced.as_ref().is_none_or(|fenced| !fenced.pods.contains(&uid)) {
                    groups.entry((pod.namespace.clone(), cause, remedy)).or_default().push(pod);
                }
            }
            for ((_, cause, remedy), mut pods) in groups {
                let first = pods.remove(0);
                let what = format!("{first} has {FENCE}, but would not leave node {node}: {cause}");
                let finding = Finding::coded(Code::PodNotFenced, what, remedy).related_to(Reference::node(&node));
                findings.push(Finding { affected: pods.into(), ..finding.about(first) });
            }
        }
        Ok(findings)
    }
}
