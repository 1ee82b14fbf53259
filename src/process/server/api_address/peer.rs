//! `/coracle/v1/peer/api-address/IP`: `PUT` renews this server's lease of the address and is reserved for the leader; `GET` inspects
//! it. Both require the certificate of a member and return a [`Report`].

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_apiserver::transport::protocols::{self, UnauthenticatedHandler};
use coracle_common::endpoint::Endpoint;
use coracle_common::routes;
use coracle_network::announce::floating::Report;
use coracle_raft::MemberState;
use futures::future::FutureExt;
use http::{Method, Response, StatusCode};

use super::ApiAddresses;
use crate::cluster::Cluster;
use crate::startup::Readiness;

/// With the interval of renewals, the deadline bounds the time until a silent holder is replaced.
const RENEW: Endpoint<(), Report> = Endpoint::new(routes::PEER_RENEW_API_ADDRESS).within(Duration::from_millis(800));
const INSPECT: Endpoint<(), Report> = Endpoint::new(routes::PEER_API_ADDRESS).within(Duration::from_secs(2));

/// Its path extends [`routes::PEER_PREFIX`], so it must be registered before the handler of that.
pub fn handler(addresses: ApiAddresses, cluster: Cluster, readiness: Readiness) -> UnauthenticatedHandler {
    let handler = Arc::new(Handler { addresses, cluster, readiness });
    Arc::new(move |request, certificate, _| {
        let handler = handler.clone();
        let peer = protocols::identity(certificate).and_then(|identity| identity.server_id());
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
        async move { handler.respond(peer, &method, &path).await.unwrap_or_else(Status::into_response) }.boxed()
    })
}

struct Handler {
    addresses: ApiAddresses,
    cluster: Cluster,
    readiness: Readiness,
}

impl Handler {
    async fn respond(&self, peer: Option<u64>, method: &Method, path: &str) -> Result<Response<Body>, Status> {
        let is_member = |id: &u64| self.cluster.node.members().iter().any(|member| member.id == *id);
        let peer = peer.filter(is_member).ok_or_else(Status::unauthorized)?;
        let address =
            path.strip_prefix(routes::PEER_API_ADDRESS.prefix()).and_then(|ip| self.addresses.get(ip.parse().ok()?));
        let unknown = || Status::new(StatusCode::NOT_FOUND, "NotFound", "this server has no such API address");
        let address = address.ok_or_else(unknown)?;
        let report = match *method {
            Method::GET => address.inspect().await,
            Method::PUT if self.cluster.leader() != Some(peer) => {
                return Err(Status::new(StatusCode::CONFLICT, "Conflict", "only the leader assigns the API address"));
            }
            Method::PUT if !self.is_ready() => {
                address.release().await;
                return Err(Status::unavailable("this server is not ready"));
            }
            Method::PUT => address.renew().await,
            _ => return Err(Status::method_not_allowed()),
        };
        INSPECT.respond(&report)
    }

    fn is_ready(&self) -> bool {
        self.readiness.waiting.borrow().is_none() && !self.readiness.stopping.load(Ordering::Acquire)
    }
}

/// Renews the lease of another server; none if it refuses or does not respond.
pub(super) async fn renew(cluster: &Cluster, member: &MemberState, ip: IpAddr) -> Option<Report> {
    RENEW.at(ip).send(cluster.peers.to(member.id, &member.address)).await.ok()
}

/// The state of the address on another server; none if it does not respond.
pub(super) async fn inspect(cluster: &Cluster, member: &MemberState, ip: IpAddr) -> Option<Report> {
    INSPECT.at(ip).send(cluster.peers.to(member.id, &member.address)).await.ok()
}
