//! Keeps the Node object and its lease current: registration, a lease every ten seconds, status when the API does not
//! hold what is so (it has changed, or others have written over it) or every five minutes.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use coracle_apimachinery::client::{ApiError, Backoff, Client, Exchange, PREFER_GZIP, PatchKind};
use coracle_apimachinery::conditions::is_true;
use coracle_apimachinery::metered;
use coracle_apimachinery::metrics::DNS_METRICS_ANNOTATION;
use coracle_apimachinery::migration::PENDING;
use coracle_common::findings::{self, Code, Finding};
use coracle_host::events::EventType;
use http::{HeaderValue, header};
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::{Node, NodeStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference};
use k8s_openapi::jiff::Timestamp;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::address::NodeAddresses;
use super::reserves::SwapBehavior;
use super::{Machine, cloud};
use crate::context::Context;
use crate::lifecycle::observed::api_time;

const LEASE_PERIOD: Duration = Duration::from_secs(10);
/// A renewal whose response waits behind data is given up in time for the next one.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(25);
const LATE_RENEWAL: Duration = Duration::from_secs(2);
const LEASE_SECONDS: i32 = 40;
const STATUS_PERIOD: Duration = Duration::from_secs(300);
const METERED_STATUS_PERIOD: Duration = Duration::from_secs(3600);
/// Intervals at which the runtime is polled while the node is not ready.
const INITIAL_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Conditions whose changes are recorded as events, with the reasons for "False" and "True".
const RECORDED: [(&str, [&str; 2]); 4] = [
    ("MemoryPressure", ["NodeHasSufficientMemory", "NodeHasInsufficientMemory"]),
    ("DiskPressure", ["NodeHasNoDiskPressure", "NodeHasDiskPressure"]),
    ("PIDPressure", ["NodeHasSufficientPID", "NodeHasInsufficientPID"]),
    ("Ready", ["NodeNotReady", "NodeReady"]),
];

/// The node's task.
pub struct NodeSync {
    context: Arc<Context>,
    /// It accepts gzip, because the whole Node arrives several times after an outage.
    compressing: Client,
    machine: Machine,
    /// Addresses of the node.
    addresses: NodeAddresses,
    uid: String,
    /// As the API had it after the last request.
    status: NodeStatus,
    written_at: Option<Instant>,
    lease_at: Option<Instant>,
    /// The last renewal has announced a longer period.
    has_announced_delay: bool,
    /// The Node of the last turn, unless there is a reason to read it again.
    held: Option<Box<Node>>,
    /// Reports changes of the Node. They start no turn, so that two writers that disagree cannot cause a busy loop.
    changes: watch::Receiver<()>,
}

impl NodeSync {
    /// A node that is not registered yet.
    pub fn new(
        context: Arc<Context>,
        machine: Machine,
        addresses: NodeAddresses,
        changes: watch::Receiver<()>,
    ) -> Self {
        let compressing = context.api.clone().with_layer(|mut request, send| -> Exchange {
            request.headers_mut().insert(header::ACCEPT_ENCODING, HeaderValue::from_static(PREFER_GZIP));
            send(request)
        });
        Self {
            context,
            compressing,
            machine,
            addresses,
            uid: String::new(),
            status: NodeStatus::default(),
            written_at: None,
            lease_at: None,
            has_announced_delay: false,
            held: None,
            changes,
        }
    }

