//! The problems that one round has found, and the limits of what it can say about the others.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::redact;
use coracle_common::findings::{Code, Finding, Reference, Severity};
use coracle_diagnosis::{Report, Unchecked};
use coracle_status::checks::{self, Checks};
use serde::{Deserialize, Serialize};

use super::peer::PeerReport;
use crate::Settings;

/// The gap of a source that was not examined at all.
const EVERYTHING: &str = "*";
/// The API groups of the objects in the lists that can be truncated.
const CHART_GROUPS: [&str; 1] = ["helm.cattle.io"];
const ROUTE_GROUPS: [&str; 4] = ["networking.k8s.io", "gateway.networking.k8s.io", "traefik.io", "traefik.containo.us"];

/// Which check reports a problem. Only that check can end it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Source {
    /// The comparison of all servers.
    Servers,
    /// The server of this name, about itself.
    Machine(String),
    /// The rules for applications, and what nodes publish.
    Objects,
    /// The part of the check of objects whose findings neither a tenant nor a node can multiply.
    Infrastructure,
    /// The probes of the node that is the object.
    Network,
}

impl Source {
    /// Whether it has the gaps of [`Source::Objects`].
    fn needs_objects(&self) -> bool {
        matches!(self, Self::Objects | Self::Infrastructure | Self::Network)
    }

    /// Of a finding from the check of objects.
    fn of(finding: &Finding) -> Self {
        let is_of_rule = || finding.code.known().is_some_and(Code::is_of_rule);
        let is_shared = |object: &Reference| object.kind == "Node" || (object.namespace.is_empty() && !is_of_rule());
        let is_bounded = checks::is_first_hand(finding) && finding.object.as_deref().is_none_or(is_shared);
        if is_bounded { Self::Infrastructure } else { Self::Objects }
    }
}

#[derive(Debug, Default)]
pub(super) struct Observation {
    /// Causes first, each with its key.
    problems: Vec<(String, Source, Finding)>,
    positions: BTreeMap<String, usize>,
    /// What each source could not check.
    gaps: BTreeMap<Source, BTreeSet<String>>,
    /// What could not be checked of one object, or in one namespace.
    local_gaps: BTreeMap<Reference, BTreeSet<String>>,
    /// The API groups whose findings are not all listed, in one namespace or in any.
    truncated: BTreeSet<(&'static str, Option<String>)>,
    /// The nodes whose probes have no result.
    unprobed: BTreeSet<Reference>,
    /// Objects that are not known to work: they are starting, or another cause hides their own.
    undecided: BTreeSet<Reference>,
    /// Without a majority, the store and the record in it may be outdated.
    pub(super) is_partial: bool,
    /// The server that knows only itself.
    alone: Option<Source>,
}

impl Observation {
    /// Of a member of the cluster.
    pub(super) fn of_cluster(checks: Checks, own: &str, peers: Vec<(String, Option<PeerReport>)>) -> Self {
        let mut this = Self { is_partial: !checks.has_majority(), ..Self::default() };
        this.add(&Source::Servers, checks.servers);
        this.add(&Source::Machine(own.to_owned()), checks.machine);
        for (name, report) in peers {
            match report {
                Some(report) => this.add(&Source::Machine(name), report.findings.into_iter().map(Finding::sanitized)),
                None => this.add_gap(Source::Machine(name), EVERYTHING),
            }
        }
        for silent in checks.members.iter().filter(|one| one.version.is_none()) {
            this.add_gap(Source::Servers, &format!("server {}", silent.member.name));
        }
        if this.is_partial {
            this.add_gap(Source::Servers, "majority");
            this.add_gap(Source::Objects, EVERYTHING);
            return this;
        }
        this.add(&Source::Network, checks.network.findings);
        this.unprobed.extend(checks.network.unprobed);
        this.add_objects(checks.services, checks.objects);
        this
    }

    /// `services` as in [`Checks`].
    pub(super) fn add_objects(&mut self, services: Vec<Finding>, report: Report) {
        for (findings, groups) in [(services, &CHART_GROUPS[..]), (report.findings, &ROUTE_GROUPS[..])] {
            for finding in findings {
                let object = finding.object.as_deref();
                if finding.code == Code::MoreFindings && object.is_none_or(|it| it.kind == "Namespace") {
                    self.truncated.extend(groups.iter().map(|group| (*group, object.map(|it| it.name.clone()))));
                }
                self.add(&Source::of(&finding), [finding]);
            }
        }
        self.undecided.extend(report.pending);
        for gap in report.unchecked {
            if gap.objects.is_empty() {
                self.add_gap(Source::Objects, &gap.subject);
            }
            for object in gap.objects {
                self.local_gaps.entry(object).or_default().insert(gap.subject.clone());
            }
        }
    }

