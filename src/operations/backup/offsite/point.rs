//! Reading recovery points: checking one, unpacking it, and fetching single files for a running server.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use coracle_apimachinery::ordering::Order;
use coracle_common::partial_file::PartialFile;
use futures::{StreamExt, TryStreamExt};
use jiff::Timestamp;

use super::Offsite;
use super::collection::Companion;
use super::files::{Files, Stream};
use super::index::{File, Index, Kind, Total};
use super::name::CopyName;
use super::seal::SealError;
use super::storage::Storage;
use crate::snapshots::make_dir;

/// The newest indexes that [`Offsite::node_files`] reads.
const MAX_INDEXES: usize = 20;

/// The files that belong to a snapshot.
pub struct Point {
    /// What it holds.
    pub index: Index,
    pub(super) files: Files,
}

/// The result of [`Point::check`].
#[derive(Debug, Default)]
pub struct Checked {
    /// The files of the point.
    pub files: usize,
    /// How much of them was read.
    pub read_bytes: u64,
    /// One for each file that is missing or damaged.
    pub faults: Vec<String>,
}

/// The result of [`Point::unpack`].
#[derive(Debug, Default)]
pub struct Unpacked {
    /// The new files.
    pub written: Vec<PathBuf>,
    /// Files that existed and were left alone.
    pub kept: Vec<PathBuf>,
    /// One for each file that could not be written.
    pub failures: Vec<String>,
}

impl Point {
    /// Checks that every file is there with its size, and reads one of `shares`. Successive rounds read successive shares.
    ///
    /// # Errors
    /// The destination cannot be listed.
    pub async fn check(&self, round: u64, shares: u64) -> anyhow::Result<Checked> {
        let (present, mut checked) = (self.files.present().await?, Checked::default());
        for file in &self.index.files {
            checked.files += 1;
            if !self.files.has_all(&present, file) {
                checked.faults.push(format!("{}: it is missing or truncated", file.name));
                continue;
            }
            let shared = Arc::new(file.clone());
            for part in &file.parts {
                // The share depends on the content, so that it is the same in every point.
                let number = u64::from_str_radix(&self.files.keys.content(file, part)[..8], 16)?;
                if number % shares.max(1) != round % shares.max(1) {
                    continue;
                }
                let pieces = self.files.read_part(shared.clone(), part.clone());
                if let Err(error) = pieces.try_for_each(|_| std::future::ready(Ok(()))).await {
                    checked.faults.push(format!("{}: {error}", file.name));
                    break;
                }
                checked.read_bytes += part.size;
            }
        }
        Ok(checked)
    }

    /// A sentence for each kind of which the destination lacks files. The index was written before their upload failed.
    ///
    /// # Errors
    /// The destination cannot be listed.
    pub async fn gaps(&self) -> anyhow::Result<Vec<String>> {
        let present = self.files.present().await?;
        let mut missing = Index { files: self.index.files.clone(), ..Index::default() };
        missing.files.retain(|file| !self.files.has_all(&present, file));
        let explain = |(kind, total): (Kind, Total)| format!("{} of the files of {}", total.files, kind.title());
        Ok(missing.totals().into_iter().map(explain).collect())
    }

    /// Replaces what belongs to the point's server by the settings, manifests and audit log of the point nearest in time that
    /// `is_wanted` accepts. Returns the time of that point, if there is one.
    ///
    /// # Errors
    /// The destination cannot be listed, or an index cannot be read.
    pub async fn change_server(&mut self, is_wanted: impl Fn(&Index) -> bool) -> anyhow::Result<Option<Timestamp>> {
        let (objects, key) = (self.files.companions().await?, Some(self.files.keys.id.as_str()));
        let indexes = objects.iter().filter_map(|name| Companion::parse(name)).filter(|it| it.key == key);
        let mut copies: Vec<&str> = indexes.map(|it| it.copy).collect();
        let created = |copy: &str| CopyName::parse(copy).map_or(Timestamp::MAX, |name| name.created);
        let distance = |copy: &str| created(copy).duration_since(self.index.created).abs();
        copies.order_by(|a, b| distance(a).cmp(&distance(b)));
        for copy in copies {
            let Some(other) = self.files.intact_index(copy).await?.filter(&is_wanted) else { continue };
            self.index.files.retain(|file| file.kind.is_addressed());
            self.index.files.extend(other.files.into_iter().filter(|file| !file.kind.is_addressed()));
            (self.index.server, self.index.settings, self.index.omitted) =
                (other.server, other.settings, other.omitted);
            return Ok(Some(other.created));
        }
        Ok(None)
    }

    /// Writes the files of a kind below `root`, except those that exist. It can be repeated after an interruption.
    pub async fn unpack(&self, kind: Kind, root: &Path) -> Unpacked {
        let mut unpacked = Unpacked::default();
        for file in self.index.files.iter().filter(|file| file.kind == kind) {
            let name = Path::new(file.name.trim_start_matches('/'));
            let path = root.join(name);
            if name.components().any(|part| part == Component::ParentDir) && kind != Kind::Setting {
                unpacked.failures.push(format!("{}: it lies outside {}", file.name, root.display()));
            } else if path.exists() {
                unpacked.kept.push(path);
            } else {
                match self.save(file, &path).await {
                    Ok(()) => unpacked.written.push(path),
                    Err(error) => unpacked.failures.push(format!("{error:#}")),
                }
            }
        }
        unpacked
    }

