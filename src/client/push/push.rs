//! The order of a push: blobs, then the manifests that have no tag, then the tags. Until then no name leads to anything new.

use std::collections::HashSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use coracle_common::cluster_images::PREVIOUS_DIGEST_HEADER;
use coracle_image_format::format_size;
use futures::StreamExt;
use http::{Request, header};

use crate::manifest::Manifest;
use crate::name::Name;
use crate::plan::Plan;
use crate::remote::{Remote, RemoteError};
use crate::upload::{Upload, UploadError};
use crate::workloads::Pushed;

const PARALLEL_UPLOADS: usize = 4;
/// How often blobs are sent that are gone when their manifest arrives, as happens if their only server fails.
const ROUNDS: usize = 5;

/// A push and its progress.
pub struct Push<'a> {
    plan: &'a Plan,
    /// Each blob once for each namespace, since the repositories of a namespace share their blobs.
    uploads: Vec<Upload<'a>>,
    complete: AtomicUsize,
}

impl<'a> Push<'a> {
    pub fn new(plan: &'a Plan) -> Push<'a> {
        let mut seen = HashSet::new();
        let mut uploads = Vec::new();
        for image in &plan.images {
            let blobs = image.manifests().flat_map(|manifest| &manifest.blobs);
            let new = blobs.filter(|blob| seen.insert((&image.name.namespace, &blob.digest)));
            uploads.extend(new.map(|blob| Upload::new(&image.name, blob)));
        }
        Push { plan, uploads, complete: AtomicUsize::new(0) }
    }

    /// Adds each image to `pushed` when its tag is written, so the first ones are there even after a failure.
    ///
    /// # Errors
    /// A file cannot be read, or the cluster refuses or stays unreachable.
    pub async fn run(&self, remote: &Remote, pushed: &mut Vec<Pushed>) -> Result<(), UploadError> {
        let mut round = 1;
        loop {
            self.send_blobs(remote).await?;
            match self.send_manifests(remote, pushed).await {
                Ok(()) => return Ok(()),
                Err(error) if error.has_code("MANIFEST_BLOB_UNKNOWN") && round < ROUNDS => round += 1,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// How far it has come, as in `12.0MB of 80.1MB, 2 of 5 blobs`.
    pub fn progress(&self) -> String {
        let position = self.uploads.iter().map(|upload| upload.position.load(Ordering::Relaxed)).sum();
        let complete = self.complete.load(Ordering::Relaxed);
        format!(
            "{} of {}, {complete} of {} blobs",
            format_size(position),
            format_size(self.total()),
            self.uploads.len()
        )
    }

    /// How much of a finished push was sent, and how much the cluster had.
    pub fn summary(&self) -> String {
        let found = self.uploads.iter().map(Upload::found).sum();
        format!("sent {}; {} was already in the cluster", format_size(self.total() - found), format_size(found))
    }

    fn total(&self) -> u64 {
        self.uploads.iter().map(|upload| upload.blob.extent.length).sum()
    }

    async fn send_blobs(&self, remote: &Remote) -> Result<(), UploadError> {
        self.complete.store(0, Ordering::Relaxed);
        let mut running =
            futures::stream::iter(&self.uploads).map(|it| it.run(remote)).buffer_unordered(PARALLEL_UPLOADS);
        while let Some(outcome) = running.next().await {
            outcome?;
            self.complete.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Continues after the images that are in `pushed`.
    async fn send_manifests(&self, remote: &Remote, pushed: &mut Vec<Pushed>) -> Result<(), RemoteError> {
        let images = &self.plan.images[pushed.len()..];
        for (position, image) in images.iter().enumerate() {
            // The first tag is written only when the cluster has accepted all other images.
            let is_deferred = |manifest: &Manifest| position == 0 && manifest.digest == image.manifest.digest;
            for manifest in image.manifests().filter(|manifest| !is_deferred(manifest)) {
                put(remote, &image.name, &manifest.digest, manifest).await?;
            }
        }
        for image in images {
            let may_have_moved = put(remote, &image.name, image.name.reference(), &image.manifest).await?;
            pushed.push(Pushed { name: image.name.clone(), digests: image.digests(), may_have_moved });
        }
        Ok(())
    }
}

/// Returns whether the reference may have had another digest. After a lost response that is unknown.
async fn put(remote: &Remote, image: &Name, reference: &str, manifest: &Manifest) -> Result<bool, RemoteError> {
    let request = Request::put(image.path(format_args!("manifests/{reference}")))
        .header(header::CONTENT_TYPE, &manifest.media_type)
        .body(manifest.bytes.clone());
    let mut retry = remote.retry();
    retry.awaits_copies = true;
    let response = retry.send(&request.map_err(RemoteError::malformed)?).await?;
    Ok(retry.has_repeated || response.headers().contains_key(PREVIOUS_DIGEST_HEADER))
}
