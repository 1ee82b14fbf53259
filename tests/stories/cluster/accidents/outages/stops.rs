//! Which pods may be stopped. Every change of a pod is judged against the state of all pods at its revision.
//!
//! No machine fails and no pod is fenced, so a container never ends or restarts unless its pod is deleted. A pod that has been
//! Ready may be deleted only if it belongs to the replicated Deployment, is replaced already, and there is a [`Reason`].

use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde_json::Value;

use super::plan::{self, Outage, Shape};
use super::workloads::{App, PODS, Pod};
use super::{POLL_INTERVAL, RECOVERY_LIMIT, pass_by};
use crate::cluster::accidents::checks::get;
use crate::cluster::accidents::site::Site;
use crate::cluster::client::Client;

/// A machine counts as cut off after so many seconds of outages in a round: `failover-after`, less the time that pings and ARP need
/// to notice its return. An outage of other machines does not count, even of all servers.
const CUT_OFF_SECONDS: usize = 12;
/// How long after the return of a machine the spread may be restored.
const SPREAD_PERIOD: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Its machine was cut off in this round, and it is not Ready again.
    Failover,
    /// It was created in this round, and an older pod that was not Ready meanwhile is Ready again on another machine that was cut off.
    Return,
    /// Its node keeps at least as many replicas as a machine that was cut off recently, where a newer pod is Ready.
    Spread,
}

struct Known {
    pod: Pod,
    has_served: bool,
    is_from_this_round: bool,
    /// It has lost its readiness in this round.
    was_lost: bool,
}

/// The events of the watch, with the times of their arrival.
type Events = Mutex<Vec<(Timestamp, Value)>>;

/// Its thread ends when it is dropped.
pub struct History {
    shape: Shape,
    events: Arc<Events>,
    /// The pods that are not deleted, the oldest first.
    pods: Vec<Known>,
    /// The nodes that are cut off in this round.
    cut_off: Vec<String>,
    /// When nodes that were cut off returned, in any round.
    returns: Vec<(String, Timestamp)>,
}

impl History {
    pub fn follow(site: &Site, shape: Shape) -> History {
        let events: Arc<Events> = Arc::default();
        let list = get(site, 0, PODS).unwrap();
        let known = |object: &Value| Known {
            pod: Pod::of(object),
            has_served: true,
            is_from_this_round: false,
            was_lost: false,
        };
        let pods = list["items"].as_array().unwrap().iter().map(known).collect();
        let client = Client::new(site.cluster.credential(), (Ipv4Addr::LOCALHOST, 6443).into());
        let sink = Arc::downgrade(&events);
        site.cluster.client(0, move || watch(client, revision(&list), sink));
        History { shape, events, pods, cut_off: Vec::new(), returns: Vec::new() }
    }

    pub fn begin_round(&mut self, site: &Site, outages: &[Outage]) {
        self.cut_off.clear();
        for known in &mut self.pods {
            known.is_from_this_round = false;
            known.was_lost = false;
        }
        for node in self.shape.nodes() {
            let is_out = |second: &u64| outages.iter().any(|outage| outage.hits(node, *second));
            let seconds: Vec<u64> = (0..plan::end(outages)).filter(is_out).collect();
            if seconds.len() >= CUT_OFF_SECONDS {
                let name = &site.cluster.hosts[node].name;
                self.cut_off.push(name.clone());
                self.returns.push((name.clone(), Timestamp::now() + Duration::from_secs(seconds[seconds.len() - 1])));
            }
        }
    }

    /// Fails if a pod was stopped without a reason since the last call. Returns the reasons of the others.
    pub fn judge(&mut self, site: &mut Site) -> Vec<Reason> {
        pass_by(site, Instant::now() + RECOVERY_LIMIT, |site| self.is_complete(site));
        let events = std::mem::take(&mut *self.events.lock().unwrap());
        let mut reasons = Vec::new();
        for (time, event) in events {
            let mut pod = Pod::of(&event["object"]);
            pod.is_deleted |= event["type"] == "DELETED";
            if pod.app != App::Fresh {
                site.note(&format!("    at {}: {pod:?}", time.strftime("%T")));
                reasons.extend(self.apply(pod, time));
            }
        }
        reasons
    }

