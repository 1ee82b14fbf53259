//! Erases removed images on servers and nodes.
//!
//! A purge is recorded in the image's tombstone before anything is erased, so a machine that is away follows when it returns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::status::Status;
use coracle_common::cluster_images::{KeptCopy, KeptFor, Purge, REMOVED_NAMES_MAX, split_name};
use coracle_storage::objects::{Metadata, Objects, required};
use futures::FutureExt;
use futures::future::{BoxFuture, join, join_all};
use http::{Method, Request, Response};
use jiff::Timestamp;

use crate::catalog::{self, Catalog};
use crate::error::{Error, Result};
use crate::files::Folder;
use crate::manifests::Reference;
use crate::names::{Digest, Space};
use crate::retention::{self, Urgency};
use crate::service::{Call, json};
use crate::tombstones::Cause;
use crate::{Registry, Server};

/// How long a server may take to erase the files.
const ERASE_TIMEOUT: Duration = Duration::from_secs(20);
/// The other images, or the pods, that a response names.
const NAMED: usize = 10;
/// The longest `NAME@DIGEST` in a list of JSON fits.
const NAME_BYTES_MAX: usize = 512;

/// Images that are marked as purged.
struct Marked {
    report: Purge,
    /// Their manifests, configurations and layers.
    files: BTreeSet<Digest>,
    /// The digests by which pods may name those that were not purged before.
    fresh: BTreeSet<Digest>,
}

impl Catalog {
    /// Marks an image as purged. A removed tag stands for all images that were removed with it. Returns `None` without any.
    fn purge(&mut self, repository: &str, reference: &Reference, now: Timestamp) -> Result<Option<Marked>> {
        let digests = match reference {
            Reference::Digest(digest) => vec![digest.clone()],
            Reference::Tag(tag) => match self.tags.get(&(repository.to_owned(), tag.clone())) {
                Some(current) => vec![current.digest.clone()],
                None => {
                    let removed =
                        self.tombstones.iter().filter(|(key, it)| key.0 == repository && it.tags.contains(tag));
                    removed.map(|(key, _)| key.1.clone()).collect()
                }
            },
        };
        let mut purge = Purge::default();
        let (mut tags, mut erased, mut shared) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        let (erased_before, mut fresh) = (self.hidden_files(|cause| cause == Cause::Purged), BTreeSet::new());
        for key in digests.into_iter().map(|digest| (repository.to_owned(), digest)) {
            let is_repeated = self.is_purged(&key);
            self.remove(&key, now)?;
            self.hide(&key, Cause::Purged, now);
            let Some(tombstone) = self.tombstones.get(&key).cloned() else { continue };
            purge.digests.push(key.1.to_string());
            if !is_repeated {
                fresh.extend(tombstone.hidden.iter().cloned().chain([key.1]));
            }
            tags.extend(tombstone.tags);
            erased.extend(tombstone.hidden);
            shared.extend(tombstone.shared);
        }
        if purge.digests.is_empty() {
            return Ok(None);
        }
        let report = Purge {
            tags: tags.into_iter().collect(),
            erased_files: erased.difference(&erased_before).count(),
            shared_files: shared.len(),
            shared_with: self.users_of(&shared),
            earlier: self.earlier_images(repository),
            ..purge
        };
        Ok(Some(Marked { report, files: &erased | &shared, fresh }))
    }

    fn users_of(&self, files: &BTreeSet<Digest>) -> Vec<String> {
        let users = retention::containing(self, files);
        let tags = self.tags.iter().filter(|(key, tag)| users.contains(&(&key.0, &tag.digest)));
        let untagged = self.untagged().filter(|(key, _)| users.contains(&(&key.0, &key.1)));
        let names = tags.map(|((repository, tag), _)| format!("{repository}:{tag}"));
        names.chain(untagged.map(|((repository, digest), _)| format!("{repository}@{digest}"))).take(NAMED).collect()
    }

    fn earlier_images(&self, repository: &str) -> Vec<String> {
        let removed =
            self.tombstones.iter().filter(|(key, it)| it.cause != Cause::Purged && !self.manifests.contains_key(*key));
        let all = self.untagged().map(|(key, it)| (key, it.changed)).chain(removed.map(|(key, it)| (key, it.time)));
        let mut own: Vec<_> = all.filter(|(key, _)| key.0 == repository).collect();
        own.order_by_key(|(_, time)| -time);
        own.into_iter().take(NAMED).map(|((_, digest), _)| format!("{repository}@{digest}")).collect()
    }
}

