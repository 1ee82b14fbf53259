//! Reads a chart with everything that it names, takes the next step, and reports it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::object::parse;
use coracle_apimachinery::client::resource::{CONFIG_MAPS, ENDPOINTS, JOBS, PODS, SECRETS};
use coracle_apimachinery::client::{Api, ApiError, ApiResult, JSON, Key, Object, PatchKind, Resource};
use coracle_apimachinery::helm::{CHARTS, CONFIGS, JOB_NAMESPACE, UNINSTALL_GRACE};
use coracle_apimachinery::json::text_at;
use coracle_controller_runtime::{EventType, Events, Next, Reconcile, ReconcileError};
use futures::future::{BoxFuture, FutureExt};
use http::Method;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::attempt::{Attempt, Purpose, State};
use crate::chart::{Chart, Manager};
use crate::command::{self, Command};
use crate::inputs::{self, Inputs, Reference, Referenced, digest};
use crate::job::{self, Template};
use crate::plan::{Goal, Repair, Step, plan, time_left};
use crate::release::Location;
use crate::source::Source;
use crate::status::{self, Health, Report};
use crate::triggers::{Caches, chart_of};
use crate::{Refusal, Settings, access, placement};

/// How soon a refusal is checked again whose cause sends no event, such as a missing file.
const RECHECK_DELAY: Duration = Duration::from_secs(15);

pub struct Charts {
    api: Api,
    events: Events,
    caches: Caches,
    settings: Settings,
    /// Whether the Jobs' binding may exist.
    is_bound: AtomicBool,
}

/// Why a step was not taken.
enum Obstacle {
    Api(ApiError),
    Refused(Refusal, Option<Duration>),
}

impl From<ApiError> for Obstacle {
    fn from(error: ApiError) -> Obstacle {
        Obstacle::Api(error)
    }
}

impl From<Refusal> for Obstacle {
    fn from(refusal: Refusal) -> Obstacle {
        Obstacle::Refused(refusal, None)
    }
}

impl Reconcile for Charts {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        async move {
            let recheck = self.sync(key).await?;
            if self.is_bound.load(Ordering::Relaxed) && !self.caches.attempts(None).iter().any(Attempt::is_active) {
                access::revoke(self.api.client()).await?;
                self.is_bound.store(false, Ordering::Relaxed);
            }
            Ok(recheck.map_or(Next::Done, Next::After))
        }
        .boxed()
    }
}

impl Charts {
    pub fn new(api: Api, events: Events, caches: Caches, settings: Settings) -> Charts {
        Charts { api, events, caches, settings, is_bound: AtomicBool::new(true) }
    }

    async fn get(&self, resource: &Resource, key: &Key) -> ApiResult<Option<Value>> {
        optional(self.api.get(resource, key).await)
    }

    async fn sync(&self, key: &Key) -> ApiResult<Option<Duration>> {
        let Some(bytes) = optional(self.api.get_path(&CHARTS.object(key.namespace(), key.name())).await)? else {
            self.forget(key).await?;
            return Ok(self.report_orphaned_config(key));
        };
        let object = parse(&CHARTS, &bytes, false)?;
        let config = self.get(&CONFIGS, key).await?.map(|mut config| config["spec"].take()).unwrap_or_default();
        let mut chart = Chart { object: object.decode()?, config };
        let manager = chart.manager(self.caches.has_definition());
        let outcome = if manager == Manager::Coracle {
            self.caches.follow(key, Some(inputs::references(&chart)));
            match object.deleting {
                None => self.install(key, &mut chart).await.map(Some),
                Some(since) => self.uninstall(&object, &chart, since).await,
            }
        } else {
            Ok(None)
        };
        let report = match outcome {
            Ok(Some(report)) => report,
            Err(Obstacle::Refused(refusal, recheck)) => Report::refused(refusal, recheck),
            Err(Obstacle::Api(error)) => return Err(error),
            Ok(None) => {
                self.forget(key).await?;
                if let Some(patch) = chart.unclaim(manager) {
                    self.api.patch(&CHARTS, key, "", PatchKind::Merge, &patch).await?;
                }
                return Ok(None);
            }
        };
        let last = self.caches.attempts(Some(key)).pop();
        self.remove_jobs(key, last.as_ref()).await?;
        self.record_failure(last.as_ref()).await?;
        self.withdraw_from_agents(last.as_ref()).await?;
        self.write_status(&object, &chart, &report, last.as_ref()).await?;
        Ok(report.recheck)
    }

