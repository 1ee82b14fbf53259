//! The node's network when [CNI plug-ins](crate::cni) attach its pods: what the built-in parts give up, and what they keep doing.

use std::path::Path;
use std::sync::Arc;

use coracle_apimachinery::client::watch::Event;
use coracle_apimachinery::error_chain::explain;
use coracle_common::findings::{Code, Finding};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::AsyncWriteExt;
use tokio_util::sync::CancellationToken;

use super::{Network, Threads, on_thread};
use crate::cni::{self, Cni, CniError, Sandbox, delegate};
use crate::ipam::Attachment;
use crate::sysctl::Sysctls;
use crate::{NetworkConfig, NetworkError, PodAddresses, PodNetworkRequest, host, overlay, policy, proxy, repair};

/// There with the module `br_netfilter`.
const BRIDGE_SETTINGS: &str = "/proc/sys/net/bridge";
/// The annotation by which a pod requests further links from Multus.
const NETWORKS: &str = "k8s.v1.cni.cncf.io/networks";

impl Network {
    /// Follows the plug-ins until shutdown, and calls `on_takeover` when running pods may have become outdated. To be run after
    /// [`retain`](crate::PodNetwork::retain). Returns at once on a node that cannot have plug-ins.
    pub async fn follow_cni(self, on_takeover: impl FnOnce() + Send, shutdown: CancellationToken) {
        let Some(cni) = &self.inner.threads.cni else { return };
        let takeover = async {
            if cni.active.subscribe().wait_for(|is_active| *is_active).await.is_ok() {
                self.take_over().await;
                on_takeover();
            }
        };
        // Boxed, so that the task is small on nodes without plug-ins.
        let all =
            futures::future::join_all([takeover.boxed(), cni.follow_configuration().boxed(), cni.clean_up().boxed()]);
        shutdown.run_until_cancelled(all).boxed().await;
    }

    /// Once in a process. The threads have read the state at their start, so for them this may change nothing.
    async fn take_over(&self) {
        let Threads { proxy, overlay, policy, repair, .. } = &self.inner.threads;
        let once = self.inner.taken_over.get_or_init(|| async {
            if let Some(overlay) = overlay {
                // Without nodes it removes its route to this node's pod range, which would hide the plug-in's.
                overlay.send(overlay::Input::Node(Event::Restarted));
                overlay.send(overlay::Input::Node(Event::Synced));
            }
            if let Some(proxy) = proxy {
                proxy.send(proxy::Input::Cni);
            }
            if let Some(policy) = policy {
                policy.worker.send(policy::Input::Cni);
            }
            if let Some(repair) = repair {
                repair.send(repair::Input::Disturbed);
            }
            let config = self.inner.config.clone();
            let error = on_thread(move || filter_bridges(&config)).await.err();
            let finding = error.filter(|_| proxy.is_some() || policy.is_some()).map(|error| {
                let what =
                    format!("Services and policies miss traffic between pods on one bridge: {}", explain(&error));
                Finding::new(what, "run `modprobe br_netfilter` and restart Coracle")
            });
            self.inner.config.findings.set(Code::CniBridgeUnfiltered, finding);
        });
        once.await;
    }

    /// Passes the events of Nodes to the overlay until plug-ins take over.
    pub(super) fn inform_overlay(&self, overlay: &crate::mailbox::Mailbox<overlay::Input>, event: Event) {
        // Borrowed while it sends, so that no Node follows the takeover.
        let is_active = self.inner.threads.cni.as_ref().map(|cni| cni.active.borrow());
        if !is_active.as_deref().is_some_and(|is_active| *is_active) {
            overlay.send(overlay::Input::Node(event));
        }
    }

