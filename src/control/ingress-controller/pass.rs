//! The loop. Each pass compiles what has changed, and publishes what follows from it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{CONFIG_MAPS, SECRETS};
use coracle_apimachinery::client::{ApiError, Backoff, Client, Informer, Key};
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::ordering::Gather;
use coracle_controller_runtime::Events;
use coracle_controller_runtime::pass_writer::{PassWriter, Progress};
use coracle_ingress_state::report::{self, Node};
use coracle_ingress_state::{Batch, Source, blocking, gateways, migration, monitors, service, traefik};
use coracle_routes::cluster::services::{self, Balancer};
use coracle_routes::gateway::{SERVICE_NAMESPACE, Serving};
use coracle_routes::table::{Name, Origin};
use coracle_routes::{Compiler, HTTP_PORT, HTTPS_PORT, Kind, Objects, Options, challenges, owners};
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use crate::acme::probe::Proxy;
use crate::acme::{self, Need, Obstacle, View};
use crate::ingress_status::{Step, Takeovers};
use crate::notices::{Notice, Notices, Severity, Topic};
use crate::surveys::Surveys;
use crate::{Settings, chart, classes, gateway_status, now, records, self_signed, sleep_until};

/// Changes that follow each other within the first duration share a pass, which is delayed by at most the second.
const BATCH: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));
/// The Gateway API's limit for one status.
const MAX_ADDRESSES: usize = 16;
/// Bytes a second. Each write sends the whole record of owners to all nodes, so changes of a long one share a write.
const OWNERS_RATE: usize = 128 << 10;

struct Pass<'a> {
    settings: &'a Settings,
    client: &'a Client,
    events: &'a Events,
    source: Source,
    nodes: Vec<Node>,
    /// The addresses of machines that still run k3s.
    pending: Vec<String>,
    has_routes: bool,
    /// Whether the objects that routes need were removed since the last route.
    is_clear: bool,
    gateways: gateways::Publisher,
    monitors: monitors::Publisher,
    compiler: Compiler,
    backlog: Backlog,
    writer: PassWriter,
    entrances: Entrances,
    takeovers: BTreeMap<Name, Takeovers>,
    surveys: Surveys,
    notices: Notices,
    view: watch::Sender<View>,
    obstacles: watch::Receiver<BTreeMap<Name, Obstacle>>,
}

/// What may differ from its stored state. An entry stays until its write succeeds.
#[derive(Default)]
struct Backlog {
    owners: bool,
    /// The earliest time of their next write.
    owners_due: Option<Instant>,
    self_signed: bool,
    gateway_services: bool,
    statuses: BTreeSet<Origin>,
}

/// The addresses that statuses show.
#[derive(Default)]
struct Entrances {
    gateways: Serving,
    /// Without TLS, and with it.
    ingresses: [Vec<IpAddr>; 2],
    /// By the port of each entry point.
    entry_points: Vec<(u16, Vec<IpAddr>)>,
}

/// What one pass leaves to do.
#[derive(Default)]
struct Outcome {
    error: Option<ApiError>,
    wake: Option<i64>,
    /// Whether statuses were postponed.
    is_behind: bool,
}

impl Outcome {
    /// A failed step does not keep the others from running.
    fn note(&mut self, result: Result<(), ApiError>) {
        let is_race = |error: &ApiError| error.is_conflict() || error.is_already_exists();
        if self.error.as_ref().is_none_or(is_race) {
            self.error = result.err().or(self.error.take());
        }
    }

    /// As [`Self::note`].
    fn has_failed(&mut self, result: Result<(), ApiError>) -> bool {
        let has_failed = result.is_err();
        self.note(result);
        has_failed
    }

    /// Whether a status needs another pass.
    fn needs_retry(&mut self, progress: Progress) -> bool {
        match progress {
            Progress::Ended(result) => self.has_failed(result),
            Progress::InBackground => true,
        }
    }

    fn wake_at(&mut self, time: Option<i64>) {
        self.wake = self.wake.into_iter().chain(time).min();
    }
}

