//! Assembles the parts of a server, opens its port, and stops it within a bounded time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_admission::node_writes::NodeNetwork;
use coracle_apiserver::ApiServer;
use coracle_apiserver::audit::Auditor;
use coracle_apiserver::service::Parts;
use coracle_apiserver::transport::protocols::{self, Protocols};
use coracle_common::dns::resolve::Resolver;
use coracle_common::overlay::OverlayBackend;
use coracle_common::routes;
use coracle_http::proxy::Proxies;
use coracle_node::upgrade::Upgrader;
use coracle_raft::MembershipStatus;
use coracle_system_controllers::{api_endpoints, flow_objects};
use coracle_tasks::{Critical, Task};
use futures::future::FutureExt;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;
use tower::util::BoxCloneSyncService;

use crate::admin::Admin;
use crate::cluster::Cluster;
use crate::nat::listing::{self, Reach};
use crate::nat::offering::Offering;
use crate::nat::offers;
use crate::recovery::{challengers, client_writes};
use crate::running::Running;
use crate::security::Security;
use crate::startup::Readiness;
use crate::{RestartAction, Settings, admin_kubeconfig, service_network};
use crate::{address, alerts, api_address, encryption, join, metrics, peering, rotation, upgrade_host};

/// How long each part may take to end after a signal; the whole must be done within 5 s, unless the network is slow.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_millis(2500);

/// How long the handing over of leadership may take when stopping.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(1000);
/// How long the closing of the store may take; without it the next start has more to read, nothing is lost.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(1300);
/// How long the last events of the audit log may take.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct Server {
    pub(crate) cluster: Cluster,
    readiness: Readiness,
    auditor: Option<Auditor>,
    /// Why the start cannot be completed.
    pub(crate) failed: oneshot::Receiver<anyhow::Error>,
    tasks: Vec<(&'static str, tokio::task::JoinHandle<()>)>,
}

