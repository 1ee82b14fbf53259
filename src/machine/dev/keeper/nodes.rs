//! The state of each node, and what `cut`, `heal`, `kill` and `stop` do to it.

use std::fs;
use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_apimachinery::error_chain::explain;
use coracle_common::findings::{Code, Report};
use nix::sys::signal::Signal;
use tokio::sync::watch;

use super::STOP_TIMEOUT;
use super::forwarder::Target;
use crate::DevError;
use crate::cache::Cache;
use crate::cgroups::Cgroup;
use crate::control::{NodeState, NodeStatus};
use crate::error::Step;
use crate::folder::{Cluster, Record};
use crate::network::addresses;
use crate::network::switch::Switch;
use crate::node::Process;
use crate::spec::{Node, Role};

const REAP_POLL_INTERVAL: Duration = Duration::from_millis(2);
const REAP_TIMEOUT: Duration = Duration::from_secs(5);

enum Phase {
    /// The first server has not created the cluster yet.
    Waiting,
    Running(Process),
    /// It was sent SIGTERM.
    Stopping(Process),
    Killed,
    Exited,
}

struct Slot {
    node: Node,
    phase: Phase,
    is_cut: bool,
    /// What the server said last about its membership.
    is_removed: bool,
}

/// All nodes of the cluster.
pub(super) struct Nodes {
    cluster: Cluster,
    slots: Vec<Slot>,
    switch: Arc<Switch>,
    cache: Cache,
    variables: Vec<(String, String)>,
    /// The nodes that get connections, those that have been reachable for longest first.
    targets: watch::Sender<Vec<Target>>,
    stop_began: Option<Instant>,
}

impl Slot {
    fn process(&mut self) -> Option<&mut Process> {
        match &mut self.phase {
            Phase::Running(process) | Phase::Stopping(process) => Some(process),
            Phase::Waiting | Phase::Killed | Phase::Exited => None,
        }
    }

    fn is_alive(&self) -> bool {
        matches!(self.phase, Phase::Running(_) | Phase::Stopping(_))
    }
}

impl Nodes {
    pub fn new(
        cluster: &Cluster,
        record: &Record,
        switch: Arc<Switch>,
        variables: Vec<(String, String)>,
        targets: watch::Sender<Vec<Target>>,
    ) -> Result<Nodes, DevError> {
        fs::create_dir_all(cluster.nodes_dir()).step("create the folder of the nodes")?;
        let slot = |node| Slot { node, phase: Phase::Waiting, is_cut: false, is_removed: false };
        let slots = record.spec.nodes(cluster.name()).into_iter().map(slot).collect();
        let cache = Cache::open(&cluster.clusters())?;
        Ok(Nodes { cluster: cluster.clone(), slots, switch, cache, variables, targets, stop_began: None })
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.slots.iter().map(|slot| slot.node.name.as_str())
    }

    /// Whether nodes wait for a first server that may still come up.
    pub fn are_waiting(&self) -> bool {
        self.slots.first().is_some_and(Slot::is_alive)
            && self.slots.iter().any(|slot| matches!(slot.phase, Phase::Waiting))
    }

    pub fn have_stopped(&self) -> bool {
        self.stop_began.is_some_and(|began| began.elapsed() > STOP_TIMEOUT || !self.slots.iter().any(Slot::is_alive))
    }

    /// Reaps the nodes that have ended, and takes the next step of the start or the stop.
    pub fn advance(&mut self) -> Result<(), DevError> {
        for index in 0..self.slots.len() {
            if self.slots[index].process().is_some_and(Process::has_ended) {
                self.power_off(index, Phase::Exited)?;
            }
        }
        if let Some(began) = self.stop_began {
            self.continue_stop(began);
            return Ok(());
        }
        for index in 0..self.slots.len() {
            let Slot { node, phase, .. } = &self.slots[index];
            if matches!(phase, Phase::Waiting) && (node.is_first() || self.can_join(node)) {
                self.power_on(index)?;
            }
        }
        Ok(())
    }

    pub fn cut(&mut self, name: &str) -> Result<(), DevError> {
        let index = self.index_of(name)?;
        self.set_cut(index, true)
    }

    pub fn heal(&mut self, name: &str) -> Result<(), DevError> {
        let index = self.index_of(name)?;
        self.set_cut(index, false)?;
        if matches!(self.slots[index].phase, Phase::Killed | Phase::Exited) {
            self.slots[index].phase = Phase::Waiting;
        }
        self.advance()
    }

    pub fn kill(&mut self, name: &str) -> Result<(), DevError> {
        let index = self.index_of(name)?;
        self.power_off(index, Phase::Killed)
    }

    pub fn begin_stop(&mut self) {
        self.stop_began.get_or_insert_with(Instant::now);
    }

    /// The command that has ended the keeper removes the cgroups, and the kernel removes the links.
    pub fn kill_all(&mut self) {
        self.begin_stop();
        self.slots.iter_mut().filter_map(Slot::process).for_each(|process| process.signal(Signal::SIGKILL));
        for slot in &mut self.slots {
            reap(slot);
            slot.phase = Phase::Killed;
        }
    }

    /// A removed server keeps its port open and refuses every request, so it must get no connections.
    pub fn notice_removals(&mut self) {
        for slot in self.slots.iter_mut().filter(|slot| slot.node.role == Role::Server) {
            let root = self.cluster.node_root(&slot.node.name);
            if let Some(Report { findings, .. }) = slot.process().and_then(|process| process.report(&root)) {
                slot.is_removed = findings.iter().any(|finding| finding.code == Code::ServerRemoved);
            }
        }
        self.update_targets();
    }

