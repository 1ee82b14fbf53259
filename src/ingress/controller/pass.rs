//! The loop. Routes depend on each other, so every change is followed by one pass over all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{CONFIG_MAPS, SECRETS};
use coracle_apimachinery::client::{ApiError, Backoff, Client, Informer};
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::ordering::Gather;
use coracle_controller_runtime::Events;
use coracle_ingress_state::report::{self, Node};
use coracle_ingress_state::{Source, gateways, service};
use coracle_routes::gateway::Serving;
use coracle_routes::table::{Name, Origin};
use coracle_routes::{Compiled, HTTP_PORT, HTTPS_PORT, Kind, Objects, Options, challenges, owners};
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use crate::acme::probe::Proxy;
use crate::acme::{self, Obstacle, View};
use crate::certificates::{self, Situation};
use crate::ingress_status::{Step, Takeovers};
use crate::notices::{Notice, Notices, Severity, remedy_elsewhere};
use crate::{Settings, classes, gateway_status, now, records, self_signed, sleep_until};

/// Changes that follow each other within the first duration share a pass, which is delayed by at most the second.
const BATCH: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));
/// The Gateway API's limit for one status.
const MAX_ADDRESSES: usize = 16;

struct Pass<'a> {
    settings: &'a Settings,
    client: &'a Client,
    events: &'a Events,
    source: Source,
    nodes: Vec<Node>,
    has_routes: bool,
    /// Whether the objects that routes need were removed since the last route.
    is_clear: bool,
    gateways: gateways::Publisher,
    takeovers: Takeovers,
    notices: Notices,
    view: watch::Sender<View>,
    obstacles: watch::Receiver<BTreeMap<Name, Obstacle>>,
}

/// What one pass leaves to do.
#[derive(Default)]
struct Outcome {
    notices: Vec<Notice>,
    error: Option<ApiError>,
    wake: Option<i64>,
}

