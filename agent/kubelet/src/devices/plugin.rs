//! A device plug-in: its registration, its list of devices, and its calls. All that it sends is untrusted.

use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::resource::is_extended;
use coracle_common::grpc::{self, GrpcError};
use coracle_host::events::EventType;
use coracle_tasks::Task;
use prost::Message;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::grant::{self, Candidates};
use super::messages::{
    AllocateResponse, ContainerAllocateResponse, ContainerPreferredAllocationRequest, DeviceIds, DevicePluginOptions,
    HEALTHY, ListAndWatchResponse, PerContainer, PreferredAllocationRequest, RegisterRequest, VERSION,
};
use super::resource::{Resource, Source, Unit};
use super::{AllocateError, Devices};
use crate::context::Context;

const SERVICE: &str = "v1beta1.DevicePlugin";
/// Upstream's for `PreStartContainer`; its other calls have none.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a plug-in may take to listen after it has asked for registration, as upstream.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESOURCES: usize = 256;
/// Of a response to a call, in bytes. A list of devices may have [`grpc::LARGE`].
const MAX_RESPONSE: usize = 1 << 20;

/// Why a plug-in is not registered.
#[derive(Debug, thiserror::Error)]
pub(super) enum RegisterError {
    #[error("version {0:?} is not supported: expected {VERSION}")]
    Version(String),
    #[error("the resource name is invalid: expected one with a domain, such as example.com/gpu")]
    Name,
    #[error("the endpoint is invalid: expected the name of a socket beside kubelet.sock")]
    Endpoint,
    #[error("--device offers this resource")]
    Host,
    #[error("the node has {MAX_RESOURCES} device resources already")]
    TooMany,
    #[error("GetDevicePluginOptions: {0}")]
    Options(GrpcError),
    #[error("record the resource's name: {0}")]
    Save(std::io::Error),
}

pub(super) struct Plugin {
    /// For people: its resource and endpoint.
    label: String,
    socket: PathBuf,
    pub options: DevicePluginOptions,
    /// Ends the task that follows its list.
    replaced: CancellationToken,
}

/// Makes a plug-in the source of its resource, in place of an earlier one.
pub(super) async fn register(
    context: &Arc<Context>,
    folder: &Path,
    request: &RegisterRequest,
    shutdown: &CancellationToken,
) -> Result<(), RegisterError> {
    let RegisterRequest { version, endpoint, resource_name: name } = request;
    if version != VERSION {
        return Err(RegisterError::Version(version.clone()));
    }
    if !is_extended(name) {
        return Err(RegisterError::Name);
    }
    if endpoint.is_empty() || !Path::new(endpoint).components().all(|part| matches!(part, Component::Normal(_))) {
        return Err(RegisterError::Endpoint);
    }
    let socket = folder.join(endpoint);
    let options = options(&socket).await.map_err(RegisterError::Options)?;
    let label = format!("{name} at {endpoint}");
    let plugin = Arc::new(Plugin { label, socket, options, replaced: shutdown.child_token() });
    context.devices.install(name, &plugin)?;
    tracing::info!(resource = name, endpoint, "device plug-in registered");
    let task = Task::Devices.until(&plugin.replaced).about(name).may_return();
    coracle_tasks::spawn(
        task.run((context.clone(), name.clone(), plugin), |(context, name, plugin)| follow(context, name, plugin)),
    );
    Ok(())
}

async fn options(socket: &Path) -> Result<DevicePluginOptions, GrpcError> {
    let (deadline, mut retry) =
        (Instant::now() + CONNECT_TIMEOUT, Backoff::new(Duration::from_millis(20), Duration::from_secs(1)));
    loop {
        match grpc::call_unix(socket, SERVICE, "GetDevicePluginOptions", &(), CONNECT_TIMEOUT, grpc::SMALL).await {
            Err(GrpcError::Transport(_)) if Instant::now() < deadline => tokio::time::sleep(retry.delay()).await,
            result => return result,
        }
    }
}

