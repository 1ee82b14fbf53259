//! The upload of one blob, which continues where an earlier attempt or an earlier command has stopped.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_common::cluster_images::{BASE, RESUME_PARAMETER};
use http::{Method, Request, StatusCode, header};
use parking_lot::Mutex;

use crate::files::{CHUNK, Extent, FileError};
use crate::manifest::Blob;
use crate::name::Name;
use crate::remote::{Remote, RemoteError, number, text};

/// The bytes that the server has of an upload.
const LENGTH_HEADER: &str = "coracle-upload-length";
/// So many bytes can leave this process without reaching the server.
const IN_FLIGHT_MAX: u64 = 16 << 20;
/// Buffers of one upload: one is being filled, one waits, and one is being sent.
const BUFFERS: usize = 3;

/// Why a blob is not in the cluster.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    #[error(transparent)]
    Remote(#[from] RemoteError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{name} is damaged: it does not have the digest {digest}")]
    Damaged { name: String, digest: String },
}

/// One blob on its way into one namespace.
pub(crate) struct Upload<'a> {
    pub image: &'a Name,
    pub blob: &'a Blob,
    /// The bytes that the server has or that are on their way.
    pub position: Arc<AtomicU64>,
    /// The bytes that the server had before anything was sent. It is `u64::MAX` until that is known.
    found: AtomicU64,
}

/// An upload that the server has begun.
struct Session {
    location: String,
    length: u64,
}

/// A buffer that returns to its reader when it has been sent. Fresh ones would cost more in page faults than the read itself.
struct Chunk {
    bytes: Vec<u8>,
    pool: mpsc::Sender<Vec<u8>>,
}