    async fn install(&self, key: &Key, chart: &mut Chart) -> Result<Report, Obstacle> {
        chart.check()?;
        let source = Source::of(chart)?;
        let inputs = self.read_inputs(chart, &source).await?;
        let location = chart.location();
        self.check_location(key, chart).await?;
        let last = self.caches.attempts(Some(key)).pop();
        let revision = location.latest(self.api.client(), chart.name()).await?;
        let goal = self.goal(chart, Some(&inputs));
        let is_adopted = last.is_none()
            && chart.is_adopted(&goal.release_digest)
            && revision.as_ref().is_some_and(|revision| revision.status != "uninstalled");
        if let Some(patch) = chart.record_adoption(is_adopted.then_some(goal.release_digest.as_str())) {
            chart.object =
                self.api.patch(&CHARTS, key, "", PatchKind::Merge, &patch).await?.decode().map_err(ApiError::from)?;
        }
        let now = Timestamp::now().as_second();
        let step = if is_adopted { Step::Done } else { plan(&goal, last.as_ref(), revision.as_ref(), now) };
        let latest: Option<Value> = match (&step, &revision) {
            (Step::Start(..), Some(revision)) => Some(self.api.client().get(&revision.path).await?),
            _ => None,
        };
        let reinstalls = matches!(step, Step::Start(_, Repair::Uninstall));
        let commands = command::install(chart, &source, &inputs, reinstalls, latest.as_ref())?;
        if let Some(patch) = chart.claim() {
            chart.object =
                self.api.patch(&CHARTS, key, "", PatchKind::Merge, &patch).await?.decode().map_err(ApiError::from)?;
        }
        let Step::Start(purpose, repair) = &step else {
            return Ok(Report::of(&step, false, last.as_ref(), revision.as_ref()));
        };
        if let Some(pending) = revision.as_ref().filter(|_| *repair == Repair::Unlock) {
            tracing::info!(chart = %key, revision = pending.number, "discarding an interrupted revision of a Helm release");
            optional(self.api.client().delete_now(&pending.path, &pending.uid).await)?;
        }
        let started = self.start(chart, purpose, &location, &commands, &inputs).await?;
        Ok(Report::of(&step, false, Some(&started), revision.as_ref()))
    }

    /// None when the chart may go.
    async fn uninstall(&self, object: &Object, chart: &Chart, since: Timestamp) -> Result<Option<Report>, Obstacle> {
        let Some(location) = chart.claimed() else { return Ok(None) };
        let others = self.namesakes(&object.key).await?;
        let now = Timestamp::now().as_second();
        let last = self.caches.attempts(Some(&object.key)).pop();
        let is_running = last.as_ref().is_some_and(|last| last.state == State::Running);
        if !is_running && others.iter().any(|other| other.retains(&location.namespace)) {
            tracing::info!(chart = %object.key, "keeping a Helm release that another HelmChart claims");
            return Ok(None);
        }
        let revision = location.latest(self.api.client(), chart.name()).await?;
        let step = plan(&self.goal(chart, None), last.as_ref(), revision.as_ref(), now);
        if step == Step::Done {
            self.events.record(
                &CHARTS,
                object,
                EventType::Normal,
                "Uninstalled",
                "the release is uninstalled".to_owned(),
            );
            return Ok(None);
        }
        let grace = time_left(since.as_second().saturating_add_unsigned(UNINSTALL_GRACE.as_secs()), now);
        if grace.is_none() && !is_running && self.caches.is_terminating(chart.namespace()) {
            tracing::warn!(
                chart = %object.key,
                namespace = location.namespace,
                "failed to uninstall a Helm release before its HelmChart's namespace was deleted; objects of the release may remain"
            );
            return Ok(None);
        }
        let last = match &step {
            Step::Start(purpose, _) => {
                // Hooks cannot create their pods in a terminating namespace.
                let command = command::uninstall(chart, &location, !self.caches.is_terminating(&location.namespace));
                Some(self.start(chart, purpose, &location, &[command], &Inputs::default()).await?)
            }
            _ => last,
        };
        let report = Report::of(&step, true, last.as_ref(), revision.as_ref());
        // The deletion of the namespace may also begin later.
        Ok(Some(Report {
            recheck: Some(report.recheck.map_or(RECHECK_DELAY, |delay| delay.min(RECHECK_DELAY))),
            ..report
        }))
    }

    fn image(&self, chart: &Chart) -> String {
        Some(chart.text("jobImage").to_owned())
            .filter(|image| !image.is_empty())
            .unwrap_or_else(|| self.settings.image())
    }

