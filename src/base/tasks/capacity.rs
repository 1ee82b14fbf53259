//! The memory that this process may use: the machine's, or the lowest limit of its cgroup and of that cgroup's ancestors.

use std::path::Path;
use std::sync::OnceLock;

/// In bytes, as of the first call. It is at most the address space of a process.
pub fn memory() -> usize {
    static BYTES: OnceLock<usize> = OnceLock::new();
    let address_space = usize::MAX / 4 * 3;
    *BYTES.get_or_init(|| {
        let limit = lowest_limit(&|path| std::fs::read_to_string(path).unwrap_or_default());
        limit.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX).min(address_space)
    })
}

/// `read` returns nothing for a missing file.
fn lowest_limit(read: &dyn Fn(&Path) -> String) -> Option<u64> {
    let machine = read(Path::new("/proc/meminfo"));
    let total = machine.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"));
    let mut limits = Vec::from_iter(total.and_then(number).map(|kibibytes| kibibytes << 10));
    for line in read(Path::new("/proc/self/cgroup")).lines() {
        let Some((hierarchy, cgroup)) = line.split_once(":/") else { continue };
        let (root, file) = match hierarchy.split_once(':') {
            Some((_, "")) => ("/sys/fs/cgroup", "memory.max"),
            Some((_, "memory")) => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => continue,
        };
        // The last ancestor is the root of the mount, which in a container is the container's cgroup.
        let files = Path::new(cgroup).ancestors().map(|cgroup| Path::new(root).join(cgroup).join(file));
        limits.extend(files.filter_map(|file| number(&read(&file))));
    }
    limits.into_iter().min()
}

fn number(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_of_the_machine_and_of_all_enclosing_cgroups_counts() {
        for (membership, file, value, expected) in [
            ("0::/a/b", "a/b/memory.max", "max\n", 8192),
            ("0::/a/b", "a/memory.max", "5000\n", 5000),
            ("0::/a/b", "c/memory.max", "5000\n", 8192),
            ("4:memory:/a\n0::/", "memory/a/memory.limit_in_bytes", "9223372036854771712\n", 8192),
            ("4:memory:/docker/a\n0::/", "memory/memory.limit_in_bytes", "5000\n", 5000),
        ] {
            let read = |path: &Path| match path.to_str().unwrap() {
                "/proc/meminfo" => "MemTotal:   8 kB\n".to_owned(),
                "/proc/self/cgroup" => membership.to_owned(),
                path if path.strip_prefix("/sys/fs/cgroup/") == Some(file) => value.to_owned(),
                _ => String::new(),
            };
            assert_eq!(lowest_limit(&read), Some(expected), "{membership} {file}");
        }
    }
}
