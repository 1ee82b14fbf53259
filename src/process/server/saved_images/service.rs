//! Responds to a node that lacks an image. Every first pull begins with such a request, so it must not wait for the destination.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_auth::Identity;
use coracle_backup::offsite::options::Options;
use coracle_common::endpoint::Endpoint;
use coracle_common::routes;
use coracle_http::server::respond;
use coracle_image_format::saved::{ImageRequest, Offer};
use coracle_tasks::fair::{Lane, Owner};
use futures::{FutureExt, TryStreamExt};
use http::{Request, Response, StatusCode};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::catalog::{Catalog, Circumstances};
use super::demand::{Workload, restic};
use super::{layer_file, newest_catalog, unnamed};
use crate::admin::Admin;

const ENDPOINT: Endpoint<ImageRequest, Option<Offer>> = Endpoint::new(routes::KUBELET_SAVED_IMAGE);
const BODY_MAX: usize = 8 << 10;
/// The layers that a server sends at once, and the share of one node. Each holds a piece of the destination in memory.
const TRANSFERS: (usize, usize) = (6, 2);
/// After this time, a request makes the server read the catalog again, since another server may have written a newer one.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// How long requests wait for the first reading of the catalog, counted from its start.
const FIRST_READ_WAIT: Duration = Duration::from_secs(20);

/// The newest catalog that this server knows. It is read only when a node lacks an image.
#[derive(Default)]
pub(crate) struct CatalogCache {
    /// `None` until the first attempt has ended.
    catalog: watch::Sender<Option<Arc<Catalog>>>,
    next_read: Mutex<Option<Instant>>,
    end_of_wait: std::sync::OnceLock<Instant>,
}

impl CatalogCache {
    pub(super) fn replace(&self, catalog: Catalog) {
        *self.next_read.lock() = Some(Instant::now() + REFRESH_INTERVAL);
        self.catalog.send_replace(Some(Arc::new(catalog)));
    }

    /// Returns true to the one caller that should read the catalog now.
    fn begin_read(&self) -> bool {
        let mut next_read = self.next_read.lock();
        let is_due = next_read.is_none_or(|next| next <= Instant::now());
        if is_due {
            *next_read = Some(Instant::now() + REFRESH_INTERVAL);
        }
        is_due
    }
}

pub(crate) fn attach(admin: &Admin) {
    let (shared, transfers) = (Arc::new(admin.clone()), Lane::with_share(TRANSFERS.0, TRANSFERS.1));
    let for_unnamed = shared.clone();
    let handler = move |request: Request<Body>| {
        let (admin, transfers) = (shared.clone(), transfers.clone());
        async move { serve(&admin, &transfers, request).await.unwrap_or_else(Status::into_response) }.boxed()
    };
    admin.api.add_path(routes::KUBELET_SAVED_IMAGE.path, Arc::new(handler));
    let handler = move |request: Request<Body>| {
        unnamed::serve(for_unnamed.clone(), request).map(|served| served.unwrap_or_else(Status::into_response)).boxed()
    };
    admin.api.add_path(routes::KUBELET_UNNAMED_IMAGES.path, Arc::new(handler));
}

async fn serve(admin: &Arc<Admin>, transfers: &Lane, request: Request<Body>) -> Result<Response<Body>, Status> {
    let (head, body) = request.into_parts();
    let node = head.extensions.get::<Identity>().and_then(|caller| caller.user().as_node());
    let node = node.ok_or_else(|| Status::forbidden("", "images", "", "only nodes get images from the backup"))?;
    let request = ENDPOINT.decode(&body.collect(BODY_MAX).await.map_err(Status::too_large)?)?;
    let offer = decide(admin, &*current_catalog(admin).await, node, &request)?;
    let Some(digest) = &request.layer else { return ENDPOINT.respond(&offer) };
    let layer = offer.iter().flat_map(|offer| &offer.image.layers).find(|layer| layer.digest == *digest);
    let layer = layer.ok_or_else(|| Status::not_found("", "layers", digest))?;
    let turn = transfers.enter(Owner::new(node, "")).await;
    let content = admin.offsite(Options::default()).read(&layer_file(node, layer)).await;
    let content = content.map_err(|error| Status::unavailable(format!("{error:#}")))?;
    let content = content.inspect_err(move |error| {
        // The turn lasts as long as the response.
        let _turn = &turn;
        // The node sees only that the response breaks off.
        tracing::warn!(%error, "failed to read a layer from the backup");
    });
    Ok(respond(StatusCode::OK, "application/gzip", Body::stream(content.map_err(Into::into))))
}

fn decide(admin: &Admin, catalog: &Catalog, node: &str, request: &ImageRequest) -> Result<Option<Offer>, Status> {
    let Some(name) = catalog.resolve(&request.name) else { return Ok(None) };
    let pod = admin.api.authorizer().objects().get::<Workload>("", "pods", &request.namespace, &request.pod);
    let pod = pod.map_err(Status::internal)?;
    let now = Circumstances {
        node,
        has_pod: pod.is_some_and(|pod| pod.node() == Some(node) && pod.images().any(|name| name == request.name)),
        was_revoked: admin.cluster.keyring.current().map_err(Status::internal)?.revocations.contains(node),
        is_restic: restic(&admin.settings).as_ref() == Some(&request.name),
        incarnation: admin.cluster.node.cluster(),
        connected: &admin.links.names(),
    };
    Ok(catalog.offer(&ImageRequest { name: name.to_owned(), ..request.clone() }, &now))
}

async fn current_catalog(admin: &Arc<Admin>) -> Arc<Catalog> {
    let cache = &admin.saved_images;
    if cache.begin_read() {
        coracle_tasks::spawn(read_catalog(admin.clone()));
    }
    let end_of_wait = *cache.end_of_wait.get_or_init(|| Instant::now() + FIRST_READ_WAIT);
    // Without a catalog, the node pulls the image, and repeats its request if that fails.
    drop(timeout_at(end_of_wait, cache.catalog.subscribe().wait_for(Option::is_some)).await);
    cache.catalog.borrow().clone().unwrap_or_default()
}

async fn read_catalog(admin: Arc<Admin>) {
    let cache = &admin.saved_images;
    match timeout(REFRESH_INTERVAL, newest_catalog(&admin)).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(catalog) => cache.replace(catalog.unwrap_or_default()),
        Err(error) => {
            tracing::info!(error = format!("{error:#}"), "failed to read the list of imported images from the backup");
            *cache.next_read.lock() = Some(Instant::now() + RETRY_DELAY);
            cache.catalog.send_modify(|catalog| *catalog = Some(catalog.take().unwrap_or_default()));
        }
    }
}
