//! A node without a kernel: containers, images and API in memory, files in a temporary folder, tokio's paused clock.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::Client;
use coracle_host::events::Recorder;
use coracle_host::field_ref::NodeFacts;
use coracle_host::key_generation::KeyGeneration;
use coracle_image_format::{ImageError, ImageResult};
use coracle_images::registry::cluster::{ClusterRegistry, Grant};
use coracle_images::{Image, Images, Imported, Progress, PullCredentials, PullPolicy};
use coracle_runtime::fake::FakeRuntime;
use coracle_runtime::{
    AttachRequest, ContainerStats, ExecRequest, PodSandboxFilter, PodSandboxStats, RuntimeResult, StatsProvider,
    StreamServer, StreamSession,
};
use coracle_volumes::VolumeHost;
use futures::future::BoxFuture;
use http::{Method, Request, Response};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use parking_lot::{Mutex, RwLock};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::context::Context;
use super::manager::Manager;
use super::object_watch::ObjectWatches;
use super::worker::PodStatuses;
use crate::AgentConfig;
use crate::manager::static_pods::StaticPods;

/// A machine, its API and the agent that runs now.
pub struct TestNode {
    pub runtime: FakeRuntime,
    pub api: FakeApi,
    pub context: Arc<Context>,
    pub statuses: PodStatuses,
    agent: CancellationToken,
    folder: tempfile::TempDir,
}

impl Default for TestNode {
    fn default() -> Self {
        Self::new()
    }
}

impl TestNode {
    pub fn new() -> Self {
        Self::on(FakeRuntime::default(), FakeApi::default(), tempfile::tempdir().unwrap())
    }

    /// For tests that set up volumes themselves: the manager would remove them as leftovers of an unknown pod.
    pub fn without_manager() -> Self {
        Self::idle(FakeRuntime::default(), FakeApi::default(), tempfile::tempdir().unwrap())
    }

    fn idle(runtime: FakeRuntime, api: FakeApi, folder: tempfile::TempDir) -> Self {
        let (agent, statuses) = (CancellationToken::new(), PodStatuses::default());
        let context = context(&runtime, &api, folder.path(), &agent);
        Self { runtime, api, context, statuses, agent, folder }
    }

    fn on(runtime: FakeRuntime, api: FakeApi, folder: tempfile::TempDir) -> Self {
        Self::manage(Self::idle(runtime, api, folder))
    }

    /// With other settings than the defaults, until it restarts.
    pub fn configured(change: impl FnOnce(&mut AgentConfig)) -> Self {
        let mut node = Self::without_manager();
        change(&mut Arc::get_mut(&mut node.context).unwrap().config);
        Self::manage(node)
    }

    fn manage(node: Self) -> Self {
        let static_pods = StaticPods::new(
            node.context.config.agent_dir().join("pod-manifests"),
            "node".to_owned(),
            node.context.config.findings.clone(),
        );
        let manager = Manager::new(node.context.clone(), node.statuses.clone(), node.agent.clone());
        tokio::spawn(manager.run(node.api.client(), static_pods));
        node
    }

    /// The agent was killed; another one starts on the same machine.
    #[must_use]
    pub fn restart(self) -> Self {
        let Self { runtime, api, agent, folder, .. } = self;
        agent.cancel();
        Self::on(runtime.restart(), api, folder)
    }

    /// Creates a pod of this specification, bound to the node.
    pub fn start(&self, name: &str, spec: Value) {
        let metadata = json!({"name": name, "namespace": "default", "uid": format!("uid-{name}"), "generation": 1});
        let mut pod = json!({"metadata": metadata, "spec": spec, "status": {"phase": "Pending"}});
        pod["spec"]["nodeName"] = json!("node");
        self.api.put(&pod_path(name), pod);
    }

    /// The status that the API shows.
    pub fn status(&self, name: &str) -> PodStatus {
        self.api.pod(name).and_then(|pod| pod.status).unwrap_or_default()
    }

    /// Waits, on the paused clock, until something is so.
    pub async fn until(&self, what: &str, mut is_so: impl FnMut(&Self) -> bool) {
        let begun = tokio::time::Instant::now();
        while begun.elapsed() < Duration::from_secs(3600) {
            if is_so(self) {
                return;
            }
            // The polls are what a long wait costs, so they become rarer after a second.
            let interval = (begun.elapsed() / 100).clamp(Duration::from_millis(10), Duration::from_millis(100));
            tokio::time::sleep(interval).await;
        }
        let (calls, events) = (self.runtime.calls(), self.api.events());
        panic!("never: {what}\ncalls: {calls:#?}\nevents: {events:#?}");
    }
}

