//! The machine's swap, and whether the Secrets of pods, which lie in the instance's folder in `/run`, can reach a disk through it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_common::findings::{Code, Finding, Findings};

/// Swap may be turned on at any time, and often is late in the boot.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Bytes of all active swap areas, including zram.
pub fn capacity() -> i64 {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = meminfo.lines().find_map(|line| line.strip_prefix("SwapTotal:")?.split_whitespace().next());
    total.and_then(|kibibytes| kibibytes.parse::<i64>().ok()).unwrap_or(0).saturating_mul(1024)
}

/// The active swap areas.
pub(crate) fn devices() -> Vec<String> {
    let table = fs::read_to_string("/proc/swaps").unwrap_or_default();
    table.lines().skip(1).filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect()
}

/// Keeps a finding while `run_dir` can be swapped out. Returns at once for a folder that never can.
pub async fn watch(run_dir: PathBuf, findings: Findings) {
    let run_dir = run_dir.canonicalize().unwrap_or(run_dir);
    if is_unswappable(&fs::read_to_string("/proc/self/mounts").unwrap_or_default(), &run_dir) {
        return;
    }
    loop {
        findings.set(Code::SecretsSwappable, finding(&devices()));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_unswappable(mounts: &str, folder: &Path) -> bool {
    mounts.lines().any(|line| match line.split(' ').collect::<Vec<_>>()[..] {
        [_, point, "tmpfs", options, ..] => Path::new(point) == folder && options.split(',').any(|o| o == "noswap"),
        _ => false,
    })
}

/// zram keeps what is swapped in memory.
fn finding(devices: &[String]) -> Option<Finding> {
    let device = devices.iter().find(|device| !device.starts_with("/dev/zram"))?;
    Some(Finding::new(
        format!("Secret volumes and service account tokens of pods can be swapped out to {device}"),
        "turn that swap area off or replace it by zram; on Linux 6.4 or later a reboot is enough",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_swap_on_a_disk_under_a_swappable_folder_is_a_finding() {
        let mounts = "tmpfs /run tmpfs rw,mode=755 0 0\ncoracle /run/coracle/a tmpfs rw,mode=700,noswap 0 0\n\
                      coracle /run/coracle/b tmpfs rw,mode=700 0 0\n";
        let unswappable = |folder: &str| is_unswappable(mounts, Path::new(folder));
        assert_eq!(["/run/coracle/a", "/run/coracle/b", "/run/coracle/c"].map(unswappable), [true, false, false]);
        assert_eq!(finding(&["/dev/zram0".to_owned()]), None);
        assert!(finding(&["/dev/zram0".to_owned(), "/var/swap".to_owned()]).unwrap().what.ends_with("/var/swap"));
    }
}