    pub(super) async fn attach_by_cni(
        &self,
        cni: &Arc<Cni>,
        request: &PodNetworkRequest,
        sandbox: Sandbox,
    ) -> Result<PodAddresses, NetworkError> {
        self.take_over().await;
        let attachment = add(cni, request, sandbox).await?;
        // The plug-in does not know the addresses of pods that are still stopping on the built-in network.
        let in_the_way: Vec<String> = {
            let ipam = self.inner.ipam.lock();
            let found = ipam.attachments().filter(|old| old.ips.iter().any(|ip| attachment.ips.contains(ip)));
            found.map(|old| old.uid.clone()).collect()
        };
        for uid in in_the_way {
            self.detach_pod(&uid).await?;
        }
        if let Some(policy) = &self.inner.threads.policy {
            policy.admit(&attachment).await?;
        }
        self.announce(&attachment.uid, Some(&attachment));
        Ok(PodAddresses { ips: attachment.ips })
    }

    /// Runs the plug-ins, and attaches the pod to the built-in network when they call the [`delegate`].
    pub(super) async fn attach_as_delegate(
        &self,
        cni: &Arc<Cni>,
        request: &PodNetworkRequest,
        sandbox: Sandbox,
    ) -> Result<PodAddresses, NetworkError> {
        let (id, has_more_links) = (sandbox.id.clone(), sandbox.annotations.contains_key(NETWORKS));
        let socket = delegate::SocketFile(delegate::socket(&self.inner.config.run_dir, &id));
        let failed = |source| NetworkError::Storage { step: "listen at", path: socket.0.clone(), source };
        let listener = coracle_common::grpc::listen(&socket.0).map_err(failed)?;
        let mut added = add(cni, request, sandbox);
        let mut stream = tokio::select! {
            accepted = listener.accept() => accepted.map_err(failed)?.0,
            attachment = &mut added => {
                let (ips, ranges) = (attachment?.ips, self.inner.ranges.borrow().clone());
                if let Some(ip) = ips.iter().find(|ip| !ranges.iter().any(|range| range.contains(*ip))) {
                    return Err(cni::failed(CniError::OutOfRange(*ip)));
                }
                return cni.set_undelegated(&id).await.map(|()| PodAddresses { ips });
            }
        };
        drop(listener);
        let addresses = self.attach_pod(request, has_more_links).boxed().await?;
        let lines: String = addresses.ips.iter().map(|ip| ip.to_string() + "\n").collect();
        // A plug-in that is gone fails ADD.
        let _ = stream.write_all(lines.as_bytes()).await;
        drop(stream);
        added.await.map(|_| addresses)
    }

    pub(super) async fn detach_by_cni(&self, uid: &str) -> Result<(), NetworkError> {
        let Some(cni) = self.inner.threads.cni.clone() else { return Ok(()) };
        let uid = uid.to_owned();
        uninterrupted(async move { cni.remove(&uid).await }).await
    }
}

fn add(
    cni: &Arc<Cni>,
    request: &PodNetworkRequest,
    sandbox: Sandbox,
) -> BoxFuture<'static, Result<Attachment, NetworkError>> {
    let (cni, request) = (cni.clone(), request.clone());
    Box::pin(async move { uninterrupted(async move { cni.add(&request, &sandbox).await }).await? })
}

/// A call of plug-ins goes on when its caller is cancelled, so that the next call for the pod does not run beside it.
async fn uninterrupted<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Result<T, NetworkError> {
    let failed = |error| NetworkError::Kernel { step: "run CNI plug-ins".into(), source: std::io::Error::other(error) };
    coracle_tasks::spawn(Box::pin(work)).await.map_err(failed)
}

/// Has bridges pass their packets to netfilter, as k3s does. Flannel does not start without the module.
fn filter_bridges(config: &NetworkConfig) -> Result<(), NetworkError> {
    if !Path::new(BRIDGE_SETTINGS).exists() {
        // A failure shows below.
        crate::modules::load("br_netfilter");
    }
    let sysctls = Sysctls::new(config.agent_dir.join(host::SYSCTL_FILE));
    config.cluster_cidrs.iter().try_for_each(|range| {
        let tables = if range.addr().is_ipv6() { "ip6tables" } else { "iptables" };
        sysctls.set(&format!("net/bridge/bridge-nf-call-{tables}"), "1")
    })
}
