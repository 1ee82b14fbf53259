//! The requests of an upload. Its ID names the server that has its file, to which the others forward.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_common::cluster_images::RESUME_PARAMETER;
use coracle_image_format::reference::is_identifier;
use futures::FutureExt;
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, LOCATION, RANGE};
use http::{Method, Response, StatusCode};

use crate::Registry;
use crate::error::{Error, Result};
use crate::files::{Folder, optional};
use crate::names::{Digest, Space, excerpt};
use crate::room::{Limits, Usage};
use crate::service::{Call, DIGEST_HEADER};

/// The bytes of an upload so far. `Range` cannot tell none from one.
const LENGTH_HEADER: &str = "coracle-upload-length";
/// The unfinished uploads of one namespace on one server.
pub const MAX_UPLOADS: usize = 256;
/// At that limit, an upload that has been idle for this long makes room for a new one.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// An upload, written as `SERVER-NAME`.
pub struct UploadId {
    pub server: u64,
    /// The name of its file: the digits of its digest if it can be resumed by that, and otherwise random ones.
    name: String,
}

impl UploadId {
    pub fn parse(text: &str) -> Result<Self> {
        let (server, name) =
            text.split_once('-').filter(|(_, name)| is_identifier(name)).ok_or(Error::UnknownUpload)?;
        Ok(Self { server: u64::from_str_radix(server, 16).map_err(|_| Error::UnknownUpload)?, name: name.to_owned() })
    }
}

impl std::fmt::Display for UploadId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}-{}", self.server, self.name)
    }
}

/// A name that no other upload has.
pub fn random_name() -> String {
    format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>())
}

impl Registry {
    pub(crate) async fn start_upload(self: &Arc<Self>, call: &Call, body: Body) -> Result<Response<Body>> {
        // Blobs are shared within a namespace, so the source of a mount does not matter.
        if let Some(digest) = call.query.get("mount").and_then(|text| Digest::parse(text).ok())
            && !self.is_hidden(&call.space, &digest).await?
            && self.claim_anywhere(&call.space, &digest).await?.is_some()
        {
            return created(call, &digest);
        }
        let whole = call.query.get("digest").map(Digest::parse).transpose()?;
        let resumed = call.query.get(RESUME_PARAMETER).map(Digest::parse).transpose()?;
        if let Some(algorithm) = call.query.get("digest-algorithm").filter(|algorithm| *algorithm != "sha256") {
            return Err(Error::MalformedDigest(excerpt(algorithm)));
        }
        let name = resumed.map_or_else(random_name, |digest| digest.hex().to_owned());
        let id = UploadId { server: self.host.id(), name };
        let _grant = self.make_room(&call.space, Usage { bytes: 0, files: 1 }, Limits::QuotaAndDisk).await?;
        self.limit_uploads(&call.space).await?;
        let length = self.create_partial(&call.space, &id.name).await?;
        match whole {
            Some(digest) => self.append(call, &id, body, Some(digest)).await,
            None => unfinished(call, &id, StatusCode::ACCEPTED, length),
        }
    }

    async fn limit_uploads(self: &Arc<Self>, space: &Space) -> Result<()> {
        let space = space.clone();
        self.blocking(move |this| {
            let uploads = this.files.entries(&space, Folder::Partial)?;
            let excess = &uploads[..(uploads.len() + 1).saturating_sub(MAX_UPLOADS)];
            for upload in excess {
                if upload.age < ABANDONED_AFTER {
                    return Err(Error::Busy("unfinished uploads"));
                }
                this.partials.remove_idle(this, &space, &upload.name)?;
            }
            Ok(())
        })
        .await
    }

    pub(crate) async fn route_upload(self: &Arc<Self>, call: &Call, id: &str, body: Body) -> Result<Response<Body>> {
        let id = UploadId::parse(id)?;
        if id.server == self.host.id() {
            return self.continue_upload(call, &id, body).await;
        }
        self.forward_upload(call, &id, body).await
    }

