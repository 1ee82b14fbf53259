//! Admission webhooks that are down. k3s may not notice one that refuses the writes of Coracle's own components.

use std::collections::HashSet;

use coracle_apimachinery::json::{items, text};
use serde_json::Value;

use super::{describe, kind_of, name_of};
use crate::report::Report;

/// Services are named as `NAMESPACE/NAME`.
#[derive(Default)]
pub(super) struct Webhooks {
    /// Configurations with a Service that must respond.
    required: Vec<(String, String)>,
    available: HashSet<String>,
}

impl Webhooks {
    pub(super) fn add(&mut self, object: &Value) {
        let (namespace, name) = name_of(object);
        match kind_of(object) {
            ("admissionregistration.k8s.io", _) => {
                let strict = items(&object["webhooks"]).filter(|webhook| webhook["failurePolicy"] != "Ignore");
                for service in strict.filter_map(|webhook| webhook["clientConfig"].get("service")) {
                    self.required
                        .push((describe(object), format!("{}/{}", text(service, "namespace"), text(service, "name"))));
                }
            }
            ("", "Service") if object["spec"]["type"] == "ExternalName" => {
                self.available.insert(format!("{namespace}/{name}"));
            }
            ("discovery.k8s.io", "EndpointSlice")
                if items(&object["endpoints"]).any(|it| it["conditions"]["ready"] != false) =>
            {
                let service = text(&object["metadata"]["labels"], "kubernetes.io/service-name");
                self.available.insert(format!("{namespace}/{service}"));
            }
            _ => {}
        }
    }

    pub(super) fn finish(self, report: &mut Report) {
        for (subject, service) in self.required.iter().filter(|(_, service)| !self.available.contains(service)) {
            let text =
                format!("its Service {service} has no ready endpoint, so matching writes of Coracle's components fail");
            report.differs("webhook-down", subject, text, "repair the webhook, or delete its configuration");
        }
    }
}
