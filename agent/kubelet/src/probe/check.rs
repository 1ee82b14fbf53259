//! One attempt of a probe.

use std::collections::HashMap;
use std::time::Duration;

use coracle_apimachinery::kubernetes::PROBE_AGENT;
use coracle_common::pod::expansion::{ExpansionError, expand};
use coracle_runtime::RuntimeError;
use k8s_openapi::api::core::v1::{Container, HTTPGetAction, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::time::{Instant, timeout_at};

use super::grpc;
use crate::lifecycle::backoff::go_duration;
use crate::lifecycle::hooks::Target;
use crate::probe::dial::{Endpoint, EndpointError};
use crate::probe::http_get::{Cause, Request};

/// Bytes of a command's output that are shown.
const MAX_OUTPUT: usize = 10 * 1024;
/// How often a probe that cannot run is tried before its result is unknown.
const TRIES: usize = 3;
/// Bytes that references add to a command. It is expanded in every period.
const EXPANSION: usize = 128 << 10;

/// The result of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// As it should be.
    Success,
    /// Counts as success, with a warning event.
    Warning(String),
    /// Not as it should be.
    Failure(String),
    /// The probe could not run. That is no evidence about the container: it counts as neither success nor failure.
    Error(String),
}

/// Probes once.
pub async fn check(probe: &Probe, target: &Target<'_>, timeout: Duration) -> Outcome {
    let mut outcome = Outcome::Success;
    for _ in 0..TRIES {
        outcome = once(probe, target, timeout).await.unwrap_or_else(|error| Outcome::Error(error.to_string()));
        if !matches!(outcome, Outcome::Error(_)) {
            break;
        }
    }
    outcome
}

async fn once(probe: &Probe, target: &Target<'_>, timeout: Duration) -> Result<Outcome, EndpointError> {
    let resolver = &target.context.volumes.resolver;
    if let Some(action) = &probe.exec {
        return Ok(command(action.command.as_deref().unwrap_or_default(), target, timeout).await);
    }
    if let Some(action) = &probe.http_get {
        // Boxed, so that a task that sleeps between attempts stays small.
        return Box::pin(http(action, target, timeout)).await;
    }
    if let Some(action) = &probe.tcp_socket {
        let endpoint = Endpoint::new(action.host.as_deref(), &action.port, target.container, target.ip)?;
        return Ok(match tokio::time::timeout(timeout, Box::pin(endpoint.connect(resolver))).await {
            Ok(Ok(_)) => Outcome::Success,
            Ok(Err(error)) => Outcome::Failure(error.to_string()),
            Err(_) => Outcome::Failure(format!("dial tcp {endpoint}: i/o timeout")),
        });
    }
    if let Some(action) = &probe.grpc {
        let endpoint = Endpoint::new(None, &IntOrString::Int(action.port), target.container, target.ip)?;
        let service = action.service.as_deref().unwrap_or_default();
        return Ok(Box::pin(grpc::check(&endpoint, resolver, service, timeout)).await);
    }
    Ok(Outcome::Error("missing probe handler".to_owned()))
}

async fn http(action: &HTTPGetAction, target: &Target<'_>, timeout: Duration) -> Result<Outcome, EndpointError> {
    let request = Request::new(action, target.container, target.ip, PROBE_AGENT)?;
    let deadline = Instant::now() + timeout;
    let response = timeout_at(deadline, request.send(&target.context.volumes.resolver)).await;
    let response = match response.unwrap_or_else(|_| Err(request.error(Cause::Timeout))) {
        Ok(response) => response,
        Err(error) => return Ok(Outcome::Failure(error.to_string())),
    };
    let status = response.status();
    Ok(match (status, timeout_at(deadline, response.text()).await) {
        (_, Err(_)) => Outcome::Error("context deadline exceeded (Client.Timeout while reading body)".to_owned()),
        (_, Ok(Err(error))) => Outcome::Error(error.to_string()),
        (200..300, _) => Outcome::Success,
        // A redirect to another host: something responds.
        (300..400, Ok(Ok(body))) => Outcome::Warning(format!("Probe terminated redirects, Response body: {body}")),
        _ => Outcome::Failure(format!("HTTP probe failed with statuscode: {status}")),
    })
}

async fn command(command: &[String], target: &Target<'_>, timeout: Duration) -> Outcome {
    let command = match expanded(command, target.container) {
        Ok(command) => command,
        Err(error) => return Outcome::Error(error.to_string()),
    };
    match target.context.runtime.exec_sync(target.id, &command, Some(timeout)).await {
        Ok(done) if done.exit_code == 0 => Outcome::Success,
        Ok(done) => {
            let mut output = done.stdout;
            output.extend(done.stderr);
            output.truncate(MAX_OUTPUT);
            Outcome::Failure(String::from_utf8_lossy(&output).into_owned())
        }
        Err(RuntimeError::Timeout { command }) => {
            Outcome::Failure(format!("command timed out: {command:?} timed out after {}", go_duration(timeout)))
        }
        Err(error) => Outcome::Error(error.to_string()),
    }
}

/// As upstream, `$(VAR)` sees only the literal `value` of `env`: a variable with `valueFrom` is empty, `envFrom` is unknown.
fn expanded(command: &[String], container: &Container) -> Result<Vec<String>, ExpansionError> {
    let variables = container.env.iter().flatten();
    let values: HashMap<_, _> =
        variables.map(|variable| (variable.name.as_str(), variable.value.as_deref().unwrap_or_default())).collect();
    let mut room = command.iter().map(String::len).sum::<usize>() + EXPANSION;
    command.iter().map(|word| expand(word, &mut room, |name| values.get(name).copied())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_add_a_bounded_text_to_the_command_of_a_probe() {
        let command = |bytes: usize| {
            let container = serde_json::json!({"name": "c", "env": [{"name": "A", "value": "x".repeat(bytes)}]});
            expanded(&["$(A)".to_owned()], &serde_json::from_value(container).unwrap())
        };
        assert!(command(EXPANSION + "$(A)".len()).is_ok());
        assert_eq!(command(EXPANSION + "$(A)".len() + 1), Err(ExpansionError::TooLong));
    }
}
