//! The requests for manifests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_common::cluster_images::{MAX_MANIFEST, POD_HEADER, PREVIOUS_DIGEST_HEADER};
use coracle_image_format::reference::is_tag;
use coracle_tasks::fair::Turn;
use futures::FutureExt;
use http::header::{CONTENT_TYPE, LOCATION};
use http::{HeaderValue, Method, Response, StatusCode};
use jiff::Timestamp;

use crate::Registry;
use crate::blobs;
use crate::catalog::{self, Catalog, Push};
use crate::error::{Error, Result};
use crate::names::{Digest, Space, excerpt};
use crate::partial::next_frame;
use crate::references::{Blob, References};
use crate::retention::{self, Urgency};
use crate::room::{Limits, Usage};
use crate::service::{Call, DIGEST_HEADER};
use crate::uploads::random_name;

/// A manifest up to this size is received without waiting for the other large ones of the server.
const SMALL_MANIFEST: usize = 256 << 10;
/// The largest manifest needs nine minutes at 64 kbit/s.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(600);
/// The manifests of an index whose files are checked when a client asks whether it exists.
const CHECKED_MANIFESTS: usize = 32;
/// The most files that one such check opens.
const CHECKED_FILES: usize = 1000;
/// How long a removal waits for the nodes. The others learn of it at their next poll.
const NODES_TIMEOUT: Duration = Duration::from_secs(2);

/// What names a manifest in a path.
pub enum Reference {
    Tag(String),
    Digest(Digest),
}

impl Reference {
    pub fn parse(text: &str) -> Result<Self> {
        if text.contains(':') { Digest::parse(text).map(Self::Digest) } else { Ok(Self::Tag(text.to_owned())) }
    }

    pub fn unknown(&self, call: &Call) -> Error {
        let name = call.space.image_name(&call.repository);
        Error::UnknownManifest(match self {
            Self::Tag(tag) => format!("{name}:{}", excerpt(tag)),
            Self::Digest(digest) => format!("{name}@{digest}"),
        })
    }
}

impl Registry {
    pub(crate) async fn get_manifest(self: &Arc<Self>, call: &Call, reference: &str) -> Result<Response<Body>> {
        let (store, reference) = (self.backend.store(), Reference::parse(reference)?);
        let digest = match &reference {
            Reference::Digest(digest) => Some(digest.clone()),
            Reference::Tag(tag) if is_tag(tag) => {
                catalog::read_tag(store, &call.space, &call.repository, tag)?.map(|tag| tag.digest)
            }
            Reference::Tag(_) => None,
        };
        let digest = digest.ok_or_else(|| reference.unknown(call))?;
        let manifest = catalog::read_manifest(store, &call.space, &call.repository, &digest)?;
        let manifest = manifest.ok_or_else(|| reference.unknown(call))?;
        let found = if call.method == Method::GET {
            self.download(&call.space, &digest, None).await
        } else {
            let head = blobs::head(&digest, manifest.size).body(Body::empty())?;
            // A node may have the image although the servers have lost it. Any other client would not push it again.
            if call.headers.contains_key(POD_HEADER) {
                Ok(head)
            } else {
                self.check_files(call, &digest).await.map(|()| head)
            }
        };
        let mut response = match found {
            Err(Error::UnknownBlob(_)) => return Err(Error::LostManifest(call.space.image_name(&call.repository))),
            other => other?,
        };
        if response.status().is_success() {
            let media_type =
                HeaderValue::from_bytes(manifest.references.media_type.as_bytes()).map_err(http::Error::from)?;
            response.headers_mut().insert(CONTENT_TYPE, media_type);
        }
        Ok(response)
    }

