//! What administrators see: the conditions of a chart, and the problems in `coracle status`.

use std::collections::HashSet;
use std::time::Duration;

use coracle_apimachinery::conditions::{find_json, is_true_json, set_json};
use coracle_apimachinery::helm::JOB_NAMESPACE;
use coracle_apimachinery::json::{text, text_at};
use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::time::epoch;
use coracle_common::findings::{Code, Finding, Reference, Severity};
use serde_json::{Value, json};

use crate::Refusal;
use crate::attempt::{Attempt, State};
use crate::chart::{CONTROLLER, Chart, MANAGED_BY, Manager, UNMANAGED};
use crate::plan::Step;
use crate::release::Revision;

/// Seconds in which a chart may follow its config, or another controller claim a chart.
pub const SETTLED: i64 = 10;
/// Problems that are listed; the others are counted.
const SHOWN: usize = 10;
/// Interruptions in a row that are not reported as a problem.
const TOLERATED_INTERRUPTIONS: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    Ready,
    Progressing,
    Failed,
}

/// The state of a chart after a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub health: Health,
    pub reason: &'static str,
    pub message: String,
    /// When to look again, although nothing has changed.
    pub recheck: Option<Duration>,
}

impl Report {
    pub fn refused(refusal: Refusal, recheck: Option<Duration>) -> Report {
        Report { health: Health::Failed, reason: refusal.reason, message: refusal.message, recheck }
    }

    /// `last` is the latest Job, also if the step has just started it.
    pub fn of(step: &Step, uninstalls: bool, last: Option<&Attempt>, revision: Option<&Revision>) -> Report {
        let (job, number) = (last.map_or("", |last| &last.name), revision.map_or(0, |revision| revision.number));
        // An upgrade that fails before it changes anything leaves the deployed revision as the latest.
        let upgrades = number > 1 || revision.is_some_and(|revision| revision.status == "deployed");
        let (working, failed) = match (uninstalls, upgrades) {
            (true, _) => ("Uninstalling", "UninstallFailed"),
            (false, true) => ("Installing", "UpgradeFailed"),
            (false, false) => ("Installing", "InstallFailed"),
        };
        let (health, reason, mut message) = match (step, last.map(|last| &last.state)) {
            (Step::Done, _) => match revision.map_or("", |revision| &revision.status) {
                "failed" => (
                    Health::Failed,
                    "ReleaseFailed",
                    format!("revision {number}, made outside the controller, has failed"),
                ),
                "deployed" => (Health::Ready, "Deployed", format!("revision {number} is deployed")),
                status => {
                    (Health::Progressing, "ReleaseLocked", format!("another helm has left revision {number} {status}"))
                }
            },
            (Step::Locked(_), _) => {
                let message =
                    format!("revision {number} is pending; it is discarded unless its helm ends within spec.timeout");
                (Health::Progressing, "ReleaseLocked", message)
            }
            (Step::Stop(why), Some(State::Failed(error))) => (
                Health::Failed,
                failed,
                format!("{error}; {why}, so change the HelmChart or delete Job {JOB_NAMESPACE}/{job} to retry"),
            ),
            (_, Some(State::Failed(error))) => (Health::Failed, failed, format!("{error}; retrying")),
            (_, Some(State::Interrupted(cause))) => {
                let recurs = last.is_some_and(|last| last.purpose.interruptions >= TOLERATED_INTERRUPTIONS);
                let health = if recurs { Health::Failed } else { Health::Progressing };
                (health, "Interrupted", format!("helm was interrupted: {cause}; retrying"))
            }
            (_, Some(State::Pending(Some(obstacle)))) => {
                (Health::Failed, "JobPending", format!("helm cannot start: {obstacle}"))
            }
            (_, Some(State::Succeeded)) => {
                (Health::Failed, "ReleaseMissing", "the release does not exist; installing it again".to_owned())
            }
            _ => (Health::Progressing, working, format!("Job {JOB_NAMESPACE}/{job} runs helm")),
        };
        if uninstalls && health == Health::Failed {
            message.push_str(&format!("; the annotation {UNMANAGED} lets the HelmChart go and keeps the release"));
        }
        let recheck = match step {
            Step::RetryAfter(delay) | Step::Locked(delay) => Some(*delay),
            _ => None,
        };
        Report { health, reason, message, recheck }
    }

