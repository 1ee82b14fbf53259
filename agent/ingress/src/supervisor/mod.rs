//! Keeps one proxy process on the node while there are routes.
//!
//! The agent and the process both hold the listening sockets, so either can end without a refused connection. A process of another
//! binary or with other settings is replaced: its successor gets the same sockets once it has a routing table, and then it drains.
//!
//! | module | content |
//! | --- | --- |
//! | `directory` | the files and cgroups of the processes; starting one |
//! | `worker` | the connection to one process |
//! | `relay` | its feed, and the routes on disk |
//! | `credential` | its key towards the proxies of other nodes |
//! | `ports` | which ports may be taken, and their sockets |
//! | `pods` | the ports of this node's pods |
//! | `report` | the Node's annotation, and the finding about ports |
//! | `metrics` | the metrics of the current process |

mod credential;
mod directory;
mod metrics;
mod pods;
mod ports;
mod relay;
mod report;
mod worker;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::{Backoff, Client};
use coracle_apimachinery::ordering::Gather;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_common::instance::Instance;
use coracle_host::contact::Contact;
use coracle_host::secret_file::Seal;
use coracle_ingress_state::report::NodeReport;
use coracle_network::Network;
use coracle_network::autonomy::Slices;
use coracle_network::ingress::View;
use coracle_routes::cluster::telemetry::is_log_file;
use futures::future::OptionFuture;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::credential::Credential;
use self::directory::Directory;
pub use self::metrics::Metrics;
use self::pods::PodPorts;
use self::ports::{Change, Ports};
use self::report::Wanted;
use self::worker::{Event, Worker};
use crate::protocol::{Message, Settings};

const RESTART_DELAY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(10));
/// A process that has served this long ends a series of failures.
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// Exits in a row that are a finding.
const EXITS_REPORTED: u32 = 3;
/// How long connections wait in the sockets for the successor of a process that has died. After that they are refused.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(10);
const PROCESS_FINDING: Code = Code::IngressProxyFailed;
const ACCESS_LOG_FINDING: Code = Code::IngressAccessLogFailed;
const CHART_LOG_FINDING: Code = Code::IngressChartLog;

/// What the supervisor is given.
#[derive(Clone)]
pub struct Config {
    /// `None` runs no proxy, and ends one that an earlier agent has left.
    pub settings: Option<coracle_common::ingress::Settings>,
    pub instance: Instance,
    /// `DATA/agent`.
    pub agent_dir: PathBuf,
    pub node_name: String,
    pub cluster_dns: Vec<IpAddr>,
    pub cluster_domain: String,
    /// Bytes of memory of the machine.
    pub memory: i64,
    pub findings: Findings,
    /// The API under the node's identity.
    pub client: Client,
    pub network: Network,
    pub contact: Contact,
    /// Replaces the endpoints of the feed while the node decides on them.
    pub local_endpoints: watch::Sender<Option<Slices>>,
    /// Reads the node's pods from disk.
    pub cached_pods: Arc<dyn Fn() -> Vec<serde_json::Value> + Send + Sync>,
    /// Encrypts the routes on disk.
    pub seal: Option<Arc<dyn Seal>>,
    pub metrics: Metrics,
    /// Whether the machine has begun to shut down.
    pub is_shutting_down: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Cancelled when the pods have been stopped because the machine goes down.
    pub halt: CancellationToken,
}

struct Supervisor {
    config: Config,
    directory: Directory,
    credential: Credential,
    view: watch::Receiver<View>,
    /// By the settings or by labels.
    is_disabled: bool,
    /// The process that has the sockets.
    current: Option<Worker>,
    /// Whether `current` is of this binary and these settings.
    is_up_to_date: bool,
    /// The access log of Traefik's chart that `current` has been sent.
    chart_log: Option<String>,
    /// Its successor, which has no routing table yet.
    next: Option<Worker>,
    /// When `current` last changed.
    since: Instant,
    failures: u32,
    backoff: Backoff,
    start_at: Instant,
    ports: Ports,
    /// Watched only while there are routes.
    pods: Option<PodPorts>,
    report: watch::Sender<Wanted>,
}