    pub fn status(&self) -> Vec<NodeStatus> {
        self.slots.iter().map(|slot| self.status_of(slot)).collect()
    }

    fn status_of(&self, Slot { node, phase, is_cut, is_removed }: &Slot) -> NodeStatus {
        let (state, process) = match phase {
            Phase::Waiting => (NodeState::Waiting, None),
            Phase::Running(process) | Phase::Stopping(process) => (NodeState::NotReady, Some(process)),
            Phase::Killed => (NodeState::Killed, None),
            Phase::Exited => (NodeState::Exited, None),
        };
        let report = process.and_then(|process| process.report(&self.cluster.node_root(&node.name)));
        let is_ready = report.as_ref().is_some_and(|report| report.node_ready == Some(true));
        let state = match state {
            NodeState::NotReady if *is_removed => NodeState::Removed,
            NodeState::NotReady if is_ready => NodeState::Ready,
            other => other,
        };
        NodeStatus {
            name: node.name.clone(),
            role: node.role,
            address: addresses::host(self.switch.subnet, node.host),
            state,
            cut: *is_cut,
            pid: process.map(Process::pid),
            findings: report
                .into_iter()
                .flat_map(|report| report.findings)
                .filter(|finding| finding.blocking)
                .collect(),
        }
    }

    fn index_of(&self, name: &str) -> Result<usize, DevError> {
        let missing = || DevError::NoNode { name: name.to_owned(), known: self.names().map(str::to_owned).collect() };
        self.names().position(|known| known == name).ok_or_else(missing)
    }

    /// A node that has run before needs nothing of the first server's folder.
    fn can_join(&self, node: &Node) -> bool {
        self.cluster.first_kubeconfig().exists() || self.cluster.node_log(&node.name).exists()
    }

    fn power_on(&mut self, index: usize) -> Result<(), DevError> {
        let node = &self.slots[index].node;
        match self.start_process(node) {
            Ok(process) => self.slots[index].phase = Phase::Running(process),
            Err(error) => {
                self.log(node, &error);
                self.power_off(index, Phase::Exited)?;
                return Err(error);
            }
        }
        self.set_cut(index, self.slots[index].is_cut)
    }

    fn start_process(&self, node: &Node) -> Result<Process, DevError> {
        // The node can pull its images again, so a damaged cache must not keep it from starting.
        if let Err(error) = self.cache.lend(&self.cluster.node_root(&node.name)) {
            self.log(node, &error);
        }
        Cgroup::of(&self.cluster).child(&node.name).create()?;
        Process::start(&self.cluster, node, &self.switch, &self.variables)
    }

    /// The link goes first. As in a power cut, the node's peers then receive no end of their connections.
    fn power_off(&mut self, index: usize, phase: Phase) -> Result<(), DevError> {
        let slot = &mut self.slots[index];
        let unplugged = self.switch.unplug(slot.node.host);
        if let Some(process) = slot.process() {
            process.signal(Signal::SIGKILL);
        }
        let removed = Cgroup::of(&self.cluster).child(&slot.node.name).remove();
        reap(slot);
        slot.phase = phase;
        self.update_targets();
        unplugged.and(removed)
    }

    fn set_cut(&mut self, index: usize, is_cut: bool) -> Result<(), DevError> {
        self.switch.set_connected(self.slots[index].node.host, !is_cut)?;
        self.slots[index].is_cut = is_cut;
        self.update_targets();
        Ok(())
    }

    /// The agents stop first, so that they can still report their pods. They get half of the time.
    fn continue_stop(&mut self, began: Instant) {
        let has_agents = self.slots.iter().any(|slot| slot.node.role == Role::Agent && slot.is_alive());
        let stops_servers = !has_agents || began.elapsed() > STOP_TIMEOUT / 2;
        for slot in self.slots.iter_mut().filter(|slot| slot.node.role == Role::Agent || stops_servers) {
            slot.phase = match std::mem::replace(&mut slot.phase, Phase::Exited) {
                Phase::Running(mut process) => {
                    process.signal(Signal::SIGTERM);
                    Phase::Stopping(process)
                }
                other => other,
            };
        }
    }

    fn update_targets(&self) {
        let target = |Slot { node, .. }: &Slot| Target {
            address: addresses::host(self.switch.subnet, node.host),
            role: node.role,
        };
        let reachable: Vec<Target> =
            self.slots.iter().filter(|slot| slot.is_alive() && !slot.is_cut && !slot.is_removed).map(target).collect();
        self.targets.send_modify(|targets| {
            targets.retain(|target| reachable.contains(target));
            for target in reachable {
                if !targets.contains(&target) {
                    targets.push(target);
                }
            }
        });
    }

    /// Commands quote the log of a node that has failed.
    fn log(&self, node: &Node, error: &DevError) {
        let log = fs::File::options().create(true).append(true).open(self.cluster.node_log(&node.name));
        let _ = log.and_then(|mut log| writeln!(log, "coracle: {}", explain(error)));
    }
}

/// Waits for a process that was killed. Process 1 ends only after all others of its namespace, one of which may be stuck.
fn reap(slot: &mut Slot) {
    let deadline = Instant::now() + REAP_TIMEOUT;
    while slot.process().is_some_and(|process| !process.has_ended()) && Instant::now() < deadline {
        std::thread::sleep(REAP_POLL_INTERVAL);
    }
}
