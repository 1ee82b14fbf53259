//! Control groups, in whichever of the three set-ups the machine has: version 1, hybrid (version 1 with an empty
//! unified hierarchy) or version 2. Paths are relative to the controllers' roots: `coracle-<id>/kubepods/…`.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | finding the hierarchies; creating, emptying and removing cgroups |
//! | `delegation` | version 2: enabling controllers, also in a container's cgroup namespace |
//! | `limits` | limits as files; which ones the kernel cannot enforce |
//! | [`metrics`] | how long changes take |
//! | [`slices`] | pods as slices of systemd, for a CRI runtime |
//! | `systemd` | properties of units, whose files only systemd writes |
//! | `usage` | statistics |
//! | [`weight`] | CPU shares as weights of version 2 |

mod delegation;
mod limits;
pub mod metrics;
pub mod slices;
pub(crate) mod systemd;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::expect_used, reason = "for tests")]
pub mod testing;
mod usage;
pub mod weight;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_apimachinery::ordering::Gather;

pub(super) use delegation::LEAF;
use delegation::hand_down;

/// How the machine has its cgroups mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hierarchy {
    /// Controller to mount point; controllers mounted together share one.
    V1(BTreeMap<String, PathBuf>),
    V2(PathBuf),
}

/// Controllers of version 1 that a container joins: those that libcontainer knows.
const V1_CONTROLLERS: [&str; 12] = [
    "cpu",
    "cpuacct",
    "cpuset",
    "devices",
    "hugetlb",
    "memory",
    "pids",
    "perf_event",
    "blkio",
    "net_prio",
    "net_cls",
    "freezer",
];

impl Hierarchy {
    /// Checks this machine's mounts.
    pub fn detect() -> io::Result<Self> {
        Self::parse(&fs::read_to_string("/proc/self/mountinfo")?)
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no cgroups are mounted"))
    }

    fn parse(mountinfo: &str) -> Option<Self> {
        let mut controllers = BTreeMap::new();
        let mut unified = None;
        for line in mountinfo.lines() {
            let Some((left, right)) = line.split_once(" - ") else { continue };
            let Some(path) = left.split(' ').nth(4) else { continue };
            let mut right = right.split(' ');
            match (right.next(), right.nth(1)) {
                (Some("cgroup"), Some(options)) => {
                    for option in options.split(',').filter(|option| V1_CONTROLLERS.contains(option)) {
                        controllers.entry(option.to_owned()).or_insert_with(|| PathBuf::from(path));
                    }
                }
                (Some("cgroup2"), _) => unified = unified.or_else(|| Some(PathBuf::from(path))),
                _ => {}
            }
        }
        if controllers.is_empty() { unified.map(Hierarchy::V2) } else { Some(Hierarchy::V1(controllers)) }
    }

    pub fn is_v2(&self) -> bool {
        matches!(self, Hierarchy::V2(_))
    }

    /// The folders of one cgroup, one per hierarchy.
    pub(crate) fn folders(&self, path: &str) -> Vec<PathBuf> {
        match self {
            Hierarchy::V1(controllers) => {
                let mounts: BTreeSet<&PathBuf> = controllers.values().gather();
                mounts.into_iter().map(|mount| mount.join(path)).collect()
            }
            Hierarchy::V2(root) => vec![root.join(path)],
        }
    }

    /// The folder of one cgroup in the hierarchy of a controller.
    pub(crate) fn folder(&self, controller: &str, path: &str) -> Option<PathBuf> {
        match self {
            Hierarchy::V1(controllers) => controllers.get(controller).map(|mount| mount.join(path)),
            Hierarchy::V2(root) => Some(root.join(path)),
        }
    }

    /// Files through which a process joins the cgroup.
    pub fn procs(&self, path: &str) -> Vec<PathBuf> {
        self.folders(path).into_iter().map(|folder| folder.join("cgroup.procs")).collect()
    }

