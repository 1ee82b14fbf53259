//! The images folder and its subfolders: archives put there are imported, and what lists (`*.txt`, as k3s has them) name is
//! pulled, at start and while the agent runs.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::ordering::{Gather, Order};
use coracle_common::findings::{Code, Finding, Findings};
use coracle_image_format::{ImageError, ImageResult};
use coracle_schema::text;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::io::unix::AsyncFd;
use tokio_util::sync::CancellationToken;

use super::{ImageStore, Progress, PullPolicy, Puller, Requester};

/// A file is left alone until it has not been touched for this long, unless its writer closed it.
const SETTLED: Duration = Duration::from_secs(2);

/// When images of a list that could not be pulled are tried again.
const LIST_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Levels of subfolders that are searched.
const MAX_DEPTH: usize = 8;
/// In subfolders only files with these endings count, which are k3s's. In the images folder itself every file does.
const ENDINGS: [&str; 9] = [".txt", ".tar", ".tar.gz", ".tgz", ".tar.zst", ".tzst", ".tar.bz2", ".tbz", ".tar.lz4"];
const EVENTS: AddWatchFlags = AddWatchFlags::IN_CLOSE_WRITE
    .union(AddWatchFlags::IN_MOVED_TO)
    .union(AddWatchFlags::IN_CREATE)
    .union(AddWatchFlags::IN_DELETE)
    .union(AddWatchFlags::IN_MOVED_FROM);

/// Inode, size and times of a file: what shows that it was imported already.
type Mark = (u64, u64, i64, i64);

/// Watches `folder` (made when missing) and imports what appears in it until `shutdown`.
pub async fn watch_folder(
    puller: Arc<Puller>,
    folder: PathBuf,
    marks: PathBuf,
    findings: Findings,
    shutdown: CancellationToken,
) -> ImageResult<()> {
    let failed = |what: &'static str| move |source| ImageError::Io { what: what.to_owned(), source };
    fs::create_dir_all(&folder).map_err(failed("create the images directory"))?;
    let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)
        .map_err(|errno| failed("watch the images directory")(errno.into()))?;
    // Watched before the first scan, so that nothing falls between.
    inotify.add_watch(&folder, EVENTS).map_err(|errno| failed("watch the images directory")(errno.into()))?;
    let events = inotify.as_fd().try_clone_to_owned().map_err(failed("watch the images directory"))?;
    // SAFETY: an owned descriptor stays open and the same one as long as it is registered.
    let events = unsafe { AsyncFd::register(events) }
        .map_err(|error| failed("watch the images directory")(std::io::Error::other(error.to_string())))?;
    let mut known: BTreeMap<String, Mark> =
        fs::read(&marks).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
    let (mut first, mut damaged) = (true, BTreeMap::new());
    loop {
        for subfolder in folders(&folder).iter().skip(1) {
            if let Err(error) = inotify.add_watch(subfolder, EVENTS) {
                tracing::warn!(folder = %subfolder.display(), %error, "failed to watch a subdirectory of the images directory");
            }
        }
        let import = import_new(&puller, &folder, &mut known, &mut damaged, first);
        let Some(again) = shutdown.run_until_cancelled(import).await else { return Ok(()) };
        first = false;
        let causes: Vec<_> = damaged.iter().map(|(name, error)| format!("{name}: {error}")).collect();
        let what = format!("archives in {} cannot be imported: {}", folder.display(), causes.join("; "));
        findings
            .set(Code::ImageImportFailed, (!causes.is_empty()).then(|| Finding::new(what, "replace or remove them")));
        // The next start tries damaged archives again, and so reports them again.
        let imported: BTreeMap<_, _> = known.iter().filter(|(name, _)| !damaged.contains_key(*name)).gather();
        if let Ok(text) = serde_json::to_vec(&imported) {
            let _ = fs::write(&marks, text);
        }
        // Files found half-written at the start have no writer that would cause an event: poll again.
        let mut pause = again.unwrap_or(Duration::from_secs(86_400));
        loop {
            tokio::select! {
                () = shutdown.cancelled() => return Ok(()),
                () = tokio::time::sleep(pause) => break,
                ready = events.readable() => {
                    let mut ready = ready.map_err(failed("watch the images directory"))?;
                    ready.clear_ready();
                    if complete(&inotify) {
                        break;
                    }
                    // A new name may be a link to a whole archive, which nobody will write and close.
                    pause = pause.min(SETTLED);
                }
            }
        }
    }
}

/// Takes the events; true when one of them reports that a file is whole.
fn complete(inotify: &Inotify) -> bool {
    let mut whole = false;
    while let Ok(events) = inotify.read_events() {
        if events.is_empty() {
            break;
        }
        whole |= events.iter().any(|event| !event.mask.contains(AddWatchFlags::IN_CREATE));
    }
    whole
}

/// The images folder and its subfolders, without hidden ones. Links to folders are not followed.
fn folders(root: &Path) -> Vec<PathBuf> {
    let (mut folders, mut searched) = (vec![root.to_owned()], 0);
    for _ in 0..MAX_DEPTH {
        let entries = folders[searched..].iter().flat_map(fs::read_dir).flatten().flatten();
        let inner: Vec<PathBuf> = entries
            .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()) && !is_hidden(entry))
            .map(|entry| entry.path())
            .collect();
        searched = folders.len();
        folders.extend(inner);
    }
    folders
}

