//! What fills a disk, for its warning and for the table of `coracle status`. All measuring calls block.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use coracle_common::status::disk::DiskUsage;
use coracle_kubelet::AgentConfig;
use coracle_kubelet::eviction::pod_files::PodFiles;
use coracle_volumes::sizes::{Measured, Sizes, Stored};

use super::walk::{Mounts, Tree, Walk};

/// Entries that the walk of one part visits.
const MAX_ENTRIES: usize = 200_000;
/// The same for the images of a node, of which a few already have that many.
const MAX_IMAGE_ENTRIES: usize = 1_000_000;
/// A warning names this many consumers, and after the first only those with this share of all that is used.
const NAMED_MAX: usize = 5;
const NAMED_PERCENT: u64 = 2;

pub const SNAPSHOTS: &str = "snapshots";
const IMAGES: &str = "images";

/// Where an instance keeps what.
#[derive(Clone)]
pub struct Layout {
    data_dir: PathBuf,
    storage_dir: PathBuf,
    parts: Vec<Part>,
}

/// One kind of data. It does not include the parts that lie within its folders.
#[derive(Clone)]
struct Part {
    /// A noun in the plural.
    name: &'static str,
    folders: Vec<PathBuf>,
    /// What keeps it from growing.
    bound: String,
}

/// The parts and the claims of one file system, with their bytes or inodes.
struct Survey {
    parts: Vec<(Part, u64)>,
    claims: Vec<(Measured, u64)>,
    /// It skips all of the above.
    walk: Walk,
}

impl Layout {
    /// Without the settings of a node, its files belong to no part.
    pub fn new(data_dir: &Path, node: Option<&AgentConfig>) -> Self {
        let storage_dir = node.and_then(|node| node.storage_dir.clone()).unwrap_or_else(|| data_dir.join("storage"));
        let of_server = |folder: &str| vec![data_dir.join("server").join(folder)];
        let layout = Self { data_dir: data_dir.to_owned(), storage_dir, parts: Vec::new() }
            .with("objects", of_server("db"), "compacted above 8 MiB and twice the live size; events expire after 1h")
            .with(SNAPSHOTS, of_server("snapshots"), "the scheduled snapshots, plus manual ones")
            .with("pushed images", of_server("images"), "the quota of each namespace")
            .with("audit logs", of_server("logs"), "the settings of their rotation");
        let Some(node) = node else { return layout };
        let images = format!("unused images are removed when the disk is {}% full", node.images.collection.high);
        let logs = format!("{} files of {} KiB per container", node.logs.max_files, node.logs.max_bytes >> 10);
        let log_folders = BTreeSet::from([node.pod_logs_dir(), node.private_pod_logs_dir()]);
        let deleted = format!("one day, and {} KiB", node.logs.deleted_max_bytes >> 10);
        layout
            .with(IMAGES, vec![node.image_store_dir()], &images)
            .with("pod logs", log_folders.into_iter().collect(), &logs)
            .with("logs of deleted pods", vec![node.agent_dir().join(coracle_kubelet::deleted_pods::FOLDER)], &deleted)
    }

    /// Adds a part, or replaces the one of that name.
    #[must_use]
    pub fn with(mut self, name: &'static str, folders: Vec<PathBuf>, bound: &str) -> Self {
        let part = Part { name, folders, bound: bound.to_owned() };
        match self.parts.iter_mut().find(|known| known.name == name) {
            Some(known) => *known = part,
            None => self.parts.push(part),
        }
        self
    }

    /// The parts that exist, on whichever disk, and the volumes on the disk of the data directory.
    pub fn table(&self) -> Vec<DiskUsage> {
        let Survey { parts, claims, .. } = self.survey(&self.data_dir, false, true, Sizes::global().all());
        let row = |name: &str, used, bound: &str| DiskUsage { name: name.to_owned(), used, bound: bound.to_owned() };
        let volumes = row("volumes", claims.iter().map(|(_, bytes)| bytes).sum(), "their project quotas, if any");
        let rows = parts.iter().map(|(part, used)| row(part.name, *used, &part.bound)).chain([volumes]);
        rows.filter(|row| row.used > 0).collect()
    }