/// Keeps the resource's devices current. A plug-in whose list has ended must register again.
async fn follow(context: Arc<Context>, name: String, plugin: Arc<Plugin>) {
    let list = async {
        let mut lists = grpc::stream_unix(&plugin.socket, SERVICE, "ListAndWatch", &(), grpc::LARGE).await?;
        while let Some(ListAndWatchResponse { devices }) = lists.next().await? {
            let units = devices.into_iter().map(|device| {
                let numa_nodes = device.topology.unwrap_or_default().nodes;
                (device.id, Unit { is_healthy: device.health == HEALTHY, numa_nodes })
            });
            context.devices.update(&name, &plugin, |resource| resource.devices = units.collect());
        }
        Ok::<(), GrpcError>(())
    };
    let cause = list.await.err().map_or_else(|| "the list has ended".to_owned(), |error| error.to_string());
    context.devices.update(&name, &plugin, |resource| resource.source = Source::Lost(Instant::now()));
    let message = format!("Device plug-in {} is disconnected: ListAndWatch: {cause}", plugin.label);
    context.recorder.node(&context.config.node_name, EventType::Warning, "DevicePluginDisconnected", message);
}

impl Devices {
    fn install(&self, name: &str, plugin: &Arc<Plugin>) -> Result<(), RegisterError> {
        let mut state = self.0.state.lock();
        if !state.resources.contains_key(name) {
            if state.resources.len() >= MAX_RESOURCES {
                state.resources.retain(|_, resource| !matches!(resource.source, Source::Withdrawn));
            }
            if state.resources.len() >= MAX_RESOURCES {
                return Err(RegisterError::TooMany);
            }
            state.resources.insert(name.to_owned(), Resource::new(Source::Withdrawn));
        }
        self.save_names(&state).map_err(RegisterError::Save)?;
        let Some(resource) = state.resources.get_mut(name).filter(|resource| !matches!(resource.source, Source::Host))
        else {
            return Err(RegisterError::Host);
        };
        if let Source::Plugin(earlier) = std::mem::replace(&mut resource.source, Source::Plugin(plugin.clone())) {
            earlier.replaced.cancel();
        }
        self.0.changed.send_replace(());
        Ok(())
    }

    /// Changes a resource unless another plug-in has taken it over.
    fn update(&self, name: &str, plugin: &Arc<Plugin>, change: impl FnOnce(&mut Resource)) {
        let is_its = |resource: &&mut Resource| resource.plugin().is_some_and(|current| Arc::ptr_eq(current, plugin));
        if let Some(resource) = self.0.state.lock().resources.get_mut(name).filter(is_its) {
            let before = resource.devices.clone();
            change(resource);
            // Some plug-ins repeat their list, which must not cost requests to the API.
            if resource.devices != before || resource.plugin().is_none() {
                self.0.changed.send_replace(());
            }
        }
    }
}

impl Plugin {
    /// The devices that it would choose; none if it does not care or there is no choice.
    pub async fn preferred(&self, candidates: &Candidates, count: usize) -> Result<Vec<String>, AllocateError> {
        if !self.options.get_preferred_allocation_available || candidates.held.len() >= count {
            return Ok(Vec::new());
        }
        let containers = vec![ContainerPreferredAllocationRequest {
            available: [&candidates.held[..], &candidates.free[..]].concat(),
            must_include: candidates.held.clone(),
            size: i32::try_from(count).unwrap_or(i32::MAX),
        }];
        let response: PerContainer =
            self.call("GetPreferredAllocation", &PreferredAllocationRequest { containers }).await?;
        Ok(response.containers.into_iter().next().unwrap_or_default().ids)
    }

    pub async fn allocate(&self, ids: &[String]) -> Result<ContainerAllocateResponse, AllocateError> {
        let request = PerContainer { containers: vec![DeviceIds { ids: ids.to_vec() }] };
        let response: AllocateResponse = self.call("Allocate", &request).await?;
        let invalid = |why: String| AllocateError::Response { plugin: self.label.clone(), why };
        let edits = response.containers.into_iter().next().ok_or_else(|| invalid("it has no container".to_owned()))?;
        grant::fault(&edits).map_or(Ok(edits), |why| Err(invalid(why)))
    }

    pub async fn pre_start(&self, ids: &[String]) -> Result<(), AllocateError> {
        if !self.options.pre_start_required {
            return Ok(());
        }
        self.call("PreStartContainer", &DeviceIds { ids: ids.to_vec() }).await
    }

    /// A call that hangs does not outlast the plug-in's replacement.
    async fn call<R: Message + Default>(
        &self,
        method: &'static str,
        request: &impl Message,
    ) -> Result<R, AllocateError> {
        let call = grpc::call_unix(&self.socket, SERVICE, method, request, CALL_TIMEOUT, MAX_RESPONSE);
        let replaced = || Err(GrpcError::Transport("the plug-in was replaced".to_owned()));
        let response = self.replaced.run_until_cancelled(call).await.unwrap_or_else(replaced);
        response.map_err(|source| AllocateError::Call { plugin: self.label.clone(), method, source })
    }
}
