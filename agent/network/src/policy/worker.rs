//! The thread that keeps the policy table equal to the plan.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::client::watch::Event;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::quarantine;
use coracle_common::findings::{Code, Finding};
use coracle_host::events::Recorder;
use coracle_tasks::Task;
use tokio::sync::mpsc::Sender;

use super::directory::{Change, LocalPod};
use super::drops::{self, Drops};
use super::kernel::Kernel;
use super::objects::{Objects, Source};
use super::overruns::Overruns;
use super::plan::plan;
use crate::feed::Relist;
use crate::ingress::Sources;
use crate::ipam::Attachment;
use crate::mailbox::{Inbox, Mailbox, Nothing, mailbox};
use crate::netlink::NetlinkError;
use crate::proxy::model::Key;
use crate::{NFTABLES_REMEDY, NetworkConfig, nft, routing};

/// Inputs that are queued already share a transaction, for at most so long.
const BATCH_MAX: Duration = Duration::from_millis(25);
/// First and longest delay after the kernel refused the table.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));
/// Connections of released addresses are deleted at most so often, because that reads all connections of the node.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// What the thread receives.
#[derive(Debug, Clone)]
pub enum Input {
    /// From a watch.
    Event(Source, Event),
    /// A pod is about to get its link.
    Attach(Box<Attachment>),
    /// The link of the pod with this uid is gone.
    Detach(String),
    /// The addresses of the ingress proxies have changed.
    Proxies(Sources),
    /// CNI plug-ins have taken over the pods.
    Cni,
    /// Takes the events about policies.
    Recorder(Recorder),
    /// Replies when all earlier inputs are in the kernel, or with the reason why they are not.
    Barrier(Sender<Result<(), String>>),
    /// Requests the connections that were dropped.
    Drops(std::sync::mpsc::Sender<Drops>),
    /// Another program changed the table.
    Disturbed,
    /// Use no guard table, as on kernels before 5.12.
    #[cfg(test)]
    Unprotected,
    /// Have the kernel refuse the rules that note drops.
    #[cfg(test)]
    RefusedLogs,
}

/// Starts the thread, in the network namespace of the calling one; it ends when the mailbox is dropped.
pub fn start(config: &NetworkConfig, attached: &[Attachment], relist: Relist) -> io::Result<Mailbox<Input>> {
    let (sender, inbox) = mailbox();
    let mut worker = Worker {
        config: config.clone(),
        objects: Objects::load(config, attached),
        kernel: Kernel::open(crate::names::policy_table(&config.instance_id))?,
        is_current: false,
        assigned: BTreeSet::new(),
        swept: Instant::now(),
        barriers: Vec::new(),
        failures: None,
        overruns: Overruns::default(),
        inherits: attached.iter().any(|pod| pod.netns.exists()),
    };
    worker.kernel.logs = Some(drops::logs(config));
    nft::report_changes(&worker.kernel.table, sender.informer(), Input::Disturbed)?;
    std::thread::Builder::new().name("network-policy".into()).spawn(move || {
        Task::NetworkPolicy.run_blocking("", &mut |is_restart| {
            if is_restart {
                worker.objects.directory.track(BTreeMap::new());
                worker.take(Input::Disturbed);
                relist.request();
            }
            worker.run(&inbox);
        })
    })?;
    Ok(sender)
}

struct Worker {
    config: NetworkConfig,
    objects: Objects,
    kernel: Kernel,
    overruns: Overruns,
    /// The kernel holds the last plan.
    is_current: bool,
    /// Addresses of pods that wait for their link.
    assigned: BTreeSet<IpAddr>,
    /// When connections were last deleted.
    swept: Instant,
    barriers: Vec<Sender<Result<(), String>>>,
    /// Failed attempts since the last success; none before the first attempt.
    failures: Option<u32>,
    /// The members in the table were current when the last process ended. After a boot they come from a saved ruleset, and their
    /// addresses may belong to other pods.
    inherits: bool,
}

impl Worker {
    fn run(&mut self, inbox: &Inbox<Input>) {
        let mut backoff = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
        loop {
            let what = "the cached copy of a NetworkPolicy is damaged, so no pod starts until a server responds";
            let damage = self.objects.is_damaged().then(|| Finding::new(what, "restore the connection to the servers"));
            self.config.findings.set(Code::NetworkPolicyCacheDamaged, damage);
            let mut timeout = None;
            // A list takes effect as a whole, unless a pod waits or the table is damaged.
            let can_wait = self.objects.is_listing && self.is_current && self.barriers.is_empty();
            // Until all policies are known a table from before the restart stays as it is.
            if self.objects.has_policies && !can_wait {
                let outcome = self.sync().map_err(|error| explain(&error));
                self.report(outcome.as_ref().err());
                self.overruns.report(&self.objects.policies, &self.config.findings);
                if outcome.is_err() {
                    timeout = Some(backoff.delay());
                } else {
                    backoff.reset();
                    timeout = (!self.objects.directory.released.is_empty()).then_some(SWEEP_INTERVAL);
                    timeout = timeout.or(self.objects.is_unsaved.then_some(RETRY_DELAY.1));
                }
                // Without policies there is nothing to enforce.
                let outcome = if self.objects.policies.is_empty() { Ok(()) } else { outcome };
                self.barriers.drain(..).for_each(|barrier| drop(barrier.try_send(outcome.clone())));
            }
            match inbox.receive(timeout) {
                Ok(input) => self.take(input),
                Err(Nothing::Yet) => {}
                Err(Nothing::Ever) => return,
            }
            if !inbox.coalesce(Duration::ZERO, BATCH_MAX, |input| self.take(input)) {
                return;
            }
        }
    }

