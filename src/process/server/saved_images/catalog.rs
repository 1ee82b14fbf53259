//! Which images a recovery point holds, and which node gets which of them back.
//!
//! Nothing proves that what a node sends is the image that its name stands for. A server is trusted with everything anyway, but an
//! agent must not choose what other nodes run. So a copy goes only to these nodes:
//!
//! | the copy | who gets it |
//! | --- | --- |
//! | any | a node of the same name that has another image store |
//! | a server's image of restic | every node |
//! | another one of a server | after a restore, a node with a pod that names it, if a node that had it is lost |
//! | another one of a lost agent | the same, for a tag that no node has pulled, in the namespaces that ran it there |
//!
//! In the last two cases all nodes that had the name must agree on the image. A node whose name was revoked gets its own copy only
//! for a tag that no node has pulled, because the intruder may have made that copy.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::ordering::Gather;
use coracle_image_format::archive::digest_of;
use coracle_image_format::reference::is_digest;
use coracle_image_format::saved::{ImageRequest, Inventory, Offer, SavedImage, StoreIdentity};
use serde::{Deserialize, Serialize};

use super::demand::{Demand, id_prefix};

/// The bytes of the packed layers that a point holds for one node.
const MAX_LAYER_BYTES: u64 = 20 << 30;
/// The bytes of the descriptions that a point holds for one node.
pub(super) const MAX_DESCRIPTION_BYTES: usize = 1 << 20;
/// What all nodes share of a point's index. A server holds the catalogs of many indexes in memory at once.
const MAX_INDEX_BYTES: usize = 4 << 20;
/// What the index takes for the file of a layer, apart from the node's name.
const LAYER_ENTRY_BYTES: usize = 224;
/// The images that one message names.
const MAX_NAMED: usize = 3;
/// Why a node that lacks the route has reported nothing. That is normal during an upgrade.
pub(super) const OLDER_VERSION: &str = "it runs an older version";

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Catalog {
    pub copies: Vec<NodeCopy>,
    /// The names in demand that some node has pulled from a registry.
    pulled: BTreeSet<String>,
}

/// An image as one node had it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodeCopy {
    pub node: String,
    pub is_server: bool,
    store: StoreIdentity,
    /// The incarnation of the cluster in which the node last described it.
    incarnation: Option<u64>,
    /// Each name under which a pod has used it on that node, with the pod's namespace.
    users: BTreeSet<(String, String)>,
    pub image: SavedImage,
}

/// What a node has reported for one backup.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub is_server: bool,
    /// It has only the names in demand.
    pub inventory: Inventory,
    pub images: Vec<SavedImage>,
    /// The names that it could not describe, with the causes.
    pub failures: BTreeMap<String, String>,
}

/// By node. An error is the reason why the node has reported nothing.
pub(super) type Reports = BTreeMap<String, Result<Report, String>>;

/// What a server knows about a node's [`ImageRequest`].
pub(super) struct Circumstances<'a> {
    pub node: &'a str,
    /// The pod of the request is on that node, and names the image.
    pub has_pod: bool,
    /// A machine of that name has been revoked at some time.
    pub was_revoked: bool,
    pub is_restic: bool,
    pub incarnation: Option<u64>,
    pub connected: &'a [String],
}

impl Report {
    pub fn has(&self, name: &str) -> bool {
        self.images.iter().any(|image| image.has_name(name))
    }
}

impl Catalog {
    /// The catalog of the next point, and sentences about what it lacks.
    pub fn renew(&self, demand: &Demand, reports: &Reports, incarnation: Option<u64>) -> (Catalog, Vec<String>) {
        let mut next = Catalog::default();
        for (node, report) in reports {
            let Ok(report) = report else {
                next.pulled.extend(self.pulled.iter().filter(|name| demand.names.contains_key(*name)).cloned());
                continue;
            };
            next.pulled.extend(report.inventory.pulled.iter().cloned());
            next.copies.extend(report.images.iter().map(|image| NodeCopy {
                node: node.clone(),
                is_server: report.is_server,
                store: report.inventory.store.clone(),
                incarnation,
                users: self.users(demand, node, image),
                image: image.clone(),
            }));
        }
        next.copies
            .extend(self.copies.iter().filter(|copy| copy.is_still_needed(demand, reports, incarnation)).cloned());
        let mut omitted = next.enforce_limits();
        omitted.extend(next.gaps(demand, reports));
        (next, omitted)
    }

    /// Earlier users still count, because the pods of a CronJob are gone for most of the time.
    fn users(&self, demand: &Demand, node: &str, image: &SavedImage) -> BTreeSet<(String, String)> {
        let earlier = self.copies.iter().filter(|copy| copy.node == node).flat_map(|copy| &copy.users);
        let mut users: BTreeSet<_> = earlier.filter(|(name, _)| image.has_name(name)).cloned().gather();
        for name in &image.names {
            let namespaces = demand.names.get(name).and_then(|nodes| nodes.get(node));
            users.extend(namespaces.into_iter().flatten().map(|namespace| (name.clone(), namespace.clone())));
        }
        users
    }

