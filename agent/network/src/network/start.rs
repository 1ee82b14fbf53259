//! Starts the parts of the node's network.

use std::sync::Arc;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::error_chain::explain;
use coracle_common::findings::Code;
use coracle_host::events::Recorder;
use coracle_tasks::Task;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::pods::{attached, attachments};
use super::{Network, Parts, Threads, on_thread};
use crate::cni::{self, Cni};
use crate::feed::Relist;
use crate::ipam::{Attachment, Ipam};
use crate::policy::{self, Enforcer};
use crate::{NetworkConfig, NetworkError, conflicts, diagnosis, host, overlay, proxy, repair};

impl Network {
    /// Prepares the namespace of this process and starts the service proxy. Needs a running tokio runtime.
    ///
    /// # Errors
    /// What does not heal by itself: a data directory that cannot be written, a kernel that refuses.
    pub async fn start(
        mut config: NetworkConfig,
        parts: Parts,
        client: Client,
        cni: cni::Options,
        shutdown: &CancellationToken,
    ) -> Result<Self, NetworkError> {
        if !parts.dns {
            config.cluster_dns.clear();
        }
        cni::mark_awaited(&config, &cni)?;
        crate::modules::load_for_pods(&config.cluster_cidrs);
        let (config, facts, ipam) = on_thread(move || {
            crate::instances::check(&config.instance_id, &config.agent_dir)?;
            conflicts::check_new_node(&config.agent_dir, &config.cluster_cidrs, &config.service_cidrs, config.backend)?;
            if config.backend == coracle_common::overlay::OverlayBackend::WireguardNative {
                overlay::wireguard::check_kernel()?;
            }
            let ipam = Ipam::load(config.agent_dir.join("ipam"))?;
            let facts = host::prepare(&config)?;
            crate::teardown::remember(&config)?;
            Ok((config, facts, ipam))
        })
        .await?;
        let failed = |step: &str, source| NetworkError::Kernel { step: step.to_owned(), source };
        let recorder = Recorder::start(client.clone(), config.node_name.clone(), shutdown.clone());
        // First, because the other parts read whether plug-ins have taken over.
        let cni = Cni::open(&config, cni, || recorder.clone())?.map(Arc::new);
        let policy = start_policy(&config, parts, attachments(&ipam, cni.as_deref())).await?;
        let policy = policy.map(|policy| policy.follow(client.clone(), shutdown.clone()));
        if let Some(policy) = &policy {
            policy.worker.send(crate::policy::Input::Recorder(recorder.clone()));
        }
        start_firewall(&config, parts, shutdown).await?;
        let relist = Relist::new();
        let proxy = if parts.service_proxy {
            let (health, followed) = watch::channel(Default::default());
            coracle_tasks::spawn(Task::HealthCheckPorts.owned().run(followed, proxy::health::serve));
            let (config, relist) = (config.clone(), relist.clone());
            let started =
                on_thread(move || Ok(proxy::start(&config, health, Box::new(move || relist.request())))).await?;
            let step = "start the service proxy, which needs nftables (modprobe nf_tables)";
            let proxy = started.map_err(|source| failed(step, source))?;
            proxy.send(proxy::Input::Recorder(recorder.clone()));
            Some(proxy)
        } else {
            None
        };
        let overlay = overlay::launch(&config, parts, &client, relist.clone(), shutdown).await?;
        proxy.iter().for_each(|proxy| proxy.send(proxy::Input::Overlay(overlay.informer())));
        let attached = attached(&config, facts, &ipam);
        let (ours, pods) = (config.clone(), attached.clone());
        let informer = proxy.as_ref().map(crate::mailbox::Mailbox::informer);
        let events = Some(recorder);
        let repair = on_thread(move || Ok(repair::start(&ours, pods, informer, events))).await?;
        let repair = repair.map_err(|source| failed("start the thread that repairs the network", source))?;
        let threads = Threads { proxy, policy, overlay: Some(overlay.clone()), repair: Some(repair), cni };
        let network = Self::assemble(config, facts, ipam, attached, threads);
        network.announce_all();
        network.follow(parts, overlay, &client, &relist, shutdown)?;
        if let Err(error) = diagnosis::publish(&network.inner.config, parts.service_proxy, facts.mtu) {
            tracing::error!(error = explain(&error), "`coracle status` cannot probe this node's network");
        }
        Ok(network)
    }
}

async fn start_policy(
    config: &NetworkConfig,
    parts: Parts,
    attached: Vec<Attachment>,
) -> Result<Option<Enforcer>, NetworkError> {
    let config = config.clone();
    on_thread(move || {
        if parts.network_policy {
            Enforcer::start(&config, &attached).map(Some)
        } else {
            policy::disable(&config).map(|()| None)
        }
    })
    .await
}

async fn start_firewall(
    config: &NetworkConfig,
    parts: Parts,
    shutdown: &CancellationToken,
) -> Result<(), NetworkError> {
    let (config, shutdown) = (config.clone(), shutdown.clone());
    on_thread(move || {
        let outcome = if parts.firewall_rules {
            let step = "watch the host's firewall".to_owned();
            crate::firewall::start(&config, shutdown).map_err(|source| NetworkError::Kernel { step, source })
        } else {
            crate::firewall::remove(&config.instance_id, &config.agent_dir)
        };
        // Most hosts need no such rules, so the node starts without.
        if outcome.is_err() {
            crate::firewall::report(&config.findings, Code::FirewallUpdateFailed, outcome);
        }
        Ok(())
    })
    .await
}
