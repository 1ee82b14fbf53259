//! The requests for manifests.

use std::sync::Arc;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_common::cluster_images::{MAX_MANIFEST, PREVIOUS_DIGEST_HEADER};
use coracle_images::reference::is_tag;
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
use crate::room::{Limits, Usage};
use crate::service::{Call, DIGEST_HEADER};
use crate::uploads::random_name;

/// A manifest up to this size is received without waiting for the other large ones of the server.
const SMALL_MANIFEST: usize = 256 << 10;

/// What names a manifest in a path.
enum Reference<'a> {
    Tag(&'a str),
    Digest(Digest),
}

impl<'a> Reference<'a> {
    fn parse(text: &'a str) -> Result<Self> {
        if text.contains(':') { Digest::parse(text).map(Self::Digest) } else { Ok(Self::Tag(text)) }
    }

    fn unknown(&self, call: &Call) -> Error {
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
        let mut response = match self.download(&call.space, &digest, None).await {
            Ok(_) if call.method == Method::HEAD => blobs::head(&digest, manifest.size).body(Body::empty())?,
            // A client that found the manifest would not push the image again.
            Err(Error::UnknownBlob(_)) => return Err(Error::LostManifest(call.space.image_name(&call.repository))),
            other => other?,
        };
        if response.status().is_success() {
            let media_type = HeaderValue::try_from(manifest.references.media_type).map_err(http::Error::from)?;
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
        let previous = match self.commit(&call.space, &push).await {
            Err(Error::OverQuota { .. } | Error::TooMany { .. }) => {
                self.reclaim(&call.space).await?;
                self.commit(&call.space, &push).await?
            }
            other => other?,
        };
        self.release_listed(&call.space).await;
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

    /// Receives and validates a manifest, and stores it as a file.
    async fn accept_manifest(self: &Arc<Self>, call: &Call, reference: &str, mut body: Body) -> Result<Push> {
        let (mut bytes, mut turn) = (Vec::new(), None);
        while let Some(frame) = next_frame(&mut body).await? {
            if bytes.len() + frame.len() > MAX_MANIFEST {
                return Err(Error::ManifestTooLarge);
            }
            if turn.is_none() && bytes.len() + frame.len() > SMALL_MANIFEST {
                turn = Some(self.large_manifests.enter(call.space.owner()).await);
            }
            bytes.extend_from_slice(&frame);
        }
        let bytes = Bytes::from(bytes);
        let manifest = Blob { digest: Digest::of(&bytes), size: bytes.len() as u64 };
        let tag = match Reference::parse(reference)? {
            Reference::Tag(tag) if is_tag(tag) => Some(tag.to_owned()),
            Reference::Tag(tag) => return Err(Error::InvalidTag(excerpt(tag))),
            Reference::Digest(digest) if digest == manifest.digest => None,
            Reference::Digest(expected) => return Err(Error::WrongDigest { expected, found: manifest.digest }),
        };
        let references =
            References::parse(&bytes, call.header(CONTENT_TYPE).unwrap_or_default()).map_err(Error::InvalidManifest)?;
        if self.claim(&call.space, &manifest.digest).await? != Some(manifest.size) {
            self.store_file(&call.space, &manifest, bytes).await?;
        }
        Ok(Push { repository: call.repository.clone(), tag, manifest, references })
    }

    async fn store_file(self: &Arc<Self>, space: &Space, blob: &Blob, bytes: Bytes) -> Result<()> {
        let name = random_name();
        self.make_room(space, Usage { bytes: blob.size, files: 1 }, Limits::QuotaAndDisk).await?;
        self.create_partial(space, &name).await?;
        let partial = self.open_partial(space, &name).await?;
        let partial = self.receive(partial, Body::full(bytes), Limits::QuotaAndDisk).await?;
        self.finish(partial, &blob.digest).await
    }

    /// Makes the image visible, and returns the other digest that its tag had.
    async fn commit(self: &Arc<Self>, space: &Space, push: &Arc<Push>) -> Result<Option<Digest>> {
        let (own, push) = (space.clone(), push.clone());
        let add = move |this: &Registry, catalog: &mut Catalog| {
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

    pub(crate) async fn delete_manifest(self: &Arc<Self>, call: &Call, reference: &str) -> Result<Response<Body>> {
        let (reference, repository) = (Reference::parse(reference)?, call.repository.clone());
        let change: catalog::Change<bool> = match &reference {
            Reference::Tag(tag) => {
                let key = (repository, (*tag).to_owned());
                Arc::new(move |_, catalog| Ok(catalog.untag(&key, Timestamp::now()).is_some()))
            }
            Reference::Digest(digest) => {
                let key = (repository, digest.clone());
                Arc::new(move |_, catalog| catalog.remove(&key))
            }
        };
        if !self.change(&call.space, change).await? {
            return Err(reference.unknown(call));
        }
        Ok(Response::builder().status(StatusCode::ACCEPTED).body(Body::empty())?)
    }
}
