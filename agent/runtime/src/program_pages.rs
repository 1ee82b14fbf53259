//! Keeps the pages of the program that are in use resident, and gives up those that only the start needed.

use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::LazyLock;
use std::time::Duration;

use nix::errno::Errno;

/// Nodes register and controllers fill their caches within this time.
const START: Duration = Duration::from_secs(10);
/// The size of the smallest folios that are worth splitting.
const SPLIT_STEP: usize = 16 << 10;

// From linux/userfaultfd.h.
const UFFD_API: u8 = 0xAA;
const UFFD_USER_MODE_ONLY: libc::c_int = 1;
const UFFD_FEATURE_WP_ASYNC: u64 = 1 << 15;
const UFFDIO_REGISTER_MODE_WP: u64 = 2;

/// Closing it would end its registrations.
static USERFAULTFD: LazyLock<nix::Result<OwnedFd>> = LazyLock::new(open_userfaultfd);

/// Locks the pages that are or become resident; none is read in for it. Needs no cgroup controller.
///
/// The start touches most of the program, so the locked set is emptied once more afterwards. Rarely used code, such as an
/// election, may therefore have to be read from the disk again.
pub async fn lock_those_in_use() {
    coracle_tasks::spawn_blocking(|| for_each_range(lock));
    tokio::time::sleep(START).await;
    coracle_tasks::spawn_blocking(|| for_each_range(unmap_and_lock));
}

/// A read-only mapping of this program's file without private pages. It exists for the life of the process.
struct CleanPages {
    start: *mut libc::c_void,
    length: usize,
}

fn for_each_range(action: fn(&CleanPages) -> nix::Result<()>) {
    let smaps = std::fs::read("/proc/self/smaps").unwrap_or_default();
    for range in unmodified(&String::from_utf8_lossy(&smaps), (lock as *const ()).addr()) {
        if let Err(error) = action(&CleanPages { start: range.start as *mut libc::c_void, length: range.len() }) {
            tracing::debug!(%error, "failed to lock the program in memory");
        }
    }
}

fn lock(pages: &CleanPages) -> nix::Result<()> {
    // SAFETY: the call changes no content, and the kernel checks the range.
    Errno::result(unsafe { libc::mlock2(pages.start, pages.length, libc::MLOCK_ONFAULT) }).map(drop)
}

/// The pages stay in the page cache until the kernel needs the memory. It refuses to unmap locked ones.
fn unmap_and_lock(pages: &CleanPages) -> nix::Result<()> {
    if let Err(error) = disable_fault_around(pages) {
        tracing::debug!(%error, "failed to disable fault-around");
    }
    // SAFETY: the call changes no content.
    Errno::result(unsafe { libc::munlock(pages.start, pages.length) })?;
    split_folios(pages);
    // SAFETY: each page equals the file's, so it reads the same when it is mapped again.
    let unmapped = Errno::result(unsafe { libc::madvise(pages.start, pages.length, libc::MADV_DONTNEED) });
    unmapped.and(lock(pages))
}

/// One locked page keeps its whole folio in the page cache, up to 2 MiB on ext4 and XFS. Advice for a part of a folio splits it, if it is
/// clean and mapped by this process alone.
fn split_folios(pages: &CleanPages) {
    for offset in (0..pages.length).step_by(SPLIT_STEP) {
        // SAFETY: the call changes no content.
        unsafe { libc::madvise(pages.start.wrapping_byte_add(offset), 1, libc::MADV_COLD) };
    }
}

/// A fault maps, and so locks, the 64 KiB around it, most of which never runs. The only switch for one mapping is to register it for
/// write protection, which files permit from Linux 6.7 on. No page is protected, and in asynchronous mode no fault waits for a handler.
fn disable_fault_around(pages: &CleanPages) -> nix::Result<()> {
    let descriptor = USERFAULTFD.as_ref().map_err(|error| *error)?;
    let mut register = [pages.start.addr() as u64, pages.length as u64, UFFDIO_REGISTER_MODE_WP, 0];
    let request = nix::request_code_readwrite!(UFFD_API, 0x00, size_of_val(&register));
    // SAFETY: the request is `UFFDIO_REGISTER`, and the array has the layout of `struct uffdio_register`.
    Errno::result(unsafe { libc::ioctl(descriptor.as_raw_fd(), request, &raw mut register) }).map(drop)
}

