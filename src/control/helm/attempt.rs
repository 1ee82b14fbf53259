//! One run of helm, as its Job and pod show it.

use coracle_apimachinery::conditions::{find_json, is_true_json};
use coracle_apimachinery::json::{items, text, text_at};
use coracle_apimachinery::redact::{has_mark, mark};
use coracle_apimachinery::time::epoch;
use serde_json::{Value, json};

use crate::interruption::is_interruption;

const SEQUENCE: &str = "coracle.io/helm-sequence";
const RETRY: &str = "coracle.io/helm-retry";
const INTERRUPTIONS: &str = "coracle.io/helm-interruptions";
const FOLLOWS_FAILURE: &str = "coracle.io/helm-follows-failure";
/// Helm's error. Without it, a failed Job whose pod is deleted later would look interrupted.
const FAILURE: &str = "coracle.io/helm-failure";
const RELEASE_DIGEST: &str = "coracle.io/helm-release-digest";
const ATTEMPT_DIGEST: &str = "coracle.io/helm-attempt-digest";
/// Characters of helm's output that go into a condition.
const MESSAGE_MAX: usize = 700;
/// How the errors in helm's output begin.
const ERROR_STARTS: [&str; 2] = ["...Unable to get", "Error: "];

/// What a Job is for. It is kept in the Job's annotations, so it outlasts a change of leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Purpose {
    /// Orders the Jobs of a chart.
    pub sequence: u64,
    /// How many Jobs with the same digests have failed before.
    pub retry: u64,
    /// How many Jobs in a row were interrupted before.
    pub interruptions: u64,
    /// Whether the previous Job left a failed revision without being interrupted.
    pub follows_failure: bool,
    pub release_digest: String,
    pub attempt_digest: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// No container has started; with the reason if that is more than a matter of time.
    Pending(Option<String>),
    Running,
    Succeeded,
    Failed(String),
    /// It ended for a reason that is independent of the chart.
    Interrupted(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    pub name: String,
    pub uid: String,
    pub purpose: Purpose,
    pub state: State,
    /// Seconds since the epoch; both are the creation until it has ended.
    pub created: i64,
    pub ended: i64,
}

impl Purpose {
    pub fn annotations(&self) -> Value {
        json!({
            SEQUENCE: self.sequence.to_string(), RETRY: self.retry.to_string(),
            INTERRUPTIONS: self.interruptions.to_string(), FOLLOWS_FAILURE: self.follows_failure.to_string(),
            RELEASE_DIGEST: self.release_digest, ATTEMPT_DIGEST: self.attempt_digest,
        })
    }
}

impl Attempt {
    /// `pod` is null if the Job has none.
    pub fn new(job: &Value, pod: &Value) -> Attempt {
        let annotation = |key| text(&job["metadata"]["annotations"], key);
        let purpose = Purpose {
            sequence: annotation(SEQUENCE).parse().unwrap_or_default(),
            retry: annotation(RETRY).parse().unwrap_or_default(),
            interruptions: annotation(INTERRUPTIONS).parse().unwrap_or_default(),
            follows_failure: annotation(FOLLOWS_FAILURE) == "true",
            release_digest: annotation(RELEASE_DIGEST).to_owned(),
            attempt_digest: annotation(ATTEMPT_DIGEST).to_owned(),
        };
        // `Failed` waits for the pod to end, which a pod on a lost node never does.
        let end = ["Complete", "FailureTarget", "Failed"].into_iter().find(|kind| is_true_json(job, kind));
        let end = end.and_then(|kind| find_json(job, kind));
        let has_started = |state: &Value| state["running"].is_object() || state["terminated"].is_object();
        let state = match end {
            Some(end) if end["type"] == "Complete" => State::Succeeded,
            Some(_) if !annotation(FAILURE).is_empty() => State::Failed(recorded_failure(annotation(FAILURE))),
            // Helm's own timeouts are shorter, so it never started, or its node was down.
            Some(end) if end["reason"] == "DeadlineExceeded" => obstacle(pod)
                .map_or_else(|| State::Interrupted("the Job exceeded its deadline".to_owned()), State::Failed),
            Some(_) => failure(pod).unwrap_or_else(|| State::Interrupted("the Job's pod was stopped".to_owned())),
            None if states(pod).any(has_started) => State::Running,
            None => State::Pending(obstacle(pod)),
        };
        let seconds = |time| epoch(time).map(|(seconds, _)| seconds);
        let created = seconds(text_at(job, "/metadata/creationTimestamp")).unwrap_or_default();
        let ended = end.and_then(|end| seconds(text(end, "lastTransitionTime"))).unwrap_or(created);
        let (name, uid) = (text_at(job, "/metadata/name").to_owned(), text_at(job, "/metadata/uid").to_owned());
        Attempt { name, uid, purpose, state, created, ended }
    }

    /// The merge patch that records a failure in `job`, unless it is there.
    pub fn failure_patch(&self, job: &Value) -> Option<Value> {
        let State::Failed(error) = &self.state else { return None };
        let is_missing = job["metadata"]["annotations"][FAILURE].is_null();
        is_missing.then(|| json!({ "metadata": { "uid": self.uid, "annotations": { FAILURE: error } } }))
    }

    pub fn is_active(&self) -> bool {
        matches!(self.state, State::Pending(_) | State::Running)
    }
}

fn states(pod: &Value) -> impl Iterator<Item = &Value> {
    let status = &pod["status"];
    items(&status["initContainerStatuses"]).chain(items(&status["containerStatuses"])).map(|one| &one["state"])
}