    /// Runs until the agent stops.
    pub async fn run(mut self, shutdown: CancellationToken) {
        let work = async {
            let mut retry = Backoff::new(Duration::from_millis(50), Duration::from_secs(10));
            while let Err(error) = self.register().await {
                self.report_registration(Some(&error));
                tokio::time::sleep(retry.delay()).await;
            }
            self.report_registration(None);
            self.record("Starting", "Starting kubelet.");
            let runtime = self.context.runtime.status().await.unwrap_or_default();
            if let Some(reason) = runtime.no_user_namespaces {
                let message = format!("Pods with hostUsers false cannot run on this node: {reason}");
                self.record("UserNamespacesNotSupported", &message);
            }
            retry.reset();
            let (mut pressure, mut addresses) = (self.context.pressure.subscribe(), self.addresses.changes());
            let mut volumes = self.context.volumes.csi.changes();
            let mut devices = self.context.devices.changes();
            let mut findings = self.context.config.findings.changes();
            let ports = &self.context.config.metrics_ports;
            let (mut kubelet_port, mut dns_port) = (ports.kubelet.subscribe(), ports.dns.subscribe());
            let mut not_ready = Backoff::new(INITIAL_POLL_INTERVAL, MAX_POLL_INTERVAL);
            loop {
                let wait = match self.turn().await {
                    Ok(()) if is_true(&self.status.conditions, "Ready") => {
                        retry.reset();
                        not_ready.reset();
                        self.until_renewal()
                    }
                    Ok(()) => not_ready.delay(),
                    Err(error) if error.is_not_found() => {
                        // Somebody deleted the node: come back.
                        self.written_at = None;
                        let registered = self.register().await;
                        self.report_registration(registered.err().as_ref());
                        retry.delay()
                    }
                    Err(error) => {
                        tracing::debug!(%error, "failed to update the node status");
                        retry.delay()
                    }
                };
                tokio::select! {
                    () = tokio::time::sleep(wait) => continue,
                    _ = pressure.changed() => {}
                    _ = volumes.changed() => {}
                    _ = devices.changed() => {}
                    _ = findings.changed() => {}
                    _ = kubelet_port.changed() => {}
                    _ = dns_port.changed() => {}
                    // Without anybody who follows them they stay as they are.
                    Ok(()) = addresses.changed() => {}
                }
                // The watch may not have reported what the last turn wrote.
                self.held = None;
            }
        };
        tokio::select! {
            () = work => {}
            () = shutdown.cancelled() => {}
        }
    }

    /// A refusal does not heal by a retry; a server that is starting does.
    fn report_registration(&self, error: Option<&ApiError>) {
        tracing::debug!(?error, "node registration attempt finished");
        let refusal = error.filter(|error| matches!(error.code(), Some(400 | 403 | 422))).map(|error| {
            let remedy =
                "correct --node-name, --node-label or --node-taint, or the admission rule named in the message";
            Finding::blocking(format!("the node cannot register: {error}"), remedy)
        });
        self.context.config.findings.set(Code::NodeRegistrationRefused, refusal);
    }

    /// The time that a slow turn has taken is part of the period. A metered node takes turns between its renewals too.
    fn until_renewal(&self) -> Duration {
        match self.lease_at {
            Some(at) if !self.context.fence.is_renewing() => {
                self.lease_period().saturating_sub(at.elapsed()).min(LEASE_PERIOD)
            }
            _ => LEASE_PERIOD,
        }
    }

    fn lease_period(&self) -> Duration {
        if self.has_announced_delay { LEASE_PERIOD + metered::RENEWAL_DELAY } else { LEASE_PERIOD }
    }

    fn path(&self) -> String {
        format!("/api/v1/nodes/{}", self.context.config.node_name)
    }

    async fn wanted(&self) -> Node {
        let runtime = self.context.runtime.status().await.map_err(|error| error.to_string());
        let images = self.context.images.list().await.unwrap_or_default();
        let is_pending = self.addresses.is_pending();
        let ips = self.addresses.now();
        let mut node = super::node(&super::Input {
            config: &self.context.config,
            machine: &self.machine,
            ips: &ips,
            runtime,
            pressure: *self.context.pressure.borrow(),
            images: &images,
            old: Some(&self.status),
            now: api_time(SystemTime::now()),
        });
        if is_pending {
            // The Node keeps the addresses that it has.
            node.status.get_or_insert_default().addresses = None;
        }
        node.status.get_or_insert_default().volumes_in_use = Some(self.context.volumes.csi.in_use());
        self.context.devices.advertise(&self.status, node.status.get_or_insert_default());
        node
    }

