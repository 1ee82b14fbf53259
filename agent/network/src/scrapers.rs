//! What the node's watches show about the clients of its metrics ports.

use std::collections::BTreeSet;
use std::net::IpAddr;

use coracle_apimachinery::client::watch::Event;
use coracle_apimachinery::defaults::{NAMESPACE, WiderDefault};
use coracle_apimachinery::json::{self, items};
use coracle_apimachinery::metrics::KUBELET_PORT;
use serde_json::Value;

/// The state of a [`WiderDefault`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consent {
    Given,
    /// The cluster is older than the default.
    Missing,
    /// By the administrator, or until the Namespace is known.
    #[default]
    Refused,
}

impl Consent {
    /// Reads the Namespace `kube-system`.
    pub fn of(default: WiderDefault, namespace: &Value) -> Self {
        match namespace["metadata"]["annotations"][default.annotation()].as_str() {
            Some("true") => Self::Given,
            Some("false") => Self::Refused,
            _ => Self::Missing,
        }
    }
}

/// Decides whether the ports are open, and to whom.
#[derive(Debug, Default)]
pub struct Scrapers {
    /// To [`WiderDefault::KubeletPort`].
    pub consent: Consent,
    /// The cluster is known to lack [`WiderDefault::CadvisorSeries`].
    pub has_former_series: bool,
    /// To [`WiderDefault::SoftEviction`], which the kubelet takes from the same watch.
    pub soft_eviction: Consent,
    /// The addresses of all nodes.
    pub nodes: BTreeSet<IpAddr>,
    /// A Service of `kube-system` with the kubelet's port, as the Prometheus operator creates one.
    pub service: Option<String>,
}

impl Scrapers {
    /// Returns whether something may have changed.
    pub(crate) fn take_service(&mut self, event: &Event) -> bool {
        match event {
            Event::Applied(object) | Event::Deleted(object) if object.namespace == NAMESPACE => {
                let service: Value = json::from_slice(&object.json).unwrap_or_default();
                let has_port = items(&service["spec"]["ports"]).any(|port| port["port"] == KUBELET_PORT);
                self.service.take_if(|name| *name == object.name);
                if has_port && matches!(event, Event::Applied(_)) {
                    self.service = Some(object.name.clone());
                }
                true
            }
            Event::Restarted => self.service.take().is_some(),
            _ => false,
        }
    }
}
