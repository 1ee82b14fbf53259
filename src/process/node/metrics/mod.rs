//! What Prometheus scrapes of servers and agents alike. Each component counts for itself, in its own `metrics.rs`.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | [`Component`]: upstream's metrics ports and their paths |
//! | [`opening`] | when a port is open, and to whom |
//! | [`port`] | its connections |
//! | [`certificate`] | what it shows in a handshake |
//! | `review` | who may scrape it |
//! | [`process`] | CPU, memory and version of this process |

pub mod certificate;
pub mod opening;
pub mod port;
pub mod process;
mod review;

use std::net::IpAddr;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::metrics::{CONTROLLER_MANAGER_PORT, DNS_METRICS_PORT, KUBELET_PORT, SCHEDULER_PORT, Text};
use coracle_apimachinery::status::Status;
use coracle_common::exposition::Format;
use coracle_common::link::NodeLink;
use http::{Request, header};

/// Results of health checks (KEP-3466).
pub const SLIS_PATH: &str = "/metrics/slis";
const SERVICE_PROXY_PORT: u16 = 10249;
const STORE_PORT: u16 = 2381;
const PATHS: [&str; 2] = ["/metrics", SLIS_PATH];
const KUBELET_PATHS: [&str; 8] = [
    "/metrics",
    SLIS_PATH,
    "/metrics/cadvisor",
    "/metrics/probes",
    "/metrics/resource",
    "/stats/summary",
    "/pods",
    "/healthz",
];

/// What is a process with a port of its own in upstream.
pub enum Component {
    ControllerManager,
    Scheduler,
    Dns,
    Kubelet { node: String, link: NodeLink },
    ServiceProxy { port: u16 },
    Store(Box<dyn Member>),
}

/// A server's member of the store.
pub trait Member: Send + Sync {
    /// Where the other members reach it. As in k3s, its port serves no other address but loopback.
    fn address(&self) -> Option<IpAddr>;
    /// Writes only what etcd would show.
    fn write(&self, text: &mut Text);
}

impl Component {
    /// Whether the replaced program serves plain HTTP, and needs no token.
    fn is_anonymous(&self) -> bool {
        matches!(self, Component::Dns | Component::ServiceProxy { .. } | Component::Store(_))
    }

    fn port(&self) -> u16 {
        match self {
            Component::ControllerManager => CONTROLLER_MANAGER_PORT,
            Component::Scheduler => SCHEDULER_PORT,
            Component::Dns => DNS_METRICS_PORT,
            Component::Kubelet { .. } => KUBELET_PORT,
            Component::ServiceProxy { port } => *port,
            Component::Store(_) => STORE_PORT,
        }
    }

    fn paths(&self) -> &'static [&'static str] {
        if matches!(self, Component::Kubelet { .. }) { &KUBELET_PATHS } else { &PATHS }
    }

    /// The metrics at one of [`Component::paths`]. The link also runs commands in containers, so no byte of a caller's request may
    /// reach it: hence `'static`.
    async fn collect(&self, path: &'static str, format: Format) -> Result<Vec<u8>, Status> {
        let mut text = format.text();
        match self {
            _ if path == SLIS_PATH => text.health_checks(&|_| vec![("ping".to_owned(), true)]),
            Component::ControllerManager => coracle_controller_runtime::metrics::write(&mut text),
            Component::Scheduler => coracle_scheduler::metrics::write(&mut text),
            Component::Dns => coracle_network::dns::metrics::write(&mut text),
            Component::ServiceProxy { .. } => coracle_network::proxy::metrics::write(&mut text),
            Component::Store(member) => member.write(&mut text),
            Component::Kubelet { link, .. } => return from_kubelet(link, path, format).await,
        }
        Ok(format.encode(text))
    }
}

async fn from_kubelet(link: &NodeLink, path: &str, format: Format) -> Result<Vec<u8>, Status> {
    let request = Request::get(path).header(header::ACCEPT, format.media_type());
    let request = request.body(Body::empty()).map_err(Status::internal)?;
    let (head, body) = link.send(request).await.map_err(Status::internal)?.into_parts();
    let body = Body::new(body).collect(usize::MAX).await.map_err(Status::internal)?;
    if head.status.is_success() { Ok(body.into()) } else { Err(Status::internal(String::from_utf8_lossy(&body))) }
}