    /// Drops the last copies of each node that exceeds a limit.
    fn enforce_limits(&mut self) -> Vec<String> {
        #[derive(Default)]
        struct Usage {
            layers: BTreeSet<(String, u64)>,
            descriptions: usize,
            dropped: Vec<String>,
        }
        let nodes: BTreeSet<&String> = self.copies.iter().map(|copy| &copy.node).gather();
        let share = MAX_DESCRIPTION_BYTES.min(MAX_INDEX_BYTES / nodes.len().max(1));
        let mut usages: BTreeMap<String, Usage> = BTreeMap::new();
        self.copies.retain(|copy| {
            let usage = usages.entry(copy.node.clone()).or_default();
            let mut layers = usage.layers.clone();
            layers.extend(copy.image.layers.iter().map(|layer| (layer.digest.clone(), layer.size)));
            let bytes = layers.iter().map(|(_, size)| *size).fold(0, u64::saturating_add);
            let descriptions = usage.descriptions + copy.index_bytes();
            if bytes > MAX_LAYER_BYTES || descriptions > share {
                usage.dropped.push(copy.image.names.first().unwrap_or(&copy.image.id).clone());
                return false;
            }
            usage.layers = layers;
            usage.descriptions = descriptions;
            true
        });
        usages.retain(|_, usage| !usage.dropped.is_empty());
        let explain = |(node, usage): (&String, &Usage)| {
            format!(
                "the imported images of node {node} exceed {} GiB, or their descriptions {} KiB, so {} are left out: push \
                 them with `coracle images push`",
                MAX_LAYER_BYTES >> 30,
                share >> 10,
                shortlist(&usage.dropped.iter().collect::<Vec<_>>())
            )
        };
        usages.iter().map(explain).collect()
    }

    fn gaps(&self, demand: &Demand, reports: &Reports) -> Vec<String> {
        let mut gaps = Vec::new();
        for (node, report) in reports {
            match report {
                Ok(report) => gaps.extend(report.failures.values().next().map(|cause| {
                    let names = shortlist(&report.failures.keys().collect::<Vec<_>>());
                    format!("node {node} did not provide the images {names}: {cause}")
                })),
                Err(cause) if cause == OLDER_VERSION => {}
                Err(cause) => {
                    let is_known =
                        |name: &String| self.pulled.contains(name) || self.named(name).any(|copy| copy.node == *node);
                    let unknown: Vec<&String> = demand.used_on(node).filter(|name| !is_known(name)).collect();
                    if !unknown.is_empty() {
                        let names = shortlist(&unknown);
                        gaps.push(format!("node {node} did not provide {names}, which it may have imported: {cause}"));
                    }
                }
            }
        }
        // A server without a node, or with an external runtime, cannot provide it.
        if let Some(restic) = &demand.restic
            && reports.values().flatten().any(|report| report.is_server && !report.inventory.store.id.is_empty())
            && self.named(restic).next().is_some()
            && !self.named(restic).any(|copy| copy.is_server)
        {
            gaps.push(format!("no server has the image {restic}, which a recovery needs: import it on a server"));
        }
        gaps
    }

    /// Sentences about the images that only nodes of an older version may have. Most of those came from a registry.
    pub fn advice(&self, demand: &Demand, reports: &Reports) -> Vec<String> {
        let older = reports.iter().filter(|(_, report)| report.as_ref().is_err_and(|cause| cause == OLDER_VERSION));
        let explain = |node: &String| {
            let unknown: Vec<&String> = demand.used_on(node).filter(|name| !self.knows(name)).collect();
            (!unknown.is_empty()).then(|| {
                format!(
                    "node {node} runs an older version and cannot provide {}, which it may have imported",
                    shortlist(&unknown)
                )
            })
        };
        older.map(|(node, _)| node).filter_map(explain).collect()
    }

    fn knows(&self, name: &str) -> bool {
        self.pulled.contains(name) || self.named(name).next().is_some()
    }

    /// Takes from an older catalog what a restored workload may name, and what this one has dropped before that restore.
    pub fn adopt(&mut self, older: Catalog, incarnation: Option<u64>) {
        let mut copies = older.copies;
        copies.retain_mut(|copy| {
            copy.image.names.retain(|name| !self.knows(name));
            copy.incarnation != incarnation && !(copy.image.names.is_empty() && self.knows(&copy.image.id))
        });
        let is_adopted = |name: &String| copies.iter().any(|copy| copy.image.has_name(name));
        self.pulled.extend(older.pulled.into_iter().filter(is_adopted));
        self.copies.extend(copies);
    }

