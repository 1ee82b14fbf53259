//! Downloads. A server that lacks a file passes on another server's response.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError};
use coracle_common::cluster_images::POD_HEADER;
use coracle_image_format::Hasher;
use futures::{TryFutureExt, stream};
use http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, RANGE};
use http::response::Builder;
use http::{Method, Response, StatusCode};

use crate::Registry;
use crate::error::{Error, Result};
use crate::names::{Digest, Space};
use crate::partial::PIECE;
use crate::service::{Call, DIGEST_HEADER};

/// How long a push waits for a silent server's answer whether it has a blob. A wrong "no" only repeats an upload.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A file that is being sent.
struct Download {
    space: Space,
    digest: Digest,
    file: File,
    rest: Range<u64>,
    /// Present if the whole file is sent.
    hasher: Option<Hasher>,
}

impl Download {
    /// Reads the next piece. The last piece of a damaged file is withheld, and the file is replaced by another server's.
    fn read(&mut self, registry: &Registry) -> Result<Bytes> {
        let mut piece = vec![0; usize::try_from(self.rest.end - self.rest.start).map_or(PIECE, |rest| rest.min(PIECE))];
        if let Err(error) = self.file.read_exact_at(&mut piece, self.rest.start) {
            if error.raw_os_error() == Some(nix::libc::EIO) {
                registry.remove_damaged(&self.space, &self.digest)?;
            }
            return Err(error.into());
        }
        self.rest.start += piece.len() as u64;
        if let Some(hasher) = &mut self.hasher {
            hasher.update(&piece);
            let found = self.rest.is_empty().then(|| Digest::of_hasher(hasher));
            if let Some(found) = found.filter(|found| *found != self.digest) {
                registry.remove_damaged(&self.space, &self.digest)?;
                return Err(Error::WrongDigest { expected: self.digest.clone(), found });
            }
        }
        Ok(piece.into())
    }
}

impl Registry {
    pub(crate) async fn get_blob(self: &Arc<Self>, call: &Call, digest: Digest) -> Result<Response<Body>> {
        if self.is_hidden(&call.space, &digest).await? {
            return Err(Error::UnknownBlob(digest));
        }
        if call.method == Method::GET {
            return self.download(&call.space, &digest, call.header(RANGE)).await;
        }
        // A node only checks its copy of a layer, so the file needs no protection for a push.
        if call.headers.contains_key(POD_HEADER) {
            return Ok(self.download(&call.space, &digest, None).await?.map(|_| Body::empty()));
        }
        let size = self.claim_anywhere(&call.space, &digest).await?;
        let size = size.ok_or_else(|| Error::UnknownBlob(digest.clone()))?;
        Ok(head(&digest, size).body(Body::empty())?)
    }

    /// The size of a blob that a push wants to reuse, if this or another server has it.
    pub(crate) async fn claim_anywhere(self: &Arc<Self>, space: &Space, digest: &Digest) -> Result<Option<u64>> {
        if let Some(size) = self.claim(space, digest).await? {
            return Ok(Some(size));
        }
        let found = tokio::time::timeout(PROBE_TIMEOUT, self.locate(space, digest)).await;
        Ok(found.ok().and_then(Result::ok).map(|(_, size)| size))
    }

    pub(crate) async fn claim(self: &Arc<Self>, space: &Space, digest: &Digest) -> Result<Option<u64>> {
        let (space, digest) = (space.clone(), digest.clone());
        self.blocking(move |this| Ok(this.files.claim(&space, &digest)?)).await
    }

    /// Sends a file from this or another server.
    pub(crate) async fn download(
        self: &Arc<Self>,
        space: &Space,
        digest: &Digest,
        range: Option<&str>,
    ) -> Result<Response<Body>> {
        match self.download_own(space, digest, range).await {
            Err(Error::UnknownBlob(_)) => {
                let (server, _) = self.locate(space, digest).await?;
                self.download_from(&server, space, digest, range).await
            }
            other => other,
        }
    }

    /// Sends a file of this server.
    pub(crate) async fn download_own(
        self: &Arc<Self>,
        space: &Space,
        digest: &Digest,
        range: Option<&str>,
    ) -> Result<Response<Body>> {
        let (space, digest) = (space.clone(), digest.clone());
        let mut download = self.blocking(move |this| this.open_download(space, digest)).await?;
        let size = download.rest.end;
        let mut response = head(&download.digest, size);
        if let Some(range) = range.and_then(|text| parse_range(text, size)) {
            if range.is_empty() {
                return Err(Error::RangeOutside(size));
            }
            response = head(&download.digest, range.end - range.start)
                .status(StatusCode::PARTIAL_CONTENT)
                .header(CONTENT_RANGE, format!("bytes {}-{}/{size}", range.start, range.end - 1));
            if range != download.rest {
                download.hasher = None;
            }
            download.rest = range;
        }
        let this = self.clone();
        let pieces = stream::try_unfold(download, move |mut download| {
            let this = this.clone();
            let next = async move {
                if download.rest.is_empty() {
                    return Ok(None);
                }
                this.blocking(move |this| Ok(Some((download.read(this)?, download)))).await
            };
            next.map_err(BoxError::from)
        });
        Ok(response.body(Body::stream(pieces))?)
    }

    fn open_download(&self, space: Space, digest: Digest) -> Result<Download> {
        let file = self.files.open(&space, &digest)?.ok_or_else(|| Error::UnknownBlob(digest.clone()))?;
        let size = file.metadata()?.len();
        // An empty file has no last piece that could fail the check.
        if size == 0 && digest != Digest::of(b"") {
            self.remove_damaged(&space, &digest)?;
            return Err(Error::UnknownBlob(digest));
        }
        Ok(Download { space, digest, file, rest: 0..size, hasher: Some(Hasher::new()) })
    }

    /// Removes a file whose content is not that of its digest, so that the upkeep or a push replaces it. This blocks.
    pub(crate) fn remove_damaged(&self, space: &Space, digest: &Digest) -> Result<()> {
        tracing::warn!(namespace = space.namespace(), %digest, "removing a damaged file of a pushed image");
        self.files.set_aside(space, digest)?;
        self.files_changed.notify_one();
        Ok(())
    }
}

/// The head of a response with `length` bytes of a blob.
pub fn head(digest: &Digest, length: u64) -> Builder {
    Response::builder()
        .header(CONTENT_TYPE, "application/octet-stream")
        .header("x-content-type-options", "nosniff")
        .header(CONTENT_LENGTH, length)
        .header(ACCEPT_RANGES, "bytes")
        .header(DIGEST_HEADER, digest.to_string())
}

/// Reads a single range of RFC 9110, which is empty if it cannot be satisfied. Anything else is ignored, as that allows.
fn parse_range(text: &str, size: u64) -> Option<Range<u64>> {
    Some(match text.strip_prefix("bytes=")?.split_once('-')? {
        ("", suffix) => size.saturating_sub(suffix.parse().ok()?)..size,
        (first, "") => first.parse().ok()?..size,
        (first, last) => first.parse().ok()?..last.parse::<u64>().ok()?.saturating_add(1).min(size),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_ends_with_its_blob() {
        for (text, expected) in [("bytes=2-4", 2..5), ("bytes=2-", 2..10), ("bytes=-3", 7..10), ("bytes=8-99", 8..10)] {
            assert_eq!(parse_range(text, 10), Some(expected), "{text}");
        }
        assert!(parse_range("bytes=10-", 10).unwrap().is_empty());
        assert_eq!(parse_range("bytes=0-1,4-5", 10), None);
    }
}