    /// Without inputs, the goal is to uninstall. The image is not part of the release, so a new default upgrades no chart.
    fn goal(&self, chart: &Chart, inputs: Option<&Inputs>) -> Goal {
        let (release_digest, settings) = match inputs {
            Some(inputs) => (inputs.release_digest.clone(), inputs.attempt_digest.clone()),
            None => (text_at(&chart.object, "/metadata/uid").to_owned(), chart.spec().to_string()),
        };
        Goal {
            uninstalls: inputs.is_none(),
            attempt_digest: digest(&[release_digest.as_bytes(), settings.as_bytes(), self.image(chart).as_bytes()]),
            release_digest,
            policy: chart.failure_policy(),
            retries: chart.retries(),
            timeout: chart.timeout(),
        }
    }

    async fn read_inputs(&self, chart: &Chart, source: &Source) -> Result<Inputs, Obstacle> {
        let mut referenced = Referenced::new();
        for reference in inputs::references(chart) {
            let (resource, name) = match &reference {
                Reference::Secret(name) => (&SECRETS, name),
                Reference::ConfigMap(name) => (&CONFIG_MAPS, name),
            };
            let found = self.get(resource, &Key::new(chart.namespace(), name)).await?;
            referenced.extend(found.map(|mut object| (reference, object["data"].take())));
        }
        let mut archive = Vec::new();
        if let Source::Static(path) = source {
            let path = self.settings.static_dir.join(path);
            let read = coracle_tasks::spawn_blocking(move || inputs::read_static(&path)).await;
            let read = read.unwrap_or_else(|error| Err(Refusal::missing(error.to_string())));
            archive = read.map_err(|refusal| Obstacle::Refused(refusal, Some(RECHECK_DELAY)))?;
        }
        Ok(Inputs::new(chart, source, archive, &referenced)?)
    }

    /// A release has one chart, and a chart one release.
    async fn check_location(&self, key: &Key, chart: &Chart) -> Result<(), Obstacle> {
        let (wanted, name) = (chart.location(), chart.name());
        let others = self.namesakes(key).await?;
        let owner = |namespace: &str| others.iter().find(|other| other.precedes(chart, namespace));
        let abandoned = chart.claimed().filter(|claimed| *claimed != wanted && owner(&claimed.namespace).is_none());
        if let Some(other) = owner(&wanted.namespace) {
            let message = format!(
                "HelmChart {}/{name} manages release {name} in namespace {}; rename this one",
                other.namespace(),
                wanted.namespace
            );
            return Err(Obstacle::Refused(Refusal { reason: "ReleaseConflict", message }, Some(RECHECK_DELAY)));
        }
        let Some(claimed) = abandoned else { return Ok(()) };
        let is_running = self.caches.attempts(Some(key)).iter().any(|job| job.state == State::Running);
        if is_running || claimed.latest(self.api.client(), name).await?.is_some() {
            let message = format!(
                "spec.targetNamespace or spec.driver changed, but the release is in namespace {} with driver {}; \
                 restore them, or delete the HelmChart, which uninstalls the release, and create it again",
                claimed.namespace,
                claimed.driver()
            );
            return Err(Refusal { reason: "TargetChanged", message }.into());
        }
        Ok(())
    }

    /// The charts of this name in other namespaces. Only they can name the same release.
    async fn namesakes(&self, key: &Key) -> ApiResult<Vec<Chart>> {
        let is_namesake = |other: &Key| other.name() == key.name() && other != key;
        let others: Vec<Key> =
            self.caches.charts.read().iter().map(|other| other.key.clone()).filter(is_namesake).collect();
        let mut charts = Vec::new();
        for other in others {
            let found = self.get(&CHARTS, &other).await?;
            charts.extend(found.map(|object| Chart { object, config: Value::Null }));
        }
        Ok(charts)
    }

    async fn start(
        &self,
        chart: &Chart,
        purpose: &Purpose,
        location: &Location,
        commands: &[Command],
        inputs: &Inputs,
    ) -> Result<Attempt, Obstacle> {
        let mut api_server = None;
        if chart.is_set("bootstrap") {
            let endpoints = self.get(&ENDPOINTS, &Key::new("default", "kubernetes")).await?.unwrap_or_default();
            let subset = &endpoints["subsets"][0];
            api_server =
                subset["addresses"][0]["ip"].as_str().map(str::to_owned).zip(subset["ports"][0]["port"].as_u64());
        }
        let direct: Vec<String> =
            self.settings.no_proxy.iter().chain(api_server.as_ref().map(|(ip, _)| ip)).cloned().collect();
        let proxy = job::proxy_variables(&|name| std::env::var(name).ok(), &direct);
        let (image, files) = (&self.image(chart), &inputs.files);
        let servers: Vec<Value> = self.caches.servers().iter().map(|node| node.decode().unwrap_or_default()).collect();
        let server_taints = placement::on_servers(&servers, self.settings.own_taints.as_deref());
        let template =
            Template { chart, purpose, location, image, commands, files, proxy: &proxy, api_server, server_taints };
        self.create(&template).await.map_err(|error| match error {
            _ if error.is_no_answer() || error.is_already_exists() => Obstacle::Api(error),
            _ => Obstacle::Refused(Refusal { reason: "JobRefused", message: error.to_string() }, Some(RECHECK_DELAY)),
        })
    }

