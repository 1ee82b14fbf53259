//! The files of a cluster's recovery points at one destination.
//!
//! ```text
//! COPY                                  the snapshot, written last
//! points/CLUSTER/COPY.KEY.index         the index, written first
//! files/CLUSTER/KEY.CONTENT.NUMBER      a sealed piece of a content
//! ```
//! A piece takes one request, and a transfer holds one piece in memory. Nodes and servers share contents, and a write may replace a
//! good piece, so only verified pieces are written. A content of several pieces is therefore read twice.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use ring::digest::{self, SHA256};

use super::contents::Contents;
use super::index::{File, Index, MAX_SIZE, Part, SUFFIX};
use super::keys::{Keys, OVERHEAD};
use super::storage::Storage;

/// The bytes of a file.
pub type Stream = BoxStream<'static, io::Result<Bytes>>;

pub(super) const FILES: &str = "files/";
pub(super) const POINTS: &str = "points/";
pub(super) const PIECE: u64 = 4 << 20;
/// Failed requests after which no further files are tried, so that a broken destination does not delay the snapshot.
const MAX_FAILURES: usize = 3;
/// How long a source may send nothing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_DAMAGED: usize = 1000;

/// The URLs of the objects that did not open at their last reading. They are replaced instead of deleted, because the fault may lie
/// in the reading, and nothing else may have their content.
static DAMAGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// The URLs of the objects that this server knows to be damaged.
pub(crate) fn known_damage() -> BTreeSet<String> {
    DAMAGED.lock().clone()
}

/// Adds what a check has found on another server, or before a restart.
pub(crate) fn recall_damage(urls: BTreeSet<String>) {
    let mut damaged = DAMAGED.lock();
    let room = MAX_DAMAGED.saturating_sub(damaged.len());
    damaged.extend(urls.into_iter().take(room));
}

/// The sizes of the pieces that a destination has, by name.
pub(super) type Present = HashMap<String, u64>;

#[derive(Clone)]
pub(super) struct Files {
    pub(super) storage: Arc<dyn Storage>,
    pub(super) keys: Arc<Keys>,
}

/// Why a file was not sent.
#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error(transparent)]
    Source(#[from] io::Error),
    #[error("{0:#}")]
    Storage(anyhow::Error),
    #[error("the destination has failed repeatedly")]
    Skipped,
}

/// What [`Files::store`] has achieved.
pub(super) struct Stored {
    /// The files that the destination lacks, each with the cause.
    pub(super) failures: Vec<(File, String)>,
    /// Whether it had to rely on this server's memory of what it has sent.
    pub(super) is_blind: bool,
}

impl Files {
    pub(super) fn points_folder(&self) -> String {
        format!("{POINTS}{}/", self.keys.cluster)
    }

    pub(super) fn files_folder(&self) -> String {
        format!("{FILES}{}/", self.keys.cluster)
    }

    pub(super) fn index_name(&self, copy: &str) -> String {
        format!("{}{copy}.{}{SUFFIX}", self.points_folder(), self.keys.id)
    }

    fn piece_prefix(&self, file: &File, part: &Part) -> String {
        format!("{}{}.{}.", self.files_folder(), self.keys.id, self.keys.content(file, part))
    }

    /// The name and the plain size of each piece. An empty part has one.
    fn pieces(&self, file: &File, part: &Part) -> impl Iterator<Item = (String, u64)> + use<> {
        let (start, size) = (self.piece_prefix(file, part), part.size);
        (0..size.div_ceil(PIECE).max(1))
            .map(move |number| (format!("{start}{number}"), PIECE.min(size - number * PIECE)))
    }

    pub(super) fn has(&self, present: &Present, file: &File, part: &Part) -> bool {
        self.pieces(file, part).all(|(name, size)| present.get(&name) == Some(&(size + OVERHEAD)))
    }

    pub(super) fn has_all(&self, present: &Present, file: &File) -> bool {
        file.parts.iter().all(|part| self.has(present, file, part))
    }

    /// Whether the destination has the whole file now.
    pub(super) async fn holds(&self, file: &File) -> anyhow::Result<bool> {
        let mut present = Present::new();
        for part in &file.parts {
            present.extend(self.listed(&self.piece_prefix(file, part)).await?);
        }
        Ok(self.has_all(&present, file))
    }

    pub(super) async fn present(&self) -> anyhow::Result<Present> {
        self.listed(&self.files_folder()).await
    }

    async fn listed(&self, prefix: &str) -> anyhow::Result<Present> {
        let objects = self.storage.objects(prefix).await?;
        Ok(objects.into_iter().map(|object| (object.name, object.size)).collect())
    }