/// Runs until it is dropped, which leaves the process serving.
pub async fn run(config: Config) {
    let (report, wanted) = watch::channel(Wanted::Undecided);
    let publish = report::publish(config.client.clone(), config.node_name.clone(), wanted, config.network.ingress());
    let mut supervisor = Supervisor {
        directory: Directory::of(&config.instance),
        credential: Credential::of(&config),
        view: config.network.ingress(),
        is_disabled: false,
        current: None,
        is_up_to_date: false,
        chart_log: None,
        next: None,
        since: Instant::now(),
        failures: 0,
        backoff: Backoff::new(RESTART_DELAY.0, RESTART_DELAY.1),
        start_at: Instant::now(),
        ports: Ports::new(config.agent_dir.join("ingress-ports.json")),
        pods: None,
        report,
        config,
    };
    tokio::join!(supervisor.run(), publish);
}

impl Supervisor {
    async fn run(&mut self) {
        Box::pin(self.adopt()).await;
        loop {
            let deadline = Box::pin(self.reconcile()).await;
            let halt = &self.config.halt;
            let needs_pods = self.pods.as_ref().is_some_and(|pods| !pods.is_listed());
            tokio::select! {
                Ok(()) = self.view.changed() => {}
                () = self.config.contact.lost(), if needs_pods => {
                    self.pods.iter_mut().for_each(|pods| pods.assume(&(self.config.cached_pods)()));
                }
                () = halt.cancelled(), if !halt.is_cancelled() => {}
                Some(()) = OptionFuture::from(deadline.map(tokio::time::sleep_until)) => {}
                Some(()) = OptionFuture::from(self.pods.as_mut().map(|pods| Box::pin(pods.changed()))) => {}
                Some(event) = OptionFuture::from(self.current.as_mut().map(Worker::event)) => {
                    if let Event::Ended(reason) = event {
                        self.set_current(None);
                        self.failed(&reason, false);
                    }
                }
                Some(event) = OptionFuture::from(self.next.as_mut().map(Worker::event)) => match event {
                    Event::Ready => self.promote(),
                    Event::Ended(reason) => {
                        self.next = None;
                        self.failed(&reason, false);
                    }
                },
                else => return,
            }
        }
    }

    /// Takes over the processes and sockets of earlier agents.
    async fn adopt(&mut self) {
        let (generations, recorded) = self.directory.existing();
        let mut served = BTreeSet::new();
        for generation in generations {
            let connected = Worker::connect(&self.config, &self.directory, &self.credential, generation).await;
            let Ok((worker, sockets)) = connected else { continue };
            let adopted =
                sockets.into_iter().filter_map(|(port, sockets)| self.ports.adopt(port, sockets).then_some(port));
            let adopted: BTreeSet<u16> = adopted.gather();
            match &recorded {
                Some((current, fingerprint)) if *current == generation => {
                    self.is_up_to_date = *fingerprint == directory::fingerprint(&self.settings());
                    served = adopted;
                    self.set_current(Some(worker));
                }
                _ => worker.retire(),
            }
        }
        // The earlier agent may have ended in the middle of a replacement.
        self.ports.open().into_iter().filter(|port| !served.contains(port)).for_each(|port| self.send_sockets(port));
    }

    fn settings(&self) -> Settings {
        let own = self.config.settings.clone().unwrap_or_default();
        let access_log = own.access_log.filter(|path| {
            let fault = crate::process::access_log::open(path).err().map(|error| {
                let what =
                    format!("--ingress-access-log {path:?} cannot be opened, so requests are not logged: {error}");
                Finding::new(what, "name a regular file in a writable directory, and restart")
            });
            let is_usable = fault.is_none();
            self.config.findings.set(ACCESS_LOG_FINDING, fault);
            is_usable
        });
        Settings {
            access_log,
            proxy_protocol_from: own.proxy_protocol_from.iter().map(ToString::to_string).collect(),
            trusted_proxies: own.trusted_proxies.iter().map(ToString::to_string).collect(),
            pod_ranges: self.config.network.cluster_cidrs().iter().map(ToString::to_string).collect(),
            has_service_proxy: self.config.network.has_service_proxy(),
            cluster_dns: self.config.cluster_dns.clone(),
            cluster_domain: self.config.cluster_domain.clone(),
        }
    }