impl Registry {
    /// Purges an image, or for a `GET` only describes that. Both are refused while a pod of its namespace uses it.
    pub(crate) async fn purge(self: &Arc<Self>, call: &Call, reference: &str) -> Result<Response<Body>> {
        let (reference, repository) = (Reference::parse(reference)?, call.repository.clone());
        let unknown = reference.unknown(call);
        let space = call.space.clone();
        let mark = move |this: &Registry, catalog: &mut Catalog| {
            let marked = catalog.purge(&repository, &reference, Timestamp::now())?;
            if let Some(marked) = &marked {
                this.refuse_if_used(&space, &repository, &marked.fresh)?;
            }
            Ok(marked)
        };
        if call.method == Method::GET {
            let plan = self.inspect(&call.space, move |this, _, mut catalog| mark(this, &mut catalog)).await?;
            return json(&plan.ok_or(unknown)?.report);
        }
        let Marked { report: mut purge, files, .. } = self.change(&call.space, Arc::new(mark)).await?.ok_or(unknown)?;
        let mut spaces = self.purge_predecessors(call, &purge.digests).await?;
        spaces.push(call.space.clone());
        let servers = self.host.servers();
        let erasures = join_all(servers.iter().map(|server| self.erase_on(server, &spaces).boxed()));
        let (erased, copies) = join(erasures, self.host.remove_copies(call.space.namespace(), true)).await;
        for (server, result) in servers.iter().zip(erased) {
            match result {
                Ok(backup) => {
                    purge.servers.push(server.name.clone());
                    purge.backup = backup.or(purge.backup.take());
                }
                Err(error) => purge.missing_servers.push(error.explain()),
            }
        }
        purge.copies = copies?;
        let name = call.space.image_name(&call.repository);
        // A pod may have named one manifest of an index, and a forgotten image of the repository may have the same layers.
        let digest = |copy: &KeptCopy| Digest::parse(copy.image.strip_prefix(&name)?.strip_prefix('@')?).ok();
        let is_related =
            |copy: &KeptCopy| digest(copy).is_some_and(|it| copy.reason == KeptFor::NoRecord || files.contains(&it));
        purge.copies.kept.retain(is_related);
        json(&purge)
    }

    /// The pods of other namespaces must not be able to prevent a purge, nor a terminating one on a dead node. This blocks.
    fn refuse_if_used(&self, space: &Space, repository: &str, digests: &BTreeSet<Digest>) -> Result<()> {
        let prefix = format!("{}@", space.image_name(repository));
        let mut pods = Vec::new();
        let objects = Objects::new(self.backend.store().clone());
        let read = objects.scan("", "pods", space.namespace()).raw(|item| {
            if pods.len() < NAMED && retention::digests_after(item.json, &prefix).any(|it| digests.contains(&it)) {
                let Metadata { metadata } = serde_json::from_slice(item.json)?;
                pods.extend(metadata.deletion_timestamp.is_none().then_some(metadata.name));
            }
            Ok(())
        });
        required(read).map_err(Error::Api)?;
        if pods.is_empty() { Ok(()) } else { Err(Error::InUse(pods)) }
    }

    /// The space of a deleted namespace that had this image.
    pub(crate) async fn former_space(
        self: &Arc<Self>,
        namespace: &str,
        repository: &str,
        reference: &str,
    ) -> Result<Option<Space>> {
        for space in catalog::spaces_named(self.backend.store(), namespace)? {
            let (repository, reference) = (repository.to_owned(), Reference::parse(reference)?);
            let plan = self.inspect(&space, move |_, _, mut it| it.purge(&repository, &reference, Timestamp::now()));
            if plan.await?.is_some() {
                return Ok(Some(space));
            }
        }
        Ok(None)
    }

    /// Marks the same images in the deleted namespaces of the same name, and returns the spaces that had one.
    async fn purge_predecessors(self: &Arc<Self>, call: &Call, digests: &[String]) -> Result<Vec<Space>> {
        let mut marked = Vec::new();
        for space in catalog::spaces_named(self.backend.store(), call.space.namespace())? {
            if space == call.space {
                continue;
            }
            // Their remaining records would keep the layers that they share.
            self.collect_records(&space, Urgency::Routine).await?;
            let (repository, digests) = (call.repository.clone(), digests.to_vec());
            let mark = move |_: &Registry, catalog: &mut Catalog| {
                let mut is_marked = false;
                for digest in &digests {
                    is_marked |= catalog.purge(&repository, &Reference::parse(digest)?, Timestamp::now())?.is_some();
                }
                Ok(is_marked)
            };
            if self.change(&space, Arc::new(mark)).await? {
                marked.push(space);
            }
        }
        Ok(marked)
    }