    /// Names the largest consumers of the file system of `folder`, of which `used` bytes or inodes are taken.
    pub(super) fn describe(&self, folder: &Path, counts_inodes: bool, used: u64, volumes: Vec<Measured>) -> String {
        let Survey { parts, claims, mut walk } = self.survey(folder, counts_inodes, false, volumes);
        let amount = |n: u64| if counts_inodes { format!("{n} files") } else { mebibytes(n) };
        let mut named: Vec<_> =
            parts.iter().map(|(part, n)| (*n, format!("{} hold {}", part.name, amount(*n)))).collect();
        let largest = claims.iter().map(|(_, n)| *n).max();
        for (Measured { namespace, claim, requested, path, .. }, n) in claims {
            let requested = requested.filter(|_| !counts_inodes);
            let request = requested.map(|bytes| format!(" (it requests {})", mebibytes(bytes))).unwrap_or_default();
            // The pod that fills a disk is stopped, so its files can be deleted only on the machine.
            let is_suspect = Some(n) == largest || requested.is_some_and(|bytes| n > bytes);
            let place = if is_suspect { format!(" in {}", path.display()) } else { String::new() };
            named.push((n, format!("the claim {namespace}/{claim} holds {}{request}{place}", amount(n))));
        }
        let mut counted: u64 = named.iter().map(|(n, _)| n).sum();

        let folder = folder.canonicalize().unwrap_or_else(|_| folder.to_owned());
        walk.entries_left = MAX_ENTRIES;
        let Tree { total, largest: (size, path) } = walk.visit(&folder, 0);
        counted += total;
        let pod = PodFiles::read(&self.real(&self.data_dir)).owner(&path).map(|pod| format!(" (pod {pod})"));
        named.push((size, format!("{}{} holds {}", path.display(), pod.unwrap_or_default(), amount(size))));

        let others = used.saturating_sub(counted);
        let mut text = format!("other files hold {}", amount(others));
        if named.iter().all(|(n, _)| *n < others) && walk.entries_left > 0 {
            let mounts = Mounts::read();
            match mounts.of(&folder).map(|(root, _)| root).filter(|root| *root != folder) {
                None => text = format!("deleted open files, or files outside this mount, hold {}", amount(others)),
                Some(root) => {
                    walk.skipped.insert(folder);
                    walk.entries_left = MAX_ENTRIES;
                    let (size, path) = walk.visit(root, 0).largest;
                    text = format!("{text}, of which {} in {}", amount(size), path.display());
                }
            }
        }
        named.push((others, text));
        named.sort_by_key(|(n, _)| std::cmp::Reverse(*n));
        let large = named.iter().filter(|(n, _)| *n > used / 100 * NAMED_PERCENT).count();
        named.into_iter().take(large.clamp(1, NAMED_MAX)).map(|(_, text)| text).collect::<Vec<_>>().join("; ")
    }

    /// The path as the mount table spells it, if it lies in the data directory.
    fn real(&self, path: &Path) -> PathBuf {
        match (path.strip_prefix(&self.data_dir), self.data_dir.canonicalize()) {
            (Ok(rest), Ok(root)) => root.join(rest),
            _ => path.to_owned(),
        }
    }

