//! Lifecycle hooks: `postStart` and `preStop`.

use std::net::IpAddr;
use std::time::Duration;

use coracle_apimachinery::kubernetes::LIFECYCLE_AGENT;
use coracle_host::events::EventType;
use coracle_runtime::RuntimeError;
use k8s_openapi::api::core::v1::{Container, HTTPGetAction, LifecycleHandler, Pod};

use crate::context::Context;
use crate::probe::dial::EndpointError;
use crate::probe::http_get::{Cause, GetError, Request};

/// A hook that failed.
#[derive(Debug, thiserror::Error)]
pub enum HookError {
    /// The command ended with an error.
    #[error("command '{command}' exited with {code}: {output}")]
    Exit {
        /// Words joined by spaces.
        command: String,
        /// Exit code.
        code: i32,
        /// What it printed, cut.
        output: String,
    },
    /// The command could not be run.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// The request has no destination.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    /// The request got no response.
    #[error(transparent)]
    Http(#[from] GetError),
    /// No handler that this node knows; upstream has no `tcpSocket` for hooks either.
    #[error("invalid handler")]
    Invalid,
}

/// The container that a hook or a probe is for.
pub struct Target<'a> {
    /// The node.
    pub context: &'a Context,
    /// Its pod.
    pub pod: &'a Pod,
    /// The specification.
    pub container: &'a Container,
    /// Container id.
    pub id: &'a str,
    /// Address of the pod.
    pub ip: Option<IpAddr>,
}

/// Runs a hook to its end. It has no timeout of its own: the deletion of the pod, or its grace period, ends it.
///
/// # Errors
/// When it fails; the caller kills the container (postStart) or goes on (preStop).
pub async fn run(hook: &LifecycleHandler, target: &Target<'_>) -> Result<(), HookError> {
    if let Some(action) = &hook.exec {
        let command = action.command.clone().unwrap_or_default();
        let done = target.context.runtime.exec_sync(target.id, &command, None).await?;
        if done.exit_code == 0 {
            return Ok(());
        }
        let output = String::from_utf8_lossy(if done.stderr.is_empty() { &done.stdout } else { &done.stderr });
        let output = output.chars().take(1024).collect();
        return Err(HookError::Exit { command: command.join(" "), code: done.exit_code, output });
    }
    if let Some(action) = &hook.http_get {
        // Boxed, so that the futures of pods without such a hook stay small.
        return Box::pin(http(action, target)).await;
    }
    if let Some(action) = &hook.sleep {
        let seconds = u64::try_from(action.seconds).unwrap_or(0);
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        return Ok(());
    }
    Err(HookError::Invalid)
}

/// Any response is a success, whatever its status.
async fn http(action: &HTTPGetAction, target: &Target<'_>) -> Result<(), HookError> {
    let Target { context, pod, container, ip, .. } = *target;
    let (request, resolver) = (Request::new(action, container, ip, LIFECYCLE_AGENT)?, &context.volumes.resolver);
    let response = match request.send(resolver).await {
        // Before Kubernetes 1.26 the scheme of a hook was ignored, and manifests depend on it.
        Err(error @ GetError { cause: Cause::NotTls, .. }) => {
            let request = request.without_tls();
            let response = request.send(resolver).await.map_err(|_| error)?;
            let host = &request.endpoint;
            let message =
                format!("request to HTTPS lifecycle hook {host} got HTTP response, retry with HTTP succeeded");
            context.recorder.pod(pod, EventType::Warning, "LifecycleHTTPFallback", message);
            response
        }
        result => result?,
    };
    // The handler may still be at work while it sends the body.
    let _ = response.text().await;
    Ok(())
}