    async fn create(&self, template: &Template<'_>) -> ApiResult<Attempt> {
        self.is_bound.store(true, Ordering::Relaxed);
        access::grant(self.api.client()).await?;
        self.api
            .apply(&SECRETS, &Key::new(JOB_NAMESPACE, &template.name()), "", "helm-controller", template.secret())
            .await?;
        // A misspelled field of a security context must not be dropped.
        let path = format!("{}?fieldValidation=Strict", JOBS.collection(JOB_NAMESPACE));
        let created = self.api.send(Method::POST, &path, JSON, template.job().to_string().into()).await?;
        self.api.informers().observe(&JOBS, &created);
        Ok(Attempt::new(&coracle_apimachinery::json::from_slice(&created)?, &Value::Null))
    }

    async fn forget(&self, key: &Key) -> ApiResult<()> {
        self.caches.follow(key, None);
        self.remove_jobs(key, None).await
    }

    /// `kept` stays for its log and as the record of what is installed; its copies of Secrets only while it is active.
    async fn remove_jobs(&self, key: &Key, kept: Option<&Attempt>) -> ApiResult<()> {
        for job in self.caches.attempts(Some(key)).iter().filter(|job| kept.is_none_or(|kept| kept.uid != job.uid)) {
            let options = json!({ "propagationPolicy": "Background", "preconditions": { "uid": job.uid } });
            self.api.delete_with(&JOBS, &Key::new(JOB_NAMESPACE, &job.name), &job.uid, &options).await?;
        }
        let needed = kept.filter(|kept| kept.is_active()).map(|kept| &*kept.name);
        let is_unneeded = |secret: &Object| chart_of(secret).as_ref() == Some(key) && Some(secret.key.name()) != needed;
        let secrets: Vec<_> =
            self.caches.secrets.read().namespace(JOB_NAMESPACE).filter(|one| is_unneeded(one)).cloned().collect();
        for secret in secrets {
            self.api.delete(&SECRETS, &secret.key, &secret.uid).await?;
        }
        Ok(())
    }

    async fn record_failure(&self, last: Option<&Attempt>) -> ApiResult<()> {
        let Some(last) = last.filter(|last| matches!(last.state, State::Failed(_))) else { return Ok(()) };
        let key = Key::new(JOB_NAMESPACE, &last.name);
        if let Some(patch) = self.get(&JOBS, &key).await?.and_then(|job| last.failure_patch(&job)) {
            optional(self.api.patch(&JOBS, &key, "", PatchKind::Merge, &patch).await)?;
        }
        Ok(())
    }

    /// A finished pod still gets its node a token, which is a cluster administrator's whenever another Job runs.
    async fn withdraw_from_agents(&self, last: Option<&Attempt>) -> ApiResult<()> {
        let ended = last.filter(|last| !last.is_active());
        for pod in ended.map(|job| self.caches.finished_on_agents(job)).unwrap_or_default() {
            self.api.delete(&PODS, &pod.key, &pod.uid).await?;
        }
        Ok(())
    }

    async fn write_status(
        &self,
        object: &Object,
        chart: &Chart,
        report: &Report,
        last: Option<&Attempt>,
    ) -> ApiResult<()> {
        let status = report.status(&chart.object, last.map(|last| &*last.name));
        if status != chart.object["status"] {
            let mut new = chart.object.clone();
            new["status"] = status;
            // Old definitions of k3s have no status.
            optional(self.api.update(&CHARTS, &object.key, "status", &new).await)?;
        }
        if !report.is_known(&chart.object) {
            let kind = if report.health == Health::Failed { EventType::Warning } else { EventType::Normal };
            self.events.record(&CHARTS, object, kind, report.reason, report.message.clone());
        }
        Ok(())
    }

    fn report_orphaned_config(&self, key: &Key) -> Option<Duration> {
        let config = self.caches.configs.get(key).filter(|_| !self.caches.is_terminating(key.namespace()))?;
        let left = time_left(config.created + status::SETTLED, Timestamp::now().as_second());
        if left.is_none() && status::INGRESS_CONFIG.split_once('/') != Some((key.namespace(), key.name())) {
            let (what, remedy) = status::ORPHANED_CONFIG;
            self.events.record(&CONFIGS, &config, EventType::Warning, "NoHelmChart", format!("It {what}; {remedy}"));
        }
        left
    }
}