    /// Of a server that cannot speak for its cluster.
    pub(super) fn of_machine(own: &str, findings: Vec<Finding>) -> Self {
        let source = Source::Machine(own.to_owned());
        let mut this = Self { is_partial: true, alone: Some(source.clone()), ..Self::default() };
        this.add(&source, findings);
        this
    }

    /// Of a server that has checked nothing, so that no problem begins or ends.
    pub(super) fn of_nothing() -> Self {
        // No server has an empty name.
        Self::of_machine("", Vec::new())
    }

    /// Of a server whose store is not open.
    pub(super) fn of_start(settings: &Settings) -> Self {
        let name = &settings.name;
        let what = format!("server {name} is running but cannot complete its start");
        let stuck = Finding::coded(Code::ServerNotStarted, what, "run on that machine")
            .with_severity(Severity::Critical)
            .with_command("coracle status".to_owned());
        let findings = settings.findings.list().into_iter().chain([stuck]);
        let mut this = Self::of_machine(name, findings.map(|finding| checks::on_node(finding, name)).collect());
        this.add_gap(Source::Machine(name.clone()), "store");
        this
    }

    /// Of findings with the same key, the first counts. A failing receiver is not told that it fails.
    pub(super) fn add(&mut self, source: &Source, findings: impl IntoIterator<Item = Finding>) {
        for mut finding in findings.into_iter().filter(|one| one.is_problem() && one.code != Code::AlertsUndelivered) {
            self.undecided.extend(std::mem::take(&mut finding.affected));
            if checks::is_dead_machine(&finding) {
                self.undecided.extend(finding.object.as_deref().cloned());
            }
            if let Some(related) = finding.related.as_mut().filter(|related| related.has_invalid_name()) {
                // The key is recorded too, so it must not have the name either.
                redact::HIDDEN.clone_into(&mut related.name);
            }
            let key = key(&finding);
            if !self.positions.contains_key(&key) {
                self.positions.insert(key.clone(), self.problems.len());
                self.problems.push((key, source.clone(), without_values(finding)));
            }
        }
    }