    /// The name under which it has the image of a pod, which may give the beginning of an ID.
    pub fn resolve<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        if self.named(name).next().is_some() {
            return Some(name);
        }
        let prefix = id_prefix(name)?;
        self.copies.iter().map(|copy| copy.image.id.as_str()).find(|id| id.starts_with(&prefix))
    }

    pub fn named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a NodeCopy> {
        self.copies.iter().filter(move |copy| copy.image.has_name(name))
    }

    /// Decides by the table above.
    pub fn offer(&self, request: &ImageRequest, now: &Circumstances<'_>) -> Option<Offer> {
        let name = &request.name;
        let mut copies: Vec<&NodeCopy> = self.named(name).collect();
        copies.retain(|copy| copy.store.architecture == request.store.architecture);
        let offer = |copy: &NodeCopy, is_last_resort| Some(Offer { image: copy.image.clone(), is_last_resort });
        let is_lost = |copy: &NodeCopy| copy.incarnation != now.incarnation && !now.connected.contains(&copy.node);
        // If the store is the same, the administrator has removed the image.
        let own = copies.iter().copied().find(|copy| copy.node == now.node && copy.store != request.store);
        let servers = || copies.iter().copied().filter(|copy| copy.is_server);
        if now.is_restic
            && let Some(server) = servers().next()
            && servers().all(|other| other.image.id == server.image.id)
        {
            return offer(server, own.is_none() && !is_lost(server));
        }
        if let Some(own) = own {
            return match servers().find(|server| server.image.id == own.image.id) {
                Some(server) => offer(server, false),
                None if now.was_revoked => self.last_resort(own, name),
                None => offer(own, false),
            };
        }
        let user = (name.clone(), request.namespace.clone());
        let lost =
            copies.iter().copied().find(|copy| is_lost(copy) && (copy.is_server || copy.users.contains(&user)))?;
        if now.is_restic || !now.has_pod {
            return None;
        }
        if let Some(server) = servers().next() {
            let do_all_agree = copies.iter().all(|copy| copy.is_same_as(&server.image));
            return if do_all_agree { offer(server, false) } else { None };
        }
        let do_all_agree = copies.iter().all(|copy| copy.has_content_of(&lost.image));
        if do_all_agree { self.last_resort(lost, name) } else { None }
    }

    /// Offers a copy that nobody vouches for.
    fn last_resort(&self, copy: &NodeCopy, name: &str) -> Option<Offer> {
        if self.pulled.contains(name) || name.contains('@') || is_digest(name) {
            return None;
        }
        let SavedImage { config, layers, .. } = copy.image.clone();
        // Its ID and its other names could be those of any other image.
        let image = SavedImage { id: String::new(), names: BTreeSet::from([name.to_owned()]), config, layers };
        Some(Offer { image: SavedImage { id: digest_of(&encoded(&image)), ..image }, is_last_resort: true })
    }
}

impl NodeCopy {
    /// The index has the catalog as a JSON string, and a file for each layer.
    fn index_bytes(&self) -> usize {
        let note = serde_json::to_string(self).and_then(|json| serde_json::to_string(&json)).unwrap_or_default();
        note.len() + self.image.layers.len() * (LAYER_ENTRY_BYTES + self.node.len())
    }

    /// Whether the copy of an earlier point stays. A blank machine lacks an image until its first pod needs it.
    fn is_still_needed(&self, demand: &Demand, reports: &Reports, incarnation: Option<u64>) -> bool {
        let mut names = self.image.names.iter().chain([&self.image.id]).filter(|name| demand.has(name));
        names.any(|name| match reports.get(&self.node) {
            Some(Ok(report)) if report.has(name) => false,
            Some(Ok(report)) => {
                report.inventory.store != self.store || report.failures.contains_key(name) || demand.is_restic(name)
            }
            Some(Err(_)) => true,
            None => !self.has_successor(name, reports, incarnation),
        })
    }

    /// Whether another node's image replaces the copy of a deleted node. An agent's image cannot replace that of a server.
    fn has_successor(&self, name: &str, reports: &Reports, incarnation: Option<u64>) -> bool {
        let others = reports.values().flatten().filter(|other| other.is_server || !self.is_server);
        let mut images = others.flat_map(|other| &other.images).filter(|image| image.has_name(name));
        // After a restore, more than one new machine may take over the node's pods.
        images.any(|image| self.incarnation == incarnation || !self.is_same_as(image))
    }

    /// An image that has passed from an agent to another node has another ID there.
    fn is_same_as(&self, image: &SavedImage) -> bool {
        self.image.id == image.id || self.has_content_of(image)
    }

    fn has_content_of(&self, image: &SavedImage) -> bool {
        self.image.config == image.config && self.image.layers == image.layers
    }
}

pub(super) fn encoded(image: &SavedImage) -> Vec<u8> {
    serde_json::to_vec(image).unwrap_or_default()
}

fn shortlist(names: &[&String]) -> String {
    let shown: Vec<String> = names.iter().take(MAX_NAMED).map(|name| format!("{name:?}")).collect();
    let rest = if names.len() > MAX_NAMED { format!(" and {} more", names.len() - MAX_NAMED) } else { String::new() };
    shown.join(", ") + &rest
}

#[cfg(test)]
#[path = "catalog_tests.rs"]
mod tests;