/// Runs until it is dropped.
pub(crate) async fn run(settings: Settings, client: Client, events: Events, nodes: Arc<Informer>) {
    let ((view, viewed), (blocked, obstacles)) = (watch::channel(View::default()), watch::channel(BTreeMap::new()));
    let pass = Pass {
        settings: &settings,
        client: &client,
        events: &events,
        source: Source::new(client.clone()).with_monitors(),
        nodes: Vec::new(),
        pending: Vec::new(),
        has_routes: false,
        is_clear: false,
        gateways: gateways::Publisher::new(
            (settings.has_service_lb || !settings.pool.is_empty()).then(|| settings.pool.clone()),
        ),
        monitors: monitors::Publisher::default(),
        compiler: Compiler::new(Options { cluster_domain: settings.cluster_domain.clone() }),
        backlog: Backlog { gateway_services: true, ..Backlog::default() },
        writer: PassWriter::default(),
        entrances: Entrances::default(),
        takeovers: BTreeMap::new(),
        surveys: Surveys::default(),
        notices: Notices::default(),
        view,
        obstacles,
    };
    let issuer = async {
        if settings.is_enabled {
            let directory = settings.acme.as_ref().map_or("", |acme| &acme.directory);
            let (resolver, client, events) = (&settings.resolver, &client, &events);
            let context = acme::Context { directory, resolver, client, events, view: viewed, obstacles: blocked };
            Box::pin(acme::run(context)).await;
        }
    };
    tokio::join!(pass.repeat(&nodes), issuer);
    std::future::pending().await
}