impl Server {
    pub(crate) async fn start(
        mut settings: Settings,
        upgrader: Upgrader,
        restart: Arc<watch::Sender<Option<RestartAction>>>,
        shutdown: CancellationToken,
    ) -> anyhow::Result<Server> {
        let begin = std::time::Instant::now();
        let auditor = match &settings.audit {
            Some(audit) => Some(Auditor::start(audit, Resolver::new(settings.node.resolv_conf.clone()))?),
            None => None,
        };
        let waiting = watch::Sender::new(None);
        let own = settings.follow_address();
        let cluster = Box::pin(crate::damage::open(&mut settings, own, &waiting)).await?;
        if settings.is_witness && crate::witness::is_last(&cluster.node) {
            cluster.node.shutdown().await;
            anyhow::bail!("--witness: the cluster would have no full server; start this one without that setting");
        }
        Box::pin(crate::recovery::order::publish(&cluster, &settings.data_dir)).await?;
        let backend = encryption::backend(&cluster, settings.secrets_encryption);
        let resolver = Resolver::new(settings.node.resolv_conf.clone());
        let (keys, plugins) = (cluster.keyring.keys.clone(), settings.admission.clone());
        let security = Security::assemble(
            keys,
            backend.clone(),
            &settings.cluster_domain,
            settings.access.tokens.clone(),
            resolver,
            plugins,
        )?;
        use_proxies(&settings, &security, auditor.as_ref());
        settings.access.apply(&security);
        let api = ApiServer::new(Parts {
            backend,
            authorizer: security.authorizer.clone(),
            admission: security.admission.clone(),
            address: cluster.address.to_string(),
            services: service_network(&settings),
            shutdown: shutdown.clone(),
        });
        api.close("the server is starting and has not caught up with its cluster yet");
        security.admission.set_node_network(node_network(&settings, &cluster, &api));
        api.set_event_ttl(settings.event_ttl);
        // A raised threshold means that finished pods are wanted, and a refused write loses nothing.
        if settings.terminated_pods_kept > usize::from(coracle_controllers::TERMINATED_PODS_KEPT) {
            api.footprints().keep_finished_pods();
        }
        crate::bundled_kinds::attach(&api, &settings);
        security.attach(&api, &cluster.address);
        if let Some(auditor) = &auditor {
            auditor.report_to(&settings.node.findings);
            api.set_auditor(auditor.clone());
        }
        let readiness = Readiness::starting();
        readiness.register(api.health(), &cluster);
        let protocols = Protocols::default();
        protocols.filter_members(crate::recovery::drill::filter(cluster.clone()));
        let addresses = cluster.address.machine.clone();
        protocols.observe_members(Arc::new(move |local, remote| addresses.confirm(local, remote)));
        cluster.node.check_supersessions(challengers::check(cluster.clone()));
        protocols.on(protocols::CALLBACK, offers::handler(cluster.clone()));
        protocols.on(protocols::PEER, serve_peers(&cluster, Reach::Direct));
        let hub = crate::relay::hub(&api, &settings);
        if !settings.is_witness {
            protocols.on(protocols::LINK, api.links().handler());
            protocols.on(protocols::METERED_LINK, api.links().metered_handler());
            protocols.on(protocols::RELAY, crate::relay::handler(hub.clone()));
        }
        protocols.on_path(routes::JOIN_PREFIX, join::handler::handler(cluster.clone()));
        coracle_apiserver::health::serve_ping(&protocols);
        let api_addresses = api_address::ApiAddresses::start(&settings);
        let renewals = api_address::peer::handler(api_addresses.clone(), cluster.clone(), readiness.clone());
        protocols.on_path(routes::PEER_API_ADDRESS.prefix(), renewals);
        let checked = api.clone();
        upgrader.set_readiness(Box::new(move || checked.health().unready()));
        let dialled = cluster.clone();
        upgrader.set_inbound(Box::new(move || dialled.peers.paths.has_inbound()));
        let machines = upgrade_host::machines(&cluster, &settings, api.links().clone(), upgrader);
        protocols.on_path(routes::PEER_UPGRADE.path, machines.peer_handler());
        let images = crate::images::attach(&api, &protocols, &cluster, &settings);
        let names = address::certificate_names(&settings, &cluster);
        let (listener, leaf) = security.listen(settings.listen(), names, protocols.clone()).await?;
        let admin = Admin {
            api: api.clone(),
            cluster: cluster.clone(),
            settings: settings.clone(),
            leaf,
            api_addresses,
            links: api.links().clone(),
            footprints: api.footprints().clone(),
            machines,
            images,
            saved_images: Default::default(),
            probes: Default::default(),
            evidence: Default::default(),
            restart: restart.clone(),
        };
        protocols.on_path(routes::PEER_ALERTS.path, alerts::peer_handler(admin.clone()));
        crate::evidence::attach(&admin, &protocols);
        // Last, because the first matching prefix wins.
        protocols.on_path(routes::PEER_PREFIX, peering::handler(cluster.clone()));
        admin.clone().attach(&api);
        rotation::follow::at_start(&admin)?;
        let path = admin_kubeconfig(&settings.data_dir);
        security.write_admin_kubeconfig(&path, 0o600, &settings)?;

        let served = api.clone();
        let node = cluster.node.clone();
        let service = match settings.is_witness {
            true => BoxCloneSyncService::new(tower::service_fn(move |request| crate::witness::serve(&served, request))),
            false => BoxCloneSyncService::new(tower::service_fn(move |request| {
                client_writes::serve(&served, &node, request)
            })),
        };
        api.flow().set_seats(settings.seats);
        api.pages().set_flags(settings.shown_flags.clone());
        flow_objects::attach(&api);
        metrics::attach(&admin);
        crate::ingress_feed::attach(&api, &cluster.node, &settings);
        coracle_apiserver::nodes::deleted_pods::attach(&api);
        crate::saved_images::attach(&admin);
        crate::kubelet_certificates::attach(&admin, &security.keys);
        metrics::start_ports(&api, &cluster.node, &settings.node);
        let of_callbacks = protocols.with_only(protocols::PEER, serve_peers(&cluster, Reach::Callback));
        let offering =
            Offering::new(&cluster, &settings, listener.acceptor(service.clone(), of_callbacks, shutdown.clone()));
        let offering = Task::Peering.until(&shutdown).about("offers").run(offering, Offering::run);
        let listen = Critical::ApiListener.run(Box::pin(listener.serve(service, shutdown.clone())));
        let mut tasks = vec![("listener", coracle_tasks::spawn(listen)), ("offers", coracle_tasks::spawn(offering))];
        let running = Running { settings, cluster, security, api, hub, readiness, shutdown };
        let machines = admin.machines.clone();
        running.start_upkeep(admin, &mut tasks);
        running.start_background(&restart, &mut tasks);
        let (raised, (failing, failed)) = (running.clone(), oneshot::channel());
        tasks.push((
            "start",
            coracle_tasks::spawn(Critical::ServerStart.run(Box::pin(async move {
                match Box::pin(raised.shutdown.clone().run_until_cancelled(raised.raise(begin, machines, restart)))
                    .await
                {
                    None => {}
                    Some(Ok(tasks)) => drop(futures::future::join_all(tasks).await),
                    Some(Err(error)) => drop(failing.send(error)),
                }
            }))),
        ));
        Ok(Server { cluster: running.cluster, readiness: running.readiness, auditor, failed, tasks })
    }

