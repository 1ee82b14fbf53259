//! One round for a volume with a record: both copies report, the plan is written over the revision that was read, and only then
//! are its orders sent.

use std::time::Duration;

use coracle_apimachinery::volume::{FORMER_COPIES, HELD_BY};
use coracle_controller_runtime::EventType;
use coracle_controllers::local_path::copies::to_primary;
use coracle_volume_types::conversion::{self, RETIRED, Retired};
use coracle_volume_types::replicated::{
    COPIES, Disk, Health, Live, PROMOTE, RECORD, Record, Replica, Report, Standing, State,
};
use futures::FutureExt;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::export::ExportStep;
use super::growth::Size;
use super::nodes::RequestError;
use super::plan::{Facts, Plan, plan};
use super::secondary::Search;
use super::users::Belonging;
use super::worker::{Current, IDLE_INTERVAL, PASS_INTERVAL, WAIT_INTERVAL, Worker, set};
use crate::cluster::{Cluster, Outcome};
use crate::former::{encode, leftover};
use crate::replicated::{NO_COPY, replicas};
use crate::volume::former_copies;

/// How long a pass waits for its orders. While the copies are filled no pod depends on the next pass, so it waits for their end.
const ORDER_WAIT: Duration = Duration::from_secs(5);

/// The responses of one pass, in the order of the record's copies.
pub(super) struct Reports(Vec<(Replica, Result<Report, RequestError>)>);

/// What a pass has found out, besides the reports.
struct Inquiry {
    /// The data is wanted in a folder.
    is_exporting: bool,
    needs_secondary: bool,
    failover_obstacle: Option<String>,
    belonging: Belonging,
    size: Size,
}

impl Reports {
    pub async fn collect(cluster: &Cluster, volume: &str, record: &Record) -> Self {
        let all: Vec<Replica> = replicas(record).cloned().collect();
        let requests: Vec<_> = all.iter().map(|replica| cluster.report(volume, replica).boxed()).collect();
        let responses = join_all(requests).await;
        Self(all.into_iter().zip(responses).collect())
    }

    fn of(&self, replica: &Replica) -> Option<&Report> {
        self.0.iter().find(|(own, _)| own == replica)?.1.as_ref().ok()
    }

    pub fn state(&self, replica: &Replica) -> Option<&State> {
        self.of(replica).map(|report| &report.state)
    }

    pub fn live(&self, replica: &Replica) -> Option<&Live> {
        match self.state(replica)? {
            State::Up(live) => Some(live),
            State::Missing | State::Down => None,
        }
    }

    /// Why copies have not reported their state, or what their nodes say about it.
    pub fn failures(&self) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(|(replica, response)| match response {
            Ok(report) => Some(format!("node {}: {:.1000}", replica.node, report.failure.as_ref()?)),
            Err(error) => Some(error.to_string()),
        })
    }

    fn is_frozen(&self) -> bool {
        self.0.iter().any(|(replica, _)| self.live(replica).is_some_and(|live| live.is_frozen))
    }
}

impl Worker {
    /// Returns the delay of the next pass.
    pub(super) async fn pass(&mut self, current: &Current, record: &Record) -> Outcome<Duration> {
        let wants_folder = !current.has(COPIES) || current.has(HELD_BY);
        if let Some(delay) = self.resume_void_import(current, record).boxed().await? {
            return Ok(delay);
        }
        if wants_folder && record.seed.is_some() {
            return self.cancel_import(current, record).await;
        }
        let reports = Reports::collect(&self.cluster, current.name(), record).await;
        let inquiry = self.inquire(current, record, &reports, wants_folder).boxed().await;
        let mut plan = self.decide(current, record, &reports, &inquiry);
        if plan.is_abandoned || (record.seed.is_some() && self.is_import_refused()) {
            return self.abandon_import(current, record, &reports).await;
        }
        let (has_work, now) = (!plan.orders.is_empty(), Instant::now());
        let is_serving = is_serving(plan.health) && plan.record.primary == record.primary;
        if inquiry.is_exporting {
            let primary = reports.live(&record.primary).filter(|_| is_serving);
            match self.advance_export(current, record, primary).boxed().await? {
                ExportStep::Written => return Ok(Duration::ZERO),
                ExportStep::Order(action) => plan.orders.push((record.primary.clone(), action)),
                ExportStep::Wait => {}
            }
        } else if !has_work {
            *self.slot.failure.lock() = None;
        }
        plan.orders.retain(|order| self.orders.allows(order, reports.is_frozen(), now));
        // A ticket is good for one order, and the export yields to those of the plan.
        if let [earlier @ .., (last, _)] = &plan.orders[..]
            && earlier.iter().any(|(replica, _)| replica == last)
        {
            plan.orders.pop();
        }
        let is_acting = !plan.orders.is_empty() || plan.record != *record;
        current.write(&self.cluster, self.patch(current, record, &plan, &reports, &inquiry)).await?;
        self.carry_out(current, record, &plan, &reports).boxed().await?;
        if is_acting {
            return Ok(Duration::ZERO);
        }
        if inquiry.needs_secondary && is_serving {
            self.seek_secondary(current, record).boxed().await;
        }
        let is_steady = !has_work && !inquiry.is_exporting && self.search.chosen().is_none();
        let is_waiting = inquiry.needs_secondary || inquiry.belonging == Belonging::Open || inquiry.size.is_pending;
        if is_steady && plan.health == Health::Replicated {
            self.orders.settle();
        }
        Ok(match plan.health {
            Health::Replicated if is_steady && !is_waiting => IDLE_INTERVAL,
            Health::Replicated if is_steady => WAIT_INTERVAL,
            // These last as long as a machine is away, and its poll reports its return.
            Health::OneCopy | Health::Unobserved | Health::Undecided if is_steady => WAIT_INTERVAL,
            _ => PASS_INTERVAL,
        })
    }