    /// Creates or replaces a file, which only its owner may read, in one step.
    ///
    /// # Errors
    /// It is missing or damaged at the destination, or cannot be written.
    pub async fn save(&self, file: &File, to: &Path) -> anyhow::Result<()> {
        let dir = to.parent().unwrap_or(to);
        // A repetition reuses the name, and nothing takes a hidden file for a manifest or an image.
        let unfinished = dir.join(".restoring");
        let write = async {
            make_dir(dir)?;
            let _grant = coracle_common::room::grant(&unfinished, file.size()).await?;
            let (mut partial, mut pieces) =
                (PartialFile::create_async(&unfinished, None).await?.without_hash(), self.files.read(file));
            while let Some(piece) = pieces.try_next().await? {
                partial = partial.append_async(piece).await?;
            }
            ensure!(partial.length() == file.size(), "it is truncated");
            let (sha256, to) = (partial.sha256(), to.to_owned());
            let finish = move || partial.finish(&sha256, &to, |from, to| std::fs::rename(from, to));
            anyhow::Ok(coracle_tasks::spawn_blocking(finish).await??)
        };
        let written = Box::pin(write).await.inspect_err(|_| drop(std::fs::remove_file(&unfinished)));
        written.with_context(|| format!("restore {}", to.display()))
    }
}

impl Files {
    /// A damaged index counts as none, so that it does not hide those of other points.
    async fn intact_index(&self, copy: &str) -> anyhow::Result<Option<Index>> {
        match self.read_index(copy).await {
            Err(error) if error.is::<SealError>() => {
                tracing::warn!(error = format!("{error:#}"), "skipping the damaged index of a recovery point");
                Ok(None)
            }
            read => read,
        }
    }

    /// The objects that belong to copies, newest first. The index of a running or failed upload may list files that do not exist.
    async fn companions(&self) -> anyhow::Result<Vec<String>> {
        let mut objects = self.storage.objects(&self.points_folder()).await?;
        objects.order_by(|a, b| b.stored.cmp(&a.stored));
        let copies: HashSet<String> = self.storage.objects("").await?.into_iter().map(|object| object.name).collect();
        objects.retain(|object| Companion::parse(&object.name).is_some_and(|it| copies.contains(it.copy)));
        Ok(objects.into_iter().map(|object| object.name).collect())
    }
}

impl Offsite {
    /// The files of nodes in the cluster's latest points, newest first. A name is repeated only with another note.
    ///
    /// # Errors
    /// The settings are invalid, or a request fails.
    pub async fn node_files(&self) -> anyhow::Result<Vec<File>> {
        let files = self.files(self.storage()?)?;
        let (objects, readers) = (files.companions().await?, self.under_current_keys(&files.storage)?);
        let reader = |key: Option<&str>| readers.iter().find(|it| key == Some(it.keys.id.as_str()));
        let indexes = objects.iter().filter_map(|name| Companion::parse(name)).filter(|it| reader(it.key).is_some());
        let (present, former): (Vec<_>, Vec<_>) = indexes.partition(|it| it.key == Some(files.keys.id.as_str()));
        let (mut names, mut found) = (HashSet::new(), Vec::new());
        for group in [present, former] {
            for companion in group.into_iter().take(MAX_INDEXES) {
                let Some(reader) = reader(companion.key) else { continue };
                let listed = reader.intact_index(companion.copy).await?.unwrap_or_default().files;
                let is_new = |it: &File| it.kind == Kind::Node && names.insert((it.name.clone(), it.note.clone()));
                found.extend(listed.into_iter().filter(is_new));
            }
            // A server without a majority cannot record that its point supersedes the former keys.
            if !found.is_empty() {
                break;
            }
        }
        Ok(found)
    }

    /// The verified content of a file at the destination. A file that it lacks fails with [`ErrorKind::NotFound`].
    ///
    /// # Errors
    /// The settings are invalid.
    pub async fn read(&self, file: &File) -> anyhow::Result<Stream> {
        self.read_at(self.storage()?, file).await
    }

    /// The same, unless the destination lacks the file or cannot be read.
    pub async fn read_if_present(&self, file: &File) -> Option<Stream> {
        begin(self.read(file).await.ok()?).await.ok()
    }

    /// After a CA rotation, a file may be whole under any one of the keys.
    async fn read_at(&self, storage: Arc<dyn Storage>, file: &File) -> anyhow::Result<Stream> {
        let readers = self.under_every_key(&storage)?;
        if readers.len() > 1 {
            for reader in &readers {
                if reader.holds(file).await.unwrap_or(false) {
                    return Ok(reader.read(file));
                }
            }
        }
        Ok(self.files(storage)?.read(file))
    }

    /// A file of the registry, from the directory of the snapshots or else from the destination.
    ///
    /// # Errors
    /// Neither has it, and one could not be read.
    pub async fn pushed_file(&self, name: &str, size: u64) -> anyhow::Result<Option<Stream>> {
        let mut outcome = Ok(None);
        for storage in self.places() {
            match begin(self.read_at(storage?, &File::pushed(name, size)).await?).await {
                Ok(stream) => return Ok(Some(stream)),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => outcome = Err(error.into()),
            }
        }
        outcome
    }
}

/// Reads the first piece, so that a file that is missing fails here.
async fn begin(mut stream: Stream) -> std::io::Result<Stream> {
    let first = stream.try_next().await?;
    Ok(futures::stream::iter(first.map(Ok)).chain(stream).boxed())
}
