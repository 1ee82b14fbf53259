//! Decides which problems have lasted and which have ended. It does no I/O and reads no clock.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use coracle_common::findings::{Code, Finding, Reference};
use jiff::Timestamp;

use super::observation::{self, Observation, Source};
use super::record::{Alert, Alerts};

/// Alerts about applications and from nodes: in all, in one namespace and from one node. The others are counted in one more.
const ALERTS_MAX: usize = 256;
const NAMESPACE_ALERTS_MAX: usize = 64;
const NODE_ALERTS_MAX: usize = 8;

/// What the receiver does not know yet, by key.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Causes first.
    pub(super) begun: Vec<(String, Alert)>,
    pub(super) ended: Vec<(String, Alert)>,
    /// The earlier form of those in `begun` that have become critical.
    pub(super) escalated: Vec<Alert>,
}

/// The timers of the current sender.
pub(super) struct Tracker {
    after: Duration,
    last_round: Option<Instant>,
    timers: BTreeMap<String, Timer>,
}

#[derive(Default)]
struct Timer {
    /// A gap shorter than `after` does not reset it, so a problem that flaps begins once and does not end.
    present_for: Duration,
    absent_since: Option<Instant>,
}

impl Changes {
    pub(super) fn is_empty(&self) -> bool {
        self.begun.is_empty() && self.ended.is_empty()
    }

    /// Gives those that begin the name of their cluster.
    pub(super) fn of_cluster(mut self, name: &str) -> Self {
        self.begun.iter_mut().for_each(|(_, alert)| name.clone_into(&mut alert.cluster));
        self
    }

    /// After the receiver has accepted them.
    pub(super) fn apply(self, alerts: &mut Alerts) {
        self.ended.iter().for_each(|(key, _)| drop(alerts.remove(key)));
        alerts.extend(self.begun);
    }
}

impl Tracker {
    pub(super) fn new(after: Duration) -> Self {
        Self { after, last_round: None, timers: BTreeMap::new() }
    }

    /// Returns the same changes in each round until they are applied to `alerts`, in which it updates only sources and gaps.
    /// Until then, `unsent` holds those that begin.
    pub(super) fn round(
        &mut self,
        alerts: &mut Alerts,
        unsent: &mut Alerts,
        seen: &Observation,
        now: Instant,
        date: Timestamp,
    ) -> Changes {
        unsent.retain(|key, _| !alerts.contains_key(key));
        let elapsed = self.last_round.replace(now).map_or(Duration::ZERO, |last| now - last);
        let (mut earlier, mut changes) = (std::mem::take(&mut self.timers), Changes::default());
        let (mut admitted, left_out) = admit([&*alerts, &*unsent], seen);
        let overflow = (left_out > 0).then(|| {
            let what = format!("{left_out} more problems are not reported one by one");
            let finding = Finding::coded(Code::MoreAlerts, what, "").with_command("coracle status".to_owned());
            (observation::key(&finding), finding)
        });
        admitted.extend(overflow.iter().map(|(key, finding)| (key, &Source::Objects, finding)));
        for (key, source, finding) in admitted {
            let present_for = earlier.remove(key).map_or(Duration::ZERO, |timer| timer.present_for + elapsed);
            self.timers.insert(key.clone(), Timer { present_for, absent_since: None });
            let since = date.checked_sub(present_for).unwrap_or(date);
            let current =
                Alert { gaps: seen.gaps(source, finding.object.as_deref()), ..Alert::new(source, finding, since) };
            match alerts.get_mut(key) {
                Some(known) if current.severity.rank() < known.severity.rank() => {
                    changes.escalated.push(known.clone());
                    changes.begun.push((key.clone(), Alert { since: known.since, ..current }));
                }
                Some(known) => (known.source, known.gaps) = (current.source, current.gaps),
                None if present_for >= self.after || unsent.contains_key(key) => {
                    let since = unsent.entry(key.clone()).or_insert_with(|| current.clone()).since;
                    changes.begun.push((key.clone(), Alert { since, ..current }));
                }
                None => {}
            }
        }
        let missed = unsent.iter().filter(|(key, _)| !self.timers.contains_key(*key));
        changes.begun.extend(missed.map(|(key, alert)| (key.clone(), alert.clone())));
        for (key, alert) in alerts.iter() {
            let timer = earlier.remove(key).unwrap_or_default();
            // The fault of a webhook, for example, is found among the objects of its Service.
            let is_cause_unchecked = alert.source == Source::Objects
                && alert.related.as_ref().is_some_and(|it| seen.is_in_unchecked_namespace(it));
            if !self.timers.contains_key(key)
                && !is_cause_unchecked
                && seen.covers(&alert.source, alert.object.as_ref(), &alert.gaps)
            {
                let since = timer.absent_since.unwrap_or(now);
                self.timers.insert(key.clone(), Timer { present_for: Duration::ZERO, absent_since: Some(since) });
                if now - since >= self.after {
                    changes.ended.push((key.clone(), alert.clone()));
                }
            }
        }
        earlier.retain(|_, timer| now - *timer.absent_since.get_or_insert(now) < self.after);
        self.timers.append(&mut earlier);
        changes
    }
}

