//! Connects the watches of the API to the parts of the node's network.

use std::sync::Arc;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::watch::Event;
use coracle_apimachinery::defaults::{self, WiderDefault};
use coracle_apimachinery::error_chain::explain;
use coracle_common::overlay::OverlayBackend;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::detours::DetourPublisher;
use super::{Inner, Network, Parts};
use crate::autonomy::Gate;
use crate::feed::{Feed, Follower, Relist};
use crate::ingress::{self, Sources};
use crate::mailbox::Mailbox;
use crate::migration::Redirects;
use crate::nodes::{AddressTracker, Node};
use crate::reachability::{Losses, PodNetwork, Reachability, Silent};
use crate::{NetworkError, dns, overlay, policy, proxy, recall};

impl Network {
    /// Starts the watches, and the DNS responder that hangs on them. One watch of all nodes: the own one reports the pod
    /// ranges and the zone, all of them the ways to other pods.
    pub(super) fn follow(
        &self,
        parts: Parts,
        overlay: Mailbox<overlay::Input>,
        client: &Client,
        relist: &Relist,
        shutdown: &CancellationToken,
    ) -> Result<(), NetworkError> {
        let config = &self.inner.config;
        let (sender, events) = tokio::sync::mpsc::unbounded_channel();
        let to_dns = |source: dns::Source| -> Option<Follower> {
            let sender = sender.clone();
            parts.dns.then(|| Box::new(move |event| drop(sender.send((source, event)))) as Follower)
        };
        let to_proxy = |wrap: fn(Event) -> proxy::Input| -> Option<Follower> {
            let sender = self.inner.threads.proxy.clone()?;
            Some(Box::new(move |event| sender.send(wrap(event))))
        };
        let network = self.clone();
        let own: Follower = Box::new(move |event| network.take_own_node(&event));
        let network = self.clone();
        let all: Follower = Box::new(move |event| network.inform_overlay(&overlay, event));
        let (inner, tracker) = (self.inner.clone(), Mutex::new(AddressTracker::default()));
        let addresses: Option<Follower> = Some(Box::new(move |event: Event| {
            let Some(addresses) = tracker.lock().take(&event) else { return };
            inner.scrapers.send_modify(|scrapers| scrapers.nodes.clone_from(&addresses.all));
            if let Some(proxy) = &inner.threads.proxy {
                proxy.send(proxy::Input::Redirects(Redirects::load(&inner.config.agent_dir, &addresses.pending)));
                proxy.send(proxy::Input::Nodes(addresses));
            }
        }));
        let network = self.clone();
        let defaults: Follower = Box::new(move |event| network.take_defaults(&event));
        let tracker = Arc::new(Mutex::new(ingress::Tracker::new(config.node_name.clone(), self.inner.ingress.clone())));
        let to_ingress = |take: fn(&mut ingress::Tracker, &Event) -> Option<Sources>| -> Option<Follower> {
            let (tracker, policy) = (tracker.clone(), self.inner.threads.policy.as_ref().map(|one| one.worker.clone()));
            Some(Box::new(move |event| {
                // Locked while it sends, so that the two watches cannot overtake each other.
                let mut tracker = tracker.lock();
                if let (Some(sources), Some(policy)) = (take(&mut tracker, &event), &policy) {
                    policy.send(policy::Input::Proxies(sources));
                }
            }))
        };
        let reachability = Arc::new(Mutex::new(self.reachability()));
        let detours = DetourPublisher::start(self.clone(), reachability.clone(), shutdown);
        let to_detours = |take: fn(&DetourPublisher, &Event)| -> Option<Follower> {
            let detours = detours.clone();
            Some(Box::new(move |event| take(&detours, &event)))
        };
        let sources = [
            (
                recall::SERVICES,
                vec![
                    to_ingress(ingress::Tracker::service),
                    to_proxy(proxy::Input::Service),
                    to_dns(dns::Source::Services),
                ],
            ),
            (recall::SLICES, vec![to_proxy(proxy::Input::Slice), to_dns(dns::Source::Slices)]),
            (
                recall::NAMESPACES,
                vec![to_dns(dns::Source::Namespaces), Some(defaults), to_detours(DetourPublisher::take_namespace)],
            ),
            (
                recall::NODES,
                vec![
                    Some(own),
                    Some(all),
                    Some(self.probe_nodes(reachability)),
                    to_detours(DetourPublisher::take_node),
                    addresses,
                    to_ingress(ingress::Tracker::node),
                    to_dns(dns::Source::Nodes),
                ],
            ),
            (recall::CUSTOM_DNS, vec![to_dns(dns::Source::Custom)]),
        ];
        let collections: Vec<_> = sources.iter().map(|(collection, _)| *collection).collect();
        let recorded = self.inner.recorded.clone();
        let root = config.agent_dir.join(recall::FOLDER);
        let (recorder, known) = recall::recall(&root, &collections, recorded.clone().drop_guard())
            .map_err(|source| NetworkError::Kernel { step: "start a thread".into(), source })?;
        let is_known = |source: &dns::Source| {
            collections
                .iter()
                .zip(&known)
                .any(|(collection, known)| *collection == source.collection() && known.is_some())
        };
        let recalled = dns::Source::ALL.into_iter().filter(is_known).collect();
        for (index, ((collection, followers), known)) in sources.into_iter().zip(known).enumerate() {
            let feed = Feed { collection, known, recorder: recorder.clone(), index };
            let mut followers: Vec<Follower> = followers.into_iter().flatten().collect();
            if collection == recall::SLICES {
                let gate = Arc::new(Gate::new(followers, recorder.clone()));
                let _ = self.inner.gate.set(Arc::downgrade(&gate));
                followers = vec![Box::new(move |event| gate.take(event))];
            }
            if !followers.is_empty() {
                recorder.send(recall::Input::Report(index, config.findings.clone()));
            }
            feed.follow(client, followers, relist, shutdown);
        }
        if parts.dns {
            // Without the proxy nothing rewrites the port, unless its tables are left from an earlier run.
            let ports = if parts.service_proxy { &[dns::LISTEN_PORT][..] } else { &[dns::LISTEN_PORT, dns::PORT] };
            let detours = detours.for_names.subscribe();
            let objects = dns::Objects { client: client.clone(), events, recalled, recorded, detours };
            let responder = dns::start(dns::Settings::of(config), ports, objects, config.findings.clone(), shutdown);
            for pod in super::pods::attachments(&self.inner.ipam.lock(), self.inner.threads.cni.as_deref()) {
                responder.clients.set(&pod.uid, Some(&pod));
            }
            let _ = self.inner.dns.set(responder);
        }
        Ok(())
    }