    /// Returns when it must run again without any event.
    async fn reconcile(&mut self) -> Option<Instant> {
        let (is_listed, is_excluded, wanted) = {
            let view = self.view.borrow_and_update();
            (view.is_listed == (true, true), view.is_excluded, view.ports.clone())
        };
        let is_disabled = self.config.settings.is_none() || is_listed && is_excluded;
        if std::mem::replace(&mut self.is_disabled, is_disabled) != is_disabled {
            self.config.network.set_ingress_disabled(is_disabled);
        }
        let is_enabled = !is_disabled && !self.config.halt.is_cancelled();
        if is_enabled && !is_listed {
            return None;
        }
        let Some(wanted) = wanted.filter(|_| is_enabled) else {
            self.stop();
            return None;
        };
        self.pods.get_or_insert_with(|| PodPorts::new(self.config.client.clone(), &self.config.node_name));
        let needs_process = |this: &Self| this.next.is_none() && !(this.current.is_some() && this.is_up_to_date);
        if needs_process(self) && Instant::now() >= self.start_at {
            self.start().await;
        }
        let now = Instant::now();
        let is_serving = self.current.is_some() && self.is_up_to_date;
        if self.failures > 0 && is_serving && now >= self.since + STABLE_AFTER {
            self.forget_failures();
        }
        self.send_chart_log();
        let poll_at = self.reconcile_ports(&wanted, now);
        let deadlines = [
            poll_at,
            needs_process(self).then_some(self.start_at),
            (self.failures > 0 && is_serving).then_some(self.since + STABLE_AFTER),
            self.current.is_none().then_some(self.since + SUCCESSOR_TIMEOUT).filter(|at| *at > now),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn reconcile_ports(&mut self, wanted: &BTreeSet<u16>, now: Instant) -> Option<Instant> {
        let local: Vec<IpAddr> = coracle_host::addresses::of_links().into_iter().map(|(_, ip)| ip).collect();
        let is_down = self.current.is_none() && now >= self.since + SUCCESSOR_TIMEOUT;
        let (view, pods) = (self.view.borrow(), self.pods.as_ref()?);
        let obstacle = |port: u16| {
            let service = || view.holder(port, &local).map(|service| format!("Service {service} has it"));
            let pod = || pods.holder(port).map(|pod| format!("pod {pod} has it"));
            service().or_else(pod).or_else(|| is_down.then(|| "the proxy is not running".to_owned()))
        };
        self.ports.declared.clone_from(&view.entry_ports);
        let has_pods = pods.is_listed();
        let mut outcome = self.ports.reconcile(wanted, &obstacle, self.current.is_some() && has_pods, now);
        drop(view);
        self.apply(outcome.changes);
        self.config.findings.set(report::FINDING, report::finding(&outcome.report).filter(|_| !is_down));
        outcome.report.certificate = self.credential.certificate();
        // A proxy that is starting counts, or a slow start would make the servers send its Secrets to another node.
        let has_port = !self.ports.open().is_empty() || !has_pods;
        outcome.report.takes_over = self.current.as_ref().is_none_or(|current| current.passes_on && has_port);
        self.set_report(Some(&outcome.report));
        outcome.poll_at
    }

    fn apply(&self, changes: Vec<Change>) {
        for change in &changes {
            match (*change, &self.current) {
                (Change::Opened(port), _) => self.send_sockets(port),
                (Change::Closed(port), Some(current)) => current.send(Message::Close { port }, Vec::new()),
                (Change::Closed(_), None) => {}
            }
        }
        if !changes.is_empty() {
            self.config.network.listeners_changed();
        }
    }

    fn send_sockets(&self, port: u16) {
        if let Some(current) = &self.current {
            current.send(Message::Listen { port }, self.ports.sockets(port));
        }
    }

    fn send_chart_log(&mut self) {
        let wanted = self.view.borrow().access_log.clone();
        let is_due = self.is_up_to_date && self.chart_log.as_ref() != Some(&wanted);
        let Some(current) = self.current.as_ref().filter(|_| is_due) else { return };
        let path =
            if is_log_file(&wanted) { PathBuf::from(&wanted) } else { self.config.agent_dir.join("logs/traefik.log") };
        let files = (!wanted.is_empty()).then(|| crate::process::access_log::open(&path)).transpose();
        let fault = files.as_ref().err().map(|error| {
            let what = format!("the access log {path:?} of the HelmChartConfig traefik cannot be opened: {error}");
            Finding::new(what, "make it a regular file in a writable directory, and restart")
        });
        self.config.findings.set(CHART_LOG_FINDING, fault);
        current.send(Message::ChartLog, files.ok().flatten().map(|it| it.into_descriptors()).unwrap_or_default());
        self.chart_log = Some(wanted);
    }

    fn set_report(&self, report: Option<&NodeReport>) {
        let wanted = report.map_or(Wanted::Absent, |report| Wanted::Present(report.to_json()));
        if self.report.send_if_modified(|known| std::mem::replace(known, wanted) != *known) {
            let ports = report.iter().flat_map(|report| &report.ports);
            let served: Vec<u16> = ports.filter(|(_, refusal)| refusal.is_none()).map(|(port, _)| *port).collect();
            coracle_network::diagnosis::publish_ingress(&self.config.agent_dir, &served);
        }
    }

    fn set_current(&mut self, worker: Option<Worker>) -> Option<Worker> {
        self.config.metrics.set_source(worker.as_ref().map(Worker::commands));
        self.since = Instant::now();
        self.chart_log = None;
        std::mem::replace(&mut self.current, worker)
    }

    async fn start(&mut self) {
        if self.current.is_none() && self.failures == 0 {
            self.since = Instant::now();
        }
        let settings = self.settings();
        let started = async {
            let generation = self.directory.launch(settings, self.config.memory).await?;
            Worker::connect(&self.config, &self.directory, &self.credential, generation).await
        };
        match started.await {
            Ok((worker, _)) => self.next = Some(worker),
            Err(error) => self.failed(&format!("cannot start: {error}"), true),
        }
    }

    /// Gives the sockets to the successor.
    fn promote(&mut self) {
        let Some(next) = self.next.take() else { return };
        if let Err(error) = self.directory.record(next.generation(), &directory::fingerprint(&self.settings())) {
            tracing::warn!(%error, "failed to record the ingress proxy; a restart will interrupt it");
        }
        let previous = self.set_current(Some(next));
        self.is_up_to_date = true;
        self.send_chart_log();
        self.ports.open().into_iter().for_each(|port| self.send_sockets(port));
        tracing::info!(replaces = previous.is_some(), "started the ingress proxy");
        if let Some(previous) = previous {
            previous.retire();
        }
    }

    fn failed(&mut self, reason: &str, is_lasting: bool) {
        self.failures = self.failures.saturating_add(1);
        self.start_at = Instant::now() + self.backoff.delay();
        if is_lasting || self.failures >= EXITS_REPORTED {
            let remedy = "see this node's log; to run without the proxy, use --disable ingress";
            self.config
                .findings
                .set(PROCESS_FINDING, Some(Finding::new(format!("the ingress proxy {reason}"), remedy)));
        } else {
            tracing::warn!(reason, "restarting the ingress proxy");
        }
    }

    fn forget_failures(&mut self) {
        self.failures = 0;
        self.backoff.reset();
        self.config.findings.set(PROCESS_FINDING, None);
    }

    fn stop(&mut self) {
        let changes = self.ports.close_all();
        self.apply(changes);
        for worker in [self.set_current(None), self.next.take()].into_iter().flatten() {
            tracing::info!("stopping the ingress proxy");
            worker.retire();
        }
        self.pods = None;
        if !self.config.halt.is_cancelled() {
            relay::forget(&self.config);
        }
        self.forget_failures();
        for key in [report::FINDING, ACCESS_LOG_FINDING, CHART_LOG_FINDING, relay::FEED_FINDING] {
            self.config.findings.set(key, None);
        }
        self.set_report(None);
    }
}