    /// Makes a cgroup with all above it. `inner` hands the controllers down to children (version 2: such a group holds
    /// no processes itself).
    pub fn create(&self, path: &str, inner: bool) -> io::Result<()> {
        let _timer = metrics::time("create");
        match self {
            Hierarchy::V1(controllers) => {
                let cpuset = controllers.get("cpuset");
                for mount in controllers.values().gather::<BTreeSet<_>>() {
                    // Usually all above it exist.
                    if Some(mount) != cpuset && make(&mount.join(path)).is_ok() {
                        continue;
                    }
                    let mut folder = mount.clone();
                    for part in Path::new(path) {
                        let above = folder.clone();
                        folder.push(part);
                        make(&folder)?;
                        if Some(mount) == cpuset {
                            inherit_cpuset(&above, &folder)?;
                        }
                    }
                }
            }
            Hierarchy::V2(root) => {
                let mut folder = root.clone();
                let parts: Vec<_> = Path::new(path).iter().collect();
                for (depth, part) in parts.iter().enumerate() {
                    if depth == 0 {
                        hand_down(&folder);
                    }
                    folder.push(part);
                    make(&folder)?;
                    if inner || depth + 1 < parts.len() {
                        hand_down(&folder);
                    }
                }
            }
        }
        Ok(())
    }

    /// Whether any hierarchy has the cgroup.
    pub fn exists(&self, path: &str) -> bool {
        self.folders(path).iter().any(|folder| folder.is_dir())
    }

    /// Whether the cgroup has this file of a controller.
    fn has_file(&self, controller: &str, path: &str, file: &str) -> bool {
        self.folder(controller, path).is_some_and(|folder| folder.join(file).exists())
    }

    /// Every process in the cgroup and below it.
    pub fn pids(&self, path: &str) -> BTreeSet<i32> {
        let mut found = BTreeSet::new();
        for folder in self.folders(path) {
            collect_pids(&folder, &mut found);
        }
        found
    }

    /// Kills everything in the cgroup and below, and waits until it is empty or `timeout` is over.
    pub fn kill(&self, path: &str, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        if let Hierarchy::V2(root) = self {
            // One stroke where the kernel has it (5.14).
            let _ = fs::write(root.join(path).join("cgroup.kill"), "1");
        }
        let mut pause = Duration::from_millis(1);
        loop {
            let pids = self.pids(path);
            if pids.is_empty() {
                return true;
            }
            for pid in pids {
                let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
            }
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(pause);
            pause = (pause * 2).min(Duration::from_millis(50));
        }
    }

    /// Removes the cgroup and those below it. Busy ones stay and are reported.
    pub fn remove(&self, path: &str) -> io::Result<()> {
        let _timer = metrics::time("destroy");
        let mut result = Ok(());
        for folder in self.folders(path) {
            result = result.and(remove_tree(&folder));
        }
        result
    }

    /// How often the kernel killed a process in this cgroup because its memory limit was reached.
    pub fn oom_kills(&self, path: &str) -> u64 {
        let Some(folder) = self.folder("memory", path) else { return 0 };
        let file = if self.is_v2() { "memory.events" } else { "memory.oom_control" };
        fields(&folder.join(file)).get("oom_kill").copied().unwrap_or(0)
    }

    /// Gives a container its devices: lines for `devices.allow`, or all of them.
    pub fn allow_devices(&self, path: &str, rules: &[String], all: bool) -> io::Result<()> {
        let controllers = match self {
            Hierarchy::V1(controllers) => controllers,
            Hierarchy::V2(_) if all => return Ok(()),
            Hierarchy::V2(root) => return super::devices::attach(&root.join(path), rules),
        };
        let Some(folder) = controllers.get("devices").map(|mount| mount.join(path)) else { return Ok(()) };
        if all {
            return fs::write(folder.join("devices.allow"), "a");
        }
        fs::write(folder.join("devices.deny"), "a")?;
        rules.iter().try_for_each(|rule| fs::write(folder.join("devices.allow"), rule))
    }
}

