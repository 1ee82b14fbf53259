//! How many replicas a metric asks for.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod, PodCondition};

use super::history::to_replicas;
use coracle_apimachinery::quantity::milli_value as milli;

/// The processor use of a pod that starts says nothing about its load.
const CPU_INITIALIZATION: SignedDuration = SignedDuration::from_secs(300);
/// A pod that got unready later than this after its start was ready before.
const INITIAL_READINESS_DELAY: SignedDuration = SignedDuration::from_secs(30);

/// What a pod uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    /// In thousandths of the unit.
    pub value: i64,
    /// When it was measured.
    pub at: Timestamp,
    /// Over which time.
    pub window: SignedDuration,
}

/// Samples by name of the pod.
pub type Samples = BTreeMap<String, Sample>;

/// What pods should use on average.
#[derive(Clone, Debug)]
pub enum Target {
    /// A percentage of these requests, by name of the pod, in thousandths of the unit.
    Utilization(i32, BTreeMap<String, i64>),
    /// An amount, in thousandths of the unit.
    Average(i64),
}

/// By how much the ratio of use and target may differ from 1 without any change.
#[derive(Clone, Copy, Debug)]
pub struct Tolerance {
    /// When the use is below the target.
    pub down: f64,
    /// When the use is above the target.
    pub up: f64,
}

impl Tolerance {
    fn covers(self, ratio: f64) -> bool {
        (1.0 - self.down..=1.0 + self.up).contains(&ratio)
    }
}

/// What one metric says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The size it asks for.
    pub replicas: i32,
    /// What a pod uses on average, or the whole value, in thousandths of the unit.
    pub usage: i64,
    /// The same as a percentage of the requests.
    pub utilization: Option<i32>,
}

/// Ratio of use and target.
struct Usage {
    ratio: f64,
    average: i64,
    utilization: Option<i32>,
}

impl Target {
    #[allow(clippy::cast_precision_loss, reason = "a ratio")]
    fn usage(&self, samples: &Samples) -> Result<Usage, String> {
        let (mut total, mut requested, mut count) = (0i64, 0i64, 0i64);
        for (pod, sample) in samples {
            if let Target::Utilization(_, requests) = self {
                let Some(request) = requests.get(pod) else { continue };
                requested = requested.saturating_add(*request);
            }
            total = total.saturating_add(sample.value);
            count += 1;
        }
        if count == 0 || (requested == 0 && matches!(self, Target::Utilization(..))) {
            return Err("no metrics returned matched known pods".to_owned());
        }
        let average = total / count;
        Ok(match self {
            Target::Average(target) => Usage { ratio: average as f64 / *target as f64, average, utilization: None },
            Target::Utilization(target, _) => {
                let percent = i32::try_from(total.saturating_mul(100) / requested).unwrap_or(i32::MAX);
                Usage { ratio: f64::from(percent) / f64::from(*target), average, utilization: Some(percent) }
            }
        })
    }

    /// What a pod without a sample is taken to use when the others use less than the target.
    fn expected(&self, pod: &str) -> i64 {
        match self {
            Target::Average(target) => *target,
            Target::Utilization(target, requests) => {
                requests.get(pod).copied().unwrap_or(0).saturating_mul(i64::from((*target).max(100))) / 100
            }
        }
    }
}

/// Pods by what their samples are worth.
#[derive(Debug, Default, PartialEq, Eq)]
struct Groups {
    ready: i32,
    unready: BTreeSet<String>,
    missing: BTreeSet<String>,
    ignored: BTreeSet<String>,
}

fn group(pods: &[Pod], samples: &Samples, is_cpu: bool, now: Timestamp) -> Groups {
    let mut groups = Groups::default();
    for pod in pods {
        let name = pod.metadata.name.clone().unwrap_or_default();
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        if pod.metadata.deletion_timestamp.is_some() || phase == Some("Failed") {
            groups.ignored.insert(name);
        } else if phase == Some("Pending") {
            groups.unready.insert(name);
        } else {
            match samples.get(&name) {
                None => drop(groups.missing.insert(name)),
                Some(sample) if is_cpu && !counts(pod, sample, now) => drop(groups.unready.insert(name)),
                Some(_) => groups.ready += 1,
            }
        }
    }
    groups
}

fn ready_condition(pod: &Pod) -> Option<&PodCondition> {
    pod.status.as_ref()?.conditions.iter().flatten().find(|condition| condition.type_ == "Ready")
}

