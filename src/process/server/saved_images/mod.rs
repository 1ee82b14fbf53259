//! Puts the imported images of the nodes and the image of restic into each recovery point, and hands them back.
//!
//! Layers stream between a node and the destination, so a server keeps no copy.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | `demand` | the images that pods and workloads name |
//! | `reports` | the requests to the nodes |
//! | `catalog` | which images a point holds, and which node gets which of them back |
//! | here | the files that a point gets |
//! | `service` | the response to a node that lacks an image |
//! | `unnamed` | the response to a node that wants to collect imported images |

mod catalog;
mod demand;
mod reports;
mod service;
mod unnamed;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use coracle_apimachinery::ordering::Gather;
use coracle_backup::offsite::contents::{Offers, Source};
use coracle_backup::offsite::files::Stream;
use coracle_backup::offsite::index::File;
use coracle_backup::offsite::options::Options;
use coracle_backup::offsite::storage::is_denied;
use coracle_image_format::Hasher;
use coracle_image_format::saved::SavedLayer;
use coracle_storage::objects::Objects;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;

use self::catalog::{Catalog, NodeCopy, Reports};
use self::demand::Demand;
use crate::admin::Admin;
use crate::own_node::ROLE;
use crate::recovery::order::Order;

pub(crate) use self::service::{CatalogCache, attach};

/// The empty file whose note is the [`Catalog`], so that the index of a point has it.
const CATALOG: &str = "catalog";
/// How long one node may delay a point with its layers. The next point continues with those that are left.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3600);

struct NodeImages {
    admin: Admin,
    /// By node, for the point that is being taken.
    deadlines: Mutex<HashMap<String, Instant>>,
}

pub(crate) fn source(admin: &Admin) -> Arc<dyn Source> {
    Arc::new(NodeImages { admin: admin.clone(), deadlines: Mutex::default() })
}

#[async_trait::async_trait]
impl Source for NodeImages {
    async fn offers(&self, previous: &[File]) -> Offers {
        // No node connects to a witness, and its copy of an earlier catalog could hide the newer one of another server.
        if self.admin.settings.is_witness {
            return Offers::default();
        }
        self.deadlines.lock().clear();
        let offers = Box::pin(self.collect(previous)).await;
        offers.unwrap_or_else(|error| Offers {
            omitted: vec![format!("imported images: {error:#}")],
            ..Offers::default()
        })
    }

    async fn open(&self, file: &File) -> io::Result<Stream> {
        let Some((node, digest)) = file.name.split_once('/') else { return Ok(Box::pin(futures::stream::empty())) };
        let deadline = *self.deadlines.lock().entry(node.to_owned()).or_insert(Instant::now() + TRANSFER_TIMEOUT);
        match reports::layer(&self.admin.links, node, digest, deadline).await {
            // After a CA rotation every file is sent again, also those of a node that is away.
            Err(error) => Box::pin(self.admin.offsite(Options::default()).read_if_present(file)).await.ok_or(error),
            content => content,
        }
    }
}

impl NodeImages {
    async fn collect(&self, previous: &[File]) -> anyhow::Result<Offers> {
        let admin = &self.admin;
        let earlier = self.earlier_catalog(previous).await?;
        let reader = admin.clone();
        let read = coracle_tasks::spawn_blocking(move || {
            let objects = Objects::new(reader.cluster.node.store().clone());
            anyhow::Ok((Demand::read(&objects, &reader.settings)?, nodes(&reader, &objects)?))
        });
        let (demand, nodes) = read.await??;
        let mut reports = reports::collect(&admin.links, nodes, &demand).await;
        if let Some(restic) = &demand.restic
            && !earlier.iter().flat_map(|catalog| catalog.named(restic)).any(|copy| copy.is_server)
        {
            self.pull_restic(restic, &mut reports).await;
        }
        let has_catalog = earlier.is_some();
        let (catalog, omitted) = earlier.unwrap_or_default().renew(&demand, &reports, admin.cluster.node.cluster());
        let (mut layers, mut images) = (BTreeMap::new(), BTreeMap::<String, Vec<String>>::new());
        for NodeCopy { node, image, .. } in &catalog.copies {
            for layer in &image.layers {
                let file = layer_file(node, layer);
                let name = image.names.first().unwrap_or(&image.id);
                images.entry(file.name.clone()).or_default().push(format!("{name:?} of node {node}"));
                layers.insert((file.name.clone(), layer.size), file);
            }
        }
        let mut files: Vec<File> = layers.into_values().collect();
        // An empty catalog is needed to supersede the earlier one.
        if has_catalog || catalog != Catalog::default() {
            files.push(File::of_node(CATALOG, Hasher::new().hex(), 0, serde_json::to_string(&catalog)?));
        }
        let advice = catalog.advice(&demand, &reports);
        admin.saved_images.replace(catalog);
        Ok(Offers { files, images, omitted, advice })
    }