impl Pass<'_> {
    /// Returns when a disabled controller has removed its traces.
    async fn repeat(mut self, nodes: &Arc<Informer>) {
        if !self.settings.is_enabled && !classes::exists(self.client).await.unwrap_or(true) {
            return;
        }
        let nodes_changed = Arc::new(Notify::new());
        let notify = nodes_changed.clone();
        let _subscription = nodes.subscribe(move |_| notify.notify_one());
        nodes.synced().await;
        let (mut backoff, mut wake) = (Backoff::new(Duration::from_secs(1), Duration::from_secs(300)), None);
        let mut is_waiting = false;
        loop {
            tokio::select! {
                () = self.source.changed() => {}
                () = nodes_changed.notified(), if self.has_routes => {
                    if reports(nodes) == self.nodes && migration::addresses(nodes) == self.pending {
                        continue;
                    }
                }
                Ok(()) = self.obstacles.changed() => {}
                () = sleep_until(wake) => {}
                () = std::future::ready(()), if !is_waiting && self.compiler.is_behind() => {}
            }
            let begin = Instant::now();
            while begin.elapsed() < BATCH.1 && timeout(BATCH.0, self.source.changed()).await.is_ok() {}
            // Deciding on a part of the routes would take the others offline.
            let is_listed = self.source.is_served(Kind::Ingress) && self.source.is_served(Kind::IngressClass);
            is_waiting = !self.source.is_settled() || !is_listed;
            if is_waiting {
                wake = Some(now() + 1);
                continue;
            }
            self.has_routes = self.settings.is_enabled && self.source.references().has_routes();
            let reported = if self.has_routes { reports(nodes) } else { Vec::new() };
            self.backlog.gateway_services |= reported != self.nodes;
            (self.nodes, self.pending) = (reported, migration::addresses(nodes));
            let mut outcome = Box::pin(self.run()).await;
            match outcome.error.take() {
                None if !self.settings.is_enabled && !outcome.is_behind => return,
                None => backoff.reset(),
                Some(error) => {
                    if !error.is_conflict() && !error.is_already_exists() {
                        tracing::warn!(error = explain(&error), "failed to publish the state of routes; retrying");
                    }
                    outcome.wake_at(now().checked_add_unsigned(backoff.delay().as_secs()));
                }
            }
            wake = outcome.wake;
        }
    }

    async fn run(&mut self) -> Outcome {
        let (client, mut outcome) = (self.client, Outcome::default());
        let needs = blocking(self.has_routes || !self.compiler.ports().is_empty(), || self.compile());
        let mut ports = self.compiler.ports();
        // Without a port no proxy runs, and a Gateway's listener has none until its certificate is issued.
        if ports.is_empty() && !self.surveys.is_empty() {
            ports.insert(challenges::PORT);
        }
        if self.settings.is_enabled {
            outcome.note(classes::create(client, &self.source).await);
        }
        // Gateways that only seem to be gone must not lose their host names, addresses and statuses.
        let is_complete = !self.settings.is_enabled || !self.source.is_gateway_api_overdue();
        let mut refusal = String::new();
        if self.has_routes {
            self.is_clear = false;
            if self.backlog.owners && self.backlog.owners_due.is_some_and(|due| due > Instant::now()) {
                outcome.wake_at(Some(now() + 1));
            } else if is_complete && self.backlog.owners {
                self.backlog.owners = outcome.has_failed(self.store_owners().await);
            }
            if is_complete && self.backlog.owners {
                blocking(true, || self.compiler.hold_owners());
            }
            if self.backlog.self_signed {
                self.backlog.self_signed = outcome.has_failed(self.store_self_signed().await);
            }
            refusal = self.publish_ports(&mut ports, &mut outcome).await;
        } else if !self.is_clear && is_complete {
            let cleared = self.clear().await;
            self.is_clear = cleared.is_ok();
            outcome.note(cleared);
        }
        if is_complete && self.backlog.gateway_services {
            let none = Objects::default();
            let served = if self.settings.is_enabled { self.source.objects() } else { &none };
            self.backlog.gateway_services = outcome.has_failed(self.gateways.sync(client, served, &self.nodes).await);
        }
        if self.settings.is_enabled {
            outcome.note(chart::save(client, self.source.unsaved_settings()).await);
            let notices = chart::notices(self.source.objects(), self.balancer(), &refusal);
            self.notices.set(&coracle_routes::cluster::origin(), Topic::Status, notices);
        }
        self.find_entrances(&ports);
        self.write_statuses(is_complete, &mut outcome).await;
        self.inform_issuer(needs);
        outcome.wake_at(self.surveys.next_expiry);
        let retry_delay = self.compiler.retry_at().map(|due| Instant::from_std(due) - Instant::now());
        outcome.wake_at(retry_delay.and_then(|delay| now().checked_add_unsigned(delay.as_secs() + 1)));
        outcome
            .wake_at(blocking(self.has_routes, || self.notices.record(self.events, self.source.objects_mut(), now())));
        outcome.note(self.notices.list(client).await);
        self.source.objects_mut().release();
        if !self.settings.is_enabled && outcome.error.is_none() && !outcome.is_behind {
            outcome.note(classes::remove(client, &self.source).await);
        }
        outcome
    }

    /// Compiles the changes, and adds their consequences to the backlog. Returns the needs for certificates if they have changed.
    fn compile(&mut self) -> Option<Vec<Need>> {
        let Batch { content, touched } = self.source.take_batch();
        let content = if self.settings.is_enabled { content } else { BTreeSet::new() };
        let changes = self.compiler.update(self.source.objects_mut(), &content, &mut drop);
        for origin in &changes.reports {
            self.notices.set(origin, Topic::Compilation, problems(self.source.objects(), &self.compiler, origin));
            self.notices.touch(origin, Topic::Certificates);
            self.source.objects_mut().trim();
        }
        self.surveys.follow(&self.compiler, &changes, &touched, &mut self.notices);

        let (backlog, has) = (&mut self.backlog, |kind, name| touched.contains(&Origin { kind, name }));
        backlog.owners |= changes.has_owners || has(Kind::ConfigMap, owners::config_map());
        backlog.self_signed |=
            !changes.self_signed.is_empty() || has(Kind::Secret, coracle_routes::self_signed::secret());
        backlog.gateway_services |= content.iter().any(|Origin { kind, name }| {
            matches!(kind, Kind::Gateway | Kind::GatewayClass | Kind::Settings)
                || (*kind == Kind::Service && name.namespace == SERVICE_NAMESPACE)
        });
        let has_status = |origin: &Origin| origin.kind == Kind::Ingress || gateway_status::KINDS.contains(&origin.kind);
        backlog.statuses.extend(touched.into_iter().chain(changes.reports).filter(has_status));

        let (acme, obstacles) = (self.settings.acme.as_ref(), self.obstacles.borrow().clone());
        self.surveys.run(&mut self.source, self.compiler.self_signed(), acme, &obstacles, &mut self.notices)
    }

    fn balancer(&self) -> Balancer {
        match (self.settings.has_service_lb && !self.source.has_metallb(), self.settings.pool.is_empty()) {
            (false, true) => Balancer::External,
            (_, false) => Balancer::Pool,
            (true, true) => Balancer::Nodes,
        }
    }

    /// Adds the ports that only redirect or serve metrics, and writes the Services. Returns why one of Traefik's chart is invalid.
    async fn publish_ports(&mut self, ports: &mut BTreeSet<u16>, outcome: &mut Outcome) -> String {
        let objects = self.source.objects();
        let entries = objects.cluster().all_entry_points.iter().filter(|_| !objects.cluster().has_traefik);
        ports.extend(entries.filter(|entry| entry.redirection.is_some()).map(|entry| entry.port));
        ports.extend(services::scraped(objects).map(|entry| entry.port));
        let mut wanted = services::wanted(objects, self.balancer(), ports);
        if self.balancer() == Balancer::Nodes {
            wanted.extend(migration::service(objects, &wanted, &self.pending));
        }
        let monitors = self.source.monitors();
        let has_monitors = monitors.as_ref().is_some_and(|all| !all.is_empty());
        for service in coracle_routes::cluster::monitors::services(objects, has_monitors) {
            if wanted.iter().all(|other| other["metadata"]["name"] != service["metadata"]["name"]) {
                wanted.push(service);
            }
        }
        let has_address = |it: &Value| {
            it["metadata"]["name"] == coracle_routes::cluster::NAME && it["spec"]["type"] == "LoadBalancer"
        };
        let publisher =
            service::Publisher::new(!self.settings.pool.is_empty() && !wanted.iter().any(has_address), objects);
        outcome.note(publisher.sync(self.client, Some(ports), &self.nodes).await);
        let result = traefik::sync(self.client, objects, wanted, &self.nodes).await;
        let refusal = result.as_ref().err().filter(|error| !error.is_conflict()).map(|error| explain(error));
        outcome.note(result);
        if let Some(monitors) = monitors {
            if let Err(error) = self.monitors.sync(self.client, monitors, now()).await {
                tracing::warn!(error = explain(&error), "failed to write the monitors of the proxies; retrying");
            }
            outcome.wake_at(self.monitors.retry_at());
        } else {
            self.monitors = monitors::Publisher::default();
        }
        refusal.unwrap_or_default()
    }

    /// Where clients reach all of `ports`.
    fn addresses(&self, ports: &BTreeSet<u16>) -> Vec<IpAddr> {
        let mut addresses = report::addresses(&self.nodes, ports);
        let mut pooled = ports.first().map(|port| traefik::addresses(self.source.objects(), *port)).unwrap_or_default();
        if pooled.is_empty() {
            pooled = service::pool_addresses(self.source.objects());
        }
        if !addresses.is_empty() && !pooled.is_empty() {
            addresses = pooled;
        }
        addresses.truncate(if ports.is_empty() { 0 } else { MAX_ADDRESSES });
        addresses
    }

    async fn store_owners(&mut self) -> Result<(), ApiError> {
        let (name, text) = (owners::config_map(), self.compiler.host_owners());
        if !self.source.is_known(Kind::ConfigMap, &name) {
            return Ok(());
        }
        let (cached, data) = (self.source.objects().get(Kind::ConfigMap, &name), json!({owners::KEY: text}));
        if cached.is_none_or(|cached| cached["data"] != data) {
            self.backlog.owners_due = Some(Instant::now() + Duration::from_secs((text.len() / OWNERS_RATE) as u64));
        }
        records::set_data(self.client, &CONFIG_MAPS, &name, cached, (!text.is_empty()).then_some(data)).await
    }

    async fn store_self_signed(&self) -> Result<(), ApiError> {
        let name = coracle_routes::self_signed::secret();
        if !self.source.is_known(Kind::Secret, &name) {
            return Ok(());
        }
        let cached = self.source.objects().get(Kind::Secret, &name);
        match self_signed::data(cached, self.compiler.self_signed()) {
            Ok(data) => records::set_data(self.client, &SECRETS, &name, cached, data).await,
            Err(error) => {
                tracing::warn!(%error, "failed to create a self-signed certificate");
                Ok(())
            }
        }
    }

    /// Ends the proxies and deletes what they read. Issued certificates and the ACME account stay.
    async fn clear(&mut self) -> Result<(), ApiError> {
        let none = Objects::default();
        traefik::sync(self.client, &none, Vec::new(), &[]).await?;
        service::Publisher::new(false, &none).sync(self.client, None, &[]).await?;
        let self_signed = (&SECRETS, coracle_routes::self_signed::secret());
        for (resource, name) in
            [(&CONFIG_MAPS, owners::config_map()), (&CONFIG_MAPS, challenges::config_map()), self_signed]
        {
            if records::read(self.client, resource, &name).await?.is_some() {
                records::remove(self.client, resource, &name).await?;
            }
        }
        // Last, because a namespace's admission policy or a broken definition must not keep the proxies running.
        if self.source.monitors().is_some() {
            self.monitors = monitors::Publisher::default();
            monitors::sync(self.client, Vec::new()).await?;
        }
        Ok(())
    }

    /// Adds the statuses whose addresses have changed to the backlog.
    fn find_entrances(&mut self, ports: &BTreeSet<u16>) {
        let decided = report::ports(&self.nodes, ports);
        let open: BTreeSet<u16> = decided.iter().filter(|(_, state)| state.is_ok()).map(|(port, _)| *port).gather();
        let among_open =
            |ports: &[u16]| self.addresses(&ports.iter().copied().filter(|it| open.contains(it)).collect());
        let secure = if open.contains(&HTTPS_PORT) { among_open(&[HTTP_PORT, HTTPS_PORT]) } else { Vec::new() };
        let ingresses = [among_open(&[HTTP_PORT]), secure];
        let entries = self.source.objects().cluster().all_entry_points.iter();
        let entry_points: Vec<_> = entries.map(|entry| (entry.port, among_open(&[entry.port]))).collect();
        let gateways = Serving { addresses: self.addresses(&open), ports: decided };
        for (kind, differs) in [
            (Kind::Ingress, ingresses != self.entrances.ingresses || entry_points != self.entrances.entry_points),
            (Kind::Gateway, gateways != self.entrances.gateways),
        ] {
            if differs {
                self.backlog
                    .statuses
                    .extend(self.source.objects().names(kind).map(|name| Origin { kind, name: name.clone() }));
            }
        }
        self.entrances = Entrances { gateways, ingresses, entry_points };
    }

    /// A failure skips only its object.
    async fn write_statuses(&mut self, has_gateways: bool, outcome: &mut Outcome) {
        self.writer.begin();
        for origin in std::mem::take(&mut self.backlog.statuses) {
            if self.writer.is_postponed(&key(&origin)) {
                self.backlog.statuses.insert(origin);
                continue;
            }
            let report = self.compiler.report(&origin);
            let is_pending = if origin.kind == Kind::Ingress {
                self.write_ingress(&origin, report, outcome).await
            } else if let Some(object) = self.source.objects().get(origin.kind, &origin.name) {
                match gateway_status::request(self.client, origin.kind, object, report, &self.entrances.gateways) {
                    Some(request) if has_gateways => {
                        outcome.needs_retry(self.writer.write(&key(&origin), request).await)
                    }
                    _ => !has_gateways,
                }
            } else {
                false
            };
            self.backlog.statuses.extend(is_pending.then_some(origin));
            self.source.objects_mut().trim();
            tokio::task::yield_now().await;
        }
        outcome.is_behind = self.writer.end();
        if outcome.is_behind {
            outcome.wake_at(Some(now() + 1));
        }
    }

    /// Returns whether the status needs another pass.
    async fn write_ingress(
        &mut self,
        origin: &Origin,
        report: Option<coracle_routes::Report>,
        outcome: &mut Outcome,
    ) -> bool {
        let (mut earlier, mut takeovers) =
            (self.takeovers.remove(&origin.name).unwrap_or_default(), Takeovers::default());
        self.notices.set(origin, Topic::Status, Vec::new());
        let Some(ingress) = self.source.objects().get(Kind::Ingress, &origin.name) else { return false };
        let [plain, secure] = &self.entrances.ingresses;
        let needs_tls = !ingress["spec"]["tls"][0].is_null() || plain.is_empty();
        let wanted = report.map(|report| {
            let entry = self.entrances.entry_points.iter().find(|(port, _)| report.port == Some(*port));
            entry.map_or(if needs_tls { secure } else { plain }, |(_, addresses)| addresses).as_slice()
        });
        let step = takeovers.step(&mut earlier, ingress, wanted, now());
        self.takeovers.extend((!takeovers.is_empty()).then(|| (origin.name.clone(), takeovers)));
        match step {
            Step::Done => false,
            Step::WaitUntil(time) => {
                outcome.wake_at(Some(time));
                true
            }
            Step::Patch(patch) => {
                let request = records::patch_status(self.client, Kind::Ingress, ingress, patch);
                outcome.needs_retry(self.writer.write(&key(origin), request).await)
            }
            Step::Contested => {
                let notice = Notice {
                    origin: origin.clone(),
                    severity: Severity::NotReady,
                    reason: "StatusContested",
                    message: "another controller also writes its status".to_owned(),
                    remedy: "name that controller's IngressClass in the Ingress, or set --disable ingress".into(),
                    cause: None,
                };
                self.notices.set(origin, Topic::Status, vec![notice]);
                false
            }
        }
    }

    fn inform_issuer(&self, needs: Option<Vec<Need>>) {
        let has_tokens = self.source.objects().get(Kind::ConfigMap, &challenges::config_map()).is_some();
        let proxies: Vec<Proxy> = self.nodes.iter().filter_map(|node| proxy(node, self.settings)).collect();
        self.view.send_if_modified(|known| {
            let differs = needs.is_some() || known.proxies != proxies || known.has_tokens != has_tokens;
            *known = View { needs: needs.unwrap_or_else(|| std::mem::take(&mut known.needs)), proxies, has_tokens };
            differs
        });
    }
}