/// Removes a cgroup from every mounted hierarchy: other runtimes also create it in those that [`Hierarchy`] leaves out, such as
/// `name=systemd`. Busy ones stay.
pub fn remove_everywhere(path: &str) {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    for line in mounts.lines().filter(|_| !path.is_empty()) {
        if let [_, mount, "cgroup" | "cgroup2", ..] = line.split(' ').collect::<Vec<_>>()[..] {
            let _ = remove_tree(&Path::new(mount).join(path));
        }
    }
}

/// Writes a file that exists. cgroupfs reports an attempt to create one as a lack of permission, not as a missing file.
pub(crate) fn write_file(file: &Path, value: &str) -> io::Result<()> {
    fs::OpenOptions::new().write(true).truncate(true).open(file)?.write_all(value.as_bytes())
}

fn make(folder: &Path) -> io::Result<()> {
    match fs::create_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other.map_err(|error| io::Error::new(error.kind(), format!("create {}: {error}", folder.display()))),
    }
}

/// A new cpuset of version 1 is empty and takes no process: it starts as its parent is.
fn inherit_cpuset(above: &Path, folder: &Path) -> io::Result<()> {
    for file in ["cpuset.cpus", "cpuset.mems"] {
        if fs::read_to_string(folder.join(file))?.trim().is_empty() {
            fs::write(folder.join(file), fs::read_to_string(above.join(file))?.trim())?;
        }
    }
    Ok(())
}

fn collect_pids(folder: &Path, found: &mut BTreeSet<i32>) {
    let text = fs::read_to_string(folder.join("cgroup.procs")).unwrap_or_default();
    found.extend(text.lines().filter_map(|line| line.parse::<i32>().ok()).filter(|pid| *pid > 0));
    for inner in subfolders(folder) {
        collect_pids(&inner, found);
    }
}

fn remove_tree(folder: &Path) -> io::Result<()> {
    // Most have no children, and listing a cgroup's files costs more than removing it.
    if fs::remove_dir(folder).is_ok() {
        return Ok(());
    }
    let mut result = Ok(());
    for inner in subfolders(folder) {
        result = result.and(remove_tree(&inner));
    }
    // A cgroup stays busy for a moment after its last process was reaped.
    for pause in [0, 1, 5, 20, 50] {
        std::thread::sleep(Duration::from_millis(pause));
        match fs::remove_dir(folder) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => return result,
            other => return result.and(other),
        }
    }
    result.and(Err(io::Error::from_raw_os_error(libc::EBUSY)))
}

pub(crate) fn subfolders(folder: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
}

pub(crate) fn number(file: &Path) -> io::Result<u64> {
    fs::read_to_string(file)?.trim().parse().map_err(|_| io::ErrorKind::InvalidData.into())
}

fn fields(file: &Path) -> BTreeMap<String, u64> {
    let text = fs::read_to_string(file).unwrap_or_default();
    text.lines()
        .filter_map(|line| line.split_once(' '))
        .filter_map(|(name, value)| Some((name.to_owned(), value.trim().parse().ok()?)))
        .gather()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_three_setups_are_recognised() {
        let v1 = "1 0 0:1 / /sys/fs/cgroup/cpu rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n\
                  2 0 0:2 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
                  3 0 0:3 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,name=systemd\n";
        let Some(Hierarchy::V1(controllers)) = Hierarchy::parse(v1) else { panic!("{v1}") };
        assert_eq!(controllers.keys().collect::<Vec<_>>(), ["cpu", "cpuacct", "memory"]);
        let unified = "4 0 0:4 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
        assert!(matches!(Hierarchy::parse(&format!("{unified}{v1}")), Some(Hierarchy::V1(_))));
        assert_eq!(
            Hierarchy::parse("4 0 0:4 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw"),
            Some(Hierarchy::V2("/sys/fs/cgroup".into()))
        );
        assert_eq!(Hierarchy::parse("5 0 0:5 / / rw - ext4 /dev/vda rw"), None);
    }
}