    pub(crate) async fn put_manifest(
        self: &Arc<Self>,
        call: &Call,
        reference: &str,
        body: Body,
    ) -> Result<Response<Body>> {
        let push = Arc::new(self.accept_manifest(call, reference, body).boxed().await?);
        let files: Vec<Blob> = push.references.blobs.iter().chain([&push.manifest]).cloned().collect();
        self.replicate(&call.space, &files).boxed().await?;
        let mut committed = self.commit(&call.space, &push).await;
        for urgency in [Urgency::Untagged, Urgency::Unfinished] {
            if matches!(committed, Err(Error::OverQuota { .. } | Error::TooMany { .. })) {
                self.check_reclaimable(&call.space, &push).await?;
                self.reclaim(&call.space, urgency).await?;
                committed = self.commit(&call.space, &push).await;
            }
        }
        let (previous, now) = (committed?, SystemTime::now());
        self.release(&call.space, files.into_iter().map(|blob| (blob.digest, now)).collect()).await;
        let digest = &push.manifest.digest;
        let mut response = Response::builder()
            .status(StatusCode::CREATED)
            .header(LOCATION, call.path(format_args!("manifests/{digest}")))
            .header(DIGEST_HEADER, digest.to_string());
        if let Some(previous) = previous {
            response = response.header(PREVIOUS_DIGEST_HEADER, previous.to_string());
        }
        if let Some(referrer) = &push.references.referrer {
            response = response.header("oci-subject", referrer.subject.to_string());
        }
        Ok(response.body(Body::empty())?)
    }

    /// Fails if a file of an image is on no server. Only the first that this server lacks is looked up.
    async fn check_files(self: &Arc<Self>, call: &Call, digest: &Digest) -> Result<()> {
        let (space, repository, mut pending) = (call.space.clone(), call.repository.clone(), vec![digest.clone()]);
        let missing = self.blocking(move |this| {
            let mut checked = BTreeSet::new();
            for _ in 0..CHECKED_MANIFESTS {
                let Some(digest) = pending.pop() else { break };
                let manifest = catalog::read_manifest(this.backend.store(), &space, &repository, &digest)?;
                let References { blobs, children, .. } = manifest.unwrap_or_default().references;
                for digest in blobs.into_iter().map(|blob| blob.digest).chain([digest]) {
                    if checked.len() == CHECKED_FILES {
                        return Ok(None);
                    }
                    if checked.insert(digest.clone()) && this.files.open(&space, &digest)?.is_none() {
                        return Ok(Some(digest));
                    }
                }
                pending.extend(children.into_iter().map(|child| child.digest));
            }
            Ok(None)
        });
        let Some(missing) = missing.await? else { return Ok(()) };
        self.locate(&call.space, &missing).await.map(drop)
    }

    /// Returns the bytes of a manifest, and the turn that allows a large one to be in memory.
    async fn receive_manifest(&self, space: &Space, mut body: Body) -> Result<(Bytes, Option<Turn>)> {
        let (mut bytes, mut turn) = (Vec::new(), None);
        while let Some(frame) = next_frame(&mut body).await? {
            if bytes.len() + frame.len() > MAX_MANIFEST {
                return Err(Error::ManifestTooLarge);
            }
            if turn.is_none() && bytes.len() + frame.len() > SMALL_MANIFEST {
                turn = Some(self.large_manifests.enter(space.owner()).await);
            }
            bytes.extend_from_slice(&frame);
        }
        Ok((bytes.into(), turn))
    }

    /// Receives and validates a manifest, and stores it as a file.
    async fn accept_manifest(self: &Arc<Self>, call: &Call, reference: &str, body: Body) -> Result<Push> {
        let received = tokio::time::timeout(RECEIVE_TIMEOUT, self.receive_manifest(&call.space, body)).await;
        let (bytes, turn) =
            received.map_err(|_| Error::Interrupted("the manifest arrived too slowly".to_owned()))??;
        let (content, content_type) = (bytes.clone(), call.header(CONTENT_TYPE).unwrap_or_default().to_owned());
        let parsed =
            self.blocking(move |_| Ok((Digest::of(&content), References::parse(&content, &content_type), turn)));
        let (digest, references, _turn) = parsed.await?;
        let manifest = Blob { digest, size: bytes.len() as u64 };
        let tag = match Reference::parse(reference)? {
            Reference::Tag(tag) if is_tag(&tag) => Some(tag),
            Reference::Tag(tag) => return Err(Error::InvalidTag(excerpt(&tag))),
            Reference::Digest(digest) if digest == manifest.digest => None,
            Reference::Digest(expected) => return Err(Error::WrongDigest { expected, found: manifest.digest }),
        };
        let references = references.map_err(Error::InvalidManifest)?;
        self.reveal(&call.space, &manifest.digest).await?;
        if self.claim(&call.space, &manifest.digest).await? != Some(manifest.size) {
            self.store_file(&call.space, &manifest, bytes).await?;
        }
        Ok(Push { repository: call.repository.clone(), tag, manifest, references })
    }