    /// Whether the chart's status already says this.
    pub fn is_known(&self, chart: &Value) -> bool {
        find_json(chart, "Ready")
            .is_some_and(|ready| ready["reason"] == self.reason && ready["message"] == *self.message)
    }

    /// The chart's new `status`. `JobCreated` and `Failed` are k3s's conditions.
    pub fn status(&self, chart: &Value, job: Option<&str>) -> Value {
        let mut new = json!({ "status": chart["status"] });
        let (reason, message) = if self.health == Health::Failed { (self.reason, &*self.message) } else { ("", "") };
        set_json(&mut new, "JobCreated", job.is_some(), "", "");
        set_json(&mut new, "Failed", self.health == Health::Failed, reason, message);
        set_json(&mut new, "Ready", self.health == Health::Ready, self.reason, &self.message);
        let mut status = new["status"].take();
        for condition in status["conditions"].as_array_mut().into_iter().flatten() {
            condition["observedGeneration"] = chart["metadata"]["generation"].clone();
        }
        status["jobName"] = job.unwrap_or_default().into();
        status
    }
}

/// Why a HelmChartConfig without a chart has no effect, and the remedy.
pub const ORPHANED_CONFIG: (&str, &str) = (
    "has no effect: its namespace has no HelmChart of this name",
    "create that HelmChart, or delete the HelmChartConfig",
);
/// The ingress controller reads this HelmChartConfig, and reports on it.
pub const INGRESS_CONFIG: &str = "kube-system/traefik";

/// Collects the findings for `coracle status` from all HelmCharts, and then from all HelmChartConfigs.
pub struct Problems {
    has_definition: bool,
    is_enabled: bool,
    now: i64,
    /// The charts so far, as `NAMESPACE/NAME`.
    charts: HashSet<String>,
    findings: Vec<Finding>,
}

impl Problems {
    /// The arguments say whether the store has a CustomResourceDefinition of HelmCharts, and whether this server runs the
    /// controller when it leads. `now` is in seconds since the epoch.
    pub fn new(has_definition: bool, is_enabled: bool, now: i64) -> Problems {
        Problems { has_definition, is_enabled, now, charts: HashSet::new(), findings: Vec::new() }
    }

    /// Examines a HelmChart, and keeps only its name.
    pub fn add_chart(&mut self, object: Value) {
        let name = full_name(&object);
        self.charts.insert(name.clone());
        let chart = Chart { object, config: Value::Null };
        let kubectl = format!("coracle kubectl -n {}", chart.namespace());
        let finding = match chart.manager(self.has_definition) {
            Manager::Coracle if !self.is_enabled => Finding::coded(
                Code::ChartUnmanaged,
                format!("helmchart {name} is not managed: the Helm controller is disabled"),
                "remove --disable-helm-controller, or remove the HelmChart's finalizer and delete it",
            ),
            Manager::Coracle if is_true_json(&chart.object, "Failed") => {
                let message = find_json(&chart.object, "Failed").map_or("", |failed| text(failed, "message"));
                Finding::coded(Code::ChartFailed, format!("helmchart {name} has failed: {message}"), "correct its spec")
                    .with_severity(Severity::Critical)
                    .with_command(format!("{kubectl} edit helmchart {}", chart.name()))
            }
            Manager::Unclaimed
                if self.is_enabled && self.is_settled(&chart.object) && chart.object["status"].is_null() =>
            {
                let why = "the cluster has its own CustomResourceDefinition of the kind";
                let command = format!("{kubectl} annotate helmchart {} {MANAGED_BY}={CONTROLLER}", chart.name());
                Finding::coded(
                    Code::ChartUnmanaged,
                    format!("helmchart {name} has no controller: {why}"),
                    "start your helm-controller, or",
                )
                .with_command(command)
            }
            _ => return,
        };
        self.findings.push(finding.about(reference("HelmChart", &chart.object)));
    }

    /// Examines a HelmChartConfig.
    pub fn add_config(&mut self, config: &Value) {
        let name = full_name(config);
        if self.is_settled(config) && name != INGRESS_CONFIG && !self.charts.contains(&name) {
            let (what, remedy) = ORPHANED_CONFIG;
            let finding = Finding::coded(Code::ChartConfigUnused, format!("helmchartconfig {name} {what}"), remedy);
            self.findings.push(finding.about(reference("HelmChartConfig", config)));
        }
    }

