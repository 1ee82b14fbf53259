//! Attaches pods to the node's network, and detaches them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::ordering::Gather;
use futures::FutureExt;
use futures::future::BoxFuture;
use ipnet::IpNet;
use parking_lot::Mutex;

use super::{Network, on_thread};
use crate::attach::{self, PodLink};
use crate::bandwidth::Bandwidth;
use crate::cni::{self, Cni};
use crate::host::HostFacts;
use crate::ipam::{Attachment, Ipam};
use crate::netlink::route::Link;
use crate::netlink::{NetlinkError, Socket};
use crate::proxy::plan::LocalPod;
use crate::repair::{Attached, AttachedPod};
use crate::{NetworkConfig, NetworkError, PodAddresses, PodNetwork, PodNetworkRequest, names, next_hops, proxy};

/// How long a sandbox may wait for the node's range.
const POD_CIDR_TIMEOUT: Duration = Duration::from_secs(30);

impl Network {
    pub(crate) fn announce_all(&self) {
        self.announce_ranges();
        let known = attachments(&self.inner.ipam.lock(), self.inner.threads.cni.as_deref());
        for attachment in known {
            self.announce(&attachment.uid, Some(&attachment));
        }
    }

    /// Notifies the DNS responder and the proxy of a pod.
    pub(super) fn announce(&self, uid: &str, attachment: Option<&Attachment>) {
        if let Some(dns) = self.inner.dns.get() {
            dns.clients.set(uid, attachment);
        }
        let Some(proxy) = &self.inner.threads.proxy else { return };
        let pod =
            attachment.map(|attachment| LocalPod { ips: attachment.ips.clone(), ports: attachment.host_ports.clone() });
        proxy.send(proxy::Input::Pod(uid.to_owned(), pod));
    }

    pub(super) async fn attach_pod(
        &self,
        request: &PodNetworkRequest,
        has_more_links: bool,
    ) -> Result<PodAddresses, NetworkError> {
        self.wait_for_range().await?;
        let attachment = self.reserve(request)?;
        let ips = attachment.ips.clone();
        let config = &self.inner.config;
        let mut link = pod_link(config, self.inner.facts, self.inner.ipam.lock().ranges(), &attachment);
        if has_more_links {
            link.pinned_ranges.clone_from(&config.service_cidrs);
        }
        let pod = AttachedPod { link, netns: request.netns.clone(), object: cni::reference(&attachment) };
        let (attached, uid) = (self.inner.attached.clone(), request.uid.clone());
        let can_route = request.can_route;
        let join = move || {
            // A new sandbox of the pod: its link is not to be put back into the old one meanwhile.
            attached.lock().remove(&uid);
            attach::join(&pod.link, &pod.netns)?;
            if can_route {
                next_hops::restrict(&pod.link);
            }
            attached.lock().insert(uid, pod);
            Ok(())
        };
        let joined = async {
            if let Some(policy) = &self.inner.threads.policy {
                policy.admit(&attachment).await?;
            }
            on_thread(join).await
        };
        if let Err(error) = joined.await {
            // Gives the address back; the first error is the one to report.
            let _ = self.detach_pod(&request.uid).await;
            return Err(error);
        }
        self.announce(&attachment.uid, Some(&attachment));
        Ok(PodAddresses { ips })
    }

    async fn wait_for_range(&self) -> Result<(), NetworkError> {
        let mut ranges = self.inner.ranges.subscribe();
        let known = async { ranges.wait_for(|ranges| !ranges.is_empty()).await.map(drop) };
        match tokio::time::timeout(POD_CIDR_TIMEOUT, known).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(NetworkError::NoPodCidr),
        }
    }

    /// The attachment of a pod: what is known of it, else fresh addresses.
    fn reserve(&self, request: &PodNetworkRequest) -> Result<Attachment, NetworkError> {
        let bandwidth = Bandwidth::of(&request.annotations).map_err(cni::failed)?;
        let mut ipam = self.inner.ipam.lock();
        let ips = ipam.addresses_for(&request.uid)?;
        let attachment = Attachment {
            uid: request.uid.clone(),
            namespace: request.namespace.clone(),
            name: request.name.clone(),
            labels: request.labels.clone(),
            ips,
            link: names::link(&self.inner.config.instance_id, &request.uid),
            netns: request.netns.clone(),
            host_ports: request.host_ports.clone(),
            bandwidth,
        };
        if ipam.get(&request.uid) != Some(&attachment) {
            ipam.insert(attachment.clone())?;
        }
        Ok(attachment)
    }

    pub(super) async fn detach_pod(&self, uid: &str) -> Result<(), NetworkError> {
        let name = names::link(&self.inner.config.instance_id, uid);
        self.announce(uid, None);
        let (attached, own) = (self.inner.attached.clone(), uid.to_owned());
        on_thread(move || {
            attached.lock().remove(&own);
            let mut socket = Socket::route().map_err(NetlinkError::from)?;
            attach::remove(&mut socket, &names::egress_link(&name))?;
            Ok(attach::remove(&mut socket, &name)?)
        })
        .await?;
        if let Some(policy) = &self.inner.threads.policy {
            policy.release(uid);
        }
        self.inner.ipam.lock().remove(uid)?;
        Ok(())
    }

    /// Links of this instance whose pod is not in `live` go, also those without a record.
    async fn retain_pods(&self, live: &BTreeSet<String>) -> Result<(), NetworkError> {
        let lost = self.inner.threads.cni.iter().flat_map(|cni| cni.retain(live)).collect::<Vec<_>>();
        let recorded: Vec<String> = self.inner.ipam.lock().attachments().map(|known| known.uid.clone()).collect();
        for uid in recorded.iter().filter(|uid| !live.contains(*uid)).chain(&lost) {
            self.detach_pod(uid).await?;
        }
        let instance = self.inner.config.instance_id.clone();
        let keep: BTreeSet<String> = live.iter().map(|uid| names::link_alias(&instance, uid)).gather();
        let lost = move |link: &Link| link.name.starts_with(names::LINK_PREFIX) && !keep.contains(&link.alias);
        on_thread(move || crate::teardown::delete_links(&instance, lost)).await
    }
}

