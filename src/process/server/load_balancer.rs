//! The way to nodes that announce addresses of load balancers: over the links that serve `kubectl logs`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use coracle_apimachinery::load_balancer::Announcements;
use coracle_apiserver::nodes::links::NodeLinks;
use coracle_common::endpoint::Endpoint;
use coracle_common::routes;
use coracle_controllers::servicelb::LoadBalancers;
use coracle_controllers::servicelb::announce::Announcers;
use futures::future::{BoxFuture, FutureExt};
use tokio::sync::watch;

use super::Settings;

/// The caller has a deadline of its own.
const ANNOUNCED: Endpoint<(), Announcements> = Endpoint::new(routes::NODE_LOAD_BALANCER).limit(MAX_RESPONSE);
const ANNOUNCE: Endpoint<BTreeSet<IpAddr>, Announcements> =
    Endpoint::new(routes::NODE_LOAD_BALANCER).method("PUT").limit(MAX_RESPONSE);
const MAX_RESPONSE: usize = 512 << 10;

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

impl Announcers for Nodes {
    fn announce<'a>(
        &'a self,
        node: &'a str,
        addresses: Option<&'a BTreeSet<IpAddr>>,
    ) -> BoxFuture<'a, Option<Announcements>> {
        let endpoint = addresses.map_or(ANNOUNCED, |addresses| ANNOUNCE.with(addresses));
        endpoint.send(self.links.to(node)).map(Result::ok).boxed()
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.links.changes()
    }
}