    async fn inquire(&mut self, current: &Current, record: &Record, reports: &Reports, is_exporting: bool) -> Inquiry {
        let primary = reports.live(&record.primary);
        let secondary = record.secondary.as_ref();
        let is_in_use = record.seed.is_none() && !is_exporting;
        let is_absent = secondary.is_none_or(|it| !self.cluster.has_node(&it.node));
        let mut inquiry = Inquiry {
            is_exporting,
            needs_secondary: is_in_use && self.search.observe(primary, is_absent, Instant::now()),
            failover_obstacle: None,
            belonging: Belonging::Primary,
            size: Size::unchanged(current),
        };
        if !is_in_use {
            return inquiry;
        }
        let is_primary_current = primary.is_some_and(|it| it.disk == Disk::UpToDate);
        match secondary.filter(|it| reports.live(it).is_some()) {
            Some(heir) if !is_primary_current => {
                inquiry.failover_obstacle = self.failover_obstacle(current, heir).await
            }
            Some(heir) if record.standing == Standing::Both && !reports.is_frozen() => {
                inquiry.belonging = self.belonging(current, &record.primary, heir).await;
            }
            _ => {}
        }
        inquiry.size = self.size(current, record, reports).await;
        inquiry
    }

    fn decide(&mut self, current: &Current, record: &Record, reports: &Reports, inquiry: &Inquiry) -> Plan {
        let now = Instant::now();
        let facts = Facts {
            primary: reports.state(&record.primary),
            secondary: record.secondary.as_ref().and_then(|it| reports.state(it)),
            incarnation: self.cluster.situation.incarnation,
            interrupted_for: self.interrupted_since.map_or(Duration::ZERO, |since| now - since),
            is_primary_lost: self.cluster.is_lost(&record.primary.node),
            may_fail_over: inquiry.failover_obstacle.is_none(),
            wants_handover: inquiry.belonging == Belonging::Secondary,
            chosen: current.annotations.get(PROMOTE).map(String::as_str),
            replacement: self.search.chosen().filter(|_| inquiry.needs_secondary),
            wanted_bytes: inquiry.size.wanted_bytes,
        };
        let plan = plan(record, &facts);
        let is_interrupted = matches!(plan.health, Health::Interrupted | Health::Undecided);
        self.interrupted_since = is_interrupted.then(|| self.interrupted_since.unwrap_or(now));
        plan
    }

    /// Null if nothing is to be written.
    fn patch(&self, current: &Current, old: &Record, plan: &Plan, reports: &Reports, inquiry: &Inquiry) -> Value {
        let (new, mut patch) = (&plan.record, Value::Null);
        if new.seed.is_none() && (old.seed.is_some() || new.primary != old.primary) {
            patch = to_primary(&current.volume, &new.primary.node, self.cluster.node(&new.primary.node).ok().as_ref());
            if let Some(seed) = &old.seed {
                let mut copies = former_copies(&current.volume);
                copies.push(leftover(current.name(), &old.primary.node, seed.clone()));
                set(&mut patch, FORMER_COPIES, encode(&copies));
            }
        }
        if !plan.orders.is_empty() || new != old {
            set(&mut patch, RECORD, json!(Record { serial: old.serial + 1, ..new.clone() }).to_string());
        }
        if let Some(replica) = plan.retired.clone() {
            let mut all = conversion::retired(&current.annotations);
            all.push(Retired { replica, is_kept: true });
            set(&mut patch, RETIRED, json!(all).to_string());
        }
        if plan.is_choice_settled && current.has(PROMOTE) {
            set(&mut patch, PROMOTE, Value::Null);
        }
        if let Some(capacity) = &inquiry.size.reached {
            patch["spec"]["capacity"] = json!({"storage": capacity});
        }
        let is_converting = old.seed.is_some() || (inquiry.is_exporting && is_serving(plan.health));
        let mut causes = Vec::from_iter(self.slot.failure.lock().clone());
        causes.extend(self.export.as_ref().and_then(|export| export.failure.clone()));
        // An export needs no second copy.
        if !(inquiry.is_exporting && is_converting) {
            causes.extend(reports.failures());
            let is_missing =
                |it: &&Replica| plan.health == Health::Undecided && reports.state(it) == Some(&State::Missing);
            causes.extend(replicas(old).filter(is_missing).map(|it| format!("node {} {NO_COPY}", it.node)));
            causes.extend(inquiry.failover_obstacle.iter().map(|why| format!("it cannot fail over: {why}")));
            causes.extend(self.search.obstacle.clone().filter(|_| inquiry.needs_secondary));
        }
        causes.dedup();
        current.set_status(&mut patch, if is_converting { Health::Converting } else { plan.health }, causes.join("; "));
        patch
    }

