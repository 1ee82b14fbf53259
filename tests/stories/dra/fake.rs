//! A DRA driver in the test's process. Like a real one, it has a CDI specification for exactly the claims that it has prepared.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use coracle_common::grpc::{self, Call, GrpcError, Reply};
use parking_lot::Mutex;
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

use super::Node;

#[derive(Clone, PartialEq, prost::Message)]
struct PluginInfo {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, repeated, tag = "4")]
    services: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Request {
    #[prost(message, repeated, tag = "1")]
    claims: Vec<Claim>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Claim {
    #[prost(string, tag = "2")]
    uid: String,
    #[prost(string, tag = "3")]
    name: String,
}

/// Without devices, also the response to `NodeUnprepareResources`.
#[derive(Clone, PartialEq, prost::Message)]
struct Response {
    #[prost(btree_map = "string, message", tag = "1")]
    claims: BTreeMap<String, Prepared>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Prepared {
    #[prost(message, repeated, tag = "1")]
    devices: Vec<Device>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Device {
    #[prost(string, repeated, tag = "1")]
    requests: Vec<String>,
    #[prost(string, tag = "3")]
    name: String,
    #[prost(string, repeated, tag = "4")]
    cdi_ids: Vec<String>,
    #[prost(string, optional, tag = "5")]
    share_id: Option<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HealthResponse {
    #[prost(message, repeated, tag = "1")]
    devices: Vec<DeviceHealth>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct DeviceHealth {
    #[prost(message, optional, tag = "1")]
    device: Option<DeviceName>,
    #[prost(int32, tag = "2")]
    health: i32,
    #[prost(int64, tag = "4")]
    timeout_seconds: i64,
    #[prost(string, tag = "5")]
    message: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct DeviceName {
    #[prost(string, tag = "2")]
    name: String,
}

const HEALTH_SERVICE: &str = "v1.DRAResourceHealth";
/// The request that the scheduler makes for the first extended resource of a pod's first container.
pub const EXTENDED_REQUEST: &str = "container-0-request-0";

/// How it responds to `NodePrepareResources`.
#[derive(Clone, Copy, PartialEq)]
pub enum Behaviour {
    /// The requests `a` and `b` each get a variable of their name in capitals, with the claim's name. Their devices have
    /// the same names, and that of `a` also serves [`EXTENDED_REQUEST`].
    Proper,
    Hangs,
    UnknownClaim,
    InvalidDevice,
}

struct State {
    name: String,
    service: String,
    folder: PathBuf,
    behaviour: Behaviour,
    /// Names by uid.
    prepared: Mutex<BTreeMap<String, String>>,
    calls: Mutex<Vec<String>>,
    health: Mutex<Option<mpsc::Sender<HealthResponse>>>,
}

/// Dropping it is a crash: the socket stays.
pub struct Driver {
    _runtime: Runtime,
    state: Arc<State>,
}

impl Driver {
    /// The driver `NAME.example.org` with six devices, the class NAME, and the template NAME with the requests `a` and `b`.
    pub fn start(node: &Node, name: &str, version: &str, behaviour: Behaviour) -> Driver {
        let driver = format!("{name}.example.org");
        let devices: Vec<_> = (0..6).map(|index| json!({"name": format!("d{index}")})).collect();
        let pool = json!({"name": "n1", "generation": 1, "resourceSliceCount": 1});
        node.create(
            "ResourceSlice",
            name,
            json!({"driver": driver, "nodeName": "n1", "pool": pool, "devices": devices}),
        );
        node.offer(name, &driver);
        let state = Arc::new(State {
            name: driver,
            service: format!("{version}.DRAPlugin"),
            folder: node.path("cdi"),
            behaviour,
            prepared: Mutex::default(),
            calls: Mutex::default(),
            health: Mutex::default(),
        });
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let socket = node.path(&format!("kubelet/plugins_registry/{name}.sock"));
        let (listener, shared) = (runtime.block_on(async { grpc::listen(&socket).unwrap() }), state.clone());
        runtime.spawn(grpc::serve(listener, move |call| handle(shared.clone(), call)));
        Driver { _runtime: runtime, state }
    }

    /// The names of the claims that are prepared.
    pub fn prepared(&self) -> Vec<String> {
        self.state.prepared.lock().values().cloned().collect()
    }

    /// Reports a device as unhealthy. Fails until the node has opened the stream.
    pub fn report_fault(&self, device: &str, message: &str) -> Result<(), String> {
        let device = Some(DeviceName { name: device.to_owned() });
        let devices = vec![DeviceHealth { device, health: 2, timeout_seconds: 3600, message: message.to_owned() }];
        let stream = self.state.health.lock().clone().ok_or("no health stream")?;
        stream.try_send(HealthResponse { devices }).map_err(|error| error.to_string())
    }

    /// `METHOD CLAIM` of every call so far.
    pub fn calls(&self) -> Vec<String> {
        self.state.calls.lock().clone()
    }
}

async fn handle(state: Arc<State>, call: Call) -> Result<Reply, GrpcError> {
    match call.path.strip_prefix("/pluginregistration.Registration/") {
        Some("GetInfo") => {
            let (kind, name) = ("DRAPlugin".to_owned(), state.name.clone());
            let services = vec![state.service.clone(), HEALTH_SERVICE.to_owned()];
            return Ok(Reply::one(&PluginInfo { kind, name, services }));
        }
        Some(_) => return Ok(Reply::one(&())),
        None => {}
    }
    if call.path == format!("/{HEALTH_SERVICE}/NodeWatchResources") {
        let (sender, responses) = mpsc::channel(8);
        *state.health.lock() = Some(sender);
        return Ok(Reply::stream(responses));
    }
    let prefix = format!("/k8s.io.kubelet.pkg.apis.dra.{}/", state.service);
    let method = call.path.strip_prefix(&prefix).ok_or_else(|| call.unimplemented())?;
    let mut response = Response::default();
    for claim in call.message::<Request>()?.claims {
        state.calls.lock().push(format!("{method} {}", claim.name));
        let (file, kind) = (state.folder.join(format!("{}.json", claim.uid)), format!("{}/claim", state.name));
        if method == "NodeUnprepareResources" {
            state.prepared.lock().remove(&claim.uid);
            let _ = fs::remove_file(file);
            response.claims.insert(claim.uid, Prepared::default());
            continue;
        }
        state.prepared.lock().insert(claim.uid.clone(), claim.name.clone());
        let (mut specified, mut devices) = (Vec::new(), Vec::new());
        for request in ["a", "b"] {
            let (name, variable) =
                (format!("{}-{request}", claim.uid), format!("{}={}", request.to_uppercase(), claim.name));
            specified.push(json!({"name": name, "containerEdits": {"env": [variable]}}));
            let id = if state.behaviour == Behaviour::InvalidDevice {
                "/dev/gpu".to_owned()
            } else {
                format!("{kind}={name}")
            };
            let mut requests = vec![request.to_owned()];
            requests.extend((request == "a").then(|| EXTENDED_REQUEST.to_owned()));
            let share_id = Some(format!("share-{request}"));
            devices.push(Device { requests, name: request.to_owned(), cdi_ids: vec![id], share_id });
        }
        let spec = json!({"cdiVersion": "0.6.0", "kind": kind, "devices": specified});
        coracle_common::files::write(&file, spec.to_string().as_bytes(), 0o600).unwrap();
        if state.behaviour == Behaviour::Hangs {
            std::future::pending::<()>().await;
        }
        let uid = if state.behaviour == Behaviour::UnknownClaim { "other".to_owned() } else { claim.uid };
        response.claims.insert(uid, Prepared { devices });
    }
    Ok(Reply::one(&response))
}