    async fn open(&self, name: &str) -> anyhow::Result<Option<Vec<u8>>> {
        let Some(sealed) = self.storage.read(name).await? else { return Ok(None) };
        let (keys, owned) = (self.keys.clone(), name.to_owned());
        let plain = coracle_tasks::spawn_blocking(move || keys.open(&owned, sealed.into())).await?;
        self.note_damage(name, plain.is_err());
        plain.map(Some).with_context(|| format!("open {}", self.storage.url(name)))
    }

    fn note_damage(&self, name: &str, is_damaged: bool) {
        let (mut damaged, url) = (DAMAGED.lock(), self.storage.url(name));
        if !is_damaged {
            damaged.remove(&url);
        } else if damaged.len() < MAX_DAMAGED {
            damaged.insert(url);
        }
    }

    /// Whether a part need not be sent.
    fn has_intact(&self, present: &Present, file: &File, part: &Part) -> bool {
        self.has(present, file, part)
            && !self.pieces(file, part).any(|(name, _)| DAMAGED.lock().contains(&self.storage.url(&name)))
    }

    pub(super) async fn read_index(&self, copy: &str) -> anyhow::Result<Option<Index>> {
        let Some(plain) = self.open(&self.index_name(copy)).await? else { return Ok(None) };
        serde_json::from_slice(&plain).with_context(|| format!("read the index of {}", self.storage.url(copy)))
    }

    /// Writes the index of a copy, and then the files that the destination lacks. `sent` is trusted only if it cannot be listed.
    pub(super) async fn store(
        &self,
        copy: &str,
        index: &Index,
        contents: &Contents,
        sent: &[File],
    ) -> anyhow::Result<Stored> {
        let name = self.index_name(copy);
        let sealed = self.keys.seal(&name, serde_json::to_vec(index)?)?;
        ensure!(sealed.len() <= MAX_SIZE, "the list of {} files exceeds {MAX_SIZE} bytes", index.files.len());
        self.storage.write(&name, sealed).await?;
        let listed = async {
            self.await_collections(copy, &index.server).await?;
            self.present().await
        };
        let listed = listed.await.inspect_err(|error| tracing::info!(%error, "failed to list the backed-up files"));
        let mut stored = Stored { failures: Vec::new(), is_blind: listed.is_err() };
        let mut present = listed.unwrap_or_else(|_| {
            let pieces = sent.iter().flat_map(|file| file.parts.iter().flat_map(move |part| self.pieces(file, part)));
            pieces.map(|(name, size)| (name, size + OVERHEAD)).collect()
        });
        let mut failed_requests = 0;
        // Servers on one schedule share the work: each takes the images in another order, and skips what has arrived meanwhile.
        let (mut images, others): (Vec<&File>, Vec<&File>) = index.files.iter().partition(|it| it.kind.is_addressed());
        images.shuffle(&mut rand::rng());
        for file in others.into_iter().chain(images) {
            let mut offset = 0;
            for part in &file.parts {
                let may_list = !stored.is_blind && failed_requests < MAX_FAILURES;
                if may_list && part.size >= PIECE && !self.has(&present, file, part) {
                    present.extend(self.listed(&self.piece_prefix(file, part)).await.unwrap_or_default());
                }
                let result = if self.has_intact(&present, file, part) {
                    Ok(())
                } else if failed_requests == MAX_FAILURES {
                    Err(SendError::Skipped)
                } else {
                    self.send(file, part, offset, contents, &mut present).await
                };
                if let Err(error) = result {
                    failed_requests += usize::from(matches!(error, SendError::Storage(_)));
                    stored.failures.push((file.clone(), error.to_string()));
                    break;
                }
                offset += part.size;
            }
        }
        // Another node may have provided the same content.
        stored.failures.retain(|(file, _)| !file.parts.iter().all(|part| self.has_intact(&present, file, part)));
        Ok(stored)
    }