    /// The watch has delivered the latest change. Each round has one, because it replaces the fresh pods.
    fn is_complete(&self, site: &Site) -> Result<(), String> {
        let latest = get(site, 0, PODS)?["items"].as_array().unwrap().iter().map(revision).max();
        let last = self.events.lock().unwrap().last().map(|(_, event)| event["object"].clone());
        let last = last.ok_or("the watch of the pods has delivered nothing")?;
        assert_eq!(last["kind"], "Pod", "the history of the pods has a gap: {last}");
        if Some(revision(&last)) >= latest { Ok(()) } else { Err("the watch of the pods is behind".to_owned()) }
    }

    fn apply(&mut self, pod: Pod, time: Timestamp) -> Option<Reason> {
        let Some(index) = self.pods.iter().position(|known| known.pod.name == pod.name) else {
            if !pod.is_deleted {
                self.pods.push(Known { has_served: pod.is_ready, is_from_this_round: true, was_lost: false, pod });
            }
            return None;
        };
        if !pod.is_deleted {
            let known = &mut self.pods[index];
            assert!(!known.has_served || known.pod.started == pod.started, "the container was stopped: {pod:?}");
            known.was_lost |= known.pod.is_ready && !pod.is_ready;
            known.has_served |= pod.is_ready;
            known.pod = pod;
            return None;
        }
        let stopped = self.pods.remove(index);
        if !stopped.has_served {
            return None;
        }
        assert_eq!(pod.app, App::Replicated, "a pod that cannot move was deleted: {pod:?}");
        assert!(self.is_replaced(&stopped.pod), "a pod was deleted before its replacement was Ready: {pod:?}");
        let reason = self.reason(&stopped, index, time);
        assert!(reason.is_some(), "a pod was deleted on a machine that stayed reachable: {pod:?}");
        reason
    }

    /// All replicas remain Ready. If the pod is not Ready itself, those count too that served until their machine was cut off.
    fn is_replaced(&self, stopped: &Pod) -> bool {
        let is_waiting = |known: &Known| known.has_served && self.cut_off.contains(&known.pod.node);
        let ready = replicas(&self.pods).filter(|known| known.pod.is_ready).count();
        let waiting = replicas(&self.pods).filter(|known| !known.pod.is_ready && is_waiting(known)).count();
        let remaining = if stopped.is_ready || ready == 0 { ready } else { ready + waiting };
        remaining >= App::Replicated.replicas(self.shape)
    }

    /// `index` is the place that the pod had among the others.
    fn reason(&self, stopped: &Known, index: usize, time: Timestamp) -> Option<Reason> {
        let (older, newer) = self.pods.split_at(index);
        if self.cut_off.contains(&stopped.pod.node) && !stopped.pod.is_ready {
            return Some(Reason::Failover);
        }
        let is_back = |Known { pod, was_lost, .. }: &Known| {
            *was_lost && pod.is_ready && pod.node != stopped.pod.node && self.cut_off.contains(&pod.node)
        };
        if stopped.is_from_this_round && replicas(older).any(is_back) {
            return Some(Reason::Return);
        }
        let count = |node: &str| replicas(&self.pods).filter(|known| known.pod.node == node).count();
        let has_returned =
            |node: &str| self.returns.iter().any(|(name, at)| name == node && time < *at + SPREAD_PERIOD);
        let spreads = |Known { pod, .. }: &Known| {
            let is_better = pod.node != stopped.pod.node && count(&pod.node) <= count(&stopped.pod.node);
            pod.is_ready && is_better && has_returned(&pod.node)
        };
        replicas(newer).any(spreads).then_some(Reason::Spread)
    }
}

fn replicas(pods: &[Known]) -> impl Iterator<Item = &Known> {
    pods.iter().filter(|known| known.pod.app == App::Replicated)
}

fn revision(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

/// Records every change after a revision. If that has expired, the error is the last event.
async fn watch(client: Client, mut after: u64, sink: Weak<Events>) {
    while sink.strong_count() > 0 {
        let path = format!("{PODS}?watch=true&allowWatchBookmarks=true&resourceVersion={after}");
        if let Ok(mut lines) = client.lines(&path).await {
            while let Some(event) = lines.next().await {
                let Some(events) = sink.upgrade() else { return };
                if event["object"]["code"] == 410 {
                    events.lock().unwrap().push((Timestamp::now(), event));
                    return;
                }
                if event["type"] == "ERROR" {
                    break;
                }
                after = revision(&event["object"]);
                if event["type"] != "BOOKMARK" {
                    events.lock().unwrap().push((Timestamp::now(), event));
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
