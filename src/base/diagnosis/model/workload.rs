//! What makes pods. The kinds share their structs, since their fields do not collide.

use coracle_apimachinery::selector::Labels;

use super::pool::Shared;
use super::{Condition, List, Object, Present, Text, Time, condition, nullable};
use crate::kind::Kind;

pub(crate) type Workload = Object<WorkloadSpec, WorkloadStatus>;

fields! {
    struct WorkloadSpec {
        replicas: Option<u32>,
        paused: bool,
        suspend: bool,
        service_name: Text,
        template: Option<Shared<Template>>,
        job_template: Option<Box<JobTemplate>>,
        schedule: Text,
        time_zone: Option<Text>,
        concurrency_policy: Text,
        starting_deadline_seconds: Option<i64>,
        failed_jobs_history_limit: Option<u32>,
        update_strategy: UpdateStrategy,
        ordinals: Ordinals,
    }

    struct UpdateStrategy {
        rolling_update: RollingUpdate,
    }

    struct RollingUpdate {
        partition: u32,
    }

    struct Ordinals {
        start: u32,
    }

    struct Template {
        metadata: TemplateMetadata,
        spec: TemplateSpec,
    }

    struct TemplateMetadata {
        labels: Labels,
    }

    struct TemplateSpec {
        service_account_name: Text,
        #[serde(deserialize_with = "nullable")]
        containers: List<TemplateContainer>,
        init_containers: List<TemplateContainer>,
    }

    struct TemplateContainer {
        image: Text,
    }

    struct JobTemplate {
        spec: WorkloadSpec,
    }

    struct WorkloadStatus {
        #[serde(alias = "currentNumberScheduled")]
        replicas: u32,
        #[serde(alias = "numberReady")]
        ready_replicas: u32,
        #[serde(alias = "updatedNumberScheduled")]
        updated_replicas: u32,
        desired_number_scheduled: u32,
        update_revision: Text,
        active: Option<Active>,
        failed: u32,
        succeeded: u32,
        last_schedule_time: Time,
        last_successful_time: Time,
        conditions: List<Condition>,
    }
}

/// The pods of a Job, or the Jobs of a CronJob.
#[derive(PartialEq, serde::Deserialize)]
#[serde(untagged)]
pub(crate) enum Active {
    Pods(usize),
    Jobs(List<Present>),
}

impl Template {
    pub(crate) fn images(&self) -> impl Iterator<Item = &str> {
        self.spec.init_containers.iter().chain(&self.spec.containers).map(|container| &*container.image)
    }
}

impl Workload {
    pub(crate) fn template(&self) -> Option<&Template> {
        self.spec.job_template.as_ref().map_or(&self.spec, |job| &job.spec).template.as_deref()
    }

    /// The pods that should be ready at all times; Jobs have none.
    pub(crate) fn wanted(&self) -> u32 {
        match self.kind {
            Some(Kind::Job | Kind::CronJob) => 0,
            Some(Kind::DaemonSet) => self.status.desired_number_scheduled,
            _ => self.spec.replicas.unwrap_or(1),
        }
    }

    pub(crate) fn active(&self) -> usize {
        match &self.status.active {
            None => 0,
            Some(Active::Pods(count)) => *count,
            Some(Active::Jobs(jobs)) => jobs.len(),
        }
    }

    /// The condition with which a Job has ended.
    pub(crate) fn end(&self) -> Option<&Condition> {
        ["Complete", "Failed"].iter().find_map(|kind| condition(&self.status.conditions, kind, true))
    }
}
