//! The [test of a pod's port](coracle_common::evidence::port) for the diagnosis.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_common::evidence::port::PortState;
use coracle_http::server::respond;
use coracle_storage::object;
use coracle_webhook::endpoints::is_reachable;
use coracle_webhook::{Pod, PodNetwork};
use http::{Response, StatusCode};

use super::proxy::{addresses, identity};
use crate::ApiServer;
use crate::kinds::resources::builtin;
use crate::nodes::links::NodeLinks;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Opens a connection to the pod at `address`, and closes it without sending anything.
pub async fn connect(links: &NodeLinks, pod: &Pod, address: IpAddr, port: u16, timeout: Duration) -> PortState {
    if !is_reachable(&address) {
        return PortState::Unknown;
    }
    let attempt = async {
        if !links.is_here() {
            return match links.connect(pod, port).await {
                Ok(_) => PortState::Open,
                Err(why) if why.ends_with(&StatusCode::BAD_GATEWAY.to_string()) => PortState::FailedAtNode,
                Err(_) => PortState::Unknown,
            };
        }
        match tokio::net::TcpStream::connect(SocketAddr::new(links.resolve(pod, address), port)).await {
            Ok(_) => PortState::Open,
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => PortState::Refused,
            Err(_) => PortState::Unknown,
        }
    };
    tokio::time::timeout(timeout, attempt).await.unwrap_or(PortState::Unknown)
}

/// Answers an authorized request. `target` is `POD:PORT`.
pub(crate) async fn answer(server: &ApiServer, namespace: &str, target: &str) -> Result<Response<Body>, Status> {
    let parsed = target.split_once(':').and_then(|(name, port)| Some((name, port.parse::<u16>().ok()?)));
    let (name, port) =
        parsed.ok_or_else(|| Status::bad_request(format!("{target:?}: expected POD:PORT, such as web:80")))?;
    let key = builtin("", "pods").ok_or_else(Status::no_such_resource)?.key(namespace, name);
    let stored = server.backend().get(&key)?.ok_or_else(|| Status::not_found("", "pods", name))?;
    let pod = object::decode_kv(&stored)?;
    let address = addresses(&pod).next();
    let state = match address {
        Some(address) => connect(server.links(), &identity(&pod), address, port, TIMEOUT).await,
        None => PortState::Unknown,
    };
    Ok(respond(StatusCode::OK, "application/json", serde_json::to_string(&state).map_err(Status::internal)?.into()))
}
