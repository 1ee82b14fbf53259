//! `grpc.health.v1.Health/Check`.

use std::time::Duration;

use coracle_apimachinery::kubernetes::PROBE_AGENT;
use coracle_common::dns::resolve::Resolver;
use coracle_common::grpc::{self, GrpcError};

use super::check::Outcome;
use crate::lifecycle::backoff::go_duration;
use crate::probe::dial::Endpoint;

#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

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
    let request = HealthCheckRequest { service: service.to_owned() };
    match grpc::call(Box::new(stream), &url, PROBE_AGENT, &request, grpc::SMALL).await {
        Ok(HealthCheckResponse { status }) => verdict(status),
        Err(GrpcError::Status { code: grpc::Code::Unimplemented, message }) => Outcome::Failure(format!(
            "error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {message}"
        )),
        Err(error) => Outcome::Failure(format!("error: health rpc probe failed: {error}")),
    }
}

/// 1 is SERVING.
fn verdict(status: i32) -> Outcome {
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
    use prost::Message;

    use super::*;

    #[test]
    fn messages_are_those_of_the_health_protocol() {
        assert_eq!(HealthCheckRequest { service: "ab".to_owned() }.encode_to_vec(), [0x0a, 2, b'a', b'b']);
        let verdict = |bytes: &[u8]| verdict(HealthCheckResponse::decode(bytes).unwrap().status);
        assert_eq!(verdict(&[8, 1]), Outcome::Success);
        assert_eq!(verdict(&[8, 2]), Outcome::Failure("service unhealthy (responded with \"NOT_SERVING\")".into()));
    }
}