/// Objects of different kinds can have the same name.
fn key(origin: &Origin) -> Key {
    let (_, kind, _) = origin.kind.names();
    Key::new(&origin.name.namespace, &format!("{kind}:{}", origin.name.name))
}

fn reports(nodes: &Informer) -> Vec<Node> {
    let objects: Vec<_> = nodes.read().iter().filter(|node| node.mentions(report::ANNOTATION)).cloned().collect();
    objects.iter().filter_map(|node| Node::parse(&node.decode::<Value>().ok()?)).collect()
}

/// `None` for a node on which another program holds both ports of challenges.
fn proxy(node: &Node, settings: &Settings) -> Option<Proxy> {
    let is_refused = matches!(node.report.ports.get(&challenges::PORT), Some(Some(_)));
    let address = *node
        .internal_addresses
        .first()
        .or(node.addresses.first())
        .filter(|_| !is_refused || node.report.serves(HTTPS_PORT))?;
    Some(Proxy {
        node: node.name.clone(),
        address,
        is_behind_front: is_refused,
        is_behind_nat: (settings.is_behind_nat)(&node.name, address),
        is_listening: node.report.serves(challenges::PORT),
    })
}

fn problems(objects: &Objects, compiler: &Compiler, origin: &Origin) -> Vec<Notice> {
    let notice = |problem| Notice::of_problem(objects, origin, problem);
    compiler.report(origin).into_iter().flat_map(|report| report.problems).map(notice).collect()
}