impl PodNetwork for Network {
    fn attach<'a>(&'a self, request: &'a PodNetworkRequest) -> BoxFuture<'a, Result<PodAddresses, NetworkError>> {
        self.attach_pod(request, false).boxed()
    }

    fn attach_sandbox<'a>(
        &'a self,
        request: &'a PodNetworkRequest,
        sandbox: cni::Sandbox,
    ) -> BoxFuture<'a, Result<PodAddresses, NetworkError>> {
        Box::pin(async move {
            match &self.inner.threads.cni {
                Some(cni) if cni.activate()? => Box::pin(self.attach_by_cni(cni, request, sandbox)).await,
                Some(cni) if cni.is_extended()? => Box::pin(self.attach_as_delegate(cni, request, sandbox)).await,
                _ => self.attach(request).await,
            }
        })
    }

    fn detach<'a>(&'a self, uid: &'a str) -> BoxFuture<'a, Result<(), NetworkError>> {
        async { self.detach_by_cni(uid).await.and(self.detach_pod(uid).await) }.boxed()
    }

    fn retain<'a>(&'a self, live: &'a BTreeSet<String>) -> BoxFuture<'a, Result<(), NetworkError>> {
        self.retain_pods(live).boxed()
    }

    fn awaits_plugin(&self) -> bool {
        self.inner.threads.cni.as_ref().is_some_and(|cni| cni.is_awaited() && matches!(cni.activate(), Ok(false)))
    }

    fn is_outdated(&self, uid: &str) -> bool {
        match &self.inner.threads.cni {
            Some(cni) if cni.is_outdated(uid) => true,
            Some(cni) if cni.is_active() => false,
            _ if self.is_out_of_range(uid) => true,
            Some(cni) if cni.has_undelegated(uid) => false,
            // Without its record, no policy covers the pod and its address would be assigned again.
            _ => self.inner.ipam.lock().get(uid).is_none(),
        }
    }

    fn is_out_of_range(&self, uid: &str) -> bool {
        self.inner.ipam.lock().is_out_of_range(uid)
    }
}

/// The pods of the built-in network and of CNI plug-ins.
pub(super) fn attachments(ipam: &Ipam, cni: Option<&Cni>) -> Vec<Attachment> {
    ipam.attachments().cloned().chain(cni.into_iter().flat_map(Cni::attachments)).collect()
}

fn pod_link(config: &NetworkConfig, facts: HostFacts, ranges: &[IpNet], pod: &Attachment) -> PodLink {
    let (instance, uid) = (&config.instance_id, &pod.uid);
    let (node_mac, pod_mac) = names::macs(instance, uid);
    PodLink {
        instance_id: instance.clone(),
        name: names::link(instance, uid),
        alias: names::link_alias(instance, uid),
        node_mac,
        pod_mac,
        ips: pod.ips.clone(),
        subnets: ranges.iter().copied().filter(|range| pod.ips.iter().any(|ip| range.contains(ip))).collect(),
        cluster_cidrs: config.cluster_cidrs.clone(),
        service_cidrs: config.service_cidrs.clone(),
        mtu: facts.mtu,
        bandwidth: pod.bandwidth,
        pinned_ranges: Vec::new(),
    }
}

/// The pods that an earlier start has attached.
pub(crate) fn attached(config: &NetworkConfig, facts: HostFacts, ipam: &Ipam) -> Attached {
    let pods = ipam.attachments().map(|known| {
        let link = pod_link(config, facts, ipam.ranges(), known);
        (known.uid.clone(), AttachedPod { link, netns: known.netns.clone(), object: cni::reference(known) })
    });
    Arc::new(Mutex::new(pods.collect()))
}