impl Outcome {
    /// A failed step does not keep the others from running.
    fn note(&mut self, result: Result<(), ApiError>) {
        let is_race = |error: &ApiError| error.is_conflict() || error.is_already_exists();
        if self.error.as_ref().is_none_or(is_race) {
            self.error = result.err().or(self.error.take());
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
        source: Source::new(client.clone()),
        nodes: Vec::new(),
        has_routes: false,
        is_clear: false,
        gateways: gateways::Publisher::new(settings.pool.clone()),
        takeovers: Takeovers::default(),
        notices: Notices::default(),
        view,
        obstacles,
    };
    let issuer = async {
        if let Some(acme) = settings.acme.as_ref().filter(|_| settings.is_enabled) {
            let (resolver, client, events) = (&settings.resolver, &client, &events);
            let context = acme::Context { settings: acme, resolver, client, events, view: viewed, obstacles: blocked };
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
        loop {
            tokio::select! {
                () = self.source.changed() => {}
                () = nodes_changed.notified(), if self.has_routes => {
                    if reports(nodes) == self.nodes {
                        continue;
                    }
                }
                Ok(()) = self.obstacles.changed() => {}
                () = sleep_until(wake) => {}
            }
            let begin = Instant::now();
            while begin.elapsed() < BATCH.1 && timeout(BATCH.0, self.source.changed()).await.is_ok() {}
            // Deciding on a part of the routes would take the others offline.
            let is_listed = self.source.is_served(Kind::Ingress) && self.source.is_served(Kind::IngressClass);
            if !self.source.is_settled() || !is_listed {
                wake = Some(now() + 1);
                continue;
            }
            self.has_routes = self.settings.is_enabled && coracle_routes::has_routes(self.source.objects());
            self.nodes = if self.has_routes { reports(nodes) } else { Vec::new() };
            let mut outcome = Box::pin(self.run()).await;
            match outcome.error.take() {
                None if !self.settings.is_enabled => return,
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
        let (client, mut outcome, none) = (self.client, Outcome::default(), Objects::default());
        let options = Options { cluster_domain: self.settings.cluster_domain.clone() };
        let served = if self.settings.is_enabled { self.source.objects() } else { &none };
        let compiled = coracle_routes::compile(served, &options);
        let mut ports: BTreeSet<u16> = compiled.table.ports.keys().copied().gather();
        // Without a port no proxy runs, and a Gateway's listener has none until its certificate is issued.
        if ports.is_empty() && self.settings.acme.is_some() && !compiled.certificates.is_empty() {
            ports.insert(challenges::PORT);
        }
        if self.settings.is_enabled {
            outcome.note(classes::create(client, &self.source).await);
        }
        // Gateways that only seem to be gone must not lose their host names, addresses and statuses.
        let is_complete = !self.settings.is_enabled || !self.source.is_gateway_api_overdue();
        if self.has_routes {
            self.is_clear = false;
            if is_complete {
                outcome.note(self.store_owners(&compiled).await);
            }
            outcome.note(self.store_self_signed(&compiled).await);
            outcome.note(self.publisher().sync(client, Some(&ports), &self.nodes).await);
        } else if !self.is_clear && is_complete {
            let cleared = self.clear().await;
            self.is_clear = cleared.is_ok();
            outcome.note(cleared);
        }
        let decided = report::ports(&self.nodes, &ports);
        let open: BTreeSet<u16> = decided.iter().filter(|(_, state)| state.is_ok()).map(|(port, _)| *port).gather();
        if is_complete {
            outcome.note(self.gateways.sync(client, served, &self.nodes).await);
            let serving = Serving { addresses: self.addresses(&open), ports: decided };
            outcome.note(gateway_status::write(client, self.source.objects(), &compiled, &serving).await);
        }
        self.write_ingresses(&compiled, &open, &mut outcome).await;
        outcome.notices.extend(problems(self.source.objects(), &compiled));
        self.survey_certificates(&compiled, &mut outcome).await;
        let repeat = self.notices.record(self.events, self.source.objects(), &outcome.notices, now());
        outcome.wake_at(repeat);
        let listed = self.notices.list(client, &outcome.notices).await;
        outcome.note(listed);
        if !self.settings.is_enabled && outcome.error.is_none() {
            outcome.note(classes::remove(client, &self.source).await);
        }
        outcome
    }

    fn publisher(&self) -> service::Publisher {
        service::Publisher::new(!self.settings.pool.is_empty())
    }

    /// Where clients reach all of `ports`.
    fn addresses(&self, ports: &BTreeSet<u16>) -> Vec<IpAddr> {
        let mut addresses = report::addresses(&self.nodes, ports);
        let pooled = service::pool_addresses(self.source.objects());
        if !addresses.is_empty() && !pooled.is_empty() {
            addresses = pooled;
        }
        addresses.truncate(if ports.is_empty() { 0 } else { MAX_ADDRESSES });
        addresses
    }

    async fn store_owners(&self, compiled: &Compiled) -> Result<(), ApiError> {
        let (name, text) = (owners::config_map(), &compiled.host_owners);
        if !self.source.is_known(Kind::ConfigMap, &name) {
            return Ok(());
        }
        let (cached, data) = (self.source.objects().get(Kind::ConfigMap, &name), json!({owners::KEY: text}));
        records::set_data(self.client, &CONFIG_MAPS, &name, cached, (!text.is_empty()).then_some(data)).await
    }

    async fn store_self_signed(&self, compiled: &Compiled) -> Result<(), ApiError> {
        let name = coracle_routes::self_signed::secret();
        if !self.source.is_known(Kind::Secret, &name) {
            return Ok(());
        }
        let cached = self.source.objects().get(Kind::Secret, &name);
        match self_signed::data(cached, &coracle_routes::self_signed::members(&compiled.table)) {
            Ok(data) => records::set_data(self.client, &SECRETS, &name, cached, data).await,
            Err(error) => {
                tracing::warn!(%error, "failed to create a self-signed certificate");
                Ok(())
            }
        }
    }

    /// Ends the proxies and deletes what they read. Issued certificates and the ACME account stay.
    async fn clear(&self) -> Result<(), ApiError> {
        self.publisher().sync(self.client, None, &[]).await?;
        let self_signed = (&SECRETS, coracle_routes::self_signed::secret());
        for (resource, name) in
            [(&CONFIG_MAPS, owners::config_map()), (&CONFIG_MAPS, challenges::config_map()), self_signed]
        {
            if records::read(self.client, resource, &name).await?.is_some() {
                records::remove(self.client, resource, &name).await?;
            }
        }
        Ok(())
    }

    /// `open` are the ports that some node serves.
    async fn write_ingresses(&mut self, compiled: &Compiled, open: &BTreeSet<u16>, outcome: &mut Outcome) {
        let among_open =
            |ports: &[u16]| self.addresses(&ports.iter().copied().filter(|it| open.contains(it)).collect());
        let plain = among_open(&[HTTP_PORT]);
        let secure = if open.contains(&HTTPS_PORT) { among_open(&[HTTP_PORT, HTTPS_PORT]) } else { Vec::new() };
        let mut earlier = std::mem::take(&mut self.takeovers);
        for (name, ingress) in self.source.objects().all(Kind::Ingress) {
            let origin = Origin { kind: Kind::Ingress, name: name.clone() };
            let needs_tls = !ingress["spec"]["tls"][0].is_null() || plain.is_empty();
            let wanted =
                compiled.reports.contains_key(&origin).then_some(if needs_tls { &secure[..] } else { &plain[..] });
            match self.takeovers.step(&mut earlier, ingress, wanted, now()) {
                Step::Done => {}
                Step::WaitUntil(time) => outcome.wake_at(Some(time)),
                Step::Patch(patch) => {
                    outcome.note(records::patch_status(self.client, Kind::Ingress, ingress, patch).await)
                }
                Step::Contested => outcome.notices.push(Notice {
                    origin,
                    severity: Severity::NotReady,
                    reason: "StatusContested",
                    message: "another controller also writes its status".to_owned(),
                    remedy: Some(
                        "name that controller's IngressClass in the Ingress, or set --disable ingress".to_owned(),
                    ),
                }),
            }
        }
    }

    async fn survey_certificates(&self, compiled: &Compiled, outcome: &mut Outcome) {
        let objects = self.source.objects();
        let survey = certificates::survey(&Situation {
            objects,
            wanted: &compiled.certificates,
            is_known: &|name| self.source.is_known(Kind::Secret, name),
            self_signed: &coracle_routes::self_signed::members(&compiled.table),
            acme: self.settings.acme.as_ref(),
            obstacles: &self.obstacles.borrow().clone(),
            now: now(),
        });
        outcome.wake_at(survey.next_expiry);
        outcome.notices.extend(survey.notices);
        let has_tokens = objects.get(Kind::ConfigMap, &challenges::config_map()).is_some();
        if has_tokens && self.settings.acme.is_none() {
            outcome.note(records::remove(self.client, &CONFIG_MAPS, &challenges::config_map()).await);
        }
        let view = View { needs: survey.needs, proxies: self.nodes.iter().filter_map(proxy).collect(), has_tokens };
        self.view.send_if_modified(|known| std::mem::replace(known, view) != *known);
    }
}

fn reports(nodes: &Informer) -> Vec<Node> {
    let objects: Vec<_> = nodes.read().iter().filter(|node| node.mentions(report::ANNOTATION)).cloned().collect();
    objects.iter().filter_map(|node| Node::parse(&node.decode::<Value>().ok()?)).collect()
}

/// `None` for a node on which another program holds the port of challenges.
fn proxy(node: &Node) -> Option<Proxy> {
    let is_refused = matches!(node.report.ports.get(&challenges::PORT), Some(Some(_)));
    let address = *node.internal_addresses.first().or(node.addresses.first()).filter(|_| !is_refused)?;
    Some(Proxy { node: node.name.clone(), address, is_listening: node.report.serves(challenges::PORT) })
}

fn problems(objects: &Objects, compiled: &Compiled) -> Vec<Notice> {
    let mut notices = Vec::new();
    for (origin, report) in &compiled.reports {
        notices.extend(report.problems.iter().map(|problem| {
            let is_harmless = problem.reason.starts_with("Ignored");
            let severity = if is_harmless { Severity::Ignored } else { Severity::NotReady };
            let (reason, message) = (problem.reason, problem.message.clone());
            let remedy = remedy_elsewhere(objects, &message).filter(|_| !is_harmless);
            Notice { origin: origin.clone(), severity, reason, message, remedy }
        }));
    }
    notices
}