    /// The newest one of any server, or else that of this server's last point.
    async fn earlier_catalog(&self, previous: &[File]) -> anyhow::Result<Option<Catalog>> {
        let own = catalog_in(previous, self.admin.cluster.node.cluster()).unwrap_or_default();
        let is_recovered = Order::current(&self.admin.cluster).is_some_and(|it| it.is_new_machine);
        // Without any catalog under the present key, one that is forged with the key of a former CA would count.
        let has_rotated = self.admin.cluster.keyring.keys.current().generation > 0;
        match newest_catalog(&self.admin).await {
            Ok(newest) => Ok(newest.or(own).or_else(|| has_rotated.then(Catalog::default))),
            // A new catalog would hide the only record of the images of machines that are away or lost.
            Err(error) if own.is_none() && (is_recovered || !is_denied(&error)) => {
                Err(error.context("read the images of the previous recovery point"))
            }
            // The key may only be allowed to write.
            Err(_) => Ok(own),
        }
    }

    /// Only a server's copy of restic is good for every node. The first backup of a volume may follow this point, so the image is
    /// pulled before any node has used it.
    async fn pull_restic(&self, restic: &str, reports: &mut Reports) {
        let is_in_use = reports.values().flatten().any(|report| report.has(restic));
        let is_on_server = reports.values().flatten().any(|report| report.is_server && report.has(restic));
        if is_on_server || !(is_in_use || self.admin.settings.volumes.is_enabled()) {
            return;
        }
        let node = &self.admin.cluster.name;
        let Some(Ok(own)) = reports.get_mut(node) else { return };
        // An external runtime has no store.
        if own.inventory.store.id.is_empty() {
            return;
        }
        match reports::pull(&self.admin.links, node, restic).await {
            Ok(image) => own.images.insert(0, image),
            Err(error) => tracing::warn!(error = error.brief(), "failed to pull the image of restic for the backup"),
        }
    }
}

/// The name of each node, and whether it belongs to a server. This blocks.
fn nodes(admin: &Admin, objects: &Objects) -> anyhow::Result<BTreeMap<String, bool>> {
    #[derive(Deserialize)]
    struct Node {
        metadata: Metadata,
    }
    #[derive(Deserialize)]
    struct Metadata {
        name: String,
        #[serde(default)]
        labels: BTreeMap<String, String>,
    }
    let members = admin.cluster.node.members();
    let nodes = objects.scan("", "nodes", "").project(|Node { metadata }| {
        // An agent may have the name of a server that runs no node, but it cannot give itself the label.
        let is_server = metadata.labels.contains_key(ROLE) && members.iter().any(|member| member.name == metadata.name);
        Some((metadata.name, is_server))
    });
    Ok(nodes?.skip_unreadable().into_iter().gather())
}

fn layer_file(node: &str, layer: &SavedLayer) -> File {
    File::of_node(format!("{node}/{}", layer.digest), layer.digest.trim_start_matches("sha256:"), layer.size, "")
}

/// The first catalog, with what it adopts from the others.
fn catalog_in(files: &[File], incarnation: Option<u64>) -> anyhow::Result<Option<Catalog>> {
    let mut catalogs =
        files.iter().filter(|file| file.name == CATALOG).map(|file| serde_json::from_str::<Catalog>(&file.note));
    let Some(mut newest) = catalogs.next().transpose().context("decode the list of imported images")? else {
        return Ok(None);
    };
    catalogs.flatten().for_each(|older| newest.adopt(older, incarnation));
    Ok(Some(newest))
}

async fn newest_catalog(admin: &Admin) -> anyhow::Result<Option<Catalog>> {
    let offsite = admin.offsite(Options::default());
    if offsite.is_enabled() {
        catalog_in(&Box::pin(offsite.node_files()).await?, admin.cluster.node.cluster())
    } else {
        Ok(None)
    }
}
