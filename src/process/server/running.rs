//! The background tasks of a server whose port is open, and the loops that it runs while it leads.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use coracle_apimachinery::error_chain::explain;
use coracle_apiserver::ApiServer;
use coracle_auth::Identity;
use coracle_backup::snapshots;
use coracle_common::dns::resolve::Resolver;
use coracle_common::findings::{Code, Finding};
use coracle_system_controllers::{
    aggregation, api_endpoints, flow_objects, housekeeping, manifests, metrics_services, token_secrets,
};
use coracle_tasks::{Critical, Supervisor, Task};
use coracle_upgrade::machines::Machines;
use coracle_upgrade::migration;
use futures::future::{BoxFuture, FutureExt};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::admin::{Admin, certificates};
use crate::cluster::Cluster;
use crate::own_server::ThisServer;
use crate::recovery::{client_writes, dispute, drill, memo};
use crate::security::Security;
use crate::settings::{self, Settings};
use crate::startup::{self, Readiness};
use crate::{RestartAction, bootstrap, cluster_settings, encryption, identities, load_balancer};
use crate::{address, holder, own_name, own_node, peering, rotation, standby, upgrade_host};

/// The agent starts this long after the server at the latest, leader or not: its pods need none.
const AGENT_TIMEOUT: Duration = Duration::from_secs(2);

