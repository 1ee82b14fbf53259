//! `grpc.health.v1.Health/Check`.

use std::time::Duration;

use coracle_common::dns::resolve::Resolver;
use coracle_common::grpc::{self, GrpcError};

use super::check::{AGENT, Outcome};
use crate::lifecycle::backoff::go_duration;
use crate::probe::dial::Endpoint;

/// Requests the health of `service` (empty: the server as a whole).
pub async fn check(address: &Endpoint, resolver: &Resolver, service: &str, timeout: Duration) -> Outcome {
    match tokio::time::timeout(timeout, request(address, resolver, service)).await {
        Ok(outcome) => outcome,
        Err(_) => Outcome::Failure(format!("timeout: health rpc did not complete within {}", go_duration(timeout))),
    }
}

async fn request(address: &Endpoint, resolver: &Resolver, service: &str) -> Outcome {
    let stream = match address.connect(resolver).await {
        Ok(stream) => stream,
        Err(error) => return Outcome::Failure(format!("error: failed to connect service at \"{address}\": {error}")),
    };
    let url = format!("http://{address}/grpc.health.v1.Health/Check");
    match grpc::call(stream, &url, AGENT, &message(service)).await {
        Ok(response) => verdict(&response),
        Err(GrpcError::Status { code: grpc::Code::Unimplemented, message }) => Outcome::Failure(format!(
            "error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {message}"
        )),
        Err(error) => Outcome::Failure(format!("error: health rpc probe failed: {error}")),
    }
}

/// `HealthCheckRequest { service = 1 }`.
fn message(service: &str) -> Vec<u8> {
    let mut message = Vec::new();
    if !service.is_empty() {
        message.push(0x0a);
        let mut length = service.len();
        while length >= 0x80 {
            message.push(u8::try_from(length & 0x7f).unwrap_or(0) | 0x80);
            length >>= 7;
        }
        message.push(u8::try_from(length).unwrap_or(0));
        message.extend_from_slice(service.as_bytes());
    }
    message
}

/// `HealthCheckResponse { status = 1 }`: 1 is SERVING.
fn verdict(message: &[u8]) -> Outcome {
    let status = match message {
        [] => 0,
        [0x08, status, ..] => *status,
        _ => return Outcome::Failure("error: health rpc probe failed: malformed response".to_owned()),
    };
    let name = match status {
        1 => return Outcome::Success,
        0 => "UNKNOWN",
        2 => "NOT_SERVING",
        3 => "SERVICE_UNKNOWN",
        _ => "UNRECOGNIZED",
    };
    Outcome::Failure(format!("service unhealthy (responded with {name:?})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_those_of_the_health_protocol() {
        assert!(message("").is_empty());
        assert_eq!(message("ab"), [0x0a, 2, b'a', b'b']);
        assert_eq!(verdict(&[8, 1]), Outcome::Success);
        assert_eq!(verdict(&[8, 2]), Outcome::Failure("service unhealthy (responded with \"NOT_SERVING\")".into()));
    }
}