    pub(super) fn add_gap(&mut self, source: Source, subject: &str) {
        self.gaps.entry(source).or_default().insert(subject.to_owned());
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = (&String, &Source, &Finding)> {
        self.problems.iter().map(|(key, source, finding)| (key, source, finding))
    }

    pub(super) fn finding(&self, key: &str) -> Option<&Finding> {
        self.problems.get(*self.positions.get(key)?).map(|(.., finding)| finding)
    }

    /// What `source` could not check of `object`.
    pub(super) fn gaps(&self, source: &Source, object: Option<&Reference>) -> BTreeSet<String> {
        if !source.needs_objects() {
            return self.gaps.get(source).cloned().unwrap_or_default();
        }
        let namespace = object.map(|object| Reference::new("v1", "Namespace", "", &object.namespace));
        let local = [object, namespace.as_ref()].map(|place| self.local_gaps.get(place?));
        let mut gaps = self.gaps.get(&Source::Objects).cloned().unwrap_or_default();
        gaps.extend(local.into_iter().flatten().flatten().cloned());
        gaps
    }

    fn is_truncated(&self, object: &Reference) -> bool {
        let own = object.api_version.split('/').next().filter(|_| object.kind != "NetworkPolicy");
        self.truncated.iter().any(|(group, namespace)| {
            own == Some(group) && namespace.as_ref().is_none_or(|name| *name == object.namespace)
        })
    }

    /// Whether objects in its namespace were skipped. Each round may skip others, so an earlier finding despite that proves nothing.
    pub(super) fn is_in_unchecked_namespace(&self, object: &Reference) -> bool {
        let gaps = self.local_gaps.get(&Reference::new("v1", "Namespace", "", &object.namespace));
        gaps.into_iter().flatten().any(|subject| Unchecked::may_hide(subject, object))
    }

    /// Whether this round would have found a problem that was last found despite `known_gaps`.
    pub(super) fn covers(&self, source: &Source, object: Option<&Reference>, known_gaps: &BTreeSet<String>) -> bool {
        let is_hidden = |object: &Reference| {
            self.undecided.contains(object)
                || self.is_truncated(object)
                || self.is_in_unchecked_namespace(object)
                || (*source == Source::Network && self.unprobed.contains(object))
        };
        !(source.needs_objects() && object.is_some_and(is_hidden))
            && self.alone.as_ref().is_none_or(|own| own == source)
            && self.gaps(source, object).is_subset(known_gaps)
    }
}

/// Every text that is posted or recorded passes here. A command has only validated text, and must stay whole.
fn without_values(mut finding: Finding) -> Finding {
    let command = finding.command.as_deref().filter(|command| finding.remedy.ends_with(command)).unwrap_or_default();
    let advice = &finding.remedy[..finding.remedy.len() - command.len()];
    finding.remedy = redact::hide(advice) + command;
    finding.what = redact::hide(&finding.what);
    finding
}

/// The identity of a problem. Its text is no part of it, because that contains numbers that change.
pub(super) fn key(finding: &Finding) -> String {
    let references = finding.object.iter().chain(&finding.related);
    references.fold(finding.code.to_string(), |key, reference| format!("{key} {reference}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn covers(seen: &Observation, source: &Source, object: &Reference) -> bool {
        seen.covers(source, Some(object), &BTreeSet::new())
    }

    #[test]
    fn a_problem_loses_its_values_and_keeps_its_command() {
        let (mut seen, command) = (Observation::default(), "login --password=PASSWORD");
        let finding = Finding::new("bad: «a»", "replace «a»").with_command(command.to_owned());
        seen.add(&Source::Servers, [finding]);
        let (.., finding) = seen.problems().next().unwrap();
        assert_eq!(finding.what, "bad: <hidden>");
        assert_eq!(finding.remedy, format!("replace <hidden>: {command}"));
    }

    #[test]
    fn a_problem_loses_a_related_name_that_no_object_can_have() {
        let (mut seen, secret) = (Observation::default(), Reference::new("v1", "Secret", "a", "bob:s3cret"));
        seen.add(&Source::Objects, [Finding::new("a/bob:s3cret is missing", "").related_to(secret)]);
        let (key, _, finding) = seen.problems().next().unwrap();
        assert!(key.ends_with(" secret a/<hidden>"), "{key}");
        assert_eq!(finding.what, "a/<hidden> is missing");
        assert_eq!(finding.related.as_ref().unwrap().name, redact::HIDDEN);
    }

    #[test]
    fn a_gap_applies_only_to_its_objects_namespaces_or_kinds() {
        let service = |namespace, name| Reference::new("v1", "Service", namespace, name);
        let gap = |subject: &str, object| Unchecked { objects: vec![object], ..Unchecked::new(subject, "") };
        let unchecked = vec![
            gap("ports", service("shop", "web")),
            gap("selectors", Reference::new("v1", "Namespace", "", "storm")),
        ];
        let mut seen = Observation::default();
        seen.add_objects(vec![Finding::coded(Code::MoreFindings, "", "")], Report { unchecked, ..Report::default() });
        let chart = Reference::new("helm.cattle.io/v1", "HelmChart", "shop", "web");
        let route = Reference::new("networking.k8s.io/v1", "Ingress", "shop", "web");
        let objects = [service("shop", "web"), service("storm", "db"), chart, service("shop", "db"), route];
        assert_eq!(objects.map(|object| covers(&seen, &Source::Objects, &object)), [false, false, false, true, true]);
        let more = Finding::coded(Code::MoreFindings, "", "").about(Reference::new("v1", "Namespace", "", "busy"));
        seen.add_objects(Vec::new(), Report { findings: vec![more], ..Report::default() });
        let objects = [("Ingress", "busy"), ("NetworkPolicy", "busy"), ("Ingress", "shop")]
            .map(|(kind, namespace)| Reference::new("networking.k8s.io/v1", kind, namespace, "web"));
        assert_eq!(objects.map(|object| covers(&seen, &Source::Objects, &object)), [false, true, true]);
    }

    #[test]
    fn a_node_without_probes_keeps_only_its_network_alerts_and_cannot_declare_itself_dead() {
        let (mut seen, node) = (Observation::default(), Reference::node("a1"));
        let dead = Finding::coded(Code::ServerUnreachable, "", "").about(node.clone());
        seen.unprobed.insert(node.clone());
        seen.add(
            &Source::Objects,
            [Finding { code: serde_json::from_value(dead.code.to_string().into()).unwrap(), ..dead.clone() }],
        );
        assert!(covers(&seen, &Source::Objects, &node) && !covers(&seen, &Source::Network, &node));
        seen.add(&Source::Servers, [dead]);
        assert!(!covers(&seen, &Source::Objects, &node));
    }
}
