//! Unfinished files: which request may write one, and whether it fits the quota and the disk.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_common::partial_file::{Checkpoint, PartialFile};
use futures::FutureExt;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};

use crate::Registry;
use crate::error::{Error, Result};
use crate::files::{Folder, optional};
use crate::names::{Digest, Space};
use crate::room::{Limits, Usage};

/// Bytes that are written or read in one piece.
pub const PIECE: usize = 256 << 10;
/// Pieces of a body that are written together, however small they are.
const MAX_FRAMES: usize = 256;
/// How long a sender may be silent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The unfinished files that have been opened since the last sweep.
#[derive(Default)]
pub struct Partials(Mutex<HashMap<(Space, String), Arc<Slot>>>);

#[derive(Default)]
struct Slot {
    /// Whoever holds this lock may write the file.
    hashed: Arc<tokio::sync::Mutex<Option<Checkpoint>>>,
    /// Changes when a request asks the present writer to stop. Its client may be gone without the connection showing it.
    takeovers: watch::Sender<()>,
}

/// The exclusive access to an unfinished file. It moves to the thread that writes, so it outlasts a cancelled request.
pub struct Partial {
    space: Space,
    name: String,
    pub file: PartialFile,
    takeovers: watch::Receiver<()>,
    hashed: OwnedMutexGuard<Option<Checkpoint>>,
    _slot: Arc<Slot>,
}

impl Partials {
    /// Removes an unfinished file unless it is open. This blocks.
    pub fn remove_idle(&self, registry: &Registry, space: &Space, name: &str) -> io::Result<()> {
        let slot = self.slot(space, name);
        let Ok(mut hashed) = slot.hashed.try_lock() else { return Ok(()) };
        *hashed = None;
        registry.files.remove(space, Folder::Partial, name)
    }

    /// Drops the hashes of the files that are not open.
    pub fn forget_idle(&self) {
        let mut slots = self.0.lock();
        slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        slots.shrink_to_fit();
    }

    fn slot(&self, space: &Space, name: &str) -> Arc<Slot> {
        /// Abandoned uploads leave slots behind. Beyond this number, running uploads must read their files again.
        const MAX_SLOTS: usize = 1024;
        if self.0.lock().len() >= MAX_SLOTS {
            self.forget_idle();
        }
        self.0.lock().entry((space.clone(), name.to_owned())).or_default().clone()
    }
}

impl Partial {
    fn append(&mut self, registry: &Registry, frames: &[Bytes]) -> Result<()> {
        let bytes = frames.concat();
        let appended = self.file.append(&bytes);
        *self.hashed = Some(self.file.checkpoint());
        if appended.is_ok() {
            registry.charge(&self.space, Usage { bytes: bytes.len() as u64, files: 0 });
        } else {
            registry.usage.lock().remove(&self.space);
        }
        Ok(appended?)
    }

    fn finish(mut self, registry: &Registry, digest: &Digest) -> Result<()> {
        *self.hashed = None;
        let target = registry.files.path(&self.space, Folder::Blobs, digest.hex());
        let finished = self.file.finish(digest.hex(), &target, |from, to| registry.files.publish(from, to));
        if finished.is_err() {
            registry.usage.lock().remove(&self.space);
        }
        Ok(finished?)
    }

    fn remove(&mut self, registry: &Registry) -> Result<()> {
        *self.hashed = None;
        registry.usage.lock().remove(&self.space);
        Ok(registry.files.remove(&self.space, Folder::Partial, &self.name)?)
    }
}

/// The part of a body that has arrived, and what ended it.
struct Batch {
    frames: Vec<Bytes>,
    bytes: usize,
    end: Option<Result<()>>,
}

impl Registry {
    /// Creates an empty unfinished file unless it exists, and returns its length.
    pub(crate) async fn create_partial(self: &Arc<Self>, space: &Space, name: &str) -> Result<u64> {
        let (space, name) = (space.clone(), name.to_owned());
        self.blocking(move |this| {
            if this.files.prepare(&space)? {
                this.files_changed.notify_one();
            }
            let file =
                File::options().create(true).append(true).open(this.files.path(&space, Folder::Partial, &name))?;
            this.charge(&space, Usage { bytes: 0, files: 1 });
            Ok(file.metadata()?.len())
        })
        .await
    }