    /// Returns the findings. If there are too many, namespaces take turns.
    pub fn finish(self) -> Vec<Finding> {
        let mut problems = self.findings;
        if problems.len() > SHOWN {
            problems.take_turns(|finding| finding.namespace().to_owned());
            let more = problems.drain(SHOWN..).count();
            let command = "coracle kubectl get helmcharts,helmchartconfigs -A".to_owned();
            problems.push(
                Finding::coded(Code::MoreFindings, format!("{more} more Helm objects have problems"), "")
                    .with_command(command),
            );
        }
        problems
    }

    fn is_settled(&self, object: &Value) -> bool {
        epoch(text_at(object, "/metadata/creationTimestamp")).is_none_or(|(created, _)| self.now - created >= SETTLED)
    }
}

fn reference(kind: &str, object: &Value) -> Reference {
    Reference::new("helm.cattle.io/v1", kind, text_at(object, "/metadata/namespace"), text_at(object, "/metadata/name"))
}

fn full_name(object: &Value) -> String {
    format!("{}/{}", text_at(object, "/metadata/namespace"), text_at(object, "/metadata/name"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chart::tests::chart;

    fn causes(charts: &[&Value], configs: &[&Value], has_definition: bool, is_enabled: bool) -> Vec<String> {
        let mut problems = Problems::new(has_definition, is_enabled, 0);
        charts.iter().for_each(|chart| problems.add_chart(Value::clone(chart)));
        configs.iter().for_each(|config| problems.add_config(config));
        problems.finish().into_iter().map(|finding| finding.what).collect()
    }

    #[test]
    fn a_failure_is_a_condition_and_a_problem_until_it_ends() {
        let mut object = chart(json!({})).object;
        object["metadata"]["generation"] = 2.into();
        let refused = Report::refused(Refusal::invalid("bad"), None);
        object["status"] = refused.status(&object, None);
        assert!(refused.is_known(&object) && refused.status(&object, None) == object["status"]);
        assert_eq!(causes(&[&object], &[], false, true), ["helmchart charts/shop has failed: bad"]);
        let mut problems = Problems::new(false, true, 0);
        problems.add_chart(object.clone());
        let Finding { code, object: about, .. } = problems.finish().remove(0);
        assert_eq!((&*code, about.unwrap().to_string().as_str()), ("chart-failed", "helmchart charts/shop"));
        let deployed =
            Report::of(&Step::Done, false, None, Some(&Revision { status: "deployed".into(), ..Revision::default() }));
        assert!(!deployed.is_known(&object));
        object["status"] = deployed.status(&object, Some("j"));
        assert!(is_true_json(&object, "Ready") && is_true_json(&object, "JobCreated"));
        assert_eq!(find_json(&object, "Ready").unwrap()["observedGeneration"], 2);
        assert!(causes(&[&object], &[&object], false, true).is_empty());
    }

    #[test]
    fn objects_without_effect_are_problems() {
        let (object, traefik) =
            (chart(json!({})).object, json!({"metadata": {"namespace": "kube-system", "name": "traefik"}}));
        assert!(causes(&[], &[&traefik], false, true).is_empty());
        assert!(causes(&[&object], &[], false, false)[0].contains("controller is disabled"));
        assert!(causes(&[&object], &[], true, true)[0].contains("has no controller"));
        assert!(causes(&[&object], &[], true, false).is_empty());
        assert_eq!(causes(&[], &[&object; 13], false, true)[SHOWN], "3 more Helm objects have problems");
        let other = json!({"metadata": {"namespace": "other", "name": "x"}});
        let mut configs = vec![&object; 13];
        configs.push(&other);
        assert!(causes(&[], &configs, false, true)[1].contains("other/x"));
    }

    #[test]
    fn a_failed_upgrade_has_its_own_reason() {
        let last = Attempt {
            name: "j".into(),
            uid: String::new(),
            purpose: crate::attempt::Purpose::default(),
            state: State::Failed("bad".into()),
            created: 0,
            ended: 0,
        };
        let reasons = [(1, "failed"), (1, "deployed"), (2, "failed")].map(|(number, status)| {
            let revision = Revision { number, status: status.into(), ..Revision::default() };
            Report::of(&Step::RetryAfter(Duration::ZERO), false, Some(&last), Some(&revision)).reason
        });
        assert_eq!(reasons, ["InstallFailed", "UpgradeFailed", "UpgradeFailed"]);
    }
}