fn context(runtime: &FakeRuntime, api: &FakeApi, folder: &Path, agent: &CancellationToken) -> Arc<Context> {
    let config = AgentConfig::new(folder.join("data"), "node".to_owned());
    let (client, clock) = (api.client(), runtime.clone());
    let node = Arc::new(RwLock::new(NodeFacts { host_ips: vec![[192, 168, 0, 1].into()], ..NodeFacts::default() }));
    std::fs::create_dir_all(config.agent_dir().join("pods")).unwrap();
    let volumes =
        VolumeHost::new(client.clone(), config.volumes(), &folder.join("run"), node.clone(), KeyGeneration::default());
    Arc::new(Context {
        cgroup_root: "coracle-test".to_owned(),
        recorder: Recorder::start(client.clone(), config.node_name.clone(), agent.clone()),
        watches: ObjectWatches::new(client.clone(), agent.clone()),
        removed_images: Default::default(),
        cluster_registry: ClusterRegistry::in_process(client.clone(), config.contact.clone()),
        api: client,
        runtime: Arc::new(runtime.clone()),
        streams: Arc::new(NoStreams),
        stats: Arc::new(NoStats),
        images: Arc::new(AllImages),
        deleted_pods: crate::deleted_pods::DeletedPods::new(&config.agent_dir(), config.logs.deleted_max_bytes),
        history: crate::history::Recorder::new(&config.agent_dir()),
        observations: Default::default(),
        devices: crate::devices::Devices::load(config.agent_dir(), &config.devices),
        volumes,
        node,
        moved: watch::Sender::default(),
        pod_changes: Default::default(),
        memory: 1 << 34,
        pressure: watch::Sender::default(),
        shutdown_turn: watch::Sender::default(),
        shutdown_periods: std::sync::OnceLock::new(),
        fence: crate::fence::Fence::load(&folder.join("run")),
        clock: Arc::new(move || clock.now()),
        config,
    })
}

fn pod_path(name: &str) -> String {
    format!("/api/v1/namespaces/default/pods/{name}")
}

/// As much of an API server as a node needs. Nodes may read only the pods that there are.
#[derive(Clone)]
pub struct FakeApi {
    state: Arc<Mutex<ApiState>>,
    changes: watch::Sender<()>,
}

#[derive(Default)]
struct ApiState {
    objects: BTreeMap<String, Value>,
    version: u64,
    /// Every change with its version, as watches send it.
    log: Vec<(u64, String)>,
    events: Vec<String>,
    undoes_deletion: bool,
}

impl Default for FakeApi {
    fn default() -> Self {
        let api = Self { state: Arc::default(), changes: watch::Sender::new(()) };
        api.put("/api/v1/nodes/node", json!({"metadata": {"name": "node", "uid": "node-uid"}}));
        api
    }
}