    async fn erase_on(self: &Arc<Self>, server: &Server, spaces: &[Space]) -> Result<Option<String>> {
        let failed = |cause| Error::Peer { server: server.name.clone(), cause };
        let erase = async {
            let mut backup = None;
            for space in spaces {
                backup = if server.id == self.host.id() {
                    self.erase(space).await.map_err(|error| failed(error.explain()))?
                } else {
                    self.request_erasure(server, space).await?
                };
            }
            Ok(backup)
        };
        tokio::time::timeout(ERASE_TIMEOUT, erase).await.map_err(|_| failed("it has not responded".to_owned()))?
    }

    /// Deletes this server's files of purged images, and those in its backups. Returns the backup that it may not change.
    pub(crate) async fn erase(self: &Arc<Self>, space: &Space) -> Result<Option<String>> {
        // A store that is behind would lack the purge, or a later push of the same files.
        self.backend.barrier().await?;
        let turn = self.sweeps.enter(space.owner()).await;
        self.inspect(space, move |this, space, catalog| {
            let _turn = turn;
            let files = this.purged_files(space, &catalog)?;
            this.usage.lock().remove(space);
            for (folder, name) in &files {
                // A client may be uploading the same content again.
                if *folder == Folder::Partial && Digest::from_hex(name).is_some() {
                    this.partials.remove_idle(this, space, name)?;
                } else {
                    this.files.remove(space, *folder, name)?;
                }
            }
            this.files.sync_removals(space)?;
            // On a full disk, the erasure makes room for this.
            this.purge_log.save(space, &catalog)
        })
        .await?;
        let failed = |error| Error::Api(Status::unavailable(format!("a backup still has the image: {error}")));
        self.host.erase_backups().await.map_err(failed)
    }

    /// The files of purged images that this server still has, also unfinished and damaged ones. This blocks.
    pub(crate) fn purged_files(&self, space: &Space, catalog: &Catalog) -> Result<Vec<(Folder, String)>> {
        let purged = catalog.hidden_files(|cause| cause == Cause::Purged);
        let mut found = Vec::new();
        if purged.is_empty() {
            return Ok(found);
        }
        // Files move in this order, so none is missed on its way.
        for folder in [Folder::Partial, Folder::Blobs, Folder::Trash] {
            for entry in self.files.entries(space, folder)? {
                let digest = entry.name.rsplit('-').next().and_then(Digest::from_hex);
                if digest.is_some_and(|digest| purged.contains(&digest)) {
                    found.push((folder, entry.name));
                }
            }
        }
        Ok(found)
    }

    /// Responds to a node's list of its copies with those that the cluster lacks, each with whether its removal is recorded.
    pub fn respond_to_node(self: Arc<Self>, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        async move { self.list_removed(request.into_body()).await.unwrap_or_else(Error::into_response) }.boxed()
    }

    async fn list_removed(self: &Arc<Self>, body: Body) -> Result<Response<Body>> {
        let body = body.collect(REMOVED_NAMES_MAX * NAME_BYTES_MAX).await.map_err(Status::too_large)?;
        let names: BTreeSet<String> =
            serde_json::from_slice(&body).map_err(|_| Status::bad_request("expected a list of NAME@DIGEST"))?;
        // An outdated store would lack a later push of a removed image.
        self.backend.barrier().await?;
        let absent = self.blocking(move |this| {
            let mut absent = BTreeMap::new();
            for name in names {
                absent.extend(this.absence(&name)?.map(|is_recorded| (name, is_recorded)));
            }
            Ok(absent)
        });
        json(&absent.await?)
    }

    /// For an image that the cluster lacks, whether a record shows its removal. After a restore, the cluster also lacks images that
    /// nobody has removed.
    fn absence(&self, name: &str) -> Result<Option<bool>> {
        let Some((namespace, rest)) = split_name(name) else { return Ok(None) };
        let Some((repository, digest)) = rest.split_once('@') else { return Ok(None) };
        let Ok(digest) = Digest::parse(digest) else { return Ok(None) };
        let store = self.backend.store();
        if let Some(space) = Space::current(store, namespace)?
            && catalog::read_manifest(store, &space, repository, &digest)?.is_some()
        {
            return Ok(None);
        }
        for space in catalog::spaces_named(store, namespace)? {
            // A record that has outlived its namespace shows the deletion of that namespace.
            if catalog::has_tombstone_of(store, &space, repository, &digest)?
                || (catalog::read_manifest(store, &space, repository, &digest)?.is_some()
                    && !space.is_current(store)?)
            {
                return Ok(Some(true));
            }
        }
        Ok(Some(false))
    }
}
