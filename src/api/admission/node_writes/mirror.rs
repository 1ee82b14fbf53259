//! A node chooses the namespace, name and labels of a mirror pod. With them it must take neither the name of a StatefulSet's pod nor
//! a share of a workload's traffic.

use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::status::Status;
use coracle_apimachinery::volume::OPERATIONS_NAMESPACE;
use serde_json::Value;

use super::{Checked, Write};
use crate::pod;

/// On a Service: "true" lets static pods join its other pods.
const CONSENT: &str = "coracle.io/allow-static-pods";
/// The labels by which Services of `kube-system` select the built-in DNS and ingress proxy, which serve without any pods.
const BUILT_IN: [(&str, &str); 3] = [
    ("k8s-app", "kube-dns"),
    ("app.kubernetes.io/name", "traefik"),
    ("app.kubernetes.io/instance", "traefik-kube-system"),
];

impl Write<'_> {
    pub(super) fn mirror_pod(&self) -> Checked {
        let (name, labels) = (text(&self.new["metadata"], "name"), &self.new["metadata"]["labels"]);
        if !name.strip_suffix(self.node).is_some_and(|rest| rest.ends_with('-')) {
            return self.refuse(format_args!("name a mirror pod {name:?}: the name must end in \"-{}\"", self.node));
        }
        // They would use up the namespace's limit, which the pods of all backups need.
        if self.request.namespace == OPERATIONS_NAMESPACE {
            return self
                .refuse(format_args!("create a mirror pod in {OPERATIONS_NAMESPACE}: choose another namespace"));
        }
        // A node that restarts creates its mirrors again, and must learn that they exist.
        let is_stored = |stored: Value| pod::is_mirror(&stored) && stored["metadata"]["labels"] == *labels;
        if labels.is_null() || self.stored("pods", name)?.is_some_and(is_stored) {
            return Ok(());
        }
        self.world.try_each("", "services", self.request.namespace, &mut |service| {
            let selector = service["spec"]["selector"].as_object().filter(|selector| !selector.is_empty());
            let selects = selector.is_some_and(|selector| selector.iter().all(|(key, value)| labels[key] == *value));
            let name = text(&service["metadata"], "name");
            if !selects || service["metadata"]["annotations"][CONSENT] == "true" {
                return Ok(());
            }
            if self.selects_built_in(&service) || self.has_ordinary_pods(name)? {
                return self.refuse(format_args!(
                    "add a static pod to the pods of Service {name:?}: change its labels, or annotate the Service with \
                     {CONSENT}=true"
                ));
            }
            Ok(())
        })
    }

    fn selects_built_in(&self, service: &Value) -> bool {
        let selector = &service["spec"]["selector"];
        self.request.namespace == "kube-system" && BUILT_IN.iter().any(|(key, value)| selector[*key] == *value)
    }

    fn has_ordinary_pods(&self, service: &str) -> Result<bool, Status> {
        let endpoints = self.stored("endpoints", service)?.unwrap_or_default();
        for subset in items(&endpoints["subsets"]) {
            for address in items(&subset["addresses"]).chain(items(&subset["notReadyAddresses"])) {
                if self.stored("pods", text(&address["targetRef"], "name"))?.is_some_and(|it| !pod::is_mirror(&it)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn stored(&self, plural: &str, name: &str) -> Result<Option<Value>, Status> {
        self.world.get("", plural, self.request.namespace, name)
    }
}