    /// The plan has been written.
    async fn carry_out(&mut self, current: &Current, old: &Record, plan: &Plan, reports: &Reports) -> Outcome {
        let new = &plan.record;
        if let Some((kind, reason, message)) = change(old, new, self.cluster.is_shutting_down(&old.primary.node)) {
            current.event(&self.cluster, kind, reason, message);
        }
        if (&new.primary, &new.secondary) != (&old.primary, &old.secondary) {
            (self.search, self.verdicts) = (Search::default(), Default::default());
        }
        if old.seed.is_some() && new.seed.is_none() {
            self.attempts = Default::default();
        }
        let ticketed = plan.orders.iter().filter_map(|order| Some((order.clone(), reports.of(&order.0)?.ticket)));
        let orders: Vec<_> = ticketed.collect();
        if !orders.is_empty() {
            let wait = if old.seed.is_some() { Duration::MAX } else { ORDER_WAIT };
            self.orders.send(&self.cluster, &self.slot, orders, wait).await;
        }
        self.delete_strays(current, new).await
    }
}

fn is_serving(health: Health) -> bool {
    matches!(health, Health::Replicated | Health::Resyncing | Health::OneCopy)
}

/// The event for a change of the record.
fn change(old: &Record, new: &Record, is_planned: bool) -> Option<(EventType, &'static str, String)> {
    let (from, to) = (&old.primary.node, &new.primary.node);
    let second = new.secondary.as_ref().map(|it| it.node.as_str());
    let (normal, warning) = (EventType::Normal, EventType::Warning);
    Some(match (old.standing, new.standing, second) {
        _ if new.seed.is_some() => return None,
        (_, _, Some(second)) if old.seed.is_some() => {
            (normal, "Replicated", format!("The volume has copies on nodes {to} and {second}"))
        }
        _ if old.seed.is_some() => (warning, "OneCopy", format!("The volume has only one copy, on node {to}")),
        (_, _, None) if old.secondary.is_some() => {
            (warning, "Promoted", format!("The volume continues with the chosen copy on node {to}"))
        }
        (Standing::Both, standing, _) if from != to && (standing == Standing::Both || is_planned) => {
            (normal, "HandedOver", format!("The volume was handed over from node {from} to node {to}"))
        }
        _ if from != to => (warning, "FailedOver", format!("The volume has failed over from node {from} to node {to}")),
        (_, _, Some(second)) if new.secondary != old.secondary => {
            (normal, "Rebuilding", format!("The second copy is being built on node {second}"))
        }
        (Standing::Both, Standing::Alone | Standing::Joining, Some(second)) => {
            (warning, "CopyLost", format!("The volume continues without its copy on node {second}"))
        }
        (Standing::Alone | Standing::Joining, Standing::Both, Some(second)) => {
            (normal, "CopyCurrent", format!("The copy on node {second} is up to date"))
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_names_what_has_happened_to_the_copies() {
        use Standing::{Alone, Both, Joining, Void};
        let record = |(standing, nodes): (Standing, &str)| {
            let mut all = nodes.chars().map(|node| Replica { node: node.into(), id: node.into() });
            let primary = all.next().unwrap();
            Record { serial: 0, incarnation: 0, primary, secondary: all.next(), standing, bytes: 1, seed: None }
        };
        for (old, new, expected) in [
            ((Both, "ab"), (Both, "ab"), None),
            ((Both, "ab"), (Both, "ba"), Some("HandedOver")),
            ((Both, "ab"), (Alone, "ba"), Some("FailedOver")),
            ((Both, "ab"), (Alone, "ab"), Some("CopyLost")),
            ((Both, "ab"), (Void, "ab"), None),
            ((Alone, "ab"), (Joining, "ab"), None),
            ((Alone, "ab"), (Alone, "ac"), Some("Rebuilding")),
            ((Joining, "ab"), (Both, "ab"), Some("CopyCurrent")),
            ((Joining, "ab"), (Alone, "b"), Some("Promoted")),
        ] {
            assert_eq!(change(&record(old), &record(new), false).map(|event| event.1), expected, "{old:?} to {new:?}");
        }
        assert_eq!(change(&record((Both, "ab")), &record((Alone, "ba")), true).unwrap().1, "HandedOver");
    }
}