impl FakeApi {
    pub fn client(&self) -> Client {
        let api = self.clone();
        Client::new(tower::service_fn(move |request: Request<Body>| {
            let api = api.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect(usize::MAX).await.unwrap();
                let body = serde_json::from_slice(&body).unwrap_or_default();
                let query = head.uri.query().unwrap_or_default();
                if query.contains("watch=true") {
                    let since = query.split('&').find_map(|part| part.strip_prefix("resourceVersion=")?.parse().ok());
                    return Ok::<_, Infallible>(Response::new(api.watch(since.unwrap_or(0))));
                }
                let (code, answer) = api.answer(&head.method, head.uri.path(), body);
                Ok(Response::builder().status(code).body(Body::full(answer.to_string())).unwrap())
            }
        }))
    }

    pub fn get(&self, path: &str) -> Option<Value> {
        self.state.lock().objects.get(path).cloned()
    }

    /// The paths of the objects in a collection.
    pub fn paths(&self, collection: &str) -> Vec<String> {
        self.state.lock().objects.keys().filter(|path| path.starts_with(collection)).cloned().collect()
    }

    pub fn pod(&self, name: &str) -> Option<Pod> {
        self.get(&pod_path(name)).map(|pod| serde_json::from_value(pod).unwrap())
    }

    pub fn put(&self, path: &str, mut object: Value) -> Value {
        {
            let mut state = self.state.lock();
            state.version += 1;
            object["metadata"]["resourceVersion"] = json!(state.version.to_string());
            state.objects.insert(path.to_owned(), object.clone());
            state.note("MODIFIED", path, &object);
        }
        self.changes.send_replace(());
        object
    }

    pub fn remove(&self, path: &str) -> Option<Value> {
        let removed = {
            let mut state = self.state.lock();
            let mut object = state.objects.remove(path)?;
            state.version += 1;
            object["metadata"]["resourceVersion"] = json!(state.version.to_string());
            state.note("DELETED", path, &object);
            object
        };
        self.changes.send_replace(());
        Some(removed)
    }

    /// Returns a function that restores the present objects and expires the watches.
    pub fn snapshot(&self) -> impl FnOnce() + use<> {
        let (api, objects) = (self.clone(), self.state.lock().objects.clone());
        move || {
            let gone = json!({"type": "ERROR", "object": {"kind": "Status", "code": 410, "reason": "Expired"}});
            let mut state = api.state.lock();
            state.version += 1;
            (state.objects, state.log) = (objects, vec![(state.version, format!("{gone}\n"))]);
            api.changes.send_replace(());
        }
    }

    /// Removes a pod without an event, as when the server dies before it has sent one.
    pub fn remove_unreported(&self, name: &str) {
        self.state.lock().objects.remove(&pod_path(name)).unwrap();
    }

    /// Accepts the next deletion and keeps the object, as when a restore undoes it before its event is sent.
    pub fn undo_next_deletion(&self) {
        self.state.lock().undoes_deletion = true;
    }

    /// Changes of pods from a version on; the others that a node watches never change here.
    fn watch(&self, since: u64) -> Body {
        let (api, changes) = (self.clone(), self.changes.subscribe());
        Body::stream(futures::stream::unfold((api, changes, since), |(api, mut changes, since)| async move {
            loop {
                changes.borrow_and_update();
                let next = api.state.lock().log.iter().find(|(version, _)| *version > since).cloned();
                if let Some((version, line)) = next {
                    return Some((Ok(line.into()), (api, changes, version)));
                }
                changes.changed().await.ok()?;
            }
        }))
    }

    /// `reason: message` of every event so far.
    pub fn events(&self) -> Vec<String> {
        self.state.lock().events.clone()
    }

    /// `kubectl delete pod --grace-period`.
    pub fn delete_pod(&self, name: &str, grace: u64) {
        let mut pod = self.get(&pod_path(name)).unwrap();
        pod["metadata"]["deletionTimestamp"] = json!("2027-01-15T08:00:00Z");
        pod["metadata"]["deletionGracePeriodSeconds"] = json!(grace);
        self.put(&pod_path(name), pod);
    }

    fn answer(&self, method: &Method, path: &str, mut body: Value) -> (u16, Value) {
        let status = |code: u16, reason: &str| (code, json!({"reason": reason, "message": format!("{reason} {path}")}));
        if path.ends_with("/events") {
            let text = |field: &str| body[field].as_str().unwrap_or_default().to_owned();
            self.state.lock().events.push(format!("{}: {}", text("reason"), text("message")));
            return (201, body);
        }
        match *method {
            Method::GET if path == "/api/v1/pods" => {
                let state = self.state.lock();
                let pods = state.objects.iter().filter(|(path, _)| path.contains("/pods/")).map(|(_, pod)| pod);
                let items = pods.collect::<Vec<_>>();
                (200, json!({"metadata": {"resourceVersion": state.version.to_string()}, "items": items}))
            }
            Method::GET if path.ends_with("/services") => {
                let state = self.state.lock();
                let services = state.objects.iter().filter(|(own, _)| own.starts_with(path));
                (200, json!({"items": services.map(|(_, service)| service).collect::<Vec<_>>()}))
            }
            Method::GET => match self.get(path) {
                Some(object) => (200, object),
                None if path.contains("/pods/") => status(403, "Forbidden"),
                None => status(404, "NotFound"),
            },
            Method::POST => {
                if let Some(prefix) = body["metadata"]["generateName"].as_str() {
                    body["metadata"]["name"] = json!(format!("{prefix}{}", self.state.lock().version));
                }
                let path = format!("{path}/{}", body["metadata"]["name"].as_str().unwrap_or_default());
                if self.get(&path).is_some() {
                    return status(409, "AlreadyExists");
                }
                let mut object = body;
                object["metadata"]["uid"] = json!(format!("made-{}", self.state.lock().version));
                (201, self.put(&path, object))
            }
            Method::PATCH => {
                let path = path.trim_end_matches("/status");
                let Some(mut object) = self.get(path) else { return status(404, "NotFound") };
                merge(&mut object["status"], &body["status"]);
                (200, self.put(path, object))
            }
            Method::DELETE if std::mem::take(&mut self.state.lock().undoes_deletion) => (200, json!({})),
            Method::DELETE => self.remove(path).map_or_else(|| status(404, "NotFound"), |object| (200, object)),
            _ => status(405, "MethodNotAllowed"),
        }
    }
}

impl ApiState {
    fn note(&mut self, kind: &str, path: &str, object: &Value) {
        if path.contains("/pods/") {
            self.log.push((self.version, format!("{}\n", json!({"type": kind, "object": object}))));
        }
    }
}