    /// Reports the silent nodes to the proxies and to a node that is alone.
    fn reachability(&self) -> Reachability {
        let Inner { config, threads, silent, losses, fates, .. } = &*self.inner;
        threads.proxy.iter().for_each(|proxy| proxy.send(proxy::Input::Fates(fates.clone())));
        let (proxy, silent, losses) = (threads.proxy.as_ref().map(Mailbox::informer), silent.clone(), losses.clone());
        let report = move |now: &Silent, lost: &Losses| {
            proxy.as_ref().inspect(|proxy| _ = proxy.send(proxy::Input::LostNodes(lost.clone())));
            losses.lock().clone_from(lost);
            silent.send_if_modified(|known| std::mem::replace(known, now.clone()) != *now);
        };
        Reachability::new(config.node_name.clone(), Arc::new(report), config.findings.clone(), config.paths.clone())
    }

    /// Has the other nodes probed.
    fn probe_nodes(&self, reachability: Arc<Mutex<Reachability>>) -> Follower {
        let Inner { config, threads, .. } = &*self.inner;
        let (cni, backend) = (threads.cni.clone(), config.backend);
        Box::new(move |event| {
            let network = match backend {
                _ if cni.as_ref().is_some_and(|cni| cni.is_active()) => PodNetwork::Foreign,
                OverlayBackend::Vxlan | OverlayBackend::WireguardNative => PodNetwork::Overlay,
                OverlayBackend::HostGw => PodNetwork::Routed,
                OverlayBackend::None => PodNetwork::Foreign,
            };
            reachability.lock().take(&event, network);
        })
    }

    fn take_defaults(&self, event: &Event) {
        if let (Event::Synced, Some(overlay)) = (event, &self.inner.threads.overlay) {
            overlay.send(overlay::Input::NamespacesListed);
        }
        let Event::Applied(object) = event else { return };
        if object.name != defaults::NAMESPACE {
            return;
        }
        let namespace: serde_json::Value = coracle_apimachinery::json::from_slice(&object.json).unwrap_or_default();
        self.inner
            .scrapers
            .send_modify(|scrapers| scrapers.are_allowed = WiderDefault::KubeletPort.is_on_in(&namespace));
        if let Some(overlay) = &self.inner.threads.overlay {
            overlay.send(overlay::Input::Policy(overlay::encryption::Policy::of(&namespace)));
        }
        self.allow_fast_path(WiderDefault::FastPath.is_on_in(&namespace));
    }

    fn take_own_node(&self, event: &Event) {
        match event {
            Event::Applied(object) | Event::Deleted(object) if object.name != self.inner.config.node_name => return,
            _ => self.inner.own_node_changes.send_replace(()),
        }
        let Event::Applied(object) = event else { return };
        let Ok(node) = Node::parse(&object.json) else { return };
        if let Some(proxy) = &self.inner.threads.proxy {
            proxy.send(proxy::Input::Zone(node.zone));
        }
        if node.pod_cidrs.is_empty() || *self.inner.ranges.borrow() == node.pod_cidrs {
            return;
        }
        if let Err(error) = self.set_pod_cidrs(&node.pod_cidrs) {
            tracing::error!(error = explain(&error), "failed to apply the node's pod CIDR");
        }
    }
}