    async fn send(
        &self,
        file: &File,
        part: &Part,
        offset: u64,
        contents: &Contents,
        present: &mut Present,
    ) -> Result<(), SendError> {
        // The checksum of the content up to the end of each piece.
        let mut checksums = vec![part.checksum.clone()];
        if part.size > PIECE {
            let mut source = Reader::new(contents.open(file, offset, part.size).await?);
            checksums.clear();
            for (_, size) in self.pieces(file, part) {
                source.read_exactly(size).await?;
                checksums.push(self.keys.checksum(file.kind, source.hash.clone().finish().as_ref()));
            }
            self.verify(file, &part.checksum, &source.hash)?;
        }
        let mut source = Reader::new(contents.open(file, offset, part.size).await?);
        for ((name, size), checksum) in self.pieces(file, part).zip(checksums) {
            let (plain, keys, owned) = (source.read_exactly(size).await?, self.keys.clone(), name.clone());
            self.verify(file, &checksum, &source.hash)?;
            let sealed = coracle_tasks::spawn_blocking(move || keys.seal(&owned, plain)).await;
            let sealed = sealed.map_err(io::Error::other)?.map_err(io::Error::other)?;
            self.storage.write(&name, sealed).await.map_err(SendError::Storage)?;
            self.note_damage(&name, false);
            present.insert(name, size + OVERHEAD);
        }
        Ok(())
    }

    fn verify(&self, file: &File, checksum: &str, hash: &digest::Context) -> io::Result<()> {
        if self.keys.checksum(file.kind, hash.clone().finish().as_ref()) == checksum {
            return Ok(());
        }
        Err(io::Error::new(ErrorKind::InvalidData, "its content does not match its checksum"))
    }

    /// The end of each part is withheld until the part has been verified.
    pub(super) fn read(&self, file: &File) -> Stream {
        let (this, file) = (self.clone(), Arc::new(file.clone()));
        stream::iter(file.parts.clone()).flat_map(move |part| this.read_part(file.clone(), part)).boxed()
    }

    pub(super) fn read_part(&self, file: Arc<File>, part: Part) -> Stream {
        let pieces = self.pieces(&file, &part).peekable();
        let state = (self.clone(), file, part, pieces, Box::new(digest::Context::new(&SHA256)));
        let pieces = stream::try_unfold(state, |(this, file, part, mut pieces, mut hash)| async move {
            let Some((name, _)) = pieces.next() else { return Ok(None) };
            let plain = this.open(&name).await.map_err(|error| io::Error::other(format!("{error:#}")))?;
            let missing = || io::Error::new(ErrorKind::NotFound, format!("{} is missing", this.storage.url(&name)));
            let plain = plain.ok_or_else(missing)?;
            hash.update(&plain);
            if pieces.peek().is_none() {
                this.verify(&file, &part.checksum, &hash)?;
            }
            io::Result::Ok(Some((Bytes::from(plain), (this, file, part, pieces, hash))))
        });
        pieces.boxed()
    }

    /// Deletes these pushed files under every key, whichever points list them.
    pub(super) async fn erase(&self, purged: &[String]) -> anyhow::Result<()> {
        if purged.is_empty() {
            return Ok(());
        }
        let files = purged.iter().map(|name| File::pushed(name, 0));
        let contents: HashSet<String> = files.map(|file| self.keys.content(&file, &file.parts[0])).collect();
        for object in self.storage.objects(&self.files_folder()).await? {
            if parse_piece(&object.name).is_some_and(|(_, content)| contents.contains(content)) {
                self.storage.delete(&object.name).await?;
            }
        }
        Ok(())
    }
}

/// The key and the content of a piece.
pub(super) fn parse_piece(name: &str) -> Option<(&str, &str)> {
    let (key, rest) = name.rsplit('/').next()?.split_once('.')?;
    let (content, number) = rest.split_once('.')?;
    number.parse::<u64>().is_ok().then_some((key, content))
}

/// Cuts a stream into pieces. What follows the last one is not read, since a node is not trusted to end it.
struct Reader {
    stream: Stream,
    rest: Bytes,
    /// It covers the pieces that have been read.
    hash: Box<digest::Context>,
}

impl Reader {
    fn new(stream: Stream) -> Reader {
        Reader { stream, rest: Bytes::new(), hash: Box::new(digest::Context::new(&SHA256)) }
    }

    async fn read_exactly(&mut self, size: u64) -> io::Result<Vec<u8>> {
        let [length, capacity] = [size, size + OVERHEAD].map(|bytes| usize::try_from(bytes).unwrap_or_default());
        let mut piece = Vec::with_capacity(capacity);
        while piece.len() < length {
            if self.rest.is_empty() {
                let next = tokio::time::timeout(IDLE_TIMEOUT, self.stream.try_next()).await??;
                self.rest = next.ok_or(ErrorKind::UnexpectedEof)?;
            }
            piece.extend_from_slice(&self.rest.split_to(self.rest.len().min(length - piece.len())));
        }
        let mut hash = self.hash.clone();
        let hashing = coracle_tasks::spawn_blocking(move || {
            hash.update(&piece);
            (hash, piece)
        });
        (self.hash, piece) = hashing.await.map_err(io::Error::other)?;
        Ok(piece)
    }
}