/// The node or namespace that a problem counts for, with its limit. None if it has no limit.
fn quota<'a>(source: &Source, object: Option<&'a Reference>) -> Option<(&'a str, usize)> {
    matches!(source, Source::Objects | Source::Network).then(|| match object {
        Some(node) if node.kind == "Node" => (node.name.as_str(), NODE_ALERTS_MAX),
        _ => (object.map_or("", |object| object.namespace.as_str()), NAMESPACE_ALERTS_MAX),
    })
}

/// The problems that have an alert or room for one, and the number of the others.
fn admit<'a>(known: [&Alerts; 2], seen: &'a Observation) -> (Vec<(&'a String, &'a Source, &'a Finding)>, usize) {
    let (mut total, mut counts) = (0, BTreeMap::<(&str, usize), usize>::new());
    let is_new = |key: &String| known.iter().all(|alerts| !alerts.contains_key(key));
    for quota in known
        .into_iter()
        .flat_map(|alerts| alerts.values())
        .filter_map(|alert| quota(&alert.source, alert.object.as_ref()))
    {
        total += 1;
        *counts.entry(quota).or_default() += 1;
    }
    let (mut admitted, mut left_out) = (Vec::new(), 0);
    for (key, source, finding) in seen.problems() {
        if let Some((owner, limit)) = quota(source, finding.object.as_deref()).filter(|_| is_new(key)) {
            let count = counts.entry((owner, limit)).or_default();
            if total >= ALERTS_MAX || *count >= limit {
                left_out += 1;
                continue;
            }
            total += 1;
            *count += 1;
        }
        admitted.push((key, source, finding));
    }
    (admitted, left_out)
}

#[cfg(test)]
mod tests {
    use coracle_common::findings::Severity;
    use coracle_diagnosis::{Report, Unchecked};

    use super::*;

    /// Rounds a minute apart, with the default delay.
    struct World {
        tracker: Tracker,
        alerts: Alerts,
        unsent: Alerts,
        is_receiver_down: bool,
        now: Instant,
    }

    impl World {
        fn new() -> Self {
            let tracker = Tracker::new(Duration::from_secs(300));
            Self { tracker, alerts: Alerts::new(), unsent: Alerts::new(), is_receiver_down: false, now: Instant::now() }
        }

        /// The changes, as `+KEY` and `-KEY`.
        fn rounds(&mut self, count: usize, seen: &Observation) -> Vec<String> {
            let mut sent = Vec::new();
            for _ in 0..count {
                self.now += Duration::from_secs(60);
                let changes =
                    self.tracker.round(&mut self.alerts, &mut self.unsent, seen, self.now, Timestamp::UNIX_EPOCH);
                if self.is_receiver_down {
                    continue;
                }
                sent.extend(changes.begun.iter().map(|(key, _)| format!("+{key}")));
                sent.extend(changes.ended.iter().map(|(key, _)| format!("-{key}")));
                changes.apply(&mut self.alerts);
            }
            sent
        }
    }

    const NOTHING: [&str; 0] = [];

    fn broken(namespace: &str, name: &str, what: &str) -> Finding {
        Finding::coded(Code::CrashLoop, what, "").about(Reference::new("v1", "Pod", namespace, name))
    }

    fn seen(findings: impl IntoIterator<Item = Finding>) -> Observation {
        let mut seen = Observation::default();
        seen.add(&Source::Objects, findings);
        seen
    }

    #[test]
    fn only_a_lasting_problem_begins_and_neither_its_text_nor_a_new_sender_repeats_it() {
        let (mut world, web) = (World::new(), |what| seen([broken("shop", "web", what)]));
        assert_eq!(world.rounds(9, &seen([broken("shop", "web", "").with_severity(Severity::Advice)])), NOTHING);
        assert_eq!([world.rounds(5, &web("brief")), world.rounds(6, &seen([]))], [NOTHING; 2]);
        assert_eq!(world.rounds(5, &web("3 restarts")), NOTHING);
        assert_eq!(world.rounds(1, &web("4 restarts")), ["+crash-loop pod shop/web"]);
        world.tracker = World::new().tracker;
        assert_eq!(world.rounds(9, &web("5 restarts")), NOTHING);
        world.tracker = World::new().tracker;
        assert_eq!(world.rounds(5, &seen([])), NOTHING);
        assert_eq!(world.rounds(9, &seen([])), ["-crash-loop pod shop/web"]);
    }

    #[test]
    fn a_problem_that_ends_while_the_receiver_is_down_is_sent_afterwards() {
        let mut world = World { is_receiver_down: true, ..World::new() };
        world.rounds(6, &seen([broken("shop", "web", "")]));
        world.rounds(3, &seen([broken("shop", "brief", "")]));
        world.rounds(60, &seen([]));
        world.is_receiver_down = false;
        assert_eq!(world.rounds(1, &seen([])), ["+crash-loop pod shop/web"]);
        assert_eq!(world.rounds(60, &seen([])), ["-crash-loop pod shop/web"]);
    }

    #[test]
    fn the_problems_that_wait_for_the_receiver_are_bounded() {
        let mut world = World { is_receiver_down: true, ..World::new() };
        for name in 0..100 {
            world.rounds(6, &seen([broken("storm", &name.to_string(), "")]));
        }
        assert_eq!(world.unsent.len(), NAMESPACE_ALERTS_MAX + 1);
        assert!(world.unsent.contains_key("more-alerts"));
    }

    #[test]
    fn a_problem_that_flaps_begins_once_and_escalates_once() {
        let (mut world, web) = (World::new(), broken("shop", "web", ""));
        for finding in [web.clone(), web.clone().with_severity(Severity::Critical)] {
            let (first, second) = (seen([finding]), seen([web.clone()]));
            let cycle = |_| [world.rounds(1, &first), world.rounds(1, &second), world.rounds(4, &seen([]))].concat();
            assert_eq!((0..20).flat_map(cycle).collect::<Vec<_>>(), ["+crash-loop pod shop/web"]);
        }
    }

    #[test]
    fn what_was_not_checked_or_is_hidden_by_another_cause_does_not_end() {
        let (mut world, web) = (World::new(), broken("shop", "web", ""));
        let without = |subjects: &[&str], mut seen: Observation| {
            subjects.iter().for_each(|subject| seen.add_gap(Source::Objects, subject));
            seen
        };
        assert_eq!(world.rounds(6, &without(&["routes"], seen([web.clone()]))).len(), 1);
        assert_eq!(world.rounds(9, &without(&["routes", "pods"], seen([]))), NOTHING);
        assert_eq!(world.rounds(9, &Observation::of_machine("s1", Vec::new())), NOTHING);
        let cause = Finding { affected: [*web.object.unwrap()].into(), ..Finding::coded(Code::NodeNotReady, "", "") };
        assert_eq!(world.rounds(9, &without(&["routes"], seen([cause]))), ["+node-not-ready"]);
        assert_eq!(world.rounds(9, &without(&["routes"], seen([]))), ["-crash-loop pod shop/web", "-node-not-ready"]);
    }

    #[test]
    fn a_namespace_with_skipped_objects_ends_no_alert_about_it_and_delays_no_other() {
        let with_gap = |findings| {
            let objects = vec![Reference::new("v1", "Namespace", "", "odd")];
            let unchecked = vec![Unchecked { objects, ..Unchecked::new("pods", "") }];
            let mut seen = Observation::default();
            seen.add_objects(Vec::new(), Report { findings, unchecked, ..Report::default() });
            seen
        };
        let webhook = Finding::coded(Code::WebhookUnavailable, "", "")
            .about(Reference::new("admissionregistration.k8s.io/v1", "MutatingWebhookConfiguration", "", "w"))
            .related_to(Reference::new("v1", "Service", "odd", "web"));
        let mut world = World::new();
        let all = vec![broken("odd", "web", ""), broken("shop", "web", ""), webhook];
        assert_eq!(world.rounds(6, &with_gap(all)).len(), 3);
        assert_eq!(world.rounds(9, &with_gap(Vec::new())), ["-crash-loop pod shop/web"]);
        assert_eq!(world.rounds(9, &seen([])).len(), 2);
    }

    #[test]
    fn a_storm_is_bounded_and_leaves_room_for_other_namespaces_and_for_servers() {
        let mut world = World::new();
        let storm = || (0..500).map(|n| broken("storm", &n.to_string(), ""));
        assert_eq!(world.rounds(9, &seen(storm())).len(), NAMESPACE_ALERTS_MAX + 1);
        assert_eq!(world.alerts["more-alerts"].summary, "436 more problems are not reported one by one");
        assert_eq!(world.rounds(9, &seen(storm().chain([broken("shop", "web", "")]))), ["+crash-loop pod shop/web"]);
        let mut wide = seen((0..500).map(|n| broken(&n.to_string(), "web", "")));
        world.rounds(20, &wide);
        assert_eq!(world.alerts.len(), ALERTS_MAX);
        wide.add(&Source::Servers, [Finding::coded(Code::NoMajority, "", "")]);
        assert_eq!(world.rounds(9, &wide), ["+no-majority"]);
        let dead = Finding::coded(Code::NodeUnreachable, "", "").about(Reference::node("a1"));
        wide.add_objects(Vec::new(), Report { findings: vec![dead], ..Report::default() });
        assert_eq!(world.rounds(9, &wide), ["+node-unreachable node a1"]);
    }

    #[test]
    fn each_node_has_its_own_limit_for_what_it_publishes() {
        let published = |node: &str, n: usize| {
            Finding { code: serde_json::from_value(format!("c{n}").into()).unwrap(), ..Finding::new("", "") }
                .about(Reference::node(node))
        };
        let findings = (0..100).map(|n| published("a1", n)).chain([published("a2", 0)]).collect();
        let (mut world, mut seen) = (World::new(), Observation::default());
        seen.add_objects(Vec::new(), Report { findings, ..Report::default() });
        assert_eq!(world.rounds(9, &seen)[NODE_ALERTS_MAX..], ["+c0 node a2", "+more-alerts"]);
    }
}
