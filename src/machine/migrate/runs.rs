//! Runs of Jobs and CronJobs that Coracle has completed. A revert records them in k3s while its controllers are still frozen, so that
//! they are not repeated.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::client::resource::{CRON_JOBS, JOBS, PODS};
use coracle_apimachinery::client::{PatchKind, Resource};
use coracle_apimachinery::conditions::is_true_json;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::json::{text, text_at};
use coracle_storage::object::meta;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::convert::{controller, describe};
use crate::freeze;
use crate::source::pages::Pages;
use crate::source::{Source, SourceError};

/// What k3s knows.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Baseline {
    /// The subject and the [`progress`] of CronJobs and unfinished Jobs, by uid.
    open: BTreeMap<String, (String, Value)>,
    /// The uids of Jobs with a pod that k3s's kubelet will start, whatever the status of the Job is.
    restarting: BTreeSet<String>,
}

/// What has run since the migration.
#[derive(Debug, Default)]
pub struct Runs {
    pub completed: Vec<Completed>,
    /// The subjects whose run cannot be recorded.
    pub repeated: Vec<String>,
}

/// A JSON patch for the status of an object of k3s.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Completed {
    subject: String,
    path: String,
    patch: Value,
    has_succeeded: bool,
}

impl Baseline {
    pub fn add(&mut self, resource: &Resource, object: &Value) {
        if let Some(progress) = progress(resource, object) {
            self.open.insert(meta(object, "uid").to_owned(), (describe(object), progress));
        } else if *resource == PODS && will_start(object) {
            let job = controller(object).filter(|owner| owner["kind"] == "Job");
            self.restarting.extend(job.map(|job| text(job, "uid").to_owned()));
        }
    }

    pub async fn compare(mut self, coracle: &Source) -> Result<Runs, SourceError> {
        let mut runs = Runs::default();
        for resource in [&CRON_JOBS, &JOBS] {
            let mut pages = Pages::of(coracle, &resource.collection(""));
            while let Some(object) = pages.next().await? {
                let (uid, now) = (meta(&object, "uid"), progress(resource, &object));
                let Some((subject, _)) = self.open.remove(uid).filter(|(_, old)| Some(old) != now.as_ref()) else {
                    continue;
                };
                let field = match now {
                    None if !self.restarting.contains(uid) => "/status",
                    // k3s does not have the Job of an active run, so only a repetition completes that.
                    Some(_) if *resource == CRON_JOBS && object["status"]["active"][0].is_null() => {
                        "/status/lastScheduleTime"
                    }
                    _ => {
                        runs.repeated.push(subject);
                        continue;
                    }
                };
                let path = resource.object(meta(&object, "namespace"), meta(&object, "name"));
                let patch = json!([{"op": "add", "path": field, "value": object.pointer(field)}]);
                let has_succeeded = has_succeeded(last_job(coracle, &object).await?.as_ref().unwrap_or(&object));
                runs.completed.push(Completed { subject, path, patch, has_succeeded });
            }
        }
        // They were deleted, so their outcome is unknown.
        runs.repeated.extend(self.open.into_values().map(|(subject, _)| subject));
        Ok(runs)
    }
}

impl Runs {
    /// Updates an earlier result after pods were stopped. A run that has failed since then may only have been interrupted.
    pub fn add_successes_to(self, earlier: &mut Vec<Completed>) {
        for run in self.completed.into_iter().filter(|run| run.has_succeeded) {
            earlier.retain(|old| old.path != run.path);
            earlier.push(run);
        }
    }
}

/// Writes the statuses, unless k3s has been thawed and may have later ones. Returns a warning for each that it refuses.
///
/// # Errors
/// k3s does not process writes yet.
pub async fn record(k3s: &Source, completed: &[Completed]) -> Result<Vec<String>, SourceError> {
    let mut warnings = Vec::new();
    if completed.is_empty() || !freeze::is_stored(k3s).await? {
        return Ok(warnings);
    }
    for Completed { subject, path, patch, .. } in completed {
        let path = format!("{path}/status?fieldManager={}", freeze::MANAGER);
        match k3s.client().patch::<_, Value>(&path, PatchKind::Json, patch).await {
            Ok(_) => {}
            Err(error) if freeze::is_starting(&error) => return Err(SourceError::at(&path)(error)),
            Err(error) => warnings.push(format!("k3s may run {subject} again: {}", explain(&error))),
        }
    }
    Ok(warnings)
}

/// How far a CronJob or an unfinished Job has come.
fn progress(resource: &Resource, object: &Value) -> Option<Value> {
    if *resource == CRON_JOBS {
        return Some(object["status"]["lastScheduleTime"].clone());
    }
    let is_unfinished = *resource == JOBS && !is_true_json(object, "Complete") && !is_true_json(object, "Failed");
    is_unfinished.then(|| object["status"]["succeeded"].clone())
}

/// The Job of a CronJob's last run, if it still exists. Where runs overlap, the CronJob's last success may be an earlier run's.
async fn last_job(coracle: &Source, cron_job: &Value) -> Result<Option<Value>, SourceError> {
    let Ok(time) = text_at(cron_job, "/status/lastScheduleTime").parse::<jiff::Timestamp>() else { return Ok(None) };
    let name = format!("{}-{}", meta(cron_job, "name"), time.as_second() / 60);
    coracle.get(&JOBS.object(meta(cron_job, "namespace"), &name)).await
}

/// For a Job, or the last run of a CronJob. The API's times are in UTC, so they compare as text.
fn has_succeeded(object: &Value) -> bool {
    // The pod of such a Job also succeeds if it exits with 0 on being stopped.
    let job = object.pointer("/spec/jobTemplate").unwrap_or(object);
    if job["spec"]["template"]["spec"]["restartPolicy"] == "OnFailure" {
        return false;
    }
    let status = &object["status"];
    is_true_json(object, "Complete") || status["lastSuccessfulTime"].as_str() >= Some(text(status, "lastScheduleTime"))
}

/// Whether a kubelet starts containers for this pod after a reboot.
fn will_start(pod: &Value) -> bool {
    match text_at(pod, "/status/phase") {
        "Succeeded" | "Failed" => false,
        "Running" => pod["spec"]["restartPolicy"] != "Never",
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_that_a_stop_can_complete_is_no_success() {
        let job = |policy: &str| {
            json!({"spec": {"template": {"spec": {"restartPolicy": policy}}},
                "status": {"conditions": [{"type": "Complete", "status": "True"}]}})
        };
        assert_eq!(["Never", "OnFailure"].map(|policy| has_succeeded(&job(policy))), [true, false]);
    }
}