    /// From the second failure on, pods that a policy selects are cut off, so that none stays open.
    fn report(&mut self, error: Option<&String>) {
        let failures = error.map_or(0, |_| self.failures.unwrap_or_default().saturating_add(1));
        if self.failures.replace(failures) == Some(0) && failures == 0 || failures == 1 {
            return;
        }
        let Objects { policies, directory, .. } = &self.objects;
        let is_selected = |local: &&LocalPod| {
            let first = Key { namespace: local.key.namespace.clone(), name: String::new() };
            let mut own = policies.range(first..).take_while(|(key, _)| key.namespace == local.key.namespace);
            error.is_some() && own.any(|(_, policy)| policy.selector.matches(&local.pod.labels))
        };
        let pods = directory.local().filter(is_selected);
        let quarantined =
            routing::quarantine(pods.flat_map(|local| local.pod.ips.iter().map(|ip| (&*local.link, *ip))));
        if let Err(error) = &quarantined {
            tracing::error!(error = explain(error), "failed to update the routing rules that isolate pods");
        }
        let finding = error.map(|error| {
            let effect = match (policies.is_empty(), quarantined.is_ok()) {
                (true, _) => "no policy could be enforced",
                (false, true) => "no pod can start, and running pods selected by a policy are isolated",
                (false, false) => "no pod can start, and running pods keep their previous rules",
            };
            let what = format!("the kernel rejected the nftables table for NetworkPolicies, so {effect}: {error}");
            let remedy = format!("{NFTABLES_REMEDY}. To run without policies: --disable network-policy");
            Finding { blocking: !policies.is_empty(), ..Finding::new(what, remedy) }
        });
        self.config.findings.set(Code::NetworkPolicyRejected, finding);
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Event(source, event) => self.objects.take(source, event),
            Input::Attach(attachment) => {
                if self.objects.directory.attach(&attachment) {
                    self.assigned.extend(attachment.ips);
                }
            }
            Input::Detach(uid) => self.objects.directory.detach(&uid),
            Input::Proxies(sources) => self.objects.directory.set_proxies(sources),
            Input::Cni => self.objects.directory.set_cni(),
            Input::Recorder(recorder) => self.overruns.recorder = Some(recorder),
            Input::Barrier(reply) => {
                self.barriers.retain(|waiting| !waiting.is_closed());
                self.barriers.push(reply);
            }
            Input::Drops(reply) => match drops::read(&mut self.kernel, &self.objects) {
                Ok(found) => drop(reply.send(found)),
                Err(error) => tracing::debug!(error = explain(&error), "failed to read the dropped connections"),
            },
            Input::Disturbed => (self.kernel.applied, self.is_current, self.inherits) = (None, false, false),
            #[cfg(test)]
            Input::Unprotected => self.kernel.wants_guard = false,
            #[cfg(test)]
            Input::RefusedLogs => self.kernel.logs.iter_mut().for_each(|logs| logs.sets.clear()),
        }
    }

    fn sync(&mut self) -> Result<(), NetlinkError> {
        self.objects.save();
        let change = self.objects.refresh();
        let was_current = std::mem::take(&mut self.is_current);
        if self.objects.policies.is_empty() {
            self.objects.directory.track(BTreeMap::new());
            self.objects.directory.released.clear();
            self.assigned.clear();
            self.overruns.namespaces.clear();
            drop(quarantine::Reports(super::plan::COMPONENT));
            if !was_current || self.kernel.applied.is_some() {
                self.kernel.delete()?;
            }
        } else if change == Change::Rules || !was_current {
            self.apply()?;
        } else if change == Change::Members {
            self.kernel.update_members(self.objects.directory.groups())?;
        }
        self.is_current = true;
        self.sweep()
    }

    fn apply(&mut self) -> Result<(), NetlinkError> {
        let Objects { policies, directory, has_pods, .. } = &mut self.objects;
        let (ruleset, over_budget) = plan(&self.config, policies, directory, &mut |group| {
            if *has_pods || !self.inherits { Vec::new() } else { self.kernel.members(group) }
        });
        self.overruns.namespaces = over_budget;
        directory.track(ruleset.groups.clone());
        self.kernel.apply(ruleset)
    }

    fn sweep(&mut self) -> Result<(), NetlinkError> {
        let released = &mut self.objects.directory.released;
        if self.assigned.is_empty() && (released.is_empty() || self.swept.elapsed() < SWEEP_INTERVAL) {
            return Ok(());
        }
        self.assigned.append(released);
        self.kernel.forget_connections(&self.assigned)?;
        self.assigned.clear();
        self.swept = Instant::now();
        Ok(())
    }
}
