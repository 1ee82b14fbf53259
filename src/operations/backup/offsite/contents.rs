//! What a server puts into a recovery point, and where it reads that.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use ring::digest::{SHA256, digest};

use super::files::Stream;
use super::folder::optional;
use super::index::{File, Index, Kind, Part, ServerSettings};
use super::keys::Keys;

/// The folders of manifests and of the files that they refer to, in the data directory.
const MANIFESTS: [&str; 3] = ["server/manifests", "server/static", "agent/pod-manifests"];
/// Files are cut into parts of this size, so that only the end of a log that has grown is sent again.
const PART: u64 = 1 << 20;
/// Levels of folders that are entered. It also ends a loop of links.
const MAX_DEPTH: usize = 16;
const MAX_FILES: usize = 10_000;

/// The files of a server besides its store.
#[derive(Clone, Default)]
pub struct Contents {
    /// Its data directory.
    pub data_dir: PathBuf,
    /// Where it saves snapshots.
    pub snapshot_dir: PathBuf,
    /// What it was started with.
    pub settings: ServerSettings,
    /// The file to which it writes the audit log.
    pub audit_log: Option<PathBuf>,
    /// A witness lists the pushed images, but leaves sending them to the other servers.
    pub is_witness: bool,
    /// Contributes the files of nodes.
    pub source: Option<Arc<dyn Source>>,
}

/// Files that are not on this server.
#[async_trait::async_trait]
pub trait Source: Send + Sync {
    /// The files that belong into the next point. `previous` has those of the last one, for nodes that are away.
    async fn offers(&self, previous: &[File]) -> Offers;

    /// The content of an offered file that the destination lacks. It is verified while it is sent.
    async fn open(&self, file: &File) -> io::Result<Stream>;
}

/// What a [`Source`] has.
#[derive(Debug, Default)]
pub struct Offers {
    /// Each from [`File::of_node`].
    pub files: Vec<File>,
    /// What users call the images that each file belongs to, by the name of the file.
    pub images: BTreeMap<String, Vec<String>>,
    /// What it cannot offer, with the causes.
    pub omitted: Vec<String>,
    /// What may be missing until an upgrade has ended. The point still counts as complete.
    pub advice: Vec<String>,
}

impl Contents {
    /// Lists the settings, the manifests and the audit log, and reads them for their checksums. Blocks.
    pub(super) fn index(&self, keys: &Keys) -> Index {
        let mut index = Index { settings: self.settings.clone(), ..Index::default() };
        let mut paths = BTreeSet::new();
        let mut add = |kind: Kind, root: &Path| {
            let mut found = Vec::new();
            walk(root, MAX_DEPTH, &mut found, &mut index.omitted);
            if kind == Kind::Setting {
                let named: Vec<PathBuf> = found.iter().flat_map(|path| named_in(path)).collect();
                found.extend(named);
            }
            paths.extend(found.into_iter().map(|path| (kind, path)));
        };
        self.settings.files.iter().for_each(|path| add(Kind::Setting, path));
        MANIFESTS.iter().for_each(|folder| add(Kind::Manifest, &self.data_dir.join(folder)));
        self.audit_log.iter().flat_map(|log| rotated(log)).for_each(|path| add(Kind::Audit, &path));
        for (kind, path) in paths {
            let name = path.strip_prefix(self.root(kind)).unwrap_or(&path).to_string_lossy().into_owned();
            match optional(parts(&path, kind, keys)) {
                Ok(parts) => index.files.extend(parts.map(|parts| File { kind, name, note: String::new(), parts })),
                Err(error) => index.omitted.push(format!("{}: {error}", path.display())),
            }
        }
        index
    }

    /// What the names of a kind are relative to.
    fn root(&self, kind: Kind) -> &Path {
        match kind {
            Kind::Manifest | Kind::Pushed => &self.data_dir,
            Kind::Audit => self.audit_log.as_deref().and_then(Path::parent).unwrap_or(Path::new("")),
            Kind::Setting | Kind::Node => Path::new(""),
        }
    }