/// Whether a pod's processor use says something about its load.
fn counts(pod: &Pod, sample: &Sample, now: Timestamp) -> bool {
    let start = pod.status.as_ref().and_then(|status| status.start_time.as_ref()).map(|start| start.0);
    let (Some(ready), Some(start)) = (ready_condition(pod), start) else { return false };
    let changed = ready.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    if now.duration_since(start) < CPU_INITIALIZATION {
        // Measured over a time in which it was ready all along.
        ready.status != "False" && sample.at.duration_since(changed) >= sample.window
    } else {
        ready.status != "False" || changed.duration_since(start) >= INITIAL_READINESS_DELAY
    }
}

/// The size at which the pods would use what they should.
///
/// # Errors
/// No pod has a sample that counts; the text is for people.
pub fn from_pods(
    pods: &[Pod],
    mut samples: Samples,
    target: &Target,
    is_cpu: bool,
    current: i32,
    tolerance: Tolerance,
    now: Timestamp,
) -> Result<Proposal, String> {
    if pods.is_empty() {
        return Err("no pods returned by selector while calculating replica count".to_owned());
    }
    let groups = group(pods, &samples, is_cpu, now);
    samples.retain(|pod, _| !groups.ignored.contains(pod) && !groups.unready.contains(pod));
    if samples.is_empty() {
        return Err("did not receive metrics for targeted pods (pods might be unready)".to_owned());
    }
    let usage = target.usage(&samples)?;
    let propose = |replicas| Proposal { replicas, usage: usage.average, utilization: usage.utilization };
    let grows = usage.ratio > 1.0;
    if groups.missing.is_empty() && (groups.unready.is_empty() || !grows) {
        let replicas = match tolerance.covers(usage.ratio) {
            true => current,
            false => to_replicas((usage.ratio * f64::from(groups.ready)).ceil()),
        };
        return Ok(propose(replicas));
    }
    // Those of which nothing is known count against any change.
    let assume = |value| Sample { value, at: now, window: SignedDuration::ZERO };
    for pod in groups.missing {
        if usage.ratio < 1.0 {
            let expected = assume(target.expected(&pod));
            samples.insert(pod, expected);
        } else if grows {
            samples.insert(pod, assume(0));
        }
    }
    if grows {
        samples.extend(groups.unready.into_iter().map(|pod| (pod, assume(0))));
    }
    let assumed = target.usage(&samples)?.ratio;
    let turns = (usage.ratio < 1.0 && assumed > 1.0) || (grows && assumed < 1.0);
    if tolerance.covers(assumed) || turns {
        return Ok(propose(current));
    }
    #[allow(clippy::cast_precision_loss, reason = "a number of pods")]
    let replicas = to_replicas((assumed * samples.len() as f64).ceil());
    let turns = (assumed < 1.0 && replicas > current) || (assumed > 1.0 && replicas < current);
    Ok(propose(if turns { current } else { replicas }))
}

/// The size for one value that all pods share.
///
/// # Errors
/// The selector matches no pod; the text is for people.
#[allow(clippy::cast_precision_loss, reason = "a ratio")]
pub fn from_value(
    pods: &[Pod],
    value: i64,
    target: i64,
    current: i32,
    tolerance: Tolerance,
) -> Result<Proposal, String> {
    let ratio = value as f64 / target as f64;
    let replicas = if current == 0 {
        to_replicas(ratio.ceil())
    } else if tolerance.covers(ratio) {
        current
    } else if pods.is_empty() {
        return Err(
            "unable to calculate ready pods: no pods returned by selector while calculating replica count".to_owned()
        );
    } else {
        let running = |pod: &&Pod| pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"));
        let is_ready = |pod: &&Pod| ready_condition(pod).is_some_and(|condition| condition.status == "True");
        let ready = pods.iter().filter(running).filter(is_ready).count();
        to_replicas((ratio * ready as f64).ceil())
    };
    Ok(Proposal { replicas, usage: value, utilization: None })
}

/// The size at which each pod has its share of one value; `observed` is `status.replicas` of the workload.
#[allow(clippy::cast_precision_loss, reason = "a ratio")]
pub fn from_shared_value(value: i64, target: i64, observed: i32, tolerance: Tolerance) -> Proposal {
    let ratio = value as f64 / (target as f64 * f64::from(observed));
    let replicas = if tolerance.covers(ratio) { observed } else { to_replicas((value as f64 / target as f64).ceil()) };
    let share = value / i64::from(observed.max(1)) + i64::from(value % i64::from(observed.max(1)) > 0);
    Proposal { replicas, usage: share, utilization: None }
}

/// What pods request of a resource: all their containers, or only one of that name.
///
/// # Errors
/// A container requests nothing; the text is for people.
pub fn requests(pods: &[Pod], resource: &str, container: Option<&str>) -> Result<BTreeMap<String, i64>, String> {
    pods.iter()
        .map(|pod| {
            let name = pod.metadata.name.clone().unwrap_or_default();
            let request = request(pod, &name, resource, container)?;
            Ok((name, request))
        })
        .collect()
}