    async fn store_file(self: &Arc<Self>, space: &Space, blob: &Blob, bytes: Bytes) -> Result<()> {
        let name = random_name();
        let _grant = self.make_room(space, Usage { bytes: blob.size, files: 1 }, Limits::QuotaAndDisk).await?;
        self.create_partial(space, &name).await?;
        let partial = self.open_partial(space, &name, None).await?;
        let partial = self.receive(partial, Body::full(bytes), Limits::QuotaAndDisk).await?;
        self.finish(partial, &blob.digest).await
    }

    /// Makes the image visible, and returns the other digest that its tag had.
    async fn commit(self: &Arc<Self>, space: &Space, push: &Arc<Push>) -> Result<Option<Digest>> {
        let (own, push) = (space.clone(), push.clone());
        let add = move |this: &Registry, catalog: &mut Catalog| {
            let hidden = catalog.hidden_files(|_| true);
            if let Some(blob) = push.references.blobs.iter().find(|blob| hidden.contains(&blob.digest)) {
                return Err(Error::MissingReference(blob.digest.clone()));
            }
            let before = catalog.clone();
            let previous = catalog.add(&push, Timestamp::now())?;
            catalog.check_limits(&before, &own, this.quota(&own)?)?;
            // The wait for the other servers may have outlasted the protection of the files.
            for blob in push.references.blobs.iter().chain([&push.manifest]) {
                this.files.claim(&own, &blob.digest)?.ok_or_else(|| Error::MissingReference(blob.digest.clone()))?;
            }
            Ok(previous)
        };
        self.change(space, Arc::new(add)).await
    }

    /// Fails if the image would exceed a limit even after reclaiming, which then would destroy old images for nothing.
    async fn check_reclaimable(self: &Arc<Self>, space: &Space, push: &Arc<Push>) -> Result<()> {
        let (own, push) = (space.clone(), push.clone());
        let check = move |this: &Registry, catalog: &mut Catalog| {
            let (mut reclaimed, now) = (catalog.clone(), Timestamp::now());
            for key in retention::unneeded(catalog, &BTreeSet::new(), Urgency::Unfinished, now) {
                reclaimed.manifests.remove(&key);
            }
            let before = reclaimed.clone();
            reclaimed.add(&push, now)?;
            reclaimed.check_limits(&before, &own, this.quota(&own)?)
        };
        self.change(space, Arc::new(check)).await
    }

    pub(crate) async fn delete_manifest(self: &Arc<Self>, call: &Call, reference: &str) -> Result<Response<Body>> {
        let (reference, repository) = (Reference::parse(reference)?, call.repository.clone());
        let unknown = reference.unknown(call);
        let remove = move |_: &Registry, catalog: &mut Catalog| match &reference {
            Reference::Tag(tag) => catalog.remove_tag(&(repository.clone(), tag.clone()), Timestamp::now()),
            Reference::Digest(digest) => {
                let key = (repository.clone(), digest.clone());
                let is_removed = catalog.remove(&key, Timestamp::now())?;
                // Clients remove a tag, then its manifest, and then that manifest's children.
                Ok((is_removed || catalog.was_removed(&key)).then_some(is_removed))
            }
        };
        let is_image_gone = self.change(&call.space, Arc::new(remove)).await?.ok_or(unknown)?;
        if is_image_gone {
            // A node that loses contact later must not start new pods from its copy.
            let _ = tokio::time::timeout(NODES_TIMEOUT, self.host.remove_copies(call.space.namespace(), false)).await;
        }
        Ok(Response::builder().status(StatusCode::ACCEPTED).body(Body::empty())?)
    }
}
