//! A service of the runtime at a Unix socket.

use std::path::PathBuf;
use std::time::Duration;

use coracle_common::grpc::{self, Code, GrpcError};
use coracle_runtime::{RuntimeError, RuntimeResult, RuntimeVersion};
use prost::Message;

use super::messages::{
    Container, ContainerFilter, ListContainersRequest, ListContainersResponse, ListPodSandboxRequest,
    ListPodSandboxResponse, PodSandbox, PodSandboxFilter, Text, VersionRequest, VersionResponse,
};

/// For calls that change something; the kubelet's `runtimeRequestTimeout`.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(15);
/// The largest response, as in the kubelet.
const MAX_RESPONSE: usize = 16 << 20;
const MAX_ID: usize = 128;

#[derive(Clone)]
pub struct Endpoint {
    pub socket: PathBuf,
    service: &'static str,
    metadata: grpc::Metadata,
}

/// A call that failed.
#[derive(Debug, thiserror::Error)]
#[error("{method} at {}: {cause}", socket.display())]
pub struct CallError {
    socket: PathBuf,
    method: &'static str,
    pub cause: GrpcError,
}

impl CallError {
    pub fn is_not_found(&self) -> bool {
        self.cause.code() == Some(Code::NotFound)
    }
}

impl From<CallError> for RuntimeError {
    fn from(error: CallError) -> Self {
        RuntimeError::Io { what: "container runtime".to_owned(), source: std::io::Error::other(error) }
    }
}

impl Endpoint {
    pub fn new(socket: PathBuf, service: &'static str, metadata: grpc::Metadata) -> Self {
        Self { socket, service, metadata }
    }

    pub fn runtime(socket: PathBuf) -> Self {
        Self { socket, service: "runtime.v1.RuntimeService", metadata: &[] }
    }

    pub fn images(socket: PathBuf) -> Self {
        Self { socket, service: "runtime.v1.ImageService", metadata: &[] }
    }

    /// containerd's own records of the containers that CRI has created.
    pub fn containerd(socket: PathBuf) -> Self {
        Self {
            socket,
            service: "containerd.services.containers.v1.Containers",
            metadata: &[("containerd-namespace", "k8s.io")],
        }
    }

    pub async fn call<R: Message + Default>(
        &self,
        method: &'static str,
        request: &impl Message,
        timeout: Duration,
    ) -> Result<R, CallError> {
        let called =
            grpc::call_unix_with(&self.socket, self.service, method, self.metadata, request, timeout, MAX_RESPONSE)
                .await;
        called.map_err(|cause| CallError { socket: self.socket.clone(), method, cause })
    }

    pub async fn query<R: Message + Default>(
        &self,
        method: &'static str,
        request: &impl Message,
    ) -> Result<R, CallError> {
        self.call(method, request, QUERY_TIMEOUT).await
    }

    /// Stops or removes something, which succeeds if it is gone.
    pub async fn end(&self, method: &'static str, request: &impl Message, timeout: Duration) -> RuntimeResult<()> {
        match self.call::<()>(method, request, timeout).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Creates something and returns its id.
    pub async fn create(&self, method: &'static str, request: &impl Message) -> RuntimeResult<String> {
        let Text { value } = self.call(method, request, CHANGE_TIMEOUT).await?;
        if is_id(&value) { Ok(value) } else { Err(self.invalid(method, "a valid id").into()) }
    }

    /// The error for a response that lacks something.
    pub fn invalid(&self, method: &'static str, missing: &str) -> CallError {
        let cause = GrpcError::Transport(format!("the response is without {missing}"));
        CallError { socket: self.socket.clone(), method, cause }
    }

    pub async fn version(&self) -> RuntimeResult<RuntimeVersion> {
        let request = VersionRequest { version: "0.1.0".to_owned() };
        let VersionResponse { runtime_name, runtime_version } = self.query("Version", &request).await?;
        if !is_id(&runtime_name) {
            return Err(self.invalid("Version", "a valid name").into());
        }
        Ok(RuntimeVersion { runtime_name, runtime_version })
    }

    pub async fn sandboxes(&self, filter: PodSandboxFilter) -> RuntimeResult<Vec<PodSandbox>> {
        let request = ListPodSandboxRequest { filter: Some(filter) };
        let ListPodSandboxResponse { mut items } = self.query("ListPodSandbox", &request).await?;
        items.retain(|sandbox| is_id(&sandbox.id));
        Ok(items)
    }

    pub async fn containers(&self, filter: ContainerFilter) -> RuntimeResult<Vec<Container>> {
        let request = ListContainersRequest { filter: Some(filter) };
        let ListContainersResponse { mut containers } = self.query("ListContainers", &request).await?;
        containers.retain(|container| is_id(&container.id));
        Ok(containers)
    }
}

/// Ids become parts of file names.
fn is_id(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    (1..=MAX_ID).contains(&text.len()) && text.bytes().all(is_allowed)
}