    /// Creates the Node, or takes over the one of a former start: labels of the command line are set again.
    async fn register(&mut self) -> Result<(), ApiError> {
        let wanted = self.wanted().await;
        let existing: Node = match self.context.api.create("/api/v1/nodes", &wanted).await {
            Ok(node) => node,
            Err(error) if error.is_already_exists() => {
                let existing: Node = self.context.api.get(&self.path()).await?;
                let current = existing.metadata.labels.clone().unwrap_or_default();
                let labels = super::labels_to_set(&self.context.config, &current);
                let has_labels = labels.iter().all(|(key, value)| current.get(key) == Some(value));
                let provided_ip = cloud::provided_ip_of(&wanted);
                if !has_labels || provided_ip != cloud::provided_ip_of(&existing) {
                    let body =
                        json!({"metadata": {"labels": labels, "annotations": {cloud::PROVIDED_IP: provided_ip}}});
                    let _: IgnoredAny = self.context.api.patch(&self.path(), PatchKind::Strategic, &body).await?;
                }
                existing
            }
            Err(error) => return Err(error),
        };
        self.uid = existing.metadata.uid.unwrap_or_default();
        self.status = existing.status.unwrap_or_default();
        self.held = None;
        self.written_at = None;
        Ok(())
    }

    async fn turn(&mut self) -> Result<(), ApiError> {
        let now = Instant::now();
        let period = self.lease_period();
        let is_due = self.lease_at.is_none_or(|at| now - at + Duration::from_secs(1) >= period);
        if is_due && !self.context.fence.is_renewing() {
            tokio::time::timeout(RENEWAL_TIMEOUT, self.renew()).await.unwrap_or(Ok(()))?;
            // The leader may have set the conditions to Unknown meanwhile, and the watch may be slow to return.
            if self.lease_at.is_none_or(|at| at.elapsed() > period + LATE_RENEWAL) {
                self.held = None;
            }
            self.lease_at = Some(now);
        }
        // They begin only now, because two renewals at once conflict with each other.
        let renewals = Box::pin(keep_renewing(self.context.clone()));
        tokio::select! {
            outcome = self.report(now) => outcome,
            never = renewals => match never {},
        }
    }

    async fn read(&mut self) -> Result<Box<Node>, ApiError> {
        let has_changed = self.changes.borrow_and_update().has_changed();
        match self.held.take() {
            Some(held) if !has_changed => Ok(held),
            _ => self.compressing.get::<Node>(&self.path()).await.map(Box::new),
        }
    }

    async fn report(&mut self, now: Instant) -> Result<(), ApiError> {
        let held = self.read().await?;
        self.uid = held.metadata.uid.clone().unwrap_or_default();
        self.context.volumes.csi.set_node_uid(&self.uid);
        self.status = held.status.clone().unwrap_or_default();
        self.read_swap();
        let mut wanted = self.wanted().await.status.unwrap_or_default();
        cloud::leave_addresses(&self.context.config, &held, &mut wanted);
        let is_metered = self.context.config.metering.is_some();
        let period = if is_metered { METERED_STATUS_PERIOD } else { STATUS_PERIOD };
        let due = self.written_at.is_none_or(|at| now - at >= period);
        let mut refusal = None;
        let is_outdated = due || !super::says(&self.status, &wanted);
        if is_outdated {
            match self.write(wanted).await {
                Ok(()) => self.written_at = Some(now),
                Err(error) if error.code() == Some(403) => refusal = Some(error),
                Err(error) => return Err(error),
            }
        }
        let found = &self.context.config.findings;
        let remedy = "correct --node-ip or --node-external-ip, or the admission rule named in the message";
        let finding = |error: &ApiError| Finding::new(format!("the node cannot report its status: {error}"), remedy);
        found.set(Code::NodeStatus, refusal.as_ref().map(finding));
        found.set(Code::CloudProvider, cloud::finding(&self.context.config, &held));
        found.set_node_ready(is_true(&self.status.conditions, "Ready"));
        findings::publish(&self.compressing, &self.path(), found, Some(&*held)).await?;
        let is_open = *self.context.config.metrics_ports.dns.borrow();
        let annotations = held.metadata.annotations.clone().unwrap_or_default();
        // After the lease and the status: a node that has left k3s is monitored like any other.
        if is_open != annotations.contains_key(DNS_METRICS_ANNOTATION)
            || is_metered != annotations.contains_key(metered::ANNOTATION)
            || annotations.contains_key(PENDING)
        {
            let annotations = json!({
                DNS_METRICS_ANNOTATION: is_open.then_some("true"),
                metered::ANNOTATION: is_metered.then_some("true"),
                PENDING: null,
            });
            let body = json!({"metadata": {"annotations": annotations}});
            self.context.api.patch_minimal(&self.path(), PatchKind::Merge, &body).await?;
        } else if !is_outdated && is_true(&self.status.conditions, "Ready") {
            self.held = Some(held);
        }
        refusal.map_or(Ok(()), Err)
    }