/// The strategic merge of a pod's status.
fn merge(old: &mut Value, patch: &Value) {
    for (key, value) in patch.as_object().into_iter().flatten() {
        if key == "conditions" {
            let mut all = old[key].as_array().cloned().unwrap_or_default();
            for new in value.as_array().into_iter().flatten() {
                all.retain(|known| known["type"] != new["type"]);
                all.extend(new.get("$patch").is_none().then(|| without_nulls(new)));
            }
            old[key] = json!(all);
        } else if value.is_null() {
            if let Some(old) = old.as_object_mut() {
                old.remove(key);
            }
        } else if value.is_object() && old[key].is_object() {
            merge(&mut old[key], value);
        } else {
            let mut value = value.clone();
            if let Some(list) = value.as_array_mut() {
                list.retain(|entry| entry.get("$patch").is_none());
            }
            old[key] = value;
        }
    }
}

fn without_nulls(value: &Value) -> Value {
    let fields = value.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
    Value::Object(fields.map(|(key, value)| (key.clone(), value.clone())).collect())
}

/// Has every image but those below `missing/`.
struct AllImages;

fn image(reference: &str) -> ImageResult<Image> {
    if reference.starts_with("missing/") {
        return Err(ImageError::Pull { image: reference.to_owned(), why: "not found".to_owned() });
    }
    Ok(Image { id: format!("sha256:{reference}"), repo_tags: vec![reference.to_owned()], ..Image::default() })
}

impl Images for AllImages {
    fn list(&self) -> BoxFuture<'_, ImageResult<Vec<Image>>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    fn status<'a>(&'a self, reference: &'a str) -> BoxFuture<'a, ImageResult<Option<Image>>> {
        Box::pin(std::future::ready(Ok(image(reference).ok())))
    }

    fn resolve<'a>(
        &'a self,
        reference: &'a str,
        policy: PullPolicy,
        _: &'a [PullCredentials],
    ) -> BoxFuture<'a, ImageResult<Option<Image>>> {
        Box::pin(std::future::ready(match (policy, image(reference).ok()) {
            (PullPolicy::Always, _) => Ok(None),
            (PullPolicy::Never, None) => Err(ImageError::NeverPull { image: reference.to_owned() }),
            (_, found) => Ok(found),
        }))
    }

    fn pull<'a>(
        &'a self,
        _namespace: &'a str,
        reference: &'a str,
        _: &'a [PullCredentials],
        _: &'a Progress,
    ) -> BoxFuture<'a, ImageResult<Image>> {
        Box::pin(std::future::ready(image(reference)))
    }

    fn pull_pushed<'a>(&'a self, grant: &'a Grant, _: &'a Progress) -> BoxFuture<'a, ImageResult<Image>> {
        Box::pin(std::future::ready(image(&grant.digested())))
    }

    fn import<'a>(&'a self, _: &'a Path) -> BoxFuture<'a, ImageResult<Imported>> {
        Box::pin(std::future::ready(Ok(Imported::default())))
    }

    fn remove<'a>(&'a self, _: &'a str) -> BoxFuture<'a, ImageResult<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn unused(&self) -> BoxFuture<'_, ImageResult<(std::path::PathBuf, Vec<coracle_images::collect::Unused>)>> {
        Box::pin(std::future::ready(Ok(Default::default())))
    }

    fn remove_unused<'a>(&'a self, id: &'a str) -> BoxFuture<'a, ImageResult<()>> {
        self.remove(id)
    }
}

struct NoStreams;

impl StreamServer for NoStreams {
    fn exec<'a>(&'a self, _: &'a ExecRequest) -> BoxFuture<'a, RuntimeResult<StreamSession>> {
        Box::pin(std::future::pending())
    }

    fn attach<'a>(&'a self, _: &'a AttachRequest) -> BoxFuture<'a, RuntimeResult<StreamSession>> {
        Box::pin(std::future::pending())
    }

    fn port_forward<'a>(&'a self, _: &'a str, _: u16) -> BoxFuture<'a, RuntimeResult<coracle_runtime::PortConnection>> {
        Box::pin(std::future::pending())
    }
}

struct NoStats;

impl StatsProvider for NoStats {
    fn container_stats<'a>(&'a self, id: &'a str) -> BoxFuture<'a, RuntimeResult<ContainerStats>> {
        Box::pin(std::future::ready(Err(coracle_runtime::RuntimeError::NotFound {
            kind: "container",
            id: id.to_owned(),
        })))
    }

    fn list_pod_sandbox_stats<'a>(
        &'a self,
        _: &'a PodSandboxFilter,
    ) -> BoxFuture<'a, RuntimeResult<Vec<PodSandboxStats>>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }
}
