//! The keys under which the figures of namespaces are recorded. They derive from UIDs, so a new namespace inherits nothing.

use std::collections::HashMap;
use std::time::Duration;

use coracle_apimachinery::client::Client;
use coracle_common::deleted_pods::{Namespace, PODS_MAX};
use coracle_common::history::namespace_key;
use coracle_common::routes;
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Entry {
    /// `None` until it has been read, and if the namespace does not exist.
    key: Option<String>,
    /// The revision of its creation.
    revision: u64,
    is_current: bool,
}

/// A namespace outlives its pods, so it is read again only when a new pod appears, or when this node has none of its pods.
#[derive(Default)]
pub(super) struct Namespaces {
    entries: HashMap<String, Entry>,
    failed: Option<Instant>,
}

impl Namespaces {
    /// Has the next [`Self::refresh`] read a namespace if it is unknown or may have been replaced.
    pub(super) fn require(&mut self, name: &str, may_be_new: bool) {
        let entry = self.entries.entry(name.to_owned()).or_default();
        if may_be_new {
            entry.is_current = false;
        }
    }

    /// Forgets the namespaces that do not exist or have no pod here.
    pub(super) fn prune(&mut self, has_pod: impl Fn(&str) -> bool) {
        self.entries.retain(|name, entry| entry.key.is_some() && has_pod(name));
    }

    /// Without the API, the last known keys stay in use.
    pub(super) async fn refresh(&mut self, api: &Client) {
        let names = self.outdated();
        if names.is_empty() || self.failed.is_some_and(|failed| failed.elapsed() < RETRY_DELAY) {
            return;
        }
        self.failed = Some(Instant::now());
        match tokio::time::timeout(TIMEOUT, api.create::<_, Vec<Namespace>>(routes::KUBELET_NAMESPACES.path, &names))
            .await
        {
            Ok(Ok(living)) => self.update(names, &living),
            Ok(Err(error)) => tracing::debug!(%error, "failed to read the namespaces for the history"),
            Err(_) => tracing::debug!("timed out reading the namespaces for the history"),
        }
    }

    /// As many as one request may name.
    pub(super) fn outdated(&self) -> Vec<String> {
        let outdated = self.entries.iter().filter(|(_, entry)| !entry.is_current);
        outdated.map(|(name, _)| name.clone()).take(PODS_MAX).collect()
    }

    /// Of the requested `names`, only the `living` exist.
    pub(super) fn update(&mut self, names: Vec<String>, living: &[Namespace]) {
        self.failed = None;
        for name in names {
            let found = living.iter().find(|namespace| namespace.name == name);
            let key = found.map(|namespace| namespace_key(&namespace.uid).to_owned());
            let revision = found.map_or(0, |namespace| namespace.revision);
            self.entries.insert(name, Entry { key, revision, is_current: true });
        }
    }

    /// There is no key for a pod that is older than the namespace, because it was left by an earlier one of that name.
    pub(super) fn key(&self, name: &str, pod_revision: Option<u64>) -> Option<&str> {
        let entry = self.entries.get(name)?;
        let is_left_over = pod_revision.is_some_and(|revision| revision < entry.revision);
        if is_left_over { None } else { entry.key.as_deref() }
    }
}
