//! The way to nodes that announce addresses of load balancers: over the links that serve `kubectl logs`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use coracle_apimachinery::load_balancer::{ANNOUNCEMENTS_PATH, Announcements};
use coracle_apiserver::nodes::links::NodeLinks;
use coracle_controllers::servicelb::LoadBalancers;
use coracle_controllers::servicelb::announce::Announcers;
use futures::future::{BoxFuture, FutureExt};
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use tokio::sync::watch;

use super::Settings;

/// The longest answer of a node, in bytes.
const MAX_ANSWER: usize = 512 << 10;

/// Where Services of type LoadBalancer get their addresses.
pub fn source(settings: &Settings, cluster: &crate::cluster::Cluster, links: &NodeLinks) -> LoadBalancers {
    match &settings.load_balancer_pool {
        pool if !pool.is_empty() && crate::recovery::drill::is_drill(cluster) => LoadBalancers::Foreign,
        pool if !pool.is_empty() => {
            LoadBalancers::Pool { pool: pool.clone(), announcers: Arc::new(Nodes { links: links.clone() }) }
        }
        _ if settings.service_lb => LoadBalancers::Nodes { api_port: settings.port },
        _ => LoadBalancers::Foreign,
    }
}

struct Nodes {
    links: NodeLinks,
}

impl Nodes {
    async fn request(&self, node: &str, addresses: Option<&BTreeSet<IpAddr>>) -> Option<Announcements> {
        let link = self.links.get(node)?;
        let (request, body) = match addresses {
            Some(addresses) => (Request::put(ANNOUNCEMENTS_PATH), serde_json::to_vec(addresses).ok()?),
            None => (Request::get(ANNOUNCEMENTS_PATH), Vec::new()),
        };
        let request = request.header("host", "node").body(Full::new(Bytes::from(body))).ok()?;
        let answer = link.send(request).await.ok()?;
        if answer.status() != StatusCode::OK {
            return None;
        }
        let body = Limited::new(answer.into_body(), MAX_ANSWER).collect().await.ok()?.to_bytes();
        serde_json::from_slice(&body).ok()
    }
}

impl Announcers for Nodes {
    fn announce<'a>(
        &'a self,
        node: &'a str,
        addresses: Option<&'a BTreeSet<IpAddr>>,
    ) -> BoxFuture<'a, Option<Announcements>> {
        self.request(node, addresses).boxed()
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.links.changes()
    }
}
