//! Keeps the node's detours current, and passes them to the parts that use the addresses of other nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use coracle_apimachinery::client::watch::Event;
use coracle_apimachinery::defaults;
use coracle_apimachinery::defaults::RelayMode;
use coracle_tasks::Task;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Inner, Network};
use crate::detours::{Detours, PodRanges, Tracker};
use crate::overlay::encryption::Policy;
use crate::reachability::Reachability;
use crate::{diagnosis, proxy, recall};

/// The watches and the task that follows the paths share it.
pub(super) struct DetourPublisher {
    network: Network,
    reachability: Arc<Mutex<Reachability>>,
    tracker: Mutex<Tracker>,
    /// The detours of the cluster DNS. They are those of the last process until this one has its paths.
    pub for_names: watch::Sender<Detours>,
    has_paths: AtomicBool,
}

impl DetourPublisher {
    pub fn start(network: Network, reachability: Arc<Mutex<Reachability>>, shutdown: &CancellationToken) -> Arc<Self> {
        if let Some(proxy) = &network.inner.threads.proxy {
            proxy.send(proxy::Input::Detoured(network.inner.detoured.clone()));
        }
        let config = &network.inner.config;
        let tracker = Mutex::new(Tracker::new(config.node_name.clone(), config.backend, config.node_ips.clone()));
        let recalled = recall::detours(&config.agent_dir);
        let (for_names, has_paths) = Default::default();
        let publisher = Arc::new(Self { network, reachability, tracker, for_names, has_paths });
        // The service proxy must know what to withhold even if no Node ever arrives.
        publisher.publish();
        publisher.for_names.send_replace(recalled.unwrap_or_else(|| publisher.current_for_names()));
        let task = Task::Overlay.until(shutdown).about("detours").may_return();
        coracle_tasks::spawn(task.run(publisher.clone(), Self::follow_paths));
        let task = Task::Overlay.until(shutdown).about("relayed nodes").may_return();
        coracle_tasks::spawn(task.run(publisher.clone(), Self::record_relayed));
        let task = Task::Overlay.until(shutdown).about("recorded detours").may_return();
        coracle_tasks::spawn(task.run(publisher.clone(), Self::record_detours));
        publisher
    }

    async fn follow_paths(self: Arc<Self>) {
        let inner = &self.network.inner;
        if inner.config.backend.port().is_some() {
            inner.config.paths.known().await;
        }
        let mut paths = self.network.paths();
        self.has_paths.store(true, Ordering::Release);
        self.publish();
        if let Some(proxy) = &inner.threads.proxy {
            proxy.send(proxy::Input::DetoursKnown);
        }
        while paths.changed().await.is_ok() {
            self.publish();
        }
    }

    /// This is a task of its own, so that a slow disk delays no detour. Its first write replaces that of an earlier process.
    async fn record_relayed(self: Arc<Self>) {
        let mut paths = self.network.paths();
        let mut recorded: Option<BTreeSet<String>> = None;
        paths.mark_changed();
        while paths.changed().await.is_ok() {
            let relayed: BTreeSet<String> = {
                let table = paths.borrow();
                table.iter().filter(|(_, peer)| peer.path.uses_relay()).map(|(node, _)| node.clone()).collect()
            };
            if recorded.as_ref() != Some(&relayed) {
                recorded = Some(relayed.clone());
                let agent_dir = self.network.inner.config.agent_dir.clone();
                let _ = coracle_tasks::spawn_blocking(move || diagnosis::publish_relayed(&agent_dir, &relayed)).await;
            }
        }
    }

    async fn record_detours(self: Arc<Self>) {
        let mut changes = self.for_names.subscribe();
        changes.mark_changed();
        while changes.changed().await.is_ok() {
            let detours = changes.borrow_and_update().clone();
            let agent_dir = self.network.inner.config.agent_dir.clone();
            let _ = coracle_tasks::spawn_blocking(move || recall::record_detours(&agent_dir, &detours)).await;
        }
    }

    pub fn take_node(&self, event: &Event) {
        let has_changed = self.tracker.lock().take(event);
        if has_changed {
            self.publish();
        }
    }

    pub fn take_namespace(&self, event: &Event) {
        let Event::Applied(object) = event else { return };
        if object.name != defaults::NAMESPACE {
            return;
        }
        let namespace: serde_json::Value = coracle_apimachinery::json::from_slice(&object.json).unwrap_or_default();
        let policy = Policy::of(&namespace);
        let mut tracker = self.tracker.lock();
        tracker.is_enabled = policy.relay == RelayMode::On;
        tracker.scope = policy.scope;
        drop(tracker);
        self.publish();
    }

    fn publish(&self) {
        // The lock is held to the end, so that two changes cannot overtake each other.
        let mut tracker = self.tracker.lock();
        let Inner { config, threads, .. } = &*self.network.inner;
        let has_overlay = config.backend.port().is_some() && !threads.cni.as_ref().is_some_and(|cni| cni.is_active());
        tracker.pod_ranges = has_overlay.then(|| PodRanges(config.cluster_cidrs.clone()));
        let changed = tracker.update(&self.network.paths().borrow());
        if let Some(detours) = changed {
            self.reachability.lock().set_detours(detours.clone());
            if let Some(proxy) = &threads.proxy {
                proxy.send(proxy::Input::Detours(detours.clone()));
            }
            self.network.inner.detours.send_replace(detours);
        }
        let current = self.current_for_names();
        if self.has_paths.load(Ordering::Acquire) && current != *self.for_names.borrow() {
            self.for_names.send_replace(current);
        }
    }

    /// Without the service proxy, a detour does not reach a process that listens only on its node's own address.
    fn current_for_names(&self) -> Detours {
        let detours = self.network.inner.detours.borrow();
        if self.network.inner.threads.proxy.is_some() { detours.clone() } else { detours.only_ambiguous() }
    }
}
