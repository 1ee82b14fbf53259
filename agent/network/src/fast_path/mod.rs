//! Busy TCP connections between IPv4 addresses of pods skip the node's netfilter hooks and route lookups.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `program` | the eBPF program that samples and forwards packets, and its maps |
//! | `host` | what the ordinary path would do with a connection, and whether it may be skipped |
//! | `worker` | the thread that attaches the program, admits connections and checks them |
//!
//! The thread `fast-path` exists only while the links of pods are busy. [`Trigger`] starts it.
//!
//! # Why it is safe
//! - The ordinary path sets up every connection, so Services and policies decide as always. Our own rules accept every later packet
//!   between pods. While those packets would pass a [`Filter`] of another program, no connection is admitted.
//! - An entry of the program is a copy of what conntrack and the routes would do. The worker derives it again every second, and
//!   removes it if it differs. A lease stops the program when the worker stalls.
//! - Any packet can take the ordinary path at any time, so it needs no step to leave the fast one. The end of the process detaches
//!   the program, and nothing remains for a rollback or an uninstall.
//! - That holds because conntrack keeps the connection, and has been set to accept segments outside of the window that it last saw.
//!   It does not follow such segments, so the state that it had then must not shorten the timeout or reject a later reset.
//!   The worker clears that state within 50 ms. If the process ends sooner, the connection expires after five idle minutes.

mod host;
mod program;
mod worker;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use coracle_apimachinery::error_chain::explain;
use coracle_common::findings::{Code, Finding, Findings, Severity};
use coracle_tasks::Task;
use ipnet::{IpNet, Ipv4Net};

use crate::NetworkConfig;
use crate::mailbox::Informer;
use crate::netlink::NetlinkError;
use crate::repair::Input;

/// A node or a link is busy from so many packets a second.
const BUSY_RATE: u64 = 1000;
/// The node's rate is measured over at least this time.
const MEASURING_TIME: Duration = Duration::from_secs(1);
/// The pause after a failure, as on a kernel without tcx. An idle node checks its finding again after the same time.
const RETRY_DELAY: Duration = Duration::from_secs(600);

/// What the fast path needs to know of the node.
#[derive(Debug, Clone)]
struct Settings {
    pods: Ipv4Net,
    services: Vec<IpNet>,
    /// How the names of our nftables tables begin.
    table: String,
}