fn open_userfaultfd() -> nix::Result<OwnedFd> {
    // SAFETY: the call takes no pointers.
    let number = Errno::result(unsafe { libc::syscall(libc::SYS_userfaultfd, libc::O_CLOEXEC | UFFD_USER_MODE_ONLY) })?;
    // SAFETY: the descriptor is new and has no other owner.
    let descriptor = unsafe { OwnedFd::from_raw_fd(number as libc::c_int) };
    let mut api = [u64::from(UFFD_API), UFFD_FEATURE_WP_ASYNC, 0];
    let request = nix::request_code_readwrite!(UFFD_API, 0x3F, size_of_val(&api));
    // SAFETY: the request is `UFFDIO_API`, and the array has the layout of `struct uffdio_api`.
    Errno::result(unsafe { libc::ioctl(descriptor.as_raw_fd(), request, &raw mut api) })?;
    Ok(descriptor)
}

struct Mapping<'a> {
    range: Range<usize>,
    /// Device and inode.
    file: (&'a str, &'a str),
    is_unmodified: bool,
}

/// The read-only mappings of the file that is mapped at `address`, except those with private pages: relocations, breakpoints and
/// unpacked code would be lost.
fn unmodified(smaps: &str, address: usize) -> Vec<Range<usize>> {
    let mut mappings: Vec<Mapping<'_>> = Vec::new();
    for line in smaps.lines() {
        match (&line.split_whitespace().collect::<Vec<&str>>()[..], mappings.last_mut()) {
            (&["Anonymous:" | "Swap:", size, _], Some(mapping)) => mapping.is_unmodified &= size == "0",
            (&[range, rights, _, device, inode, ..], _) => {
                let is_unmodified = !rights.contains('w') && inode != "0";
                mappings.extend(parse_range(range).map(|range| Mapping {
                    range,
                    file: (device, inode),
                    is_unmodified,
                }));
            }
            _ => {}
        }
    }
    let file = mappings.iter().find(|mapping| mapping.range.contains(&address)).map(|mapping| mapping.file);
    mappings.into_iter().filter(|it| it.is_unmodified && Some(it.file) == file).map(|it| it.range).collect()
}

fn parse_range(text: &str) -> Option<Range<usize>> {
    let (start, end) = text.split_once('-')?;
    Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unmodified_mappings_of_the_program_are_selected() {
        let rows = [
            ("r--p", 7, 0, 0),
            ("r-xp", 7, 0, 0),
            ("r--p", 7, 4, 0),
            ("r--p", 7, 0, 4),
            ("rw-p", 7, 0, 0),
            ("r--p", 8, 0, 0),
            ("r-xp", 0, 0, 0),
        ];
        let mut smaps = String::new();
        for (n, (rights, inode, private, swapped)) in rows.iter().enumerate() {
            smaps += &format!("{n}000-{}000 {rights} 00000000 fe:00 {inode} /a b (deleted)\n", n + 1);
            smaps += &format!("Anonymous: {private} kB\nSwap: {swapped} kB\nVmFlags: rd ex mr mw me\n");
        }
        assert_eq!(unmodified(&smaps, 0x1800), [0..0x1000, 0x1000..0x2000]);
        assert!(unmodified(&smaps, 0x6800).is_empty());
    }

    #[test]
    fn locked_pages_are_unmapped_and_read_the_same() {
        use std::os::unix::fs::FileExt;
        // The middle is farther from other data than the kernel maps around a fault, even with huge pages.
        static DATA: [u8; 5 << 20] = [7; 5 << 20];
        let middle = &DATA[DATA.len() / 2];
        let page = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE).unwrap().unwrap() as u64;
        assert_eq!(*std::hint::black_box(middle), 7);
        for_each_range(lock);
        for_each_range(unmap_and_lock);
        let is_present = |number: u64| {
            let mut entry = [0; 8];
            std::fs::File::open("/proc/self/pagemap").unwrap().read_exact_at(&mut entry, number * 8).unwrap();
            u64::from_ne_bytes(entry) >> 63 == 1
        };
        let number = std::ptr::from_ref(middle).addr() as u64 / page;
        assert!(!is_present(number));
        assert_eq!(*std::hint::black_box(middle), 7);
        match &*USERFAULTFD {
            Ok(_) => assert_eq!([number - 1, number, number + 1].map(is_present), [false, true, false]),
            Err(error) => eprintln!("this kernel cannot disable fault-around: {error}"),
        }
    }
}