    /// Hands leadership over while requests are still served, then ends every task, a bounded time in all, then closes the store.
    pub(crate) async fn stop(self, shutdown: CancellationToken) {
        let begin = std::time::Instant::now();
        self.readiness.stopping.store(true, Ordering::Release);
        let standing = *self.cluster.node.standing().borrow();
        if !self.cluster.is_alone() && standing == MembershipStatus::Member {
            let node = self.cluster.node.clone();
            let leave = async {
                let absent = api_endpoints::absent(&node);
                if !absent.contains_key(&node.id())
                    && let Err(error) = api_endpoints::set_absence(&node, Some(api_endpoints::Absence::Leaving)).await
                {
                    tracing::debug!(%error, "failed to announce that this server is leaving");
                }
                node.transfer_leadership_to(&|id| !absent.contains_key(&id)).await || node.transfer_leadership().await
            };
            if tokio::time::timeout(TRANSFER_TIMEOUT + node.network_slack(), leave).await.is_err() {
                tracing::info!("leadership was not transferred in time");
            }
        }
        shutdown.cancel();
        let deadline = tokio::time::Instant::now() + STOP_TIMEOUT;
        for (name, mut task) in self.tasks {
            if tokio::time::timeout_at(deadline, &mut task).await.is_err() {
                tracing::warn!(task = name, "a task did not stop in time");
                task.abort();
            }
        }
        if let Some(auditor) = self.auditor
            && tokio::time::timeout(FLUSH_TIMEOUT, auditor.flush()).await.is_err()
        {
            tracing::error!("the last audit events were not written in time and are lost");
        }
        let closing = std::time::Instant::now();
        if tokio::time::timeout(CLOSE_TIMEOUT, self.cluster.node.shutdown()).await.is_err() {
            tracing::warn!("the store did not close in time; the next start replays its log");
        }
        tracing::info!(
            milliseconds = begin.elapsed().as_millis() as u64,
            store_milliseconds = closing.elapsed().as_millis() as u64,
            "stopped"
        );
    }
}

fn node_network(settings: &Settings, cluster: &Cluster, api: &ApiServer) -> NodeNetwork {
    let links = api.links().clone();
    NodeNetwork {
        own_node: settings.agent.then(|| settings.node.name.clone()),
        own_address: Some(cluster.address.now().ip()),
        pods: if settings.backend == OverlayBackend::None { Vec::new() } else { settings.cluster_cidr.clone() },
        services: settings.service_cidr.clone(),
        pool: settings.load_balancer_pool.clone(),
        connects_from: Some(Box::new(move |node, ip| links.connects_from(node, ip))),
    }
}

/// Webhooks and OIDC issuers outside the cluster are reached through the proxies of the environment.
fn use_proxies(settings: &Settings, security: &Security, auditor: Option<&Auditor>) {
    let mut proxies = Proxies::of_api_server(|name| std::env::var(name).ok());
    proxies.except_cluster(&settings.cluster_domain, &settings.cluster_cidr, &settings.service_cidr);
    let proxies = Arc::new(proxies);
    if let Some(auditor) = auditor {
        auditor.set_proxies(proxies.clone());
    }
    security.admission.dialer().set_proxies(proxies);
}

/// Connections of other servers go to the consensus engine, which answers removed ones that they are.
fn serve_peers(cluster: &Cluster, arrival: Reach) -> protocols::Handler {
    let cluster = cluster.clone();
    Arc::new(move |tls, progress, identity, address| {
        let cluster = cluster.clone();
        async move {
            let Some(id) = identity.server_id() else {
                return tracing::warn!(user = identity.user.name, %address, "only servers may use the peer API");
            };
            if !listing::accepts_log(&cluster, arrival) {
                return tracing::debug!(%address, "refused the log, because a path to another server is lacking");
            }
            let _inbound = (arrival == Reach::Direct).then(|| cluster.peers.paths.add_inbound(id, progress));
            cluster.node.serve_peer(tls, id).await;
        }
        .boxed()
    })
}