/// What the packets of the fast path would skip. What cannot be read counts as present.
#[derive(Debug, thiserror::Error)]
enum Filter {
    #[error("another program has firewall rules for forwarded packets")]
    Rules,
    #[error("the node has an IPsec policy, or a default IPsec policy that blocks")]
    Ipsec,
    #[error("the machine has a netfilter program in eBPF for forwarded packets")]
    Program,
    #[error("the node cannot tell whether it has IPsec policies")]
    UnknownIpsec(#[source] NetlinkError),
    #[error("the node cannot tell whether it has netfilter programs in eBPF")]
    UnknownPrograms(#[source] std::io::Error),
}

/// Why all traffic takes the ordinary path.
#[derive(Debug, thiserror::Error)]
enum Unavailable {
    #[error(transparent)]
    Filtered(#[from] Filter),
    #[error("the kernel refuses the eBPF program")]
    Kernel(#[source] std::io::Error),
    #[error("a request to the kernel failed")]
    Request(#[from] NetlinkError),
}

impl Unavailable {
    fn finding(&self) -> Finding {
        let remedy = match self {
            Self::Filtered(Filter::UnknownIpsec(_)) => "run `modprobe xfrm_user`, and allow Coracle netlink sockets",
            Self::Filtered(Filter::UnknownPrograms(_)) => "allow Coracle the system call bpf with CAP_SYS_ADMIN",
            Self::Filtered(_) => "none is needed, because the traffic must pass that filter",
            Self::Kernel(_) => "use Linux 6.6 or later, and allow Coracle the system call bpf",
            Self::Request(_) => "wait, because the node tries again every 10 minutes",
        };
        let what = format!("busy connections of pods do not take the fast path: {}", explain(self));
        let remedy = format!("{remedy}; this advice ends if you turn off the switch `fast-path`");
        Finding::new(what, remedy).with_severity(Severity::Advice)
    }
}

/// Whether the cluster allows the fast path. It is off until the node has read that. Clones share the value.
#[derive(Clone, Default)]
pub(crate) struct Switch(Arc<AtomicBool>);

impl Switch {
    pub(crate) fn set(&self, is_on: bool) {
        self.0.store(is_on, Ordering::Relaxed);
    }

    fn is_on(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Starts the worker when the node forwards many packets.
pub(crate) struct Trigger {
    /// `None` in a cluster without IPv4.
    settings: Option<Settings>,
    owner: Informer<Input>,
    switch: Switch,
    /// The thread returns `None` after a panic.
    worker: Option<JoinHandle<Option<Result<(), Unavailable>>>>,
    findings: Findings,
    /// When the latest worker has found the fast path unavailable.
    refused: Option<Instant>,
    paused_until: Instant,
    forwarded: u64,
    measured: Instant,
}

impl Trigger {
    /// The worker ends with `owner`. The calling thread must be in the node's namespace.
    pub(crate) fn new(config: &NetworkConfig, owner: Informer<Input>, switch: Switch) -> Self {
        let settings = config.cluster_cidrs.iter().find_map(|range| {
            let IpNet::V4(pods) = *range else { return None };
            Some(Settings {
                pods,
                services: config.service_cidrs.clone(),
                table: crate::names::table(&config.instance_id),
            })
        });
        let now = Instant::now();
        Self {
            settings,
            owner,
            switch,
            worker: None,
            findings: config.findings.clone(),
            refused: None,
            paused_until: now,
            forwarded: forwarded_packets(),
            measured: now,
        }
    }

    /// A thread in the node's namespace that wakes anyway calls this, so an idle node needs no timer.
    pub(crate) fn poll(&mut self) {
        let elapsed = self.measured.elapsed();
        if elapsed < MEASURING_TIME {
            return;
        }
        self.measured = Instant::now();
        let before = std::mem::replace(&mut self.forwarded, forwarded_packets());
        if let Some(ended) = self.worker.take_if(|worker| worker.is_finished()) {
            self.note_end(ended.join().ok().flatten());
        }
        // A worker that is refused ends at once, so one that still runs has succeeded.
        if self.worker.is_some() || !self.switch.is_on() {
            return self.report(None);
        }
        let is_stale = self.refused.is_some_and(|at| at.elapsed() >= RETRY_DELAY);
        if self.measured < self.paused_until || !(is_stale || is_busy(before, self.forwarded, elapsed)) {
            return;
        }
        let Some(settings) = self.settings.clone() else { return };
        let owner = self.owner.clone();
        let switch = self.switch.clone();
        let is_wanted = move || owner.has_receiver() && switch.is_on();
        let work = move || Task::HostNetwork.contain(&"fast-path", || worker::run(settings, &is_wanted));
        self.worker = std::thread::Builder::new().name("fast-path".into()).spawn(work).ok();
    }

    fn note_end(&mut self, outcome: Option<Result<(), Unavailable>>) {
        if !matches!(outcome, Some(Ok(()) | Err(Unavailable::Filtered(_)))) {
            self.paused_until = Instant::now() + RETRY_DELAY;
        }
        self.report(outcome.and_then(Result::err));
    }

    fn report(&mut self, reason: Option<Unavailable>) {
        self.refused = reason.is_some().then(Instant::now);
        self.findings.set(Code::FastPathUnavailable, reason.as_ref().map(Unavailable::finding));
    }
}

/// Whether a counter of packets has grown that fast.
fn is_busy(before: u64, now: u64, elapsed: Duration) -> bool {
    now.saturating_sub(before) as f64 > BUSY_RATE as f64 * elapsed.as_secs_f64()
}

/// How many IPv4 packets the ordinary path has forwarded in the namespace of the calling thread.
pub(crate) fn forwarded_packets() -> u64 {
    let table = std::fs::read_to_string("/proc/thread-self/net/snmp").unwrap_or_default();
    let (names, values) = table.split_once('\n').unwrap_or_default();
    let counter = names.split(' ').zip(values.split(' ')).find(|(name, _)| *name == "ForwDatagrams");
    counter.and_then(|(_, value)| value.parse().ok()).unwrap_or_default()
}