    /// Swap can be turned on and off at any time.
    fn read_swap(&mut self) {
        self.machine.swap = coracle_runtime::swap::capacity();
        let config = &self.context.config;
        let is_missing = config.reserves.swap_behavior == SwapBehavior::LimitedSwap && self.machine.swap == 0;
        let finding = is_missing.then(|| {
            Finding::new(
                "--memory-swap is LimitedSwap, but the machine has no swap",
                "turn on a swap file or zram and restart the pods that should use it, or remove the setting",
            )
        });
        config.findings.set_for(Code::MemoryQos, "swap", finding);
    }

    async fn write(&mut self, wanted: NodeStatus) -> Result<(), ApiError> {
        let mut body = serde_json::to_value(&wanted).map_err(ApiError::Json)?;
        if let Value::Object(status) = &mut body
            && let Some(Value::Array(addresses)) = status.get_mut("addresses")
        {
            // Addresses are merged by type, of which there can be several.
            addresses.push(json!({"$patch": "replace"}));
        }
        if wanted.node_info.as_ref().is_some_and(|info| info.swap.is_none()) {
            body["nodeInfo"]["swap"] = Value::Null;
        }
        for name in super::withdrawn(&self.status) {
            body["allocatable"][name] = Value::Null;
        }
        let path = format!("{}/status", self.path());
        self.context.api.patch_minimal(&path, PatchKind::Strategic, &json!({"status": body})).await?;
        let before = std::mem::replace(&mut self.status, wanted);
        for (kind, reasons) in RECORDED {
            let [was, is] = [&before, &self.status].map(|status| is_true(&status.conditions, kind));
            if was == is {
                continue;
            }
            let reason = reasons[usize::from(is)];
            if is == (kind == "Ready") {
                tracing::info!(node = self.context.config.node_name, reason, "node condition changed");
            } else {
                tracing::warn!(node = self.context.config.node_name, reason, "node condition changed");
            }
            self.record(reason, &format!("Node {} status is now: {reason}", self.context.config.node_name));
        }
        Ok(())
    }

    fn record(&self, reason: &'static str, message: &str) {
        self.context.recorder.node(&self.context.config.node_name, EventType::Normal, reason, message);
    }

    async fn renew(&mut self) -> Result<(), ApiError> {
        let name = &self.context.config.node_name;
        let collection = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
        let renewed = super::lease::renew(&self.context).await;
        self.has_announced_delay = self.context.config.metering.is_some() && renewed.is_ok();
        match renewed {
            Err(error) if error.is_not_found() => {}
            other => return other,
        }
        let lease = Lease {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                namespace: Some("kube-node-lease".to_owned()),
                owner_references: Some(vec![OwnerReference {
                    api_version: "v1".to_owned(),
                    kind: "Node".to_owned(),
                    name: name.clone(),
                    uid: self.uid.clone(),
                    ..OwnerReference::default()
                }]),
                ..ObjectMeta::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(name.clone()),
                lease_duration_seconds: Some(LEASE_SECONDS),
                renew_time: Some(MicroTime(Timestamp::now())),
                ..LeaseSpec::default()
            }),
        };
        let _: IgnoredAny = self.context.api.create(collection, &lease).await?;
        Ok(())
    }
}

/// Renews the lease during a turn whose requests wait behind data, or for a slow disk.
async fn keep_renewing(context: Arc<Context>) -> Infallible {
    let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + LEASE_PERIOD, LEASE_PERIOD);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if !context.fence.is_renewing()
            && let Ok(Err(error)) = tokio::time::timeout(RENEWAL_TIMEOUT, super::lease::renew(&context)).await
        {
            tracing::debug!(%error, "failed to renew the lease");
        }
    }
}