    /// Handles a request for an upload of this server.
    pub(crate) async fn continue_upload(
        self: &Arc<Self>,
        call: &Call,
        id: &UploadId,
        body: Body,
    ) -> Result<Response<Body>> {
        match call.method {
            Method::GET | Method::HEAD => {
                let path = self.files.path(&call.space, Folder::Partial, &id.name);
                let metadata = self.blocking(move |_| Ok(optional(path.metadata())?)).await?;
                unfinished(call, id, StatusCode::NO_CONTENT, metadata.ok_or(Error::UnknownUpload)?.len())
            }
            Method::PATCH => self.append(call, id, body, None).await,
            Method::PUT => {
                let digest = Digest::parse(call.query.get("digest").unwrap_or_default())?;
                self.append(call, id, body, Some(digest)).await
            }
            Method::DELETE => {
                self.cancel(self.open_partial(&call.space, &id.name, None).await?).await?;
                Ok(Response::builder().status(StatusCode::NO_CONTENT).body(Body::empty())?)
            }
            _ => Err(Error::UnsupportedMethod),
        }
    }

    /// Appends the body, and with a digest also finishes the upload.
    async fn append(
        self: &Arc<Self>,
        call: &Call,
        id: &UploadId,
        body: Body,
        digest: Option<Digest>,
    ) -> Result<Response<Body>> {
        let start = call.header(CONTENT_RANGE).map(range_start).transpose()?;
        let partial = self.open_partial(&call.space, &id.name, None).await?;
        if let Some(start) = start.filter(|start| *start != partial.file.length()) {
            let refusal = Error::WrongOffset { length: partial.file.length(), start }.into_response();
            let mut response = unfinished(call, id, refusal.status(), partial.file.length())?;
            response.headers_mut().extend(refusal.headers().clone());
            return Ok(response.map(|_| refusal.into_body()));
        }
        if let Some(bytes) = call.header(CONTENT_LENGTH).and_then(|text| text.parse().ok()).filter(|bytes| *bytes > 0) {
            self.check_fit(&call.space, Usage { bytes, files: 0 }, Limits::QuotaAndDisk).await?;
        }
        let partial = self.receive(partial, body, Limits::QuotaAndDisk).boxed().await?;
        let size = partial.file.length();
        let Some(digest) = digest else { return unfinished(call, id, StatusCode::ACCEPTED, size) };
        if partial.file.sha256() == digest.hex() {
            self.reveal(&call.space, &digest).boxed().await?;
        }
        self.finish(partial, &digest).await?;
        self.announce(&call.space, &digest, size);
        created(call, &digest)
    }
}

/// Reads `START-END`. Some clients write it as HTTP does, with a unit and a total.
fn range_start(text: &str) -> Result<u64> {
    let start = text.trim_start_matches("bytes").trim_start_matches([' ', '=']).split_once('-');
    start.and_then(|(start, _)| start.parse().ok()).ok_or_else(|| Error::InvalidParameter {
        name: "Content-Range",
        value: excerpt(text),
        expected: "the offsets of the first and the last byte, such as 0-1023",
    })
}

fn unfinished(call: &Call, id: &UploadId, status: StatusCode, length: u64) -> Result<Response<Body>> {
    let response = Response::builder()
        .status(status)
        .header(LOCATION, call.path(format_args!("blobs/uploads/{id}")))
        .header(RANGE, format!("0-{}", length.saturating_sub(1)))
        .header("docker-upload-uuid", id.to_string())
        .header(LENGTH_HEADER, length);
    Ok(response.body(Body::empty())?)
}

fn created(call: &Call, digest: &Digest) -> Result<Response<Body>> {
    let response = Response::builder()
        .status(StatusCode::CREATED)
        .header(LOCATION, call.path(format_args!("blobs/{digest}")))
        .header(DIGEST_HEADER, digest.to_string());
    Ok(response.body(Body::empty())?)
}