impl<'a> Upload<'a> {
    pub fn new(image: &'a Name, blob: &'a Blob) -> Upload<'a> {
        Upload { image, blob, position: Arc::default(), found: AtomicU64::new(u64::MAX) }
    }

    /// The bytes that did not have to be sent.
    pub fn found(&self) -> u64 {
        self.found.load(Ordering::Relaxed).min(self.blob.extent.length)
    }

    pub async fn run(&self, remote: &Remote) -> Result<(), UploadError> {
        let mut retry = remote.retry();
        let mut resumes = true;
        let mut last_start = 0;
        let mut last_end = 0;
        loop {
            let Some(session) = self.begin(remote, resumes).await? else { return Ok(()) };
            if session.length > self.blob.extent.length {
                // Another client has sent something else under this digest.
                resumes = false;
                continue;
            }
            let error = match self.finish(remote, &session, retry.stall_limit).await {
                Err(UploadError::Remote(error)) => error,
                outcome => return outcome,
            };
            let position = self.position.load(Ordering::Relaxed);
            // The server has kept more than before, or this attempt got further than the last one.
            if session.length > last_start || position > last_end + IN_FLIGHT_MAX {
                retry.note_progress();
            }
            last_start = session.length;
            last_end = position;
            match error.status() {
                _ if error.has_code("DIGEST_INVALID") && session.length == 0 => return Err(self.damaged()),
                // Either the resumed part was wrong, or another push of this blob has taken the upload over.
                _ if error.has_code("DIGEST_INVALID") => resumes = false,
                Some(StatusCode::CONFLICT) if resumes => resumes = false,
                Some(StatusCode::NOT_FOUND | StatusCode::RANGE_NOT_SATISFIABLE) => retry.wait(error).await?,
                _ => retry.after(error).await?,
            }
        }
    }

    /// Returns `None` if the cluster has the blob.
    async fn begin(&self, remote: &Remote, resumes: bool) -> Result<Option<Session>, RemoteError> {
        if self.is_present(remote).await? {
            self.start_at(self.blob.extent.length);
            return Ok(None);
        }
        let query = if resumes { format!("?{RESUME_PARAMETER}={}", self.blob.digest) } else { String::new() };
        let response = remote.call(Method::POST, &self.image.path(format_args!("blobs/uploads/{query}"))).await?;
        let location = text(response.headers(), header::LOCATION.as_str()).filter(|path| path.starts_with(BASE));
        let location = location.ok_or_else(|| RemoteError::malformed("it has no location for the upload"))?;
        let mut length = if resumes { number(response.headers(), LENGTH_HEADER).unwrap_or(0) } else { 0 };
        // The server may still be writing what an earlier request has sent. An empty chunk ends that request.
        if length > 0
            && let Ok(settled) = remote.call(Method::PATCH, location).await
        {
            length = number(settled.headers(), LENGTH_HEADER).unwrap_or(length);
        }
        Ok(Some(Session { location: location.to_owned(), length }))
    }

    async fn is_present(&self, remote: &Remote) -> Result<bool, RemoteError> {
        let path = self.image.path(format_args!("blobs/{}", self.blob.digest));
        match remote.call(Method::HEAD, &path).await {
            Ok(_) => Ok(true),
            Err(error) => match error.status() {
                Some(StatusCode::NOT_FOUND) => Ok(false),
                // The response to HEAD has no message.
                Some(status) if status.is_client_error() => remote.call(Method::GET, &path).await.map(|_| true),
                _ => Err(error),
            },
        }
    }

    /// Sends the rest of the blob in the request that completes the upload.
    async fn finish(&self, remote: &Remote, session: &Session, stall_limit: Duration) -> Result<(), UploadError> {
        let Blob { digest, extent } = self.blob;
        self.start_at(session.length);
        let separator = if session.location.contains('?') { '&' } else { '?' };
        let mut request = Request::put(format!("{}{separator}digest={digest}", session.location))
            .header(header::CONTENT_TYPE, "application/octet-stream")
            .header(header::CONTENT_LENGTH, extent.length - session.length);
        let read_error = Arc::new(Mutex::new(None));
        let mut body = Body::empty();
        if session.length < extent.length {
            request = request.header(header::CONTENT_RANGE, format!("{}-{}", session.length, extent.length - 1));
            body = self.body(session.length, read_error.clone());
        }
        let outcome = remote.attempt(request.body(body).map_err(RemoteError::malformed)?, stall_limit).await;
        if let Some(source) = read_error.lock().take() {
            return Err(extent.failed(source).into());
        }
        Ok(outcome.map(drop)?)
    }

    /// After an error of the file the body ends early, which fails the request.
    fn body(&self, start: u64, read_error: Arc<Mutex<Option<io::Error>>>) -> Body {
        let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
        let extent = self.blob.extent.clone();
        coracle_tasks::spawn_blocking(move || {
            let outcome = read(&extent, start, &sender);
            *read_error.lock() = outcome.err();
        });
        let position = self.position.clone();
        Body::stream(futures::stream::poll_fn(move |context| {
            let chunk: Option<Bytes> = std::task::ready!(receiver.poll_recv(context));
            position.fetch_add(chunk.as_ref().map_or(0, Bytes::len) as u64, Ordering::Relaxed);
            std::task::Poll::Ready(chunk.map(Ok))
        }))
    }

    fn start_at(&self, offset: u64) {
        self.position.store(offset, Ordering::Relaxed);
        self.found.fetch_min(offset, Ordering::Relaxed);
    }

    fn damaged(&self) -> UploadError {
        UploadError::Damaged { name: self.blob.extent.name.clone(), digest: self.blob.digest.clone() }
    }
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        let _ = self.pool.send(std::mem::take(&mut self.bytes));
    }
}

/// Reads from `start` to the end, or until the receiver is gone.
fn read(extent: &Extent, start: u64, chunks: &tokio::sync::mpsc::Sender<Bytes>) -> io::Result<()> {
    let (file, base) = extent.open()?;
    let (pool, returned) = mpsc::channel();
    let mut fresh = std::iter::repeat_n(Vec::new(), BUFFERS);
    for offset in (start..extent.length).step_by(CHUNK) {
        let mut bytes = fresh.next().or_else(|| returned.recv().ok()).unwrap_or_default();
        bytes.resize((extent.length - offset).min(CHUNK as u64) as usize, 0);
        file.read_exact_at(&mut bytes, base + offset)?;
        if chunks.blocking_send(Bytes::from_owner(Chunk { bytes, pool: pool.clone() })).is_err() {
            break;
        }
    }
    Ok(())
}