fn request(pod: &Pod, name: &str, resource: &str, container: Option<&str>) -> Result<i64, String> {
    let Some(spec) = &pod.spec else { return Ok(0) };
    let whole = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    if let (Some(requests), None) = (whole.filter(|requests| !requests.is_empty()), container)
        && let Some(request) = requests.get(resource)
    {
        return Ok(milli(request));
    }
    let sidecars = spec.init_containers.iter().flatten().filter(|one| one.restart_policy.as_deref() == Some("Always"));
    let all = spec.containers.iter().chain(sidecars);
    let wanted: Vec<&Container> = all.filter(|one| container.is_none_or(|container| one.name == container)).collect();
    if let (Some(container), true) = (container, wanted.is_empty()) {
        return Err(format!("container {container} not found in Pod {name}"));
    }
    wanted.into_iter().try_fold(0i64, |sum, one| {
        let requests = one.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let request = requests.and_then(|requests| requests.get(resource));
        let request =
            request.ok_or_else(|| format!("missing request for {resource} in container {} of Pod {name}", one.name))?;
        Ok(sum.saturating_add(milli(request)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const TOLERANCE: Tolerance = Tolerance { down: 0.1, up: 0.1 };

    fn now() -> Timestamp {
        "2026-01-01T12:00:00Z".parse().unwrap()
    }

    fn pod(name: &str, phase: &str, ready: &str) -> Pod {
        serde_json::from_value(json!({
            "metadata": {"name": name},
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]},
            "status": {"phase": phase, "startTime": "2026-01-01T11:00:00Z",
                "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": "2026-01-01T11:00:10Z"}]}}))
        .unwrap()
    }

    fn running(count: usize) -> Vec<Pod> {
        (0..count).map(|index| pod(&format!("p{index}"), "Running", "True")).collect()
    }

    fn samples(values: &[i64]) -> Samples {
        let sample = |value| Sample { value, at: now(), window: SignedDuration::from_secs(15) };
        values.iter().enumerate().map(|(index, value)| (format!("p{index}"), sample(*value))).collect()
    }

    fn propose(pods: &[Pod], values: &[i64], percent: i32) -> (i32, Option<i32>) {
        let target = Target::Utilization(percent, requests(pods, "cpu", None).unwrap());
        let current = i32::try_from(pods.len()).unwrap();
        let proposal = from_pods(pods, samples(values), &target, true, current, TOLERANCE, now()).unwrap();
        (proposal.replicas, proposal.utilization)
    }

    #[test]
    fn the_size_follows_the_ratio_outside_the_tolerance() {
        assert_eq!(propose(&running(3), &[300, 500, 700], 30), (5, Some(50)));
        assert_eq!(propose(&running(3), &[520, 520, 520], 50), (3, Some(52)));
        assert_eq!(propose(&running(5), &[100, 300, 500, 250, 250], 50), (3, Some(28)));
    }

    #[test]
    fn pods_that_start_or_have_no_sample_hold_changes_back() {
        let mut pods = running(3);
        pods[1] = pod("p1", "Pending", "False");
        pods[2] = pod("p2", "Running", "False");
        // Unready since shortly after its start: it never was ready.
        assert_eq!(propose(&pods, &[700, 500, 700], 30), (3, Some(70)));
        // The third would have to use all it requested.
        assert_eq!(propose(&running(3), &[100, 100], 50), (3, Some(10)));
        assert_eq!(propose(&running(4), &[100, 100, 100], 100), (2, Some(10)));
        assert_eq!(propose(&running(3), &[900, 900], 50), (4, Some(90)));
    }

    #[test]
    fn pods_without_requests_cannot_be_compared() {
        let mut pods = running(1);
        pods[0].spec.as_mut().unwrap().containers[0].resources = None;
        assert_eq!(requests(&pods, "cpu", None).unwrap_err(), "missing request for cpu in container c of Pod p0");
        assert_eq!(requests(&pods, "cpu", Some("x")).unwrap_err(), "container x not found in Pod p0");
    }

    #[test]
    fn one_value_is_compared_whole_or_by_share() {
        let pods = running(3);
        assert_eq!(from_value(&pods, 40_000, 20_000, 3, TOLERANCE).unwrap().replicas, 6);
        assert_eq!(from_value(&pods, 21_000, 20_000, 3, TOLERANCE).unwrap().replicas, 3);
        let proposal = from_shared_value(50_000, 10_000, 3, TOLERANCE);
        assert_eq!((proposal.replicas, proposal.usage), (5, 16_667));
    }
}
