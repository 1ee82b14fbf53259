//! Connects the registry of pushed images to this server's API and peers.

use std::io;
use std::sync::Arc;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_apiserver::ApiServer;
use coracle_apiserver::nodes::image_copies;
use coracle_apiserver::transport::protocols::Protocols;
use coracle_backup::offsite::Offsite;
use coracle_backup::offsite::options::Options;
use coracle_common::cluster_images::Copies;
use coracle_common::routes;
use coracle_registry::{FOLDER, Host, Registry, Server};
use futures::TryStreamExt;
use futures::future::{BoxFuture, FutureExt};
use http::{Request, Response};

use crate::Settings;
use crate::admin::Admin;
use crate::cluster::Cluster;
use crate::startup::Readiness;

struct ServerHost {
    cluster: Cluster,
    api: ApiServer,
    offsite: Offsite,
}

impl Host for ServerHost {
    fn id(&self) -> u64 {
        self.cluster.node.id()
    }

    fn is_leader(&self) -> bool {
        self.cluster.leader() == Some(self.cluster.node.id())
    }

    fn servers(&self) -> Vec<Server> {
        let witnesses = crate::witness::all(&self.cluster.node);
        let members = self.cluster.node.members().into_iter().filter(|member| !witnesses.contains(&member.id));
        members.map(|member| Server { id: member.id, name: member.name, is_voter: !member.learner }).collect()
    }

    fn send(&self, server: u64, request: Request<Body>) -> BoxFuture<'_, io::Result<Response<Body>>> {
        Box::pin(async move {
            let member = self.cluster.node.members().into_iter().find(|member| member.id == server);
            let member = member.ok_or_else(|| io::Error::other("it is no longer a member"))?;
            self.cluster.peers.stream(member.id, &member.address, request).await
        })
    }

    fn configured_limit(&self, key: &str) -> Result<Option<u64>, Status> {
        coracle_apiserver::footprint::configured(self.cluster.node.store(), key).map_err(Status::internal)
    }

    fn remove_copies<'a>(&'a self, namespace: &'a str, is_purge: bool) -> BoxFuture<'a, Result<Copies, Status>> {
        image_copies::remove(&self.api, namespace, is_purge).boxed()
    }

    fn backed_up<'a>(&'a self, name: &'a str, size: u64) -> BoxFuture<'a, io::Result<Option<Body>>> {
        Box::pin(async move {
            let stream = self.offsite.pushed_file(name, size).await.map_err(flatten)?;
            Ok(stream.map(|stream| Body::stream(stream.err_into())))
        })
    }

    fn erase_backups(&self) -> BoxFuture<'_, io::Result<Option<String>>> {
        Box::pin(async { self.offsite.erase_purged().await.map_err(flatten) })
    }
}

fn flatten(error: anyhow::Error) -> io::Error {
    io::Error::other(format!("{error:#}"))
}

/// Serves the registry to clients, nodes and the other servers. A witness serves none of them.
pub(crate) fn attach(api: &ApiServer, protocols: &Protocols, cluster: &Cluster, settings: &Settings) -> Arc<Registry> {
    let folder = settings.data_dir.join(FOLDER);
    let offsite = crate::admin::offsite::of_server(cluster, settings, Options::default(), None);
    let host = Box::new(ServerHost { cluster: cluster.clone(), api: api.clone(), offsite });
    let registry = Registry::new(api.backend().clone(), host, folder, api.shutdown());
    if !settings.is_witness {
        let (for_clients, for_nodes, for_peers) = (registry.clone(), registry.clone(), registry.clone());
        api.add_path(
            routes::KUBELET_REMOVED_IMAGES.path,
            Arc::new(move |request| for_nodes.clone().respond_to_node(request)),
        );
        api.serve_images(Box::new(move |path, request| for_clients.clone().respond(path, request)));
        protocols.on_path(
            routes::PEER_IMAGES.prefix(),
            Arc::new(move |request, _, _| for_peers.clone().respond_to_peer(request)),
        );
    }
    registry
}

/// The registry's upkeep, which begins when the API is ready.
pub(crate) async fn run(admin: Admin, readiness: Readiness) {
    // A node that starts on a full disk must find the trash before it gives up anything else.
    let _consumer = coracle_common::room::register(admin.images.clone());
    // `readiness` holds the sender, so the channel stays open.
    let _ = readiness.waiting.subscribe().wait_for(Option::is_none).await;
    admin.images.keep(admin.settings.node.findings).await;
}