/// What a stop waits for, by name.
type Tasks = Vec<(&'static str, tokio::task::JoinHandle<()>)>;

/// What the tasks of a server that is open share.
#[derive(Clone)]
pub(crate) struct Running {
    pub(crate) settings: Settings,
    pub(crate) cluster: Cluster,
    pub(crate) security: Security,
    pub(crate) api: ApiServer,
    pub(crate) hub: coracle_relay::Hub,
    pub(crate) readiness: Readiness,
    pub(crate) shutdown: CancellationToken,
}

impl Running {
    /// What keeps certificates, keys, addresses and the binary current.
    pub(crate) fn start_upkeep(&self, admin: Admin, tasks: &mut Tasks) {
        let (stop, shared) = (&self.shutdown, Arc::new((self.clone(), admin)));
        let mut spawn = |name, task: Supervisor, start: fn(&Running, Admin) -> BoxFuture<'static, ()>| {
            let task = task.run_with((shared.clone(), start), |(shared, start)| start(&shared.0, shared.1.clone()));
            tasks.push((name, coracle_tasks::spawn(task)));
        };
        spawn("flow control", Task::FlowControl.observing(stop), |this, _| {
            this.api.flow().clone().run(this.shutdown.clone()).boxed()
        });
        spawn("certificates", Task::Certificates.until(stop), |_, admin| certificates::keep(admin).boxed());
        spawn("peer time", Task::PeerTime.until(stop), |_, admin| {
            crate::peer_time::follow(admin.cluster, admin.settings.data_dir).boxed()
        });
        spawn("address", Task::ServerAddress.observing(stop).may_return(), |this, admin| {
            address::follow(admin, this.api.clone(), this.shutdown.clone()).boxed()
        });
        spawn("API address", Task::ApiAddress.observing(stop).may_return(), |this, admin| {
            admin.api_addresses.run(admin.cluster, this.readiness.clone(), this.shutdown.clone()).boxed()
        });
        spawn("keys", Task::ClusterKeys.observing(stop), |this, admin| {
            rotation::follow::run(admin, this.shutdown.clone()).boxed()
        });
        spawn("rejoin", Task::ClusterKeys.until(stop).about("rejoin"), |_, admin| rotation::missed::run(admin).boxed());
        spawn("rotation", Task::KeyRotation.observing(stop), |this, admin| {
            let stop = this.shutdown.clone();
            Box::pin(async move {
                if stop.run_until_cancelled(migration::until_done(admin.cluster.node.store())).await.is_some() {
                    Box::pin(rotation::run(admin, stop)).await;
                }
            })
        });
        spawn("upgrade", Task::Upgrade.until(stop), |this, admin| {
            upgrade_host::run(admin.machines, this.readiness.clone()).boxed()
        });
        spawn("peering", Task::Peering.observing(stop), |this, Admin { cluster, settings, .. }| {
            let resolver = Resolver::new(settings.node.resolv_conf);
            peering::stay_known(cluster, settings.data_dir, resolver, settings.server, this.shutdown.clone()).boxed()
        });
        spawn("state hash", Task::StateHash.until(stop), |_, admin| {
            Box::pin(async move {
                migration::until_done(admin.cluster.node.store()).await;
                crate::divergence::run(admin).await;
            })
        });
        spawn("recovery", Task::Recovery.observing(stop), |this, admin| {
            crate::recovery::rivals::run(admin, this.shutdown.clone()).boxed()
        });
        spawn("dispute", Task::Recovery.until(stop).about("dispute").may_return(), |_, admin| {
            dispute::run(admin).boxed()
        });
        spawn("client writes", Task::Recovery.until(stop).about("client writes"), |_, admin| {
            client_writes::run(admin.cluster.node).boxed()
        });
        if self.settings.is_witness {
            spawn("witness", Task::Peering.until(stop).about("witness"), |_, admin| {
                crate::witness::hand_over(admin.cluster.node).boxed()
            });
        } else {
            spawn("pushed images", Task::PushedImages.until(stop), |this, admin| {
                crate::images::run(admin, this.readiness.clone()).boxed()
            });
        }
        if self.settings.snapshots.s3.is_enabled() && !self.settings.is_witness {
            spawn("backup check", Task::Snapshots.until(stop).about("check").may_return(), |_, admin| {
                crate::admin::backup_check::run(admin).boxed()
            });
        }
        if self.settings.alerts.is_some() {
            spawn("alerts", Task::Alerts.until(stop), |_, admin| crate::alerts::run(admin).boxed());
        }
        if self.settings.heartbeat.is_some() {
            spawn("heartbeat", Task::Alerts.until(stop).about("heartbeat"), |_, admin| {
                crate::alerts::run_heartbeat(admin).boxed()
            });
        }
        spawn("unreadable objects", Task::Findings.until(stop).about("unreadable objects"), |this, admin| {
            crate::unreadable::run(this.api.clone(), admin.settings.node.findings.clone()).boxed()
        });
        spawn("token uses", Task::TokenUses.until(stop), |this, _| {
            let own = coracle_apiserver::client(&this.api, Identity::apiserver());
            this.security.authenticator.legacy.clone().record_uses(own).boxed()
        });
        spawn("KMS", Task::Kms.until(stop).may_return(), |_, Admin { cluster, settings, .. }| {
            encryption::kms::follow(cluster.keyring.cluster_key.clone(), settings.node.findings).boxed()
        });
        spawn("snapshots", Task::Snapshots.observing(stop).may_return(), |this, admin| {
            let offsite = admin.offsite(Default::default());
            let Admin { cluster, settings, .. } = admin;
            let scheduled = snapshots::Task {
                server: cluster.for_backup(),
                settings: settings.snapshots,
                offsite,
                findings: settings.node.findings,
            };
            let stop = this.shutdown.clone();
            // The state of a copy must not become the newest backup.
            Box::pin(async move {
                let is_known = async {
                    holder::active(&cluster.node).await;
                    drill::decided(&cluster).await;
                    dispute::closed(&cluster).await;
                };
                if stop.run_until_cancelled(is_known).await.is_some() {
                    snapshots::run(scheduled, stop).await;
                }
            })
        });
    }

    /// What runs from the opened port on, whether there is a leader or not.
    pub(crate) fn start_background(&self, restart: &Arc<watch::Sender<Option<RestartAction>>>, tasks: &mut Tasks) {
        let (cluster, settings, shutdown) = (self.cluster.clone(), self.settings.clone(), self.shutdown.clone());
        // A restart keeps the last valid configuration, not that of the start.
        let access = Task::AccessConfiguration.observing(&shutdown).may_return().run_with(
            (settings.access.clone(), self.security.clone(), shutdown.clone()),
            |(access, security, stop)| access.follow(security.clone(), stop.clone()).boxed(),
        );
        tasks.push(("access", coracle_tasks::spawn(access)));
        let superseded = CancellationToken::new();
        let (api, readiness) = (self.api.clone(), self.readiness.clone());
        let follow = startup::follow_membership(
            cluster,
            api,
            settings.data_dir.clone(),
            readiness,
            settings.node.findings.clone(),
            superseded.clone(),
            shutdown,
        );
        let (this, reload) = (self.clone(), restart.clone());
        let refusal = Critical::Membership.run(Box::pin(async move {
            if this.shutdown.run_until_cancelled(holder::follow(&this.cluster.node, &this.settings)).await.is_some() {
                this.api.close("this server is refused by its cluster");
                reload.send_modify(|action| _ = action.get_or_insert(RestartAction::Reload));
            }
        }));
        tasks.push(("holder", coracle_tasks::spawn(refusal)));
        let restart = restart.clone();
        let this = self.clone();
        tasks.push((
            "membership",
            coracle_tasks::spawn(Critical::Membership.run(Box::pin(async move {
                follow.await;
                if superseded.is_cancelled() {
                    dispute::give_up_state(&this.cluster, &this.api, &restart).await;
                }
            }))),
        ));
        if settings.agent {
            tasks.push(("agent", coracle_tasks::spawn(self.clone().run_agent())));
        }
    }

    /// From the open port to readiness; returns what was started on the way.
    pub(crate) async fn raise(
        self,
        begin: std::time::Instant,
        machines: Machines,
        restart: Arc<watch::Sender<Option<RestartAction>>>,
    ) -> anyhow::Result<Vec<tokio::task::JoinHandle<()>>> {
        let Running { settings, cluster, security, api, readiness, shutdown, .. } = self;
        if !Box::pin(crate::recovery::rivals::settle(&cluster, &settings, &restart)).await? {
            return Ok(Vec::new());
        }
        if dispute::is_open(&cluster) {
            api.close(dispute::REFUSAL);
            readiness.waiting.send_replace(Some(dispute::REFUSAL.to_owned()));
            dispute::closed(&cluster).await;
        }
        startup::open_api(&api, &cluster, &machines, &readiness).await?;
        if settings.is_witness {
            startup::register_witness(&cluster, &readiness).await;
        }
        Box::pin(startup::register_external(&cluster, &settings, &readiness)).await;
        let own = identities::at_start(&api);
        let leadership = cluster.node.leadership();
        let reconciled = cluster_settings::reconcile(&cluster, &settings);
        let (is_current, ()) = tokio::join!(reconciled, startup::namespaces(&own, &readiness));
        if !is_current? {
            tracing::info!("the cluster's settings have changed");
            restart.send_replace(Some(RestartAction::Reload));
            return Ok(Vec::new());
        }
        let follow = Critical::Membership.run(follow_settings(cluster.clone(), settings.clone(), restart).boxed());
        let follow = coracle_tasks::spawn(shutdown.clone().run_until_cancelled_owned(follow).map(drop));
        memo::note_snapshot_settings(&cluster, &settings);
        if settings.is_witness {
            readiness.waiting.send_replace(None);
            tracing::info!(address = %settings.listen(), "the witness is ready");
            return Ok(vec![follow]);
        }
        let context =
            coracle_controller_runtime::Context { client_for: identities::client_for(&api), leadership, shutdown };
        // Before all others: servers wait for these endpoints until they are ready.
        let (client, node) = (own.clone(), cluster.node.clone());
        let endpoints =
            coracle_controller_runtime::run(context.clone(), move |term| api_endpoints::start(term, &client, &node));
        startup::bootstrap(&own, &api, &settings, &cluster, &readiness).await;
        let lacks_class = settings.local_storage && !bootstrap::replicated_class(&own, &cluster.node).boxed().await;
        let path = &settings.kubeconfig;
        settings.make_kubeconfig_folder().with_context(|| format!("--write-kubeconfig {:?}", path.display()))?;
        security
            .write_admin_kubeconfig(path, settings.kubeconfig_mode, &settings)
            .and_then(|()| settings.share_kubeconfig())
            .with_context(|| format!("--write-kubeconfig {:?}", path.display()))?;
        settings::remember_kubeconfig(&settings)?;
        let wanted = coracle_controllers::Settings {
            cluster_cidrs: settings.cluster_cidr.clone(),
            service_cidrs: settings.service_cidr.clone(),
            node_mask_sizes: settings.node_mask_sizes,
            root_ca_pem: cluster.keyring.root_ca.subscribe(),
            node_monitor: settings.node_monitor,
            failover_after: settings.failover_after,
            server: Some(Arc::new(ThisServer { cluster: cluster.clone(), links: api.links().clone() })),
            terminated_pods_kept: settings.terminated_pods_kept,
            local_storage: settings.local_storage,
            load_balancers: load_balancer::source(&settings, &cluster, api.links()),
        };
        let links = api.links().clone();
        let ingress = coracle_ingress_controller::Settings {
            is_enabled: settings.ingress,
            cluster_domain: settings.cluster_domain.clone(),
            pool: settings.load_balancer_pool.clone(),
            has_service_lb: settings.service_lb,
            acme: settings.acme.clone(),
            is_behind_nat: Arc::new(move |node: &str, address| links.nat_address(node, address).is_some()),
            resolver: Resolver::new(settings.node.resolv_conf.clone()),
        };
        let (node, ports) = (cluster.node.clone(), settings.node.metrics);
        let has_metrics_ports = [ports.controller_manager, ports.scheduler].map(|own| own.or(ports.all).is_some());
        let (data_dir, findings) = (settings.data_dir.clone(), settings.node.findings.clone());
        let (name, disabled_manifests) = (settings.node.name.clone(), settings.disabled_manifests.clone());
        let ranges = settings.service_cidr.iter().chain(&settings.cluster_cidr).map(ToString::to_string);
        let no_proxy = ranges.chain([".svc".to_owned(), format!(".{}", settings.cluster_domain)]).collect();
        let own_taints = settings.agent.then(|| settings.node.taints.iter().map(|taint| taint.key.clone()).collect());
        let helm = settings.helm.clone().map(|helm| coracle_helm::Settings { no_proxy, own_taints, ..helm });
        let volumes = (settings.volumes.clone(), Arc::new(crate::volumes::Volumes::new(&cluster, &settings)));
        let (store, root_ca_pem) = (cluster.node.store().clone(), wanted.root_ca_pem.clone());
        let standby = coracle_controller_runtime::Standby {
            needed: Box::new(move || standby::needed(store.clone()).boxed()),
            prepare: Box::new(move |term| {
                coracle_controllers::start(term, &wanted);
                coracle_scheduler::start(term);
            }),
        };
        let controllers = coracle_controller_runtime::run_with_standby(context, standby, move |term| {
            security.start_signer(term);
            token_secrets::start(term, &security.authenticator.legacy, settings.access.legacy_token_period);
            encryption::start(term, api.backend(), &security.keys, &findings);
            aggregation::availability::start(term, api.aggregator());
            aggregation::registration::start(term);
            aggregation::trust::start(term, &security.keys);
            coracle_system_controllers::serving_bundle::start(term, root_ca_pem.clone());
            flow_objects::start_statuses(term, &own);
            housekeeping::start(term, &api, &node);
            metrics_services::start(term, &own, &node, has_metrics_ports);
            let writer = node.clone();
            let on_change = move || client_writes::note_accepted(&writer);
            manifests::start(term, &api, &name, &data_dir, &disabled_manifests, &findings, on_change);
            if let Some(helm) = &helm {
                coracle_helm::start(term, helm.clone());
            }
            coracle_volume_operations::start(term, &volumes.0, volumes.1.clone());
            if lacks_class {
                let (own, node) = (own.clone(), node.clone());
                let task = move || bootstrap::await_replicated_class(own.clone(), node.clone()).boxed();
                term.start_task("replicated-class", task);
            }
            coracle_ingress_controller::start(term, &ingress);
        });
        readiness.waiting.send_replace(None);
        tracing::info!(
            address = %settings.listen(),
            milliseconds = begin.elapsed().as_millis() as u64,
            "the API is ready"
        );
        Ok(vec![endpoints, controllers, follow])
    }

    /// Runs the node of this machine.
    async fn run_agent(mut self) {
        // Without all of its parts the node must not renew its lease.
        self.shutdown = self.shutdown.child_token();
        let _stop_parts = self.shutdown.clone().drop_guard();
        if Task::OwnNode.contain_future(&"", self.start_agent().boxed()).await.is_none() {
            let findings = &self.settings.node.findings;
            let what = "the agent panicked, so the server has no node";
            findings.set(Code::Start, Some(Finding::blocking(what, "restart the server")));
            findings.set_node_ready(false);
        }
    }

    async fn start_agent(&self) {
        let mut waiting = self.readiness.waiting.subscribe();
        let ready = tokio::time::timeout(AGENT_TIMEOUT, waiting.wait_for(Option::is_none));
        if self.shutdown.run_until_cancelled(ready).await.is_none() {
            return;
        }
        let (settings, shutdown) = (&self.settings, &self.shutdown);
        if shutdown.run_until_cancelled(holder::pods_allowed(&self.cluster.node)).await.is_none() {
            return;
        }
        let own = coracle_apiserver::client(&self.api, Identity::apiserver());
        let allowed = Box::pin(drill::pods_allowed(&self.cluster, own, &settings.node.findings));
        if shutdown.run_until_cancelled(allowed).await.is_none() {
            return;
        }
        if shutdown.run_until_cancelled(Box::pin(own_name::claim(&self.cluster, settings))).await.is_none() {
            return;
        }
        own_node::run(&self.api, &self.security, settings, &self.cluster, &self.hub, shutdown).await;
    }
}

/// Restarts this server after another one has changed the cluster's settings.
async fn follow_settings(cluster: Cluster, settings: Settings, restart: Arc<watch::Sender<Option<RestartAction>>>) {
    loop {
        cluster_settings::changed(&cluster).await;
        match cluster_settings::reconcile(&cluster, &settings).await {
            Ok(true) => {}
            Ok(false) => break,
            Err(error) => tracing::error!(error = explain(error.as_ref()), "failed to follow the cluster's settings"),
        }
    }
    tracing::info!("the cluster's settings have changed");
    restart.send_replace(Some(RestartAction::Reload));
}
