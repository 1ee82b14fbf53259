//! Follows the ConfigMap `kube-system/coredns-custom`, and reports on it what has no effect.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::watch::Event;
use serde::Deserialize;

use super::config::Config;
use super::events::{create, warning};

/// Events for one version of the ConfigMap.
const MAX_EVENTS: usize = 10;

#[derive(Deserialize, Default)]
#[serde(default)]
struct ConfigMap {
    data: Option<BTreeMap<String, String>>,
}

/// The state of the ConfigMap.
pub(super) struct Custom {
    domain: String,
    own: Vec<IpAddr>,
    /// Creates the events; a stand-in has none.
    client: Option<Client>,
    data: BTreeMap<String, String>,
    problems: Vec<String>,
    /// The list in progress has not shown the ConfigMap.
    unseen: bool,
}

impl Custom {
    pub(super) fn new(domain: &str, own: &[IpAddr], client: Option<Client>) -> Self {
        let (domain, own) = (domain.to_owned(), own.to_vec());
        Self { domain, own, client, data: BTreeMap::new(), problems: Vec::new(), unseen: false }
    }

    /// Returns the new configuration if the event changes it.
    pub(super) fn take(&mut self, event: Event) -> Option<Config> {
        match event {
            Event::Restarted => {
                self.unseen = true;
                None
            }
            Event::Synced if !self.unseen => None,
            Event::Synced | Event::Deleted(_) => self.set(BTreeMap::new()),
            Event::Applied(object) => {
                self.unseen = false;
                let parsed = coracle_apimachinery::json::from_slice::<ConfigMap>(&object.json);
                let parsed = parsed.inspect_err(|error| tracing::warn!(%error, "cannot read coredns-custom")).ok()?;
                let config = self.set(parsed.data.unwrap_or_default());
                // Also when nothing changed: the first version may have come from disk while no server was reachable.
                if let Some(client) = self.client.as_ref().filter(|_| !self.problems.is_empty()) {
                    let events = self
                        .problems
                        .iter()
                        .map(|message| warning(("v1", "ConfigMap"), &object, "DNSConfigIgnored", message))
                        .collect();
                    coracle_tasks::spawn(create(client.clone(), events));
                }
                config
            }
        }
    }

    fn set(&mut self, data: BTreeMap<String, String>) -> Option<Config> {
        if data == self.data {
            return None;
        }
        let (config, mut problems) = Config::parse(&data, &self.domain, &self.own);
        if problems.len() > MAX_EVENTS {
            let more = problems.drain(MAX_EVENTS - 1..).count();
            problems.push(format!("{more} more lines are ignored"));
        }
        problems.iter().for_each(|problem| tracing::warn!(problem, "part of coredns-custom has no effect"));
        (self.data, self.problems) = (data, problems);
        Some(config)
    }
}