    /// Opens an unfinished file, and ends the request that has it open. `size` bounds it.
    pub(crate) async fn open_partial(
        self: &Arc<Self>,
        space: &Space,
        name: &str,
        size: Option<u64>,
    ) -> Result<Partial> {
        let slot = self.partials.slot(space, name);
        slot.takeovers.send_replace(());
        let takeovers = slot.takeovers.subscribe();
        let mut hashed = slot.hashed.clone().lock_owned().await;
        let (space, name) = (space.clone(), name.to_owned());
        self.blocking(move |this| {
            let path = this.files.path(&space, Folder::Partial, &name);
            let file = optional(File::options().read(true).append(true).open(&path))?.ok_or(Error::UnknownUpload)?;
            let file = PartialFile::resume(file, &path, size, hashed.take())?;
            *hashed = Some(file.checkpoint());
            Ok(Partial { space, name, file, takeovers, hashed, _slot: slot })
        })
        .await
    }

    /// Appends a body. One part is written while the next arrives. If the body breaks off, what has arrived is kept.
    pub(crate) async fn receive(
        self: &Arc<Self>,
        mut partial: Partial,
        mut body: Body,
        limits: Limits,
    ) -> Result<Partial> {
        let mut takeovers = partial.takeovers.clone();
        let mut batch = next_batch(&mut body, &mut takeovers).await;
        loop {
            let Batch { frames, bytes, end } = batch;
            let write = self.write(partial, frames, bytes as u64, limits).boxed();
            if let Some(end) = end {
                let written = write.await?;
                return end.map(|()| written);
            }
            (partial, batch) = tokio::try_join!(write, next_batch(&mut body, &mut takeovers).map(Ok))?;
        }
    }

    async fn write(
        self: &Arc<Self>,
        mut partial: Partial,
        frames: Vec<Bytes>,
        bytes: u64,
        limits: Limits,
    ) -> Result<Partial> {
        if bytes == 0 {
            return Ok(partial);
        }
        if limits == Limits::Disk {
            self.copies.count(bytes);
        }
        let more = Usage { bytes, files: 0 };
        let attempt = self.blocking(move |this| {
            let Ok(_grant) = this.check_room(&partial.space, more, limits) else { return Ok((partial, Some(frames))) };
            partial.append(this, &frames)?;
            Ok((partial, None))
        });
        let (mut partial, refused) = attempt.await?;
        let Some(frames) = refused else { return Ok(partial) };
        match self.make_room(&partial.space.clone(), more, limits).await {
            Ok(_grant) => self.blocking(move |this| partial.append(this, &frames).map(|()| partial)).await,
            Err(error @ (Error::OverQuota { .. } | Error::DiskFull { .. })) => {
                // The file cannot be finished, and would keep smaller pushes out.
                self.cancel(partial).await?;
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Verifies the content and makes it a finished file. Content with another digest is removed.
    pub(crate) async fn finish(self: &Arc<Self>, partial: Partial, expected: &Digest) -> Result<()> {
        let expected = expected.clone();
        self.blocking(move |this| partial.finish(this, &expected)).await
    }

    pub(crate) async fn cancel(self: &Arc<Self>, mut partial: Partial) -> Result<()> {
        self.blocking(move |this| partial.remove(this)).await
    }
}

async fn next_batch(body: &mut Body, takeovers: &mut watch::Receiver<()>) -> Batch {
    let mut batch = Batch { frames: Vec::new(), bytes: 0, end: None };
    while batch.end.is_none() && batch.bytes < PIECE && batch.frames.len() < MAX_FRAMES {
        let frame = tokio::select! {
            biased;
            _ = takeovers.changed() => Err(Error::TakenOver),
            frame = next_frame(body) => frame,
        };
        match frame {
            Ok(Some(frame)) => {
                batch.bytes += frame.len();
                batch.frames.push(frame);
            }
            end => batch.end = Some(end.map(drop)),
        }
    }
    batch
}

/// The next piece of a body, or `None` at its end.
pub async fn next_frame(body: &mut Body) -> Result<Option<Bytes>> {
    match tokio::time::timeout(IDLE_TIMEOUT, body.frame()).await {
        Ok(Some(Ok(frame))) => Ok(Some(frame.into_data().unwrap_or_default())),
        Ok(Some(Err(error))) => Err(Error::Interrupted(error.to_string())),
        Ok(None) => Ok(None),
        Err(_) => Err(Error::Interrupted(format!("no data arrived for {} s", IDLE_TIMEOUT.as_secs()))),
    }
}