fn is_hidden(entry: &fs::DirEntry) -> bool {
    entry.file_name().as_encoded_bytes().starts_with(b".")
}

/// Brings what is new into the store, archives before lists. Says when to check again at what could not be done yet.
pub(crate) async fn import_new(
    puller: &Puller,
    folder: &Path,
    known: &mut BTreeMap<String, Mark>,
    damaged: &mut BTreeMap<String, String>,
    first: bool,
) -> Option<Duration> {
    let mut files: Vec<(bool, String, PathBuf, fs::Metadata)> = Vec::new();
    for entry in folders(folder).iter().flat_map(fs::read_dir).flatten().flatten() {
        let path = entry.path();
        let name = path.strip_prefix(folder).unwrap_or(&path).to_string_lossy().into_owned();
        let Ok(data) = fs::metadata(&path) else { continue };
        let lower_case = name.to_ascii_lowercase();
        let ends_with = |endings: &[&str]| endings.iter().any(|end| lower_case.ends_with(end));
        let counts = if name.contains('/') { ends_with(&ENDINGS) } else { !ends_with(&[".part", ".tmp"]) };
        if data.is_file() && counts && !is_hidden(&entry) {
            files.push((ends_with(&[".txt"]), name, path, data));
        }
    }
    files.order_by(|(list, name, ..), (other_list, other, ..)| (list, name).cmp(&(other_list, other)));
    let (mut again, mut seen) = (None, BTreeMap::new());
    for (list, name, path, data) in files {
        let mark = (data.ino(), data.size(), data.mtime(), data.mtime_nsec());
        let fresh = data.modified().ok().and_then(|time| time.elapsed().ok()).is_some_and(|age| age < SETTLED);
        let retry = if known.get(&name) == Some(&mark) {
            None
        } else if list {
            pull_list(puller, &path).await
        } else {
            damaged.remove(&name);
            import(puller.store().clone(), &path, fresh, first).await.unwrap_or_else(|cause| {
                damaged.insert(name.clone(), cause);
                None
            })
        };
        match retry {
            None => {
                seen.insert(name, mark);
            }
            Some(retry) => again = Some(again.map_or(retry, |other: Duration| other.min(retry))),
        }
    }
    damaged.retain(|name, _| seen.contains_key(name));
    *known = seen;
    again
}

/// Imports an archive. Says when to try again if it may still be growing.
async fn import(store: Arc<ImageStore>, path: &Path, fresh: bool, first: bool) -> Result<Option<Duration>, String> {
    let archive = path.to_owned();
    match coracle_tasks::spawn_blocking(move || store.preload(&archive)).await {
        Ok(Ok(imported)) => {
            for warning in imported.warnings {
                tracing::warn!(archive = %path.display(), warning, "archive imported with a warning");
            }
            tracing::info!(archive = %path.display(), images = ?imported.names, "images imported");
            Ok(None)
        }
        // Perhaps its writer is not done; the close of the file or the next scan decides.
        Ok(Err(error)) if fresh && (first || matches!(error, ImageError::Damaged { .. } | ImageError::Io { .. })) => {
            tracing::debug!(archive = %path.display(), %error, "archive is not complete yet");
            Ok(Some(SETTLED))
        }
        Ok(Err(error)) => {
            tracing::warn!(archive = %path.display(), %error, "archive cannot be imported");
            Err(error.to_string())
        }
        Err(error) => {
            tracing::error!(archive = %path.display(), %error, "import panicked");
            Err(error.to_string())
        }
    }
}

/// Pulls what a list names, one image a line. Says when to try again if something could not be had.
async fn pull_list(puller: &Puller, path: &Path) -> Option<Duration> {
    let list =
        text::read_lossy(path).inspect_err(|error| tracing::warn!(%error, "failed to read the image list")).ok()?;
    let mut retry = None;
    for (_, line) in text::lines(&list) {
        // No name of an image has a `#`.
        let image = line.split('#').next().unwrap_or_default().trim_end();
        match puller.pull(image, Requester::List(path), &Progress::default()).await {
            Ok(_) => tracing::info!(list = %path.display(), image, "image pulled"),
            // Without a network a list may name what an archive has brought.
            Err(error) if keep_present(puller, image, path).await => {
                tracing::info!(list = %path.display(), %error, "failed to pull an image; keeping the local copy");
            }
            Err(error) => {
                tracing::warn!(list = %path.display(), %error, "failed to pull a listed image");
                if !matches!(error, ImageError::InvalidName { .. }) {
                    retry = Some(LIST_RETRY_DELAY);
                }
            }
        }
    }
    retry
}

/// Keeps an image for a list if it is in the store already and every pod may use it.
async fn keep_present(puller: &Puller, image: &str, list: &Path) -> bool {
    let (image, list) = (image.to_owned(), list.to_owned());
    let keep = move |store: &ImageStore| match store.resolve(&image, PullPolicy::Never, &[])? {
        Some(present) => store.change(|index| {
            let stored = index.images.get_mut(&present.id);
            Ok(stored.map(|stored| stored.keeper.get_or_insert(list)).is_some())
        }),
        None => Ok(false),
    };
    super::blocking(puller.store(), keep).await.unwrap_or(false)
}
