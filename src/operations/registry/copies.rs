//! Files that this server fetches from others, and the wait until a majority has those of an image.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coracle_tasks::fair::Lane;
use futures::future::{BoxFuture, Shared};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryStreamExt};
use http::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::error::{Error, Result};
use crate::names::{Digest, Space};
use crate::references::Blob;
use crate::room::{Limits, Usage};
use crate::{Registry, Server};

/// Files that a server fetches at once. One namespace gets half of them.
const FETCHES: usize = 6;
/// How long a request for copies waits before it reports their progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// How long a server may receive nothing before a push stops waiting for it.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How often a fetch is tried. Another attempt resumes, and may use another server.
const ATTEMPTS: usize = 3;

/// A running fetch, which continues when nobody waits for it.
type Fetch = Shared<BoxFuture<'static, Result<(), Arc<Error>>>>;

/// The fetches of this server.
pub struct Copies {
    running: Mutex<HashMap<(Space, Digest), Fetch>>,
    lane: Lane,
    received: AtomicU64,
}

impl Default for Copies {
    fn default() -> Self {
        Self { running: Mutex::default(), lane: Lane::new(FETCHES), received: AtomicU64::new(0) }
    }
}

impl Copies {
    pub fn count(&self, bytes: u64) {
        self.received.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// How far a server is with the files that it was asked to have.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "camelCase")]
pub enum Report {
    Stored,
    /// `received` counts the bytes of all its fetches, since those of this image may be waiting for others.
    Fetching {
        received: u64,
    },
    Failed {
        cause: String,
    },
}

/// Takes a fetch off the list, also after a panic.
struct Listed(Arc<Registry>, (Space, Digest));

impl Drop for Listed {
    fn drop(&mut self) {
        self.0.copies.running.lock().remove(&self.1);
    }
}

impl Registry {
    /// Returns when this server and enough others for a majority have synced these files.
    pub(crate) async fn replicate(self: &Arc<Self>, space: &Space, files: &[Blob]) -> Result<()> {
        self.obtain(space, files).await.map_err(|error| match &*error {
            // The client can send a blob again whose only server has failed, but only if it is told to.
            Error::UnknownBlob(digest) | Error::UnreachableBlob { digest, .. } => {
                Error::MissingReference(digest.clone())
            }
            _ => Error::Shared(error),
        })?;
        let voters: Vec<Server> = self.host.servers().into_iter().filter(|server| server.is_voter).collect();
        let needed = voters.len() / 2 + 1;
        let others = voters.iter().filter(|server| server.id != self.host.id());
        let mut waits: FuturesUnordered<_> =
            others.map(|server| self.await_copies(server, space, files).boxed()).collect();
        let mut stored = voters.len() - waits.len();
        let mut causes = Vec::new();
        while stored < needed {
            match waits.next().await {
                Some(Ok(())) => stored += 1,
                Some(Err(error)) => causes.push(error.explain()),
                None => return Err(Error::NoMajority { needed, stored, causes: causes.join("; ") }),
            }
        }
        Ok(())
    }

    async fn await_copies(&self, server: &Server, space: &Space, files: &[Blob]) -> Result<()> {
        let failed = |cause| Error::Peer { server: server.name.clone(), cause };
        let (mut known, mut progressed) = (0, Instant::now());
        loop {
            match self.request_copies(server, space, files).await? {
                Report::Stored => return Ok(()),
                Report::Failed { cause } => return Err(failed(cause)),
                Report::Fetching { received } if received != known => (known, progressed) = (received, Instant::now()),
                Report::Fetching { .. } if progressed.elapsed() > STALL_TIMEOUT => {
                    return Err(failed(format!("it has received nothing for {} s", STALL_TIMEOUT.as_secs())));
                }
                Report::Fetching { .. } => {}
            }
        }
    }

    /// Makes the other servers begin to fetch a large layer while the client uploads the next.
    pub(crate) fn announce(self: &Arc<Self>, space: &Space, digest: &Digest, size: u64) {
        /// Smaller files are fetched together, when their manifest arrives.
        const MIN_SIZE: u64 = 1 << 20;
        if size < MIN_SIZE {
            return;
        }
        for server in self.other_servers() {
            let (this, space, files) = (self.clone(), space.clone(), [Blob { digest: digest.clone(), size }]);
            // The manifest's request repeats this one, and reports its failure.
            let request = async move { drop(this.request_copies(&server, &space, &files).await) };
            coracle_tasks::spawn(self.shutdown.clone().run_until_cancelled_owned(request).map(drop));
        }
    }

    /// Responds to another server's request for copies.
    pub(crate) async fn report_copies(self: &Arc<Self>, space: &Space, files: &[Blob]) -> Result<Report> {
        Ok(match tokio::time::timeout(REPORT_INTERVAL, self.fetch_missing(space, files)).await {
            Ok(Ok(())) => {
                self.confirm(space, files).await?;
                Report::Stored
            }
            Ok(Err(error)) => Report::Failed { cause: error.explain() },
            Err(_) => Report::Fetching { received: self.copies.received.load(Ordering::Relaxed) },
        })
    }

    /// Returns when this server has synced these files.
    pub(crate) async fn obtain(self: &Arc<Self>, space: &Space, files: &[Blob]) -> Result<(), Arc<Error>> {
        self.fetch_missing(space, files).await?;
        Ok(self.confirm(space, files).await?)
    }

    /// Checks the sizes, and syncs the names of files that another request has just finished.
    async fn confirm(self: &Arc<Self>, space: &Space, files: &[Blob]) -> Result<()> {
        let (space, files) = (space.clone(), files.to_vec());
        self.blocking(move |this| {
            for Blob { digest, size } in files {
                match this.files.claim(&space, &digest)? {
                    Some(found) if found == size => {}
                    Some(found) => return Err(Error::WrongSize { digest, declared: size, found }),
                    None => return Err(Error::UnknownBlob(digest)),
                }
            }
            Ok(this.files.sync(&space)?)
        })
        .await
    }

    /// Only a few fetches are started at a time, since they continue after a failure or a cancellation.
    async fn fetch_missing(self: &Arc<Self>, space: &Space, files: &[Blob]) -> Result<(), Arc<Error>> {
        let (own, files) = (space.clone(), files.to_vec());
        let missing = self.blocking(move |this| {
            let mut missing = Vec::new();
            for blob in files {
                if this.files.claim(&own, &blob.digest)?.is_none() {
                    missing.push(blob.digest);
                }
            }
            Ok(missing)
        });
        let fetches = futures::stream::iter(missing.await?).map(|digest| self.start_fetch(space, digest));
        fetches.buffer_unordered(FETCHES / 2).try_collect().await
    }

    fn start_fetch(self: &Arc<Self>, space: &Space, digest: Digest) -> Fetch {
        let key = (space.clone(), digest);
        let mut running = self.copies.running.lock();
        if let Some(fetch) = running.get(&key) {
            return fetch.clone();
        }
        let (this, own) = (self.clone(), key.clone());
        let task = coracle_tasks::spawn(async move {
            let listed = Listed(this, own);
            let Listed(this, (space, digest)) = &listed;
            this.shutdown.run_until_cancelled(this.fetch(space, digest).boxed()).await
        });
        let stopped = || Err(Error::Interrupted("the server is stopping".to_owned()));
        let fetch =
            task.map(move |ended| ended.ok().flatten().unwrap_or_else(stopped).map_err(Arc::new)).boxed().shared();
        running.insert(key, fetch.clone());
        fetch
    }

    async fn fetch(self: &Arc<Self>, space: &Space, digest: &Digest) -> Result<()> {
        let _turn = self.copies.lane.enter(space.owner()).await;
        for _ in 1..ATTEMPTS {
            match self.fetch_once(space, digest).await {
                Err(Error::Interrupted(_) | Error::WrongDigest { .. } | Error::WrongContent(_)) => {}
                other => return other,
            }
        }
        self.fetch_once(space, digest).await
    }

    async fn fetch_once(self: &Arc<Self>, space: &Space, digest: &Digest) -> Result<()> {
        if self.claim(space, digest).await?.is_some() {
            return Ok(());
        }
        let (server, size) = match self.locate(space, digest).await {
            Ok(found) => found,
            Err(error) => return self.fetch_from_backup(space, digest, error).boxed().await,
        };
        // No client can name this file.
        let name = format!("copy-{}", digest.hex());
        self.create_partial(space, &name).await?;
        let mut partial = self.open_partial(space, &name, Some(size)).await?;
        let length = partial.file.length();
        if length < size {
            self.check_fit(space, Usage { bytes: size - length, files: 0 }, Limits::Disk).await?;
            let range = format!("bytes={length}-");
            let response = self.download_from(&server, space, digest, Some(&range)).await?;
            if response.status() != StatusCode::PARTIAL_CONTENT {
                return Err(Error::Interrupted(format!("{} responded with {}", server.name, response.status())));
            }
            partial = self.receive(partial, response.into_body(), Limits::Disk).await?;
        }
        self.finish(partial, digest).await
    }

    /// Only a file that a record lists may come from there, since a client could name that of a removed image.
    async fn fetch_from_backup(self: &Arc<Self>, space: &Space, digest: &Digest, unavailable: Error) -> Result<()> {
        let wanted = digest.clone();
        let size = self.inspect(space, move |_, _, catalog| Ok(catalog.files().get(&wanted).copied())).await?;
        let Some(size) = size else { return Err(unavailable) };
        let unreadable =
            |error| Error::UnreachableBlob { digest: digest.clone(), cause: format!("the backup: {error}") };
        let body = self.host.backed_up(&crate::inventory::file_name(space, digest), size).await.map_err(unreadable)?;
        let Some(body) = body else { return Err(unavailable) };
        // It starts anew, because the backup is read from its beginning.
        let name = format!("backup-{}", digest.hex());
        if self.create_partial(space, &name).await? > 0 {
            self.cancel(self.open_partial(space, &name, Some(size)).await?).await?;
            self.create_partial(space, &name).await?;
        }
        self.check_fit(space, Usage { bytes: size, files: 0 }, Limits::Disk).await?;
        let partial = self.open_partial(space, &name, Some(size)).await?;
        self.finish(self.receive(partial, body, Limits::Disk).await?, digest).await
    }
}