fn obstacle(pod: &Value) -> Option<String> {
    let is_obstacle =
        |waiting: &&Value| !["", "ContainerCreating", "PodInitializing"].contains(&text(waiting, "reason"));
    let unscheduled = || find_json(pod, "PodScheduled").filter(|condition| condition["status"] == "False");
    let cause = states(pod).map(|state| &state["waiting"]).find(is_obstacle).or_else(unscheduled)?;
    Some(one_line(Some(text(cause, "message")).filter(|text| !text.is_empty()).unwrap_or(text(cause, "reason"))))
}

/// The end of the log of the container that failed, from the first error on.
fn failure(pod: &Value) -> Option<State> {
    let ended =
        states(pod).map(|state| &state["terminated"]).find(|ended| ended["exitCode"].as_i64().unwrap_or(0) != 0)?;
    let log = text(ended, "message");
    let start = ERROR_STARTS.iter().find_map(|marker| log.find(marker));
    let error = &log[start.unwrap_or(0)..];
    let message = match marked_output(&one_line(error)) {
        message if start.is_some() => message,
        message => {
            format!("{} (exit code {}) {message}", text(ended, "reason"), ended["exitCode"]).trim_end().to_owned()
        }
    };
    Some(if is_interruption(pod, ended, error) { State::Interrupted(message) } else { State::Failed(message) })
}

/// Helm and the templates of charts quote values in any form, so only helm's name of the failed step stays unmarked.
fn marked_output(output: &str) -> String {
    let rest = output.strip_prefix("Error: ").unwrap_or(output);
    let rest =
        ["INSTALLATION FAILED: ", "UPGRADE FAILED: "].iter().find_map(|step| rest.strip_prefix(step)).unwrap_or(rest);
    if rest.is_empty() { output.to_owned() } else { format!("{}{}", &output[..output.len() - rest.len()], mark(rest)) }
}

/// Earlier releases have recorded helm's output without a mark.
fn recorded_failure(text: &str) -> String {
    let is_error = ERROR_STARTS.iter().any(|start| text.starts_with(start));
    match text.split_once(") ") {
        _ if has_mark(text) => text.to_owned(),
        _ if is_error => marked_output(text),
        Some((end, output)) if end.contains(" (exit code ") => format!("{end}) {}", mark(output)),
        _ => text.to_owned(),
    }
}

fn one_line(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    words.join(" ").chars().filter(|c| !c.is_control()).take(MESSAGE_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(condition: Value, container: Value) -> State {
        let pod = json!({"status": {"containerStatuses": [{"state": container}]}});
        Attempt::new(&json!({"status": {"conditions": [condition]}}), &pod).state
    }

    #[test]
    fn the_state_has_helms_error_or_the_reason_why_it_does_not_start() {
        let failed = json!({"type": "FailureTarget", "status": "True"});
        let log = "warning\nError: UPGRADE FAILED:\n  no such key\n";
        let ended = json!({"terminated": {"exitCode": 1, "message": log}});
        assert_eq!(state(failed.clone(), ended.clone()), State::Failed("Error: UPGRADE FAILED: «no such key»".into()));
        assert_eq!(state(Value::Null, ended), State::Running);
        let killed = json!({"terminated": {"exitCode": 137, "reason": "OOMKilled"}});
        assert_eq!(state(failed, killed), State::Interrupted("OOMKilled (exit code 137)".into()));
        assert_eq!(state(Value::Null, json!({"waiting": {"reason": "ContainerCreating"}})), State::Pending(None));
        let pulling = json!({"waiting": {"reason": "ErrImagePull", "message": "no route"}});
        assert_eq!(state(Value::Null, pulling), State::Pending(Some("no route".into())));
        assert_eq!(state(json!({"type": "Complete", "status": "True"}), Value::Null), State::Succeeded);
    }

    #[test]
    fn output_that_an_earlier_release_has_recorded_is_marked_once() {
        for (recorded, expected) in [
            ("Error: UPGRADE FAILED: a (b) c", "Error: UPGRADE FAILED: «a (b) c»"),
            ("Error (exit code 2) a", "Error (exit code 2) «a»"),
            ("Error (exit code 2)", "Error (exit code 2)"),
            ("no route", "no route"),
        ] {
            assert_eq!(recorded_failure(recorded), expected);
            assert_eq!(recorded_failure(expected), expected);
        }
    }

    #[test]
    fn a_job_without_a_pod_was_interrupted_unless_its_failure_is_recorded() {
        let mut job = json!({"status": {"conditions": [{"type": "Failed", "status": "True"}]}});
        let mut attempt = Attempt::new(&job, &Value::Null);
        assert!(matches!(attempt.state, State::Interrupted(_)) && attempt.failure_patch(&job).is_none());
        attempt.state = State::Failed("bad".into());
        job["metadata"] = attempt.failure_patch(&job).unwrap()["metadata"].take();
        assert_eq!((attempt.failure_patch(&job), Attempt::new(&job, &Value::Null)), (None, attempt));
    }

    #[test]
    fn the_purpose_is_read_back_from_the_job() {
        let purpose = Purpose {
            sequence: 3,
            retry: 2,
            interruptions: 1,
            follows_failure: true,
            release_digest: "r".into(),
            attempt_digest: "a".into(),
        };
        let job = json!({"metadata": {"annotations": purpose.annotations()}});
        assert_eq!(Attempt::new(&job, &Value::Null).purpose, purpose);
    }
}
