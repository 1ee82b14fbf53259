//! A device plug-in in the test's process.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_common::grpc::{self, Call, Code, GrpcError, Reply};
use coracle_kubelet::devices::messages::*;
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

use super::Node;
use crate::assert_eventually;

/// How it responds to `Allocate`.
#[derive(Clone, Copy, Default)]
pub enum Behaviour {
    /// The variable `IDS`, the node `/dev/fake-ID` and the CDI devices that ids with a `=` name.
    #[default]
    Proper,
    Hangs,
    Fails,
    RelativePath,
    NoProtobuf,
}

#[derive(Default)]
struct State {
    behaviour: Behaviour,
    devices: Vec<Device>,
    lists: Vec<mpsc::Sender<ListAndWatchResponse>>,
    calls: Vec<String>,
    device_node: String,
}

/// Dropping it is a crash.
pub struct Plugin {
    runtime: Runtime,
    state: Arc<Mutex<State>>,
    folder: PathBuf,
    resource: String,
}

impl Plugin {
    /// Offers `fake.io/NAME` and registers. It prefers the last free devices.
    pub fn start(node: &Node, name: &str, ids: &[&str], behaviour: Behaviour) -> Plugin {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let device_node = node.make_device(&format!("nodes/{}", rand::random::<u32>()), 2);
        let state = Arc::new(Mutex::new(State { behaviour, device_node, ..State::default() }));
        let plugin =
            Plugin { runtime, state, folder: node.path("kubelet/device-plugins"), resource: format!("fake.io/{name}") };
        plugin.list(ids, &[]);
        plugin.register();
        plugin
    }

    /// Listens on a new socket, as plug-ins do when the kubelet has restarted.
    pub fn register(&self) {
        let endpoint = format!("{}.sock", self.resource.replace('/', "-"));
        let request = RegisterRequest { version: VERSION.to_owned(), endpoint, resource_name: self.resource.clone() };
        assert_eventually!(60, "registration", {
            let _guard = self.runtime.enter();
            let listener = grpc::listen(&self.folder.join(&request.endpoint)).map_err(|error| error.to_string())?;
            let state = self.state.clone();
            self.runtime.spawn(grpc::serve(listener, move |call| handle(state.clone(), call)));
            self.send(&request)
        });
    }

    pub fn send(&self, request: &RegisterRequest) -> Result<(), String> {
        self.call("device-plugins", "v1beta1.Registration", "Register", request)
    }

    pub fn pod_resources<R: Message + Default>(&self, method: &str, request: &impl Message) -> Result<R, String> {
        self.call("pod-resources", "v1.PodResourcesLister", method, request)
    }

    fn call<R: Message + Default>(
        &self,
        folder: &str,
        service: &str,
        method: &str,
        request: &impl Message,
    ) -> Result<R, String> {
        let socket = self.folder.with_file_name(folder).join("kubelet.sock");
        let call = grpc::call_unix(&socket, service, method, request, Duration::from_secs(60), grpc::LARGE);
        self.runtime.block_on(call).map_err(|error| error.to_string())
    }

    pub fn list(&self, healthy: &[&str], unhealthy: &[&str]) {
        let device =
            |id: &&str, health: &str| Device { id: (*id).to_owned(), health: health.to_owned(), topology: None };
        let mut state = self.state.lock();
        let healthy = healthy.iter().map(|id| device(id, HEALTHY));
        state.devices = healthy.chain(unhealthy.iter().map(|id| device(id, "Unhealthy"))).collect();
        for list in &state.lists {
            // The streams of earlier agents are closed.
            let _ = list.try_send(ListAndWatchResponse { devices: state.devices.clone() });
        }
    }

    /// The calls of `Allocate` and `PreStartContainer` since the last time.
    pub fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut self.state.lock().calls)
    }
}

async fn handle(state: Arc<Mutex<State>>, call: Call) -> Result<Reply, GrpcError> {
    match call.path.strip_prefix("/v1beta1.DevicePlugin/").unwrap() {
        "GetDevicePluginOptions" => {
            Ok(Reply::one(&DevicePluginOptions { pre_start_required: true, get_preferred_allocation_available: true }))
        }
        "ListAndWatch" => {
            let ((sender, receiver), mut state) = (mpsc::channel(16), state.lock());
            sender.try_send(ListAndWatchResponse { devices: state.devices.clone() }).unwrap();
            state.lists.push(sender);
            Ok(Reply::stream(receiver))
        }
        "GetPreferredAllocation" => {
            let wanted = call.message::<PreferredAllocationRequest>()?.containers.remove(0);
            let free = wanted.available.into_iter().rev().filter(|id| !wanted.must_include.contains(id));
            let ids = wanted.must_include.iter().cloned().chain(free).take(wanted.size.try_into().unwrap()).collect();
            Ok(Reply::one(&PerContainer { containers: vec![DeviceIds { ids }] }))
        }
        "PreStartContainer" => {
            state.lock().calls.push(format!("PreStart {}", call.message::<DeviceIds>()?.ids.join(",")));
            Ok(Reply::one(&()))
        }
        "Allocate" => allocate(&state, call.message::<PerContainer>()?.containers.remove(0).ids).await,
        _ => Err(call.unimplemented()),
    }
}

async fn allocate(state: &Mutex<State>, ids: Vec<String>) -> Result<Reply, GrpcError> {
    let (behaviour, host_path) = {
        let mut state = state.lock();
        state.calls.push(format!("Allocate {}", ids.join(",")));
        (state.behaviour, state.device_node.clone())
    };
    let mut edits =
        ContainerAllocateResponse { envs: [("IDS".to_owned(), ids.join(","))].into(), ..Default::default() };
    for id in ids {
        if id.contains('=') {
            edits.cdi_devices.push(CdiDevice { name: id });
        } else {
            let (container_path, host_path) = (format!("/dev/fake-{id}"), host_path.clone());
            edits.devices.push(DeviceSpec { container_path, host_path, permissions: "r".to_owned() });
        }
    }
    match behaviour {
        Behaviour::Proper => {}
        Behaviour::Hangs => std::future::pending().await,
        Behaviour::Fails => return Err(GrpcError::status(Code::Internal, "the firmware is missing")),
        Behaviour::RelativePath => edits.mounts.push(Mount { host_path: "lib".to_owned(), ..Mount::default() }),
        Behaviour::NoProtobuf => return Ok(Reply::one(&7u32)),
    }
    Ok(Reply::one(&AllocateResponse { containers: vec![edits] }))
}
