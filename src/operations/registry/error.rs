//! Refusals, and their responses in the form of the distribution specification.

use std::io;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::quantity::{Notation, Quantity};
use coracle_apimachinery::status::{ServerFailure, Status};
use coracle_common::cluster_images::{ErrorEntry, Errors, MAX_MANIFEST};
use coracle_common::partial_file::ReceiveError;
use coracle_common::room::NoRoom;
use coracle_image_format::format_size;
use coracle_storage::objects::ObjectError;
use coracle_store::StoreError;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, Response, StatusCode};

use crate::names::Digest;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Seconds after which a client may repeat a request that found the server busy.
const RETRY_DELAY: u16 = 2;

/// Why a request fails.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("this path is not part of the registry's protocol")]
    UnknownPath,
    #[error("this method is not supported for this path")]
    UnsupportedMethod,
    #[error("the namespace {0:?} does not exist")]
    UnknownNamespace(String),
    #[error("no image has been pushed as {0}")]
    UnknownRepository(String),
    #[error(
        "the repository {0:?} is invalid: it may have lower-case letters, digits and the separators . _ - /, and the image name at most 255 characters"
    )]
    InvalidRepository(String),
    #[error(
        "the tag {0:?} is invalid: it may have up to 128 letters, digits and the characters . _ -, and not begin with . or -"
    )]
    InvalidTag(String),
    #[error("the digest {0:?} is invalid: only sha256 with 64 lower-case hexadecimal digits is supported")]
    MalformedDigest(String),
    #[error("the content has the digest {found}, not {expected}")]
    WrongDigest { expected: Digest, found: Digest },
    /// A file that was received has another size or digest than it should.
    #[error(transparent)]
    WrongContent(ReceiveError),
    #[error("{name} is {value:?}, but must be {expected}")]
    InvalidParameter { name: &'static str, value: String, expected: &'static str },
    #[error("{0} has not been pushed")]
    UnknownManifest(String),
    #[error("no server has the files of this image of {0}, as after a restore on a new machine; push it again")]
    LostManifest(String),
    #[error("no server has the blob {0}")]
    UnknownBlob(Digest),
    #[error("no reachable server has the blob {digest} ({cause})")]
    UnreachableBlob { digest: Digest, cause: String },
    #[error("the upload does not exist, or its server is unavailable; start it again")]
    UnknownUpload,
    #[error("the upload has {length} bytes, so it cannot continue at {start}")]
    WrongOffset { length: u64, start: u64 },
    #[error("the blob has {0} bytes, so the range lies outside it")]
    RangeOutside(u64),
    #[error("another request has taken over this upload")]
    TakenOver,
    #[error("the transfer was interrupted: {0}")]
    Interrupted(String),
    #[error("the manifest is invalid: {0}")]
    InvalidManifest(crate::references::Invalid),
    #[error("the manifest is larger than {MAX_MANIFEST} bytes")]
    ManifestTooLarge,
    #[error("the manifest refers to {0}, which no reachable server has; push it first")]
    MissingReference(Digest),
    #[error("the manifest gives {digest} a size of {declared} bytes, but it has {found}")]
    WrongSize { digest: Digest, declared: u64, found: u64 },
    #[error("the manifest belongs to the index {0}; delete that first")]
    InIndex(Digest),
    #[error("nothing was purged, because these pods use the image: {}; delete them first", .0.join(", "))]
    InUse(Vec<String>),
    #[error(
        "the images of the namespace {namespace} would exceed its quota of {}; remove some with `coracle images rm --cluster`, or set `{namespace}.images` in the ConfigMap kube-system/coracle-namespace-limits",
        as_written(*quota)
    )]
    OverQuota { namespace: String, quota: u64 },
    #[error("a namespace can have at most {limit} {what}; remove some images with `coracle images rm --cluster`")]
    TooMany { what: &'static str, limit: usize },
    #[error(
        "the disk of a server has {} free, which is too little to write {} and keep {} in reserve; free disk space",
        format_size(*available), format_size(*bytes), format_size(*reserve)
    )]
    DiskFull { available: u64, bytes: u64, reserve: u64 },
    #[error("there are too many {0}; try again")]
    Busy(&'static str),
    #[error("the image must be on {needed} servers, but only {stored} could store it ({causes})")]
    NoMajority { needed: usize, stored: usize, causes: String },
    #[error("server {server}: {cause}")]
    Peer { server: String, cause: String },
    /// The failure of a fetch for which several requests have waited.
    #[error(transparent)]
    Shared(std::sync::Arc<Error>),
    #[error("{}", .0.message())]
    Api(Status),
    #[error("failed to read the store")]
    Store(#[from] StoreError),
    #[error("failed to read an object")]
    Object(#[from] ObjectError),
    #[error("failed to encode or decode a record")]
    Record(#[from] serde_json::Error),
    #[error("failed to build a message")]
    Http(#[from] http::Error),
    #[error("failed to access the files of pushed images")]
    Io(#[from] io::Error),
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Api(status)
    }
}

impl From<ReceiveError> for Error {
    fn from(error: ReceiveError) -> Self {
        match error {
            ReceiveError::Io(error) => Self::Io(error),
            other => Self::WrongContent(other),
        }
    }
}

/// A client does not learn the path.
impl From<NoRoom> for Error {
    fn from(refusal: NoRoom) -> Self {
        Self::DiskFull { available: refusal.available.bytes, bytes: refusal.needed.bytes, reserve: refusal.kept.bytes }
    }
}

impl Error {
    fn codes(&self) -> (StatusCode, &'static str) {
        match self {
            Self::UnknownPath => (StatusCode::NOT_FOUND, "UNSUPPORTED"),
            Self::UnsupportedMethod => (StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED"),
            Self::InvalidParameter { .. } => (StatusCode::BAD_REQUEST, "UNSUPPORTED"),
            Self::UnknownNamespace(_) | Self::UnknownRepository(_) => (StatusCode::NOT_FOUND, "NAME_UNKNOWN"),
            Self::InvalidRepository(_) => (StatusCode::BAD_REQUEST, "NAME_INVALID"),
            Self::MalformedDigest(_) | Self::WrongDigest { .. } | Self::WrongContent(_) => {
                (StatusCode::BAD_REQUEST, "DIGEST_INVALID")
            }
            Self::UnknownManifest(_) | Self::LostManifest(_) => (StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN"),
            Self::UnknownBlob(_) => (StatusCode::NOT_FOUND, "BLOB_UNKNOWN"),
            Self::UnknownUpload => (StatusCode::NOT_FOUND, "BLOB_UPLOAD_UNKNOWN"),
            Self::WrongOffset { .. } => (StatusCode::RANGE_NOT_SATISFIABLE, "BLOB_UPLOAD_INVALID"),
            Self::RangeOutside(_) => (StatusCode::RANGE_NOT_SATISFIABLE, "SIZE_INVALID"),
            Self::TakenOver => (StatusCode::CONFLICT, "BLOB_UPLOAD_INVALID"),
            Self::Interrupted(_) => (StatusCode::REQUEST_TIMEOUT, "BLOB_UPLOAD_INVALID"),
            Self::InvalidTag(_) | Self::InvalidManifest(_) => (StatusCode::BAD_REQUEST, "MANIFEST_INVALID"),
            Self::ManifestTooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "MANIFEST_INVALID"),
            Self::MissingReference(_) => (StatusCode::BAD_REQUEST, "MANIFEST_BLOB_UNKNOWN"),
            Self::WrongSize { .. } => (StatusCode::BAD_REQUEST, "SIZE_INVALID"),
            Self::InIndex(_) | Self::OverQuota { .. } | Self::TooMany { .. } => (StatusCode::FORBIDDEN, "DENIED"),
            Self::InUse(_) => (StatusCode::CONFLICT, "DENIED"),
            Self::DiskFull { .. } => (StatusCode::INSUFFICIENT_STORAGE, "DENIED"),
            Self::Busy(_) => (StatusCode::TOO_MANY_REQUESTS, "TOOMANYREQUESTS"),
            Self::NoMajority { .. } | Self::Peer { .. } | Self::UnreachableBlob { .. } => {
                (StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE")
            }
            Self::Shared(error) => error.codes(),
            Self::Api(status) => {
                let code = StatusCode::from_u16(status.code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
                (code, if code.is_server_error() { "UNAVAILABLE" } else { "DENIED" })
            }
            Self::Store(_) | Self::Object(_) | Self::Record(_) | Self::Http(_) | Self::Io(_) => {
                (StatusCode::INTERNAL_SERVER_ERROR, "UNKNOWN")
            }
        }
    }

    /// The message with its causes.
    pub fn explain(&self) -> String {
        explain(self)
    }

    pub fn into_response(self) -> Response<Body> {
        let (status, code) = self.codes();
        let message = self.explain();
        let errors = Errors { errors: vec![ErrorEntry { code: code.to_owned(), message: message.clone() }] };
        let mut response = Response::new(Body::full(serde_json::to_vec(&errors).unwrap_or_default()));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if matches!(self, Self::Busy(_)) {
            response.headers_mut().insert(RETRY_AFTER, RETRY_DELAY.into());
        }
        if status.is_server_error() {
            response.extensions_mut().insert(ServerFailure(message));
        }
        response
    }
}

/// The shorter of the two notations, which is the one that people write.
fn as_written(bytes: u64) -> String {
    let written = |notation| Quantity::from_int(i64::try_from(bytes).unwrap_or(i64::MAX), notation).to_string();
    std::cmp::min_by_key(written(Notation::Binary), written(Notation::Decimal), String::len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_is_named_as_it_was_written() {
        for (quota, written) in [(20 << 30, "20Gi"), (20_000_000_000, "20G"), (500_000_000, "500M")] {
            let message = Error::OverQuota { namespace: "shop".to_owned(), quota }.to_string();
            assert!(message.contains(&format!("its quota of {written};")), "{message}");
        }
    }
}