    /// A range of a file.
    pub(super) async fn open(&self, file: &File, offset: u64, size: u64) -> io::Result<Stream> {
        if let (Kind::Node, Some(source)) = (file.kind, &self.source) {
            return source.open(file).await;
        }
        let (path, is_pushed) = (self.root(file.kind).join(&file.name), file.kind == Kind::Pushed);
        let open = move || if is_pushed { coracle_registry::open_file(&path) } else { fs::File::open(path) };
        let opened = Arc::new(coracle_tasks::spawn_blocking(open).await.map_err(io::Error::other)??);
        let chunks = futures::stream::iter(0..size.div_ceil(PART)).then(move |number| {
            let opened = opened.clone();
            let read = coracle_tasks::spawn_blocking(move || {
                let mut chunk = vec![0; usize::try_from(PART.min(size - number * PART)).unwrap_or_default()];
                opened.read_exact_at(&mut chunk, offset + number * PART).map(|()| Bytes::from(chunk))
            });
            async move { read.await.map_err(io::Error::other)? }
        });
        Ok(chunks.boxed())
    }
}

/// Adds the regular files at or below a path. Links are followed, because a restore needs their content.
fn walk(path: &Path, depth: usize, found: &mut Vec<PathBuf>, omitted: &mut Vec<String>) {
    let mut visit = || {
        let Some(metadata) = optional(fs::metadata(path))? else { return Ok(()) };
        if metadata.is_file() {
            found.push(path.to_owned());
        } else if metadata.is_dir() {
            for entry in fs::read_dir(path)? {
                if depth == 0 || found.len() + omitted.len() >= MAX_FILES {
                    return Err(io::Error::other(format!("there are over {MAX_FILES} files or {MAX_DEPTH} levels")));
                }
                walk(&entry?.path(), depth - 1, found, omitted);
            }
        }
        Ok(())
    };
    if let Err(error) = visit() {
        omitted.push(format!("{}: {error}", path.display()));
    }
}

/// The small files that a document names as `key: /path`, such as the certificates in `registries.yaml` or in a kubeconfig.
fn named_in(document: &Path) -> Vec<PathBuf> {
    let is_small = |path: &Path| fs::metadata(path).is_ok_and(|it| it.is_file() && (1..=PART).contains(&it.len()));
    let text = if is_small(document) { fs::read_to_string(document).unwrap_or_default() } else { String::new() };
    let path = |line: &str| {
        let (key, value) = line.split(" #").next()?.split_once(": ")?;
        let key = key.trim_matches([' ', '-', '"']).to_ascii_lowercase();
        let names_file =
            ["file", "path", "certificate", "authority", "client-key"].iter().any(|end| key.ends_with(end));
        let value = Path::new(value.trim_matches([' ', '"', '\'', ',']));
        // The settings name their own files, and some of their paths are outputs.
        let is_setting =
            key.starts_with('#') || (key.contains('-') && (key.ends_with("file") || key.ends_with("path")));
        (names_file && !is_setting && value.is_absolute() && is_small(value)).then(|| value.to_owned())
    };
    text.lines().filter_map(path).collect()
}

/// A log and its earlier files, whose names continue its stem with a date.
fn rotated(log: &Path) -> Vec<PathBuf> {
    let start = format!("{}-", log.file_stem().unwrap_or_default().to_string_lossy());
    let is_dated = |name: &str| name.get(..10).is_some_and(|date| date.parse::<jiff::civil::Date>().is_ok());
    let entries = log.parent().and_then(|dir| fs::read_dir(dir).ok()).into_iter().flatten().flatten();
    let earlier =
        entries.filter(|entry| entry.file_name().to_string_lossy().strip_prefix(&start).is_some_and(is_dated));
    earlier.map(|entry| entry.path()).chain([log.to_owned()]).collect()
}

fn parts(path: &Path, kind: Kind, keys: &Keys) -> io::Result<Vec<Part>> {
    let file = fs::File::open(path)?;
    let length = file.metadata()?.len();
    let (mut rest, mut parts, mut bytes) = (file.take(length), Vec::new(), Vec::new());
    while rest.by_ref().take(PART).read_to_end(&mut bytes)? > 0 {
        parts.push(Part { checksum: keys.checksum(kind, digest(&SHA256, &bytes).as_ref()), size: bytes.len() as u64 });
        bytes.clear();
    }
    Ok(parts)
}