    /// Only volumes that the node has not measured are walked. It has measured none before it starts.
    fn survey(&self, folder: &Path, counts_inodes: bool, has_all_parts: bool, volumes: Vec<Measured>) -> Survey {
        let mounts = Mounts::read();
        let real_folder = folder.canonicalize().unwrap_or_else(|_| folder.to_owned());
        let disk_of = |path: &Path| mounts.of(path).map(|(_, device)| device);
        let is_here = |path: &Path| disk_of(path) == disk_of(&real_folder);
        let device = folder.metadata().ok().map(|data| data.dev());

        let mut claims = Vec::new();
        // A hostPath may contain the whole data directory.
        for volume in volumes.into_iter().filter(|it| it.device == device && !folder.starts_with(&it.path)) {
            let amount = volume.size.map(|size| if counts_inodes { size.inodes } else { size.bytes });
            claims.push((Measured { path: self.real(&volume.path), ..volume }, amount));
        }
        let mut bases: BTreeSet<_> = claims.iter().filter_map(|(it, _)| it.path.parent().map(Path::to_owned)).collect();
        bases.insert(self.real(&self.storage_dir));
        let (mut deleted, mut replaced, mut replicas) = (Vec::new(), Vec::new(), Vec::new());
        let bases = bases.iter().filter(|base| is_here(base) && !base.is_symlink());
        for path in bases.flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path()) {
            match Stored::of(&path).filter(|_| is_here(&path)) {
                Some(Stored::Deleted) => deleted.push(path),
                Some(Stored::Replaced) => replaced.push(path),
                Some(Stored::Replica) => replicas.push(path),
                Some(Stored::Volume { namespace, claim }) if claims.iter().all(|(known, _)| known.path != path) => {
                    claims.push((Measured { path, namespace, claim, ..Measured::default() }, None));
                }
                _ => {}
            }
        }
        let with_volumes = self.clone().with("deleted volumes", deleted, "one day, or `coracle volume purge`");
        let with_volumes = with_volumes.with("replicated volumes", replicas, "the sizes of their claims");
        let mut parts = with_volumes.with("replaced copies", replaced, "`coracle volume release`").parts;
        for part in &mut parts {
            let real = part.folders.iter().map(|path| self.real(path));
            part.folders = real.filter(|path| has_all_parts || is_here(path)).collect();
        }

        let mut walk = Walk { counts_inodes, skipped: mounts.points(), entries_left: MAX_ENTRIES };
        walk.skipped.extend(parts.iter().flat_map(|part| part.folders.clone()));
        walk.skipped.extend(claims.iter().map(|(volume, _)| volume.path.clone()));
        let complete = |(volume, amount): (Measured, Option<u64>)| {
            let amount = amount.unwrap_or_else(|| walk.visit(&volume.path, 0).total);
            (volume, amount)
        };
        let claims = claims.into_iter().map(complete).collect();
        let measure = |part: Part| {
            walk.entries_left = if part.name == IMAGES { MAX_IMAGE_ENTRIES } else { MAX_ENTRIES };
            let total: u64 = part.folders.iter().map(|path| walk.visit(path, 0).total).sum();
            (part, total)
        };
        let parts = parts.into_iter().map(measure).collect();
        Survey { parts, claims, walk }
    }
}

pub(super) fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

#[cfg(test)]
mod tests {
    use coracle_volumes::sizes::Size;

    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn the_largest_consumers_are_named_in_order_and_none_twice() {
        let dir = tempfile::tempdir().unwrap();
        for (path, mebibytes) in [
            ("storage/pvc-1_shop_uploads/file", 1),
            ("storage/pvc-2_shop_unmeasured/file", 6),
            ("storage/.deleted/1/file", 5),
            ("storage/.replaced-1/file", 4),
            ("server/images/file", 3),
            ("server/db/file", 1),
        ] {
            coracle_common::files::write(&dir.path().join(path), &vec![1; mebibytes * MIB - MIB / 2], 0o600).unwrap();
        }
        let uploads = Measured {
            path: dir.path().join("storage/pvc-1_shop_uploads"),
            namespace: "shop".into(),
            claim: "uploads".into(),
            requested: Some(10 << 20),
            device: Some(dir.path().metadata().unwrap().dev()),
            size: Some(Size { bytes: 50 << 20, inodes: 2, growth: 0, at: std::time::Instant::now() }),
            ..Measured::default()
        };
        let elsewhere = Measured { claim: "elsewhere".into(), device: Some(u64::MAX), ..uploads.clone() };
        let expected = format!(
            "the claim shop/uploads holds 50 MiB (it requests 10 MiB) in {}; the claim shop/unmeasured holds 6 MiB; \
            deleted volumes hold 5 MiB; replaced copies hold 4 MiB; pushed images hold 3 MiB",
            uploads.path.canonicalize().unwrap().display()
        );
        let layout = Layout::new(dir.path(), None);
        assert_eq!(layout.describe(dir.path(), false, 68 << 20, vec![uploads, elsewhere]), expected);
        let rows: Vec<_> = layout.table().into_iter().map(|row| row.name).collect();
        assert_eq!(rows, ["objects", "pushed images", "deleted volumes", "replaced copies", "volumes"]);
    }
}
