//! The memory of the process, as its cgroup counts it. That includes the kernel's part, and with cgroup v2 the buffers of sockets.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use coracle_proxy::ProcessMemory;
use nix::unistd::{SysconfVar, sysconf};
use tokio::io::ReadBuf;

/// The files with the use and the limit, in version 2 and in version 1.
const FILES: [(&str, &str); 2] = [("memory.current", "memory.max"), ("memory.usage_in_bytes", "memory.limit_in_bytes")];
/// The lines of the page cache are within this many bytes of `memory.stat`.
const STAT_BYTES: usize = 4096;

/// The files of a cgroup, which stay readable after the process has changed its root directory.
pub(super) struct Cgroup {
    usage: File,
    limit: File,
    stat: File,
}

pub(super) struct Memory {
    /// None without the memory controller, when the process has no limit either.
    pub cgroup: Option<Cgroup>,
    pub release: fn(),
}

impl Cgroup {
    /// `members` are the files `cgroup.procs` of the process.
    pub(super) fn open(members: &[PathBuf]) -> io::Result<Option<Self>> {
        for folder in members.iter().map(PathBuf::as_path).filter_map(Path::parent) {
            if let Some((usage, limit)) = FILES.iter().find(|(usage, _)| folder.join(usage).exists()) {
                let open = |name| File::open(folder.join(name));
                return Ok(Some(Self { usage: open(*usage)?, limit: open(*limit)?, stat: open("memory.stat")? }));
            }
        }
        Ok(None)
    }

    /// The kernel reclaims the page cache, such as that of the access log, before it kills.
    fn page_cache(&self) -> Option<u64> {
        let mut buffer = [0; STAT_BYTES];
        let fields = read(&self.stat, &mut buffer)?.lines().filter_map(|line| line.split_once(' '));
        let cache = fields.filter(|(name, _)| matches!(*name, "active_file" | "inactive_file"));
        cache.map(|(_, bytes)| bytes.parse::<u64>().ok()).sum()
    }
}

impl ProcessMemory for Memory {
    fn percent_used(&self) -> Option<u64> {
        let cgroup = self.cgroup.as_ref()?;
        let (mut used, limit) = (number(&cgroup.usage)?, number(&cgroup.limit)?);
        // The statistics are costly, and a use below a fifth of the limit decides nothing.
        if used > limit / 5 {
            used = used.saturating_sub(cgroup.page_cache().unwrap_or(0));
        }
        used.saturating_mul(100).checked_div(limit)
    }

    fn release(&self) {
        (self.release)();
    }

    #[allow(unsafe_code, reason = "there is no safe madvise")]
    fn discard(&self, buffer: &mut ReadBuf<'_>) {
        let Some(page) = sysconf(SysconfVar::PAGE_SIZE).ok().flatten().and_then(|it| usize::try_from(it).ok()) else {
            return;
        };
        // SAFETY: nothing uninitialized is written to it.
        let unfilled = unsafe { buffer.unfilled_mut() };
        let aligned = unfilled.get_mut(unfilled.as_ptr().align_offset(page)..).unwrap_or_default();
        let length = aligned.len() - aligned.len() % page;
        // SAFETY: these whole pages are borrowed exclusively and hold no data. They stay mapped, and read as zeros afterwards.
        unsafe { libc::madvise(aligned.as_mut_ptr().cast(), length, libc::MADV_DONTNEED) };
    }
}

fn read<'a>(file: &File, buffer: &'a mut [u8]) -> Option<&'a str> {
    let length = file.read_at(buffer, 0).ok()?;
    std::str::from_utf8(&buffer[..length]).ok()
}

/// None for `max`.
fn number(file: &File) -> Option<u64> {
    read(file, &mut [0; 32])?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_cache_does_not_count_in_either_version_of_cgroups() {
        for (usage, limit) in FILES {
            let folder = tempfile::tempdir().unwrap();
            let write = |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
            let members = [folder.path().join("cpu/cgroup.procs"), folder.path().join("cgroup.procs")];
            assert!(Cgroup::open(&members).unwrap().is_none());
            write(usage, "950\n");
            write(limit, "1000\n");
            write("memory.stat", "anon 500\ninactive_file 200\nactive_file 100\ntotal_active_file 100\n");
            let memory = Memory { cgroup: Cgroup::open(&members).unwrap(), release: || {} };
            assert_eq!(memory.percent_used(), Some(65));
            write(limit, "max\n");
            assert_eq!(memory.percent_used(), None);
        }
    }

    #[test]
    fn only_the_unfilled_part_of_a_buffer_is_discarded() {
        let mut bytes = vec![1; 512 << 10];
        let mut buffer = ReadBuf::new(&mut bytes[..400_001]);
        buffer.advance(100_001);
        Memory { cgroup: None, release: || {} }.discard(&mut buffer);
        assert!(!bytes[..100_001].contains(&0));
        assert!(!bytes[200_000..300_000].contains(&1));
        assert!(!bytes[400_001..].contains(&0));
    }
}
