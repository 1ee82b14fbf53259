//! A server's requests to the nodes for their images. Every response is untrusted, and bounded in size and time.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::query_escape;
use coracle_apiserver::nodes::links::NodeLinks;
use coracle_common::endpoint::{CallError, Endpoint};
use coracle_common::routes;
use coracle_image_format::reference::is_digest;
use coracle_image_format::saved::{Inventory, SavedImage};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use http::{HeaderValue, StatusCode, header};
use http_body_util::BodyExt;
use tokio::time::{Instant, timeout_at};

use super::catalog::{MAX_DESCRIPTION_BYTES, OLDER_VERSION, Report, Reports, encoded};
use super::demand::Demand;

const PARALLEL_NODES: usize = 16;
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node may take for all its descriptions. It continues to read the current image for the next backup.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(600);
const PULL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a node may send nothing of a layer.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest ID of a store, together with its architecture.
const MAX_IDENTITY: usize = 64;

/// `nodes` has the name of each node, and whether it belongs to a server.
pub(super) async fn collect(links: &NodeLinks, nodes: BTreeMap<String, bool>, demand: &Demand) -> Reports {
    let mut requests = Vec::new();
    for (node, is_server) in nodes {
        requests.push(
            async move {
                let report = report(links, &node, is_server, demand).await.map_err(|error| match error {
                    CallError::Status { code: StatusCode::NOT_FOUND, .. } => OLDER_VERSION.to_owned(),
                    error => error.brief(),
                });
                (node, report)
            }
            .boxed(),
        );
    }
    futures::stream::iter(requests).buffer_unordered(PARALLEL_NODES).collect().await
}

async fn report(links: &NodeLinks, node: &str, is_server: bool, demand: &Demand) -> Result<Report, CallError> {
    let listing = Endpoint::<(), Inventory>::new(routes::NODE_IMAGES).within(INVENTORY_TIMEOUT);
    let mut inventory = listing.send(links.to(node)).await?;
    if inventory.store.id.len() + inventory.store.architecture.len() > MAX_IDENTITY {
        return Err(CallError::TooLarge(MAX_IDENTITY));
    }
    inventory.imported.retain(|name| demand.has(name));
    inventory.pulled.retain(|name| demand.names.contains_key(name));
    // restic comes first, so that no limit leaves it out. An external runtime has no store, and pulls restic again.
    let has_store = !inventory.store.id.is_empty();
    let restic =
        demand.restic.iter().filter(|name| inventory.imported.contains(*name) || inventory.pulled.contains(*name));
    let names: Vec<String> = restic.filter(|_| has_store).chain(&inventory.imported).cloned().collect();
    let mut report = Report { is_server, inventory, ..Report::default() };
    let deadline = Instant::now() + DESCRIPTION_TIMEOUT;
    let mut room = MAX_DESCRIPTION_BYTES;
    for name in names {
        if report.has(&name) {
            continue;
        }
        let time_left = deadline.saturating_duration_since(Instant::now());
        match describe(links, node, &name, false, time_left, room).await {
            Ok(image) => {
                room = room.saturating_sub(encoded(&image).len());
                report.images.push(image);
            }
            Err(error) => report.failures.extend([(name, error.brief())]),
        }
    }
    Ok(report)
}

/// Makes a server's node pull an image, and describe it.
pub(super) async fn pull(links: &NodeLinks, node: &str, name: &str) -> Result<SavedImage, CallError> {
    describe(links, node, name, true, PULL_TIMEOUT, MAX_DESCRIPTION_BYTES).await
}

async fn describe(
    links: &NodeLinks,
    node: &str,
    name: &str,
    may_pull: bool,
    timeout: Duration,
    limit: usize,
) -> Result<SavedImage, CallError> {
    let query = format!("name={}&pull={may_pull}", query_escape(name));
    let endpoint = Endpoint::<(), SavedImage>::new(routes::NODE_SAVED_IMAGE).query(&query).within(timeout).limit(limit);
    let image = endpoint.send(links.to(node)).await?;
    if !image.has_name(name) || !is_digest(&image.id) || !image.layers.iter().all(|layer| is_digest(&layer.digest)) {
        return Err(CallError::Undecodable(serde::de::Error::custom("it has another name, or an invalid digest")));
    }
    Ok(image)
}

/// The content of a layer. The caller verifies it.
pub(super) async fn layer(
    links: &NodeLinks,
    node: &str,
    digest: &str,
    deadline: Instant,
) -> io::Result<BoxStream<'static, io::Result<Bytes>>> {
    let next_deadline = move || deadline.min(Instant::now() + SILENCE_TIMEOUT);
    let call = Endpoint::<(), ()>::new(routes::NODE_SAVED_LAYER).at(digest).call;
    let mut request = call.into_request().map_err(io::Error::other)?.map(Body::from);
    let connection = links.to(node).await.map_err(io::Error::other)?;
    request.headers_mut().insert(header::HOST, HeaderValue::from_static(connection.host));
    let response = timeout_at(next_deadline(), (connection.send)(request)).await??;
    if !response.status().is_success() {
        return Err(io::Error::other(format!("node {node} responded with {}", response.status())));
    }
    let chunks = futures::stream::try_unfold(response.into_body(), move |mut body| async move {
        // A timeout does not expire while frames are ready.
        if Instant::now() >= deadline {
            return Err(io::Error::from(io::ErrorKind::TimedOut));
        }
        let Some(frame) = timeout_at(next_deadline(), body.frame()).await? else { return Ok(None) };
        Ok(Some((frame.map_err(io::Error::other)?.into_data().unwrap_or_default(), body)))
    });
    Ok(chunks.boxed())
}
