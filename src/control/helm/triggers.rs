//! The caches of the controller, and which chart a change in them concerns. Other loops keep all of them anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::client::resource::{
    CONFIG_MAPS, CUSTOM_RESOURCE_DEFINITIONS, JOBS, NAMESPACES, NODES, PODS, SECRETS,
};
use coracle_apimachinery::client::{Informer, Informers, Key, Object, Subscription};
use coracle_apimachinery::helm::{CHARTS, CONFIGS, JOB_NAMESPACE};
use coracle_controller_runtime::{Queue, enqueue_self};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;

use crate::attempt::Attempt;
use crate::inputs::Reference;
use crate::job::{CHART_NAME, CHART_NAMESPACE};
use crate::placement::SERVER_LABEL;

/// Waits until a HelmChart or HelmChartConfig exists.
pub async fn first_object(informers: &Informers) {
    let found = Arc::new(Notify::new());
    let _subscriptions = [&CHARTS, &CONFIGS].map(|resource| {
        let found = found.clone();
        informers.metadata_of(resource).subscribe(move |_| found.notify_one())
    });
    found.notified().await;
}

/// The chart of a Job, pod or Secret of ours.
pub fn chart_of(object: &Object) -> Option<Key> {
    if object.key.namespace() != JOB_NAMESPACE {
        return None;
    }
    Some(Key::new(object.labels.get(CHART_NAMESPACE)?, object.labels.get(CHART_NAME)?))
}

pub struct Caches {
    pub charts: Arc<Informer>,
    pub configs: Arc<Informer>,
    pub secrets: Arc<Informer>,
    config_maps: Arc<Informer>,
    definitions: Arc<Informer>,
    namespaces: Arc<Informer>,
    nodes: Arc<Informer>,
    jobs: Arc<Informer>,
    pods: Arc<Informer>,
    references: Arc<Mutex<BTreeMap<Key, BTreeSet<Reference>>>>,
}

impl Caches {
    pub fn new(informers: &Informers) -> Caches {
        Caches {
            charts: informers.metadata_of(&CHARTS),
            configs: informers.metadata_of(&CONFIGS),
            secrets: informers.metadata_of(&SECRETS),
            config_maps: informers.metadata_of(&CONFIG_MAPS),
            definitions: informers.metadata_of(&CUSTOM_RESOURCE_DEFINITIONS),
            namespaces: informers.metadata_of(&NAMESPACES),
            nodes: informers.of(&NODES),
            jobs: informers.of(&JOBS),
            pods: informers.of(&PODS),
            references: Arc::default(),
        }
    }

    pub fn all(&self) -> Vec<Arc<Informer>> {
        let Caches { charts, configs, secrets, config_maps, definitions, namespaces, nodes, jobs, pods, references: _ } =
            self;
        [charts, configs, secrets, config_maps, definitions, namespaces, nodes, jobs, pods].map(Arc::clone).into()
    }

    pub fn subscribe(&self, queue: &Arc<Queue>) -> Vec<Subscription> {
        let mut subscriptions = vec![enqueue_self(queue, &self.charts), enqueue_self(queue, &self.configs)];
        for informer in [&self.jobs, &self.pods] {
            let queue = queue.clone();
            subscriptions.push(informer.subscribe(move |delta| {
                if let Some(key) = delta.latest().and_then(|object| chart_of(object)) {
                    queue.add(key);
                }
            }));
        }
        // The definition decides who manages the charts.
        let (waiting, charts, name) = (queue.clone(), self.charts.clone(), CHARTS.to_string());
        subscriptions.push(self.definitions.subscribe(move |delta| {
            if delta.latest().is_some_and(|definition| definition.key.name() == name) {
                charts.read().iter().for_each(|chart| waiting.add(chart.key.clone()));
            }
        }));
        let secret: fn(String) -> Reference = Reference::Secret;
        for (informer, kind) in [(&self.secrets, secret), (&self.config_maps, Reference::ConfigMap)] {
            let (queue, references) = (queue.clone(), self.references.clone());
            subscriptions.push(informer.subscribe(move |delta| {
                let Some(object) = delta.latest() else { return };
                let release = object.labels.get("name").filter(|_| object.labels.get("owner") == Some("helm"));
                let reference = kind(object.key.name().to_owned());
                for (chart, named) in references.lock().iter() {
                    let is_named = chart.namespace() == object.key.namespace() && named.contains(&reference);
                    if is_named || release == Some(chart.name()) {
                        queue.add(chart.clone());
                    }
                }
            }));
        }
        subscriptions
    }

    /// Call it before the objects are read, so that no change is missed. None for a chart that is not ours, or gone.
    pub fn follow(&self, chart: &Key, named: Option<BTreeSet<Reference>>) {
        let mut references = self.references.lock();
        match named {
            Some(named) => references.insert(chart.clone(), named),
            None => references.remove(chart),
        };
    }

    pub fn has_definition(&self) -> bool {
        self.definitions.get(&Key::new("", &CHARTS.to_string())).is_some()
    }

    pub fn is_terminating(&self, namespace: &str) -> bool {
        self.namespaces.get(&Key::new("", namespace)).is_some_and(|namespace| namespace.deleting.is_some())
    }

    /// The Nodes of servers.
    pub fn servers(&self) -> Vec<Arc<Object>> {
        self.nodes.read().iter().filter(|node| node.labels.get(SERVER_LABEL).is_some()).cloned().collect()
    }

    /// The finished pods of a Job that are bound to an agent, although a server can run pods.
    pub fn finished_on_agents(&self, job: &Attempt) -> Vec<Arc<Object>> {
        let servers = self.servers();
        if servers.is_empty() {
            return Vec::new();
        }
        let is_agent = |name: &str| servers.iter().all(|server| server.key.name() != name);
        let pods = self.pods.read();
        let finished = pods.controlled_by(&job.uid).filter(|pod| pod.is_finished() && pod.deleting.is_none());
        finished.filter(|pod| pod.node.as_deref().is_some_and(is_agent)).cloned().collect()
    }

    /// The Jobs of one chart, or of all; the latest of a chart comes last.
    pub fn attempts(&self, chart: Option<&Key>) -> Vec<Attempt> {
        let is_wanted = |job: &&Arc<Object>| {
            job.deleting.is_none() && chart_of(job).is_some_and(|owner| chart.is_none_or(|chart| owner == *chart))
        };
        let jobs: Vec<Arc<Object>> = self.jobs.read().namespace(JOB_NAMESPACE).filter(is_wanted).cloned().collect();
        let decode = |object: &Arc<Object>| object.decode::<Value>().unwrap_or_default();
        let pod_of = |job: &Object| self.pods.read().controlled_by(&job.uid).next().map(decode).unwrap_or_default();
        let mut attempts: Vec<Attempt> = jobs.iter().map(|job| Attempt::new(&decode(job), &pod_of(job))).collect();
        let latest = attempts.iter().enumerate().max_by_key(|(_, attempt)| attempt.purpose.sequence).map(|(at, _)| at);
        if let Some(latest) = latest {
            attempts[latest..].rotate_left(1);
        }
        attempts
    }
}
